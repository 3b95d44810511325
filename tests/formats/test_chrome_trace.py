"""Export of a recording in Chrome's Trace Event Format."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any

import pytest

from corpus.case import RECORDINGS
from kvtop.analysis.requests.routes import served_traffic
from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.slices import seconds_by
from kvtop.cli.main import main
from kvtop.formats import chrome_trace
from kvtop.formats.chrome_trace import write_chrome_trace
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import (
    ClientRequest,
    CounterReading,
    Event,
    KernelState,
    LeaderBatch,
    Marker,
    MarkerKind,
    NodeState,
    NodeStatus,
    Precision,
    ProcessUsage,
    RequestTrace,
    Role,
    SampleBatch,
    ServedRequests,
    StackSample,
    Stall,
    StressStats,
    Target,
    TargetsChanged,
    ThreadInterval,
    ThreadObservations,
    ThreadState,
    WaitBatch,
)
from kvtop.model.profile.stacks import StackTable
from tests.factories.observed import Doing, observed
from tests.factories.recordings import STARTED, write
from tests.factories.stacks import stack

PID = 4211
RUNNING, SLEEP = KernelState.RUNNING, KernelState.SLEEP
Rows = list[dict[str, Any]]


def traced(*parts: tuple[float, float, float, KernelState]) -> ThreadObservations:
    """Return intervals of one thread. Each part is a start, an end, its seconds and its state."""
    intervals = tuple(
        ThreadInterval(PID, 4212, STARTED + start, STARTED + end, seconds, state, Precision.TRACED)
        for start, end, seconds, state in parts
    )
    return ThreadObservations(intervals[-1].end, intervals)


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
        WaitBatch((wait(1.0, 0.25), wait(1.5, 0.6))),
        traced((0.25, 0.5, 0.25, RUNNING), (0.5, 1.0, 0.5, SLEEP)),
        observed("GET /", [Doing(RUNNING, 0.25)], STARTED + 0.25),
        RequestTrace(now, "node0", requests, (batch,), (stall,)),
        Marker(now, MarkerKind.ELECTION, "node1 leads", "node1"),
        StressStats(now, 1.0, 500, 1, 400, 100, 0.001, 0.01, None, 8, 500, 1),
        ProcessUsage(now, "node0", PID, 50.0, 1 << 20, 3, "S"),
        NodeStatus(now, "node0", PID + 9, NodeState.UP),
        CounterReading(now, 0.5, "node0", "page-faults", 10.0, ""),
        CounterReading(now, 0.5, "node0", "cycles", None, ""),
    ]


def export(recording: Recording, **time_range: float) -> Rows:
    rows: Rows = json.loads(write_chrome_trace(recording, **time_range))["traceEvents"]
    return rows


def timeline(tmp_path: Path, **time_range: float) -> Rows:
    table, path = StackTable(), tmp_path / "a.kvtop"
    recording = Recording.open(path if path.exists() else write(path, events(table), table))
    return export(recording, **time_range)


def timeline_of_events(tmp_path: Path, *recorded: Event, **time_range: float) -> Rows:
    path = write(tmp_path / "a.kvtop", [TargetsChanged(STARTED, ()), *recorded], StackTable())
    return export(Recording.open(path), **time_range)


def of_category(rows: Rows, *categories: str) -> Rows:
    return [row for row in rows if row.get("cat") in categories]


def spans(rows: Rows, *categories: str) -> list[tuple[str, float, float]]:
    """Return each name, with its start and its duration in seconds."""
    chosen = of_category(rows, *categories)
    return [(row["name"], row["ts"] / 1e6, row["dur"] / 1e6) for row in chosen]


def by_name(rows: Rows, phase: str) -> dict[str, dict[str, Any]]:
    return {row["name"]: row for row in rows if row["ph"] == phase}


def test_the_stack_of_a_wait_is_an_instant_of_its_thread(tmp_path: Path) -> None:
    waits = of_category(timeline(tmp_path), "wait")
    assert [(wait["name"], wait["ts"], wait["s"], wait["tid"]) for wait in waits] == [
        ("blocked: take_lock", 1_000_000, "t", 4212),
        ("blocked: take_lock", 1_500_000, "t", 4212),
    ]
    assert waits[0]["args"]["stack"] == "take_lock ← main"


def test_the_parts_of_a_long_wait_are_one_span(tmp_path: Path) -> None:
    states = traced((0, 1, 1, RUNNING), (1, 2, 1, SLEEP), (2, 3, 1, SLEEP))
    rows = timeline_of_events(tmp_path, states)
    assert spans(rows, "traced") == [("running", 0, 1), ("sleep", 1, 2)]


def test_states_in_an_unknown_order_are_one_span_with_their_shares(tmp_path: Path) -> None:
    rows = timeline_of_events(tmp_path, traced((0, 1, 0.25, SLEEP), (0, 1, 0.75, RUNNING)))
    assert spans(rows, "traced") == [("mixed: 75% running", 0, 1)]
    assert of_category(rows, "traced")[0]["args"] == {"running, %": 75, "sleep, %": 25}


def test_the_states_of_a_thread_do_not_overlap_if_two_clocks_disagree(tmp_path: Path) -> None:
    rows = timeline_of_events(tmp_path, traced((0, 1, 1, RUNNING), (0.75, 2, 1.25, SLEEP)))
    assert spans(rows, "traced") == [("running", 0, 1), ("sleep", 1, 1)]


def test_time_that_was_not_observed_is_a_gap(tmp_path: Path) -> None:
    rows = timeline_of_events(tmp_path, traced((0, 1, 1, RUNNING), (3, 4, 1, RUNNING)))
    assert spans(rows, "traced", "sampled") == [("running", 0, 1), ("running", 3, 1)]


def test_a_time_range_cuts_the_states(tmp_path: Path) -> None:
    states = traced((0, 1, 1, RUNNING), (1, 3, 2, SLEEP))
    assert spans(timeline_of_events(tmp_path, states, start=1.5, end=2), "traced") == [
        ("sleep", 1.5, 0.5)
    ]


def test_a_served_request_contains_its_stages(tmp_path: Path) -> None:
    request = observed(
        "GET /", [Doing(RUNNING, 0.25), Doing(SLEEP, 0.5)], STARTED + 1, status="200"
    )
    rows = timeline_of_events(tmp_path, request)
    assert spans(rows, "request", "stage") == [
        ("GET /", 1, 0.75),
        ("on CPU", 1, 0.25),
        ("sleeping", 1.25, 0.5),
    ]
    assert len({row["tid"] for row in of_category(rows, "request", "stage")}) == 1
    assert of_category(rows, "request")[0]["args"] == {"server": "shop", "status": "200", "ms": 750}


def test_only_concurrent_requests_of_a_route_get_another_track(tmp_path: Path) -> None:
    requests = [observed("GET /", [Doing(SLEEP, 1)], STARTED + began) for began in (0, 0.5, 1.25)]
    rows = of_category(timeline_of_events(tmp_path, *requests), "request")
    first, second, third = (row["tid"] for row in rows)
    assert first == third != second


def test_a_request_from_before_the_recording_keeps_its_duration_as_an_argument(
    tmp_path: Path,
) -> None:
    request = observed("GET /", [Doing(SLEEP, 3)], STARTED - 2, is_unanswered=True)
    rows = timeline_of_events(tmp_path, ServedRequests(STARTED + 1, 1, 1), request)
    assert spans(rows, "request") == [("GET /", 0, 1)]
    (row,) = of_category(rows, "request")
    assert (row["args"]["ms"], row["args"]["status"]) == (3000, "unanswered")


def test_a_hang_is_one_span_with_the_meaning_that_the_threads_screen_shows() -> None:
    (row,) = of_category(export(Recording.open(RECORDINGS / "silent-peer.kvtop")), "traced")
    assert row["args"] == {"usually means": "waits for a response"}


def test_a_real_server_has_the_requests_and_the_cpu_time_of_its_report() -> None:
    recording = Recording.open(RECORDINGS / "redmine.kvtop")
    rows, state = export(recording), recording.load_state()
    traffic = served_traffic(state)
    assert traffic is not None
    assert Counter(name for name, _, _ in spans(rows, "request")) == {
        route.name: route.table.observed_requests for route in traffic.routes
    }
    assert "latency, ms" in by_name(rows, "C")
    running = sum(
        row["dur"] / 1e6 * row["args"].get("running, %", 100 * (row["name"] == "running")) / 100
        for row in of_category(rows, "traced", "sampled")
    )
    expected = seconds_by(timeline_of(state).slices(), lambda piece: piece.channel)[RUNNING]
    assert running == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize("name", ["redmine", "demo", "mutexes", "build"])
def test_the_spans_of_a_real_track_nest(name: str) -> None:
    open_ends = defaultdict[int, list[int]](list)
    complete = [row for row in export(Recording.open(RECORDINGS / f"{name}.kvtop")) if "dur" in row]
    assert complete
    for row in sorted(complete, key=lambda row: (row["ts"], -row["dur"])):
        ends, end = open_ends[row["tid"]], row["ts"] + row["dur"]
        while ends and ends[-1] <= row["ts"]:
            ends.pop()
        assert len(ends) == (row["cat"] == "stage")
        assert 0 <= row["ts"] < end <= min(ends, default=end)
        ends.append(end)


def test_too_many_events_are_refused_until_a_range_is_selected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(chrome_trace, "MAX_EVENTS", 10)
    table, output = StackTable(), tmp_path / "a.trace.json"
    command = ["report", str(write(tmp_path / "a.kvtop", events(table), table)), "-o", str(output)]
    assert main(command) == 2 and not output.exists()
    assert "--start and --end" in capsys.readouterr().err
    assert main([*command, "--end", "0.9"]) == 0


@pytest.mark.parametrize("options", [("--start", "999"), ("--only", "main")])
def test_a_selection_is_not_ignored(
    tmp_path: Path, options: tuple[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    table, output = StackTable(), tmp_path / "a.trace.json"
    recording = write(tmp_path / "a.kvtop", events(table), table)

    assert main(["report", str(recording), "-o", str(output), *options]) == 2
    assert options[0] in capsys.readouterr().err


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
    # A wait and a state end at 1 s, and the markers and counters are at 2 s.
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
