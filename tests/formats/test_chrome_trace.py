"""The timeline of a recording by the rules of the Trace Event Format."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from kvtop.cli.main import main
from kvtop.events import (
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
    StallCause,
    StressStats,
    Target,
    TargetsChanged,
    WaitBatch,
)
from kvtop.formats.chrome_trace import write_chrome_trace
from kvtop.profile.stacks import StackTable
from kvtop.recording.reader import Recording
from tests.factories.recordings import STARTED, write
from tests.factories.stacks import stack

PID = 4211


def events(table: StackTable) -> list[Event]:
    waiting = stack(table, "main", "take_lock", "k:futex_wait")

    def wait(end: float, seconds: float) -> StackSample:
        return StackSample(
            STARTED + end, PID, 4212, "worker", "blocked", round(seconds * 1e9), waiting
        )

    at = STARTED + 2.0
    requests = (
        ClientRequest(STARTED + 1.0, STARTED + 1.5, True, 9, 1, STARTED + 1.2, "no leader"),
        ClientRequest(STARTED + 1.1, STARTED + 1.6, False, 9, 2, STARTED + 1.1),
    )
    turn = LeaderBatch(STARTED + 1.3, STARTED + 1.4, STARTED + 1.45, "node1", True, ((9, 1, 3),))
    hold = Stall(StallCause.FDATASYNC, STARTED + 1.3, STARTED + 1.35, False)
    return [
        TargetsChanged(STARTED, (Target("node0", PID, Role.OTHER),)),
        # The second begins before the first is over, by the clocks of two CPUs.
        WaitBatch((wait(1.0, 0.25), wait(1.5, 0.6))),
        RequestTrace(at, "node0", requests, (turn,), (hold,)),
        Marker(at, MarkerKind.ELECTION, "node1 leads", "node1"),
        StressStats(at, 1.0, 500, 1, 400, 100, 0.001, 0.01, None, 8, 500, 1),
        ProcessUsage(at, "node0", PID, 50.0, 1 << 20, 3, "S"),
        NodeStatus(at, "node0", PID + 9, NodeState.UP),
        CounterReading(at, 0.5, "node0", "page-faults", 10.0, ""),
        CounterReading(at, 0.5, "node0", "cycles", None, ""),
    ]


def timeline(tmp_path: Path, **part: float) -> list[dict[str, Any]]:
    table, path = StackTable(), tmp_path / "a.kvtop"
    recording = Recording.open(path if path.exists() else write(path, events(table), table))
    rows: list[dict[str, Any]] = json.loads(write_chrome_trace(recording, **part))["traceEvents"]
    return rows


def named(rows: list[dict[str, Any]], phase: str) -> dict[str, dict[str, Any]]:
    return {row["name"]: row for row in rows if row["ph"] == phase}


def test_requests_waits_markers_and_counters(tmp_path: Path) -> None:
    rows = timeline(tmp_path)
    waits = [row for row in rows if row["ph"] == "X"]
    assert [(w["name"], w["ts"], w["dur"], w["tid"]) for w in waits] == [
        ("blocked: take_lock", 750_000, 250_000, 4212),
        ("blocked: take_lock", 1_000_000, 500_000, 4212),
    ]
    assert waits[0]["args"]["stack"] == "take_lock ← main"
    begun, ended = named(rows, "b"), named(rows, "e")
    assert begun.keys() == ended.keys() == {"write", "read", "majority", "answer", "fdatasync"}
    assert (begun["write"]["ts"], ended["write"]["ts"]) == (1_000_000, 1_500_000)
    assert begun["write"]["args"] == {"problem": "no leader"}
    assert begun["majority"]["args"] == {"requests": 3, "completed by": "node1", "for": "writes"}
    assert all(begun[name]["id"] == ended[name]["id"] for name in begun)
    assert len({row["id"] for row in begun.values()}) == len(begun)
    assert "election: node1 leads" in named(rows, "i")
    counters = {name: row["args"] for name, row in named(rows, "C").items()}
    assert counters["requests/s"] == {"value": 500}
    assert counters["latency, ms"] == {"p50": 1, "p99": 10}
    assert counters["page-faults/s"] == {"value": 20} and "cycles/s" not in counters


def test_every_row_has_what_its_phase_asks_for_and_a_named_process(tmp_path: Path) -> None:
    rows = timeline(tmp_path)
    processes = {row["pid"]: row["args"]["name"] for row in rows if row["name"] == "process_name"}
    # It was restarted.
    assert processes[PID] == processes[PID + 9] == "node0" and "node1" in processes.values()
    needed = {"X": {"dur"}, "b": {"id", "cat"}, "e": {"id", "cat"}, "i": {"s"}, "C": {"args"}}
    for row in rows:
        assert row["pid"] in processes
        if row["ph"] != "M":
            assert {"name", "ts", "pid", "tid"} | needed[row["ph"]] <= row.keys()
            assert row["ts"] >= 0


def test_a_part_of_the_time(tmp_path: Path) -> None:
    rows = timeline(tmp_path, start=1.55, end=1.9)
    assert [row["name"] for row in rows if row["ph"] != "M"] == ["read", "read"]
    # What happens at 2 s, and a wait that ends at 1 s, is in one of two neighbours.
    parts: tuple[dict[str, float], ...] = {"end": 1}, {"start": 1, "end": 2}, {"start": 2}
    names = [
        row["name"] for part in parts for row in timeline(tmp_path, **part) if row["ph"] in "iCX"
    ]
    assert names == [row["name"] for row in timeline(tmp_path) if row["ph"] in "iCX"]


def test_the_command_writes_it_of_recordings_alone(tmp_path: Path) -> None:
    table = StackTable()
    ran = StackSample(STARTED + 1, PID, PID, "x", "cycles", 1, stack(table, "main"))
    recorded = [*events(table), SampleBatch((ran,))]
    path, out = str(write(tmp_path / "a.kvtop", recorded, table)), tmp_path / "a.trace.json"
    assert main(["flame", path, "-o", str(out)]) == 0
    assert json.loads(out.read_text())["displayTimeUnit"] == "ms"
    (tmp_path / "a.folded").write_text("a;b 3\n")
    assert main(["flame", str(tmp_path / "a.folded"), "-o", str(out)]) == 2
    out.unlink()
    assert main(["flame", path, "-o", str(out), "-o", str(tmp_path / "b.folded")]) == 0
    assert out.exists() and (tmp_path / "b.folded").exists()
