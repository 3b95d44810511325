"""Tests which changes in a program's behavior restart the dashboard's time window."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import groupby

import pytest

from corpus.case import read_cases
from kvtop.analysis.changes import CPU_CORES, ChangeTracker, change_between
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import (
    MachineActivity,
    MarkerKind,
    ProcessUsage,
    RouteStats,
    SampleBatch,
    ServedRequests,
    Service,
    ServiceActivity,
    StackSample,
    TargetsChanged,
)
from kvtop.model.profile.scope import Scope, WindowStart
from kvtop.util.histogram import Histogram
from tests.diagnosis.scenario import PID, RUNNING, Scenario
from tests.diagnosis.stacks import app
from tests.factories.cluster import FakeCluster
from tests.factories.run import START

SAMPLES_PER_SECOND = 30


class Program:
    """Runs second by second, and keeps the start of the window after each."""

    def __init__(self) -> None:
        self.scenario = Scenario(0)
        self.tracker = ChangeTracker(self.scenario.state)
        self.starts: list[WindowStart | None] = []

    def run(
        self,
        seconds: int,
        function: str = "parse",
        cores: float = 1.0,
        requests: int | None = None,
        samples: int = SAMPLES_PER_SECOND,
    ) -> None:
        for _ in range(seconds):
            self.add_second(function, cores, requests, samples)
            self.starts.append(self.tracker.latest())

    def add_second(self, function: str, cores: float, requests: int | None, count: int) -> None:
        scenario = self.scenario.extend(1, RUNNING, cpu=cores)
        now, table = float(scenario.seconds), scenario.state.table
        scenario.event(ProcessUsage(now, "shop", PID, 100 * cores, 1, 1, "running"))
        stack = table.stack_id([table.intern(app(function))])
        times = (now - index / (count + 1) for index in range(count, 0, -1))
        samples = (StackSample(time, PID, PID, "shop", "cpu-clock", 1, stack) for time in times)
        scenario.event(SampleBatch(tuple(samples)))
        if requests is not None:
            scenario.event(ServedRequests(now, 1.0, 1.0, _routes(requests)))

    @property
    def history(self) -> list[WindowStart | None]:
        """Each start of the window, once."""
        return [start for start, _ in groupby(self.starts)]


def _routes(requests: int) -> tuple[RouteStats, ...]:
    histogram = Histogram()
    for _ in range(requests):
        histogram.add(0.001)
    return (RouteStats("GET /", tuple(histogram.buckets.items()), 0.001),) if requests else ()


def serving(rates: Iterable[int]) -> Program:
    program = Program()
    for rate in rates:
        program.run(1, requests=rate)
    return program


@pytest.mark.parametrize(
    ("earlier", "new", "expected"),
    [
        pytest.param([0, 0, 0], [1, 1], "CPU use rose", id="a rise"),
        pytest.param([1, 1, 1], [0, 0], "CPU use fell", id="a fall"),
        pytest.param([0, 0, 0], [1, 0], "", id="an outlier"),
        pytest.param([1, 1.2, 0.9], [1.3, 1.3], "", id="noise"),
        pytest.param([0, 1, 1, 0], [1, 1], "", id="regular bursts"),
        pytest.param([0, 1, 0, 0], [1, 1, 1, 1], "CPU use rose", id="longer than the bursts"),
        pytest.param([0.01, 0.01, 0.01], [0.05, 0.05], "", id="too small to matter"),
        pytest.param([], [1, 1], "", id="nothing to compare with"),
    ],
)
def test_a_change_leaves_the_range_of_the_earlier_readings(
    earlier: Sequence[float], new: Sequence[float], expected: str
) -> None:
    assert change_between(CPU_CORES, earlier, new) == expected


def test_the_window_starts_after_the_second_in_which_a_load_began() -> None:
    assert serving([0] * 10 + [30, 100]).starts[-1] == WindowStart(11.0, "throughput rose")


def test_a_change_of_the_cpu_usage_leaves_out_the_requests_counted_across_it() -> None:
    program = Program()
    for cores, requests in [(0.0, 100)] * 10 + [(1.0, 100)] * 2:
        program.add_second("parse", cores, None, 0)
        time = program.scenario.seconds + 0.5
        program.scenario.event(ServedRequests(time, 1.0, 1.0, _routes(requests)))

    assert program.tracker.latest() == WindowStart(11.5, "CPU use rose")


def test_a_load_that_begins_right_after_the_start_is_a_change() -> None:
    assert serving([0, 0, 100, 100]).starts[-1] == WindowStart(3.0, "throughput rose")


def test_every_start_and_stop_of_a_load_is_a_change() -> None:
    program = serving(([0] * 6 + [100] * 6) * 3)

    assert [start.time for start in program.history if start] == [7, 13, 19, 25, 31]


def test_a_load_that_shows_first_in_the_cpu_usage_is_no_phase() -> None:
    program = Program()
    for requests in ([0] * 6 + [100] * 6) * 3:
        program.add_second("parse", requests / 100, None, 0)
        program.tracker.latest()
        time = program.scenario.seconds + 0.5
        program.scenario.event(ServedRequests(time, 1.0, 1.0, _routes(requests)))

    change = program.tracker.latest()

    assert change is not None and change.time >= 31


def test_a_stall_stays_in_the_window() -> None:
    program = serving(([100] * 7 + [0] * 3) * 5)

    assert program.history == [None, WindowStart(8.0, "throughput fell"), None]


def test_a_long_stall_stays_in_the_window() -> None:
    program = serving([100] * 10)
    for age in range(1, 9):
        program.add_second("parse", 1.0, None, 0)
        waiting = RouteStats("GET /", (), 0.0, unanswered_seconds=(float(age),))
        program.scenario.event(ServedRequests(program.scenario.seconds, 1.0, 1.0, (waiting,)))
        program.starts.append(program.tracker.latest())
    program.run(3, requests=100)

    assert program.history == [None, WindowStart(11.0, "throughput fell"), None]


def test_a_lasting_load_is_a_change_after_a_burst_of_the_same_size() -> None:
    program = serving([0] * 10 + [100] * 2 + [0] * 8 + [100] * 8)

    assert program.starts[-1] == WindowStart(21.0, "throughput rose")


def test_another_hot_function_at_the_same_load_is_a_change() -> None:
    program = Program()
    program.run(10)
    program.run(3, "render")

    assert program.starts[-1] == WindowStart(11.0, "the profile changed")


def test_a_few_samples_change_no_profile() -> None:
    program = Program()
    program.run(10, samples=3)
    program.run(10, "render", samples=3)

    assert program.history == [None]


def test_the_end_of_a_hot_function_is_a_change_too() -> None:
    program = Program()
    for function in ("parse", "render", "parse"):
        program.run(10, function)

    assert program.starts[-1] == WindowStart(21.0, "the profile changed")


@pytest.mark.parametrize("seconds", [1, 2, 3, 4, 5, 7, 10, 14])
@pytest.mark.parametrize(
    "phases",
    [
        pytest.param([("parse", 1.0), ("render", 1.0)], id="two functions"),
        pytest.param([("parse", 1.0), ("parse", 0.0)], id="work and rest"),
    ],
)
def test_phases_restart_nothing_once_they_have_repeated(
    phases: Sequence[tuple[str, float]], seconds: int
) -> None:
    program = Program()
    for function, cores in phases * 8:
        program.run(seconds, function, cores)

    assert len(set(program.starts[4 * seconds :])) == 1


def test_three_phases_restart_nothing_once_they_have_repeated() -> None:
    program = Program()
    for function in ("read", "parse", "render") * 6:
        program.run(7, function)

    assert len(set(program.starts[5 * 7 :])) == 1


def test_a_replay_that_skips_finds_the_same_change() -> None:
    program = Program()
    for cores in [0.2] * 20 + [1.0] * 15:
        program.add_second("parse", cores, None, 0)

    assert program.tracker.latest() == WindowStart(21.0, "CPU use rose")


def test_a_replay_that_goes_back_forgets_a_later_change() -> None:
    program, earlier = serving([0] * 10 + [100] * 3), serving([0] * 8)

    vars(program.scenario.state).update(vars(earlier.scenario.state))  # As the player does.

    assert program.tracker.latest() is None


def test_a_program_that_has_ended_is_shown_with_its_earlier_phases() -> None:
    program = serving([0] * 10 + [100] * 3)

    program.scenario.event(TargetsChanged(13.0, ()))

    assert program.tracker.latest() is None


@pytest.mark.parametrize(("times", "start"), [([10.0], 9.0), ([10.0, 20.0], 9.0)])
def test_the_first_worker_that_blocks_among_many_is_a_change(
    times: Sequence[float], start: float
) -> None:
    program = Program()
    for time in times:
        program.run(10)
        program.scenario.state.threads.quiet_thread_blocked_at = time
    program.run(1)

    assert program.starts[-1] == WindowStart(start, "a worker blocked")


def test_the_window_of_a_cluster_starts_with_its_load() -> None:
    assert ChangeTracker(FakeCluster().state).latest() == WindowStart(START)


@pytest.mark.parametrize(("seconds", "length"), [(0.0, 1.5), (1.0, 1.5), (5.0, 4.5)])
def test_after_a_fault_the_window_is_short_at_once_and_grows(seconds: float, length: float) -> None:
    cluster = FakeCluster()
    cluster.mark(MarkerKind.HOTSPOT, "node0", "hotspot planted")
    cluster.run(seconds)

    window = Scope(since=ChangeTracker(cluster.state).latest())

    assert window.bounds(cluster.now) == (cluster.now - length, cluster.now)


@pytest.mark.parametrize("seconds_until_effect", [2, 6])
def test_what_a_fault_causes_is_no_further_change(seconds_until_effect: int) -> None:
    cluster = FakeCluster()
    planted_at, tracker = cluster.now, ChangeTracker(cluster.state)
    cluster.mark(MarkerKind.HOTSPOT, "node0", "hotspot planted")
    cluster.run(seconds_until_effect)
    cluster.rate = 200
    cluster.run(10)

    assert tracker.latest() == WindowStart(planted_at + 0.5, "the hotspot", min_seconds=1.5)


@pytest.mark.parametrize("is_of_service", [True, False], ids=["a service", "kvtop itself"])
def test_only_the_memory_of_services_restarts_a_machines_window(is_of_service: bool) -> None:
    state = Recording.open(read_cases()["machine-quiet"].recording).empty_state()
    tracker, starts = ChangeTracker(state), []
    for second in range(1, 21):
        grown = 20_000_000 * max(0, second - 14)
        size = 10**8 + (grown if is_of_service else 0)
        services = (ServiceActivity(Service("export", 7, (7,)), size, size),)
        time, used = state.info.started + second, 10**9 + grown
        state.apply(MachineActivity(time, 1.0, 0.1, 4, memory_used=used, services=services))
        starts.append(tracker.latest())

    assert {start.cause for start in starts if start} == (
        {"memory began to grow"} if is_of_service else set()
    )
