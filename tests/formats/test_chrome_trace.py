"""Export of a recording in Chrome's Trace Event Format."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from kvtop.cli.main import main
from kvtop.formats.chrome_trace import write_chrome_trace
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import (
    ClientRequest,
    CounterReading,
    Event,
    LeaderBatch,
    Marker,
    MarkerKind,
    NodeState,
    NodeStatus,
    ProcessUsage,
    RequestTrace,
    Role,
    SampleBatch,
    StackSample,
    Stall,
    StressStats,
    Target,
    TargetsChanged,
    ThreadState,
    WaitBatch,
)
from kvtop.model.profile.stacks import StackTable
from tests.factories.recordings import STARTED, write
from tests.factories.stacks import stack

PID = 4211


def events(table: StackTable) -> list[Event]:
    waiting = stack(table, "main", "take_lock", "k:futex_wait")

    def wait(end: float, seconds: float) -> StackSample:
        return StackSample(
            STARTED + end, PID, 4212, "worker", "blocked", round(seconds * 1e9), waiting
        )

    now = STARTED + 2.0
    requests = (
        ClientRequest(STARTED + 1.0, STARTED + 1.5, True, 9, 1, STARTED + 1.2, "no leader"),
        ClientRequest(STARTED + 1.1, STARTED + 1.6, False, 9, 2, STARTED + 1.1),
    )
    batch = LeaderBatch(STARTED + 1.3, STARTED + 1.4, STARTED + 1.45, "node1", True, ((9, 1, 3),))
    stall = Stall(ThreadState.DISK, STARTED + 1.3, STARTED + 1.35, False)
    return [
        TargetsChanged(STARTED, (Target("node0", PID, Role.OTHER),)),
        # The second wait starts before the first ends, as can happen with two CPUs' clocks.
        WaitBatch((wait(1.0, 0.25), wait(1.5, 0.6))),
        RequestTrace(now, "node0", requests, (batch,), (stall,)),
        Marker(now, MarkerKind.ELECTION, "node1 leads", "node1"),
        StressStats(now, 1.0, 500, 1, 400, 100, 0.001, 0.01, None, 8, 500, 1),
        ProcessUsage(now, "node0", PID, 50.0, 1 << 20, 3, "S"),
        NodeStatus(now, "node0", PID + 9, NodeState.UP),
        CounterReading(now, 0.5, "node0", "page-faults", 10.0, ""),
        CounterReading(now, 0.5, "node0", "cycles", None, ""),
    ]


def timeline(tmp_path: Path, **time_range: float) -> list[dict[str, Any]]:
    table, path = StackTable(), tmp_path / "a.kvtop"
    recording = Recording.open(path if path.exists() else write(path, events(table), table))
    rows: list[dict[str, Any]] = json.loads(write_chrome_trace(recording, **time_range))[
        "traceEvents"
    ]
    return rows


def by_name(rows: list[dict[str, Any]], phase: str) -> dict[str, dict[str, Any]]:
    return {row["name"]: row for row in rows if row["ph"] == phase}


def test_waits_become_spans_that_do_not_overlap(tmp_path: Path) -> None:
    rows = timeline(tmp_path)
    waits = [row for row in rows if row["ph"] == "X"]
    assert [(wait["name"], wait["ts"], wait["dur"], wait["tid"]) for wait in waits] == [
        ("blocked: take_lock", 750_000, 250_000, 4212),
        ("blocked: take_lock", 1_000_000, 500_000, 4212),
    ]
    assert waits[0]["args"]["stack"] == "take_lock ← main"


def test_requests_and_stalls_become_async_spans(tmp_path: Path) -> None:
    rows = timeline(tmp_path)
    begun, ended = by_name(rows, "b"), by_name(rows, "e")
    assert begun.keys() == ended.keys() == {"write", "read", "quorum", "response", "fdatasync"}
    assert (begun["write"]["ts"], ended["write"]["ts"]) == (1_000_000, 1_500_000)
    assert begun["write"]["args"] == {"problem": "no leader"}
    assert begun["quorum"]["args"] == {"requests": 3, "completed by": "node1", "for": "writes"}
    assert all(begun[name]["id"] == ended[name]["id"] for name in begun)
    assert len({row["id"] for row in begun.values()}) == len(begun)


def test_a_marker_becomes_an_instant(tmp_path: Path) -> None:
    assert "election: node1 leads" in by_name(timeline(tmp_path), "i")


def test_measured_values_become_counters(tmp_path: Path) -> None:
    rows = timeline(tmp_path)
    counters = {name: row["args"] for name, row in by_name(rows, "C").items()}
    assert counters["requests/s"] == {"value": 500}
    assert counters["latency, ms"] == {"p50": 1, "p99": 10}
    assert counters["page-faults/s"] == {"value": 20} and "cycles/s" not in counters


def test_every_event_has_the_required_keys_and_a_named_process(tmp_path: Path) -> None:
    rows = timeline(tmp_path)
    processes = {row["pid"]: row["args"]["name"] for row in rows if row["name"] == "process_name"}
    # node0 was restarted, so it has two PIDs.
    assert processes[PID] == processes[PID + 9] == "node0" and "node1" in processes.values()
    required_keys = {
        "X": {"dur"},
        "b": {"id", "cat"},
        "e": {"id", "cat"},
        "i": {"s"},
        "C": {"args"},
    }
    for row in rows:
        assert row["pid"] in processes
        if row["ph"] != "M":
            assert {"name", "ts", "pid", "tid"} | required_keys[row["ph"]] <= row.keys()
            assert row["ts"] >= 0


def test_a_time_range_keeps_only_the_events_that_overlap_it(tmp_path: Path) -> None:
    rows = timeline(tmp_path, start=1.55, end=1.9)
    assert [row["name"] for row in rows if row["ph"] != "M"] == ["read", "read"]


def test_an_event_on_a_boundary_is_in_exactly_one_range(tmp_path: Path) -> None:
    # A wait ends at 1 s, and the markers and counters are at 2 s.
    time_ranges: tuple[dict[str, float], ...] = {"end": 1}, {"start": 1, "end": 2}, {"start": 2}
    names = [
        row["name"]
        for time_range in time_ranges
        for row in timeline(tmp_path, **time_range)
        if row["ph"] in "iCX"
    ]
    assert sorted(names) == sorted(row["name"] for row in timeline(tmp_path) if row["ph"] in "iCX")


def test_flame_writes_a_trace_only_from_a_recording(tmp_path: Path) -> None:
    table = StackTable()
    sample = StackSample(STARTED + 1, PID, PID, "x", "cycles", 1, stack(table, "main"))
    recorded = [*events(table), SampleBatch((sample,))]
    path, output = str(write(tmp_path / "a.kvtop", recorded, table)), tmp_path / "a.trace.json"
    assert main(["flame", path, "-o", str(output)]) == 0
    assert json.loads(output.read_text())["displayTimeUnit"] == "ms"
    (tmp_path / "a.folded").write_text("a;b 3\n")
    assert main(["flame", str(tmp_path / "a.folded"), "-o", str(output)]) == 2
    output.unlink()
    assert main(["flame", path, "-o", str(output), "-o", str(tmp_path / "b.folded")]) == 0
    assert output.exists() and (tmp_path / "b.folded").exists()
