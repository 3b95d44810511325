"""Finds the last change in a run's behavior, at which the dashboard's time window starts again.

The *window* is the recent time that the tables and the diagnosis describe. If it reached back
across a change, it would mix two behaviors. The session asks `ChangeTracker` where it starts.

A change is either known or measured. A known one is an idle worker that blocks, or a *fault*: an
event in a cluster, such as a kill, an election or a new load, which left a `Marker`. A measured one
is a metric whose newest readings all lie far outside the range of those since the last change:

    second      1     2     3     4     5     6
    CPU cores   0.2   0.3   0.2   0.6   0.9   1.0
                `-- earlier --'         `- new -'

Both new readings exceed 1.5 * 0.3 + 0.1, so the window starts at second 5, "since CPU use rose".
Reading 4 is skipped, because the change may have come in the middle of it.

What is noisy, or comes in bursts, widens the earlier range, and so is no change once it has been
seen. The time between two changes is a *phase*. If the run returns to an earlier phase after a
burst, after a stall or as part of a cycle, the changes in between are taken back.

`last_change` does not affect the window. It finds a steady time before a fault, with which the
diagnosis compares the present.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise, takewhile
from math import ceil, floor, inf
from statistics import fmean
from typing import NamedTuple

from kvtop.analysis import time_series
from kvtop.analysis.functions.trends import self_samples
from kvtop.analysis.profiles import profile_of
from kvtop.analysis.services import activity_between
from kvtop.model.events import Marker, MarkerKind, ServedRequests
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.scope import DEFAULT_WINDOW, MAX_LIVE_SAMPLES, TimeRange, WindowStart
from kvtop.model.profile.series import Points
from kvtop.model.state.run_state import RunState
from kvtop.util.formatting import plural

SETTLE_SECONDS = 2.0
"""For how long readings are ignored after a fault or its end. Clients time out (1 s), find the
leader and work off their backlog. For about as long after its own start, kvtop competes with the
target."""
_SECONDS_TO_TAKE_EFFECT = 0.5
"""The delay from a fault to the start of its window. A node first finishes what it is doing, such
as the last checksums of a hotspot that was removed."""
_SECONDS_OF_EFFECT = 10.0
"""What changes this soon after a fault is its effect. The window stays "since" the fault."""
_SECONDS_OF_READING = 1.0
"""Most metrics are read this often, so a shorter time may have no reading."""
_SHORTEST_WINDOW_SECONDS = 1.5
"""The minimum length of the window after a fault. Such a window has a reading of each metric even
if that is late, and yet soon shows a stopped cluster."""
_MIN_FACTOR = 1.5
"""The factor by which a metric must rise or fall, in addition to its ``min_difference``."""
_READINGS_OF_LEVEL = 1, 4
"""For how many readings an earlier value must have held to count as a *level*, in each of two
comparisons. A change must last twice as long, because a single reading may be an outlier. The
longer comparison finds a lasting change in a window that has seen bursts."""
_MAX_SECONDS_OF_BURST = 4.5
"""A phase that is over this soon is a burst, and belongs to the time around it."""
_MIN_SECONDS_BETWEEN_READINGS = 0.75
"""Readings that come faster are thinned out, so that each one stands for about a second."""
_SECONDS_KEPT = 2 * DEFAULT_WINDOW
"""How far back readings are kept and compared."""
_MIN_SAMPLES_PER_READING = 15
"""The stack samples that a second needs for its profile to be compared. With fewer, two seconds in
a row differ from all others by chance."""
_MAX_SAMPLE_DELAY = 4.0
"""Seconds until perf has delivered a sample, on a saturated machine. It usually takes one."""

_CAUSES = {
    MarkerKind.ELECTION: "the election",
    MarkerKind.KILL: "the kill",
    MarkerKind.PAUSE: "the pause",
    MarkerKind.RESUME: "the pause ended",
    MarkerKind.RESTART: "the restart",
    MarkerKind.EXIT: "the exit",
    MarkerKind.PARTITION: "the partition",
    MarkerKind.HEAL: "the partition ended",
    MarkerKind.SLOW_DISK: "the slow disk",
    MarkerKind.DISK_RESTORED: "the disk recovered",
    MarkerKind.LOAD: "the new load",
    MarkerKind.HOTSPOT: "the hotspot",
    MarkerKind.HOTSPOT_REMOVED: "the hotspot ended",
    MarkerKind.TUNING: "setting {text}",
}
"""The markers that count as faults, with the words that follow "since" in the header."""


class TrackedMetric(NamedTuple):
    """Something that is measured about once a second."""

    rise: str
    """The words for a rise, which follow "since" in the dashboard's header."""
    fall: str
    """The words for a fall; empty if a fall is no change."""
    min_difference: float
    """The smallest change, in the metric's unit. Less matters to no rule, whatever the factor."""
    is_pressure: bool = False
    """Whether the metric is high while kvtop or the target starts, so that it must settle."""
    min_earlier_levels: int = 3
    """How many earlier levels a comparison needs. Fewer do not show how much the metric varies."""


REQUESTS = TrackedMetric("throughput rose", "throughput fell", 2.0, min_earlier_levels=1)
"""Requests per second. One earlier level is enough, because people start their load generator right
after kvtop."""
CPU_CORES = TrackedMetric("CPU use rose", "CPU use fell", 0.1)
LATENCY = TrackedMetric("latency rose", "latency fell", 0.002, is_pressure=True)
RUN_QUEUE = TrackedMetric("CPU contention rose", "CPU contention fell", 0.3, is_pressure=True)
MEMORY_GROWTH = TrackedMetric("memory began to grow", "", 1e6, is_pressure=True)
"""Bytes gained per reading. A fall is no change: every heap stops growing at some time."""
DISK_BUSY = TrackedMetric("disk use rose", "disk use fell", 0.1, is_pressure=True)
SHARE_OF_PROFILE = TrackedMetric("the profile changed", "the profile changed", 0.2)
"""The share of the CPU time that one function has, or one service of a whole machine."""

_Reading = tuple[float, float]
"""The end of an interval, and its value."""


def last_fault(state: RunState) -> WindowStart | None:
    """Return a cluster's last fault, election or new load.

    Without one, return the start of the load, or of the run if kvtop did not start the cluster.
    """
    if not state.cluster.nodes:
        return None
    began_at = state.throughput.began_at if state.info.starts_cluster else state.info.started
    markers = [marker for marker in state.markers.items if marker.kind in _CAUSES]
    # Every run has a marker for its first leader, however long ago that was elected.
    first_election = next(
        (marker for marker in markers if marker.kind is MarkerKind.ELECTION), None
    )
    for marker in reversed(markers):
        if marker is not first_election and (began_at or -inf) < marker.time:
            return WindowStart(marker.time, _cause(marker))
    return None if began_at is None else WindowStart(began_at)


class LastChange(NamedTuple):
    """A cluster's last fault or new load."""

    time: float
    cause: str
    """The words for the change. Several in quick succession read "the kill and 1 more change"."""
    steady_before: tuple[float, float]
    """The last time range before the change in which the effects of earlier changes were over."""


def last_change(state: RunState) -> LastChange | None:
    """Return a cluster's last change, with a steady time before it to compare with.

    Return None if either is missing. An election does not count, because it is only an effect.
    """
    began_at = state.throughput.began_at or inf
    markers = [
        marker
        for marker in state.markers.items
        if marker.kind in _CAUSES and marker.time > began_at
    ]
    last = next(
        (marker for marker in markers[::-1] if marker.kind is not MarkerKind.ELECTION), None
    )
    if last is None:
        return None
    markers = [marker for marker in markers if marker.time <= last.time]
    starts = [began_at, *(marker.time for marker in markers[:-1])]
    for earlier, marker in reversed(list(zip(starts, markers, strict=True))):
        start = max(earlier + SETTLE_SECONDS, marker.time - DEFAULT_WINDOW)
        if marker.time - start >= _SECONDS_OF_READING:
            since = (later for later in markers if later.time >= marker.time)
            first, *others = (later for later in since if later.kind is not MarkerKind.ELECTION)
            more = f" and {plural(len(others), 'more change')}" if others else ""
            return LastChange(last.time, _cause(first) + more, (start, marker.time))
    return None


def _cause(marker: Marker) -> str:
    return _CAUSES[marker.kind].format(text=marker.text)


def change_between(metric: TrackedMetric, earlier: Sequence[float], new: Sequence[float]) -> str:
    """Return a metric's rise or fall if all new values are far from the earlier ones, or else "".

    An earlier high or low counts only if it lasted for half as many readings as ``new`` has.
    """
    length = len(new) // 2
    levels = [earlier[start : start + length] for start in range(len(earlier) - length + 1)]
    if not length or not levels:
        return ""
    if min(new) > _MIN_FACTOR * max(map(min, levels)) + metric.min_difference:
        return metric.rise
    has_fallen = min(map(max, levels)) > _MIN_FACTOR * max(new) + metric.min_difference
    return metric.fall if has_fallen else ""


class ChangeTracker:
    """Tracks where one run's window starts. A call is cheap unless there is a new reading."""

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._worker_blocked_at = -inf
        self._start_over(None)

    def _start_over(self, fault: WindowStart | None) -> None:
        """Forget all measured changes. The new origin is a fault, or else the start of the run."""
        self._fault = fault
        self._origin = fault or WindowStart(self._state.info.started)
        self._changes: list[WindowStart] = []
        """The changes that were measured since the origin, oldest first. Each begins a phase."""
        self._readings = _Readings(self._state)
        self._compared_until = self._origin.time

    def latest(self) -> WindowStart | None:
        """Return where the window starts; None if nothing has changed.

        The result is also None once a run without a cluster is over.
        """
        state, now = self._state, self._state.newest
        if state.ended is not None and not state.info.has_cluster:
            return None
        fault = last_fault(state)
        if fault is not None and fault.cause:
            in_effect_at = fault.time + _SECONDS_TO_TAKE_EFFECT
            fault = WindowStart(in_effect_at, fault.cause, _SHORTEST_WINDOW_SECONDS)
        if fault != self._fault or now < self._compared_until:  # A replay can go back.
            self._start_over(fault)
        since = max(self._compared_until, now - _SECONDS_KEPT)
        if now > since and self._readings.extend(self._origin.time, now):
            for second in range(floor(since) + 2, floor(now)):  # A replay can also skip.
                self._compare(second)
            self._compare(now)
        self._compared_until = now
        self._look_for_blocked_worker()
        return self._changes[-1] if self._changes else self._fault

    def _look_for_blocked_worker(self) -> None:
        """Add a change if one of many idle workers has just become blocked.

        One worker among many shows in no metric. Where workers often block, it is no change.
        """
        before = self._worker_blocked_at
        self._worker_blocked_at = blocked_at = self._state.threads.quiet_thread_blocked_at
        if blocked_at > before + _SECONDS_KEPT:
            self._changes.append(WindowStart(blocked_at - _SECONDS_OF_READING, "a worker blocked"))

    def _compare(self, now: float) -> None:
        """Look for a change as of ``now``, and either add it or return to an earlier phase."""
        start = self._changes[-1] if self._changes else self._origin
        change = self._find_change(start.time, now)
        if change is None:
            return
        if self._origin.cause and change.time < self._origin.time + _SECONDS_OF_EFFECT:
            return
        phase = self._resumed_phase(change, now)
        if phase is None:
            self._changes.append(change)
            # An older one is needed only as the start of a phase that is still compared.
            while len(self._changes) > 1 and self._changes[1].time < now - _SECONDS_KEPT:
                del self._changes[0]
        else:
            del self._changes[phase:]

    def _find_change(self, start: float, now: float) -> WindowStart | None:
        """Return the change of the first metric whose newest readings differ from the earlier."""
        for metric, readings in self._series(start, now):
            for length in _READINGS_OF_LEVEL:
                # The change may have come in the middle of the reading before the new ones.
                earlier, new = readings[: -2 * length - 1], readings[-2 * length :]
                if len(earlier) < metric.min_earlier_levels * length:
                    continue
                if cause := change_between(metric, _values(earlier), _values(new)):
                    end_of_first, _ = new[0]
                    return WindowStart(self._start_after_mixed_report(end_of_first), cause)
        return None

    def _start_after_mixed_report(self, changed_by: float) -> float:
        """Move a window's start past the report of requests that may straddle the change."""
        served = self._state.requests.served.items
        return next((report.time for report in served if report.time >= changed_by), changed_by)

    def _resumed_phase(self, change: WindowStart, now: float) -> int | None:
        """Return how many changes to keep, if the run is just back in an earlier phase.

        The first return after a long phase is a change: nothing says yet that it will repeat.
        Phases with different throughputs are no cycle, so a user who starts and stops a load sees
        both changes.
        """
        phases = list(enumerate(pairwise([self._origin, *self._changes])))
        for number, (start, end) in reversed(phases):
            was_burst = change.time - end.time < _MAX_SECONDS_OF_BURST
            is_recent = number > 0 and change.time - start.time <= DEFAULT_WINDOW
            is_cycle = is_recent and self._is_same_load(start.time, end.time, change.time)
            is_excursion = was_burst or is_cycle or self._was_stalled(end.time, change.time)
            if is_excursion and self._resembles_phase(start.time, end.time, now):
                return number
        return None

    def _is_same_load(self, *times: float) -> bool:
        """Return whether the throughput was about the same between each two of these times."""
        rates = self._readings.of(REQUESTS)
        spans = ([rate for time, rate in rates if a < time <= b] for a, b in pairwise(times))
        means = [fmean(span) for span in spans if span] or [0.0]
        return max(means) <= _MIN_FACTOR * min(means) + REQUESTS.min_difference

    def _was_stalled(self, start: float, end: float) -> bool:
        """Return whether requests waited and none was answered, for most of a time."""
        intervals = [
            report for report in self._state.requests.served.items if start < report.time < end
        ]
        return 2 * sum(map(_is_stall, intervals)) > len(intervals)

    def _resembles_phase(self, start: float, end: float, now: float) -> bool:
        """Return whether the newest readings of all metrics would be no change to a phase."""
        for metric, readings in self._series(start, now):
            # Its last two readings may have some of the next phase.
            earlier = [reading for reading in readings if reading[0] <= end][:-2]
            if change_between(metric, _values(earlier), _values(readings[-2:])):
                return False
        return True

    def _series(self, start: float, end: float) -> Iterator[tuple[TrackedMetric, list[_Reading]]]:
        """Yield each metric's readings in a time range, without those before it has settled."""
        settled_at = self._origin.time + SETTLE_SECONDS
        for metric, readings in self._readings.series():
            is_unsettled = metric.is_pressure or self._fault is not None
            first = max(start, settled_at) if is_unsettled else start
            yield metric, [reading for reading in readings if first < reading[0] <= end]


def _delivered_until(state: RunState) -> float:
    """Return the time up to which perf's samples have arrived, if there are any."""
    if state.perf.last_time is None:
        return state.newest
    return min(state.newest, max(state.perf.last_time, state.newest - _MAX_SAMPLE_DELAY))


def _is_stall(served: ServedRequests) -> bool:
    """Return whether requests were waiting in an interval, and none was answered."""
    routes = [route for route in served.routes if not route.is_long_poll]
    is_waiting = any(route.unanswered_seconds for route in routes)
    return is_waiting and not any(route.count for route in routes)


def _values(readings: Sequence[_Reading]) -> list[float]:
    return [value for _, value in readings]


class _Readings:
    """The recent readings of all metrics. Adding up many processes is slow, so it is done once."""

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._metrics: dict[TrackedMetric, list[_Reading]] = {}
        self._shares: list[tuple[float, dict[object, float]]] = []
        """For each second with enough samples: the share of each function, or of each service."""
        self._read_until = self._counted_until = -inf

    def extend(self, start: float, now: float) -> bool:
        """Add the readings after ``start``, and return whether there are new ones."""
        oldest = max(start, now - _SECONDS_KEPT)
        has_new = self._add_shares(oldest)
        since = max(oldest, self._read_until - time_series.MAX_AGE_SECONDS)
        self._read_until = now
        for metric, points in _metrics(self._state, since):
            readings = [reading for reading in self.of(metric) if reading[0] > oldest]
            for time, value in points:
                is_new = not readings or time - readings[-1][0] >= _MIN_SECONDS_BETWEEN_READINGS
                if value is not None and is_new:
                    readings.append((time, value))
                    has_new = True
            self._metrics[metric] = readings
        return has_new

    def of(self, metric: TrackedMetric) -> list[_Reading]:
        """Return the readings of one metric."""
        return self._metrics.get(metric, [])

    def series(self) -> Iterator[tuple[TrackedMetric, list[_Reading]]]:
        """Yield the readings of each metric, and of each share that is ever large enough."""
        yield from self._metrics.items()
        large = {
            key
            for _, shares in self._shares
            for key, share in shares.items()
            if share > SHARE_OF_PROFILE.min_difference
        }
        for key in large:
            yield SHARE_OF_PROFILE, [(time, shares.get(key, 0.0)) for time, shares in self._shares]

    def _add_shares(self, oldest: float) -> bool:
        """Add the CPU shares of each newly completed second, and return whether there was one."""
        first = floor(max(oldest, self._counted_until))
        seconds = range(first, floor(_delivered_until(self._state)))
        for second in seconds:
            if shares := _shares_during(self._state, TimeRange(second, second + 1)):
                self._shares.append((second + 1, shares))
            self._counted_until = second + 1
        self._shares = [reading for reading in self._shares if reading[0] > oldest]
        return bool(seconds)


def _metrics(state: RunState, start: float) -> Iterator[tuple[TrackedMetric, Points]]:
    yield REQUESTS, _request_rates(state, start)
    yield CPU_CORES, time_series.cpu_cores(state, start)
    # Without responses, the median is the age of the waiting requests, which only ever rises.
    recent = takewhile(lambda stats: stats.time >= start, reversed(state.throughput.intervals))
    yield LATENCY, [(stats.time, stats.p50) for stats in recent if stats.operations][::-1]
    yield (
        RUN_QUEUE,
        time_series.activity_metric(state, lambda process: process.run_queue_length, start),
    )
    yield MEMORY_GROWTH, _growth(time_series.resident_bytes(state, start))
    if state.info.is_machine:
        yield (
            DISK_BUSY,
            time_series.machine_metric(state, lambda machine: machine.disk_busy_share, start),
        )


def _request_rates(state: RunState, start: float) -> Points:
    """Return the throughput, which for a server was measured as 0 before its first request."""
    rates = state.throughput.rate.since(start)
    if state.info.has_cluster:
        return rates  # They are the nodes' own counts, and not the traced requests.
    first_time = rates[0][0] if rates else inf
    idle = (report for report in state.requests.served.items if start <= report.time < first_time)
    return [*((report.time, 0.0) for report in idle), *rates]


def _growth(points: Points) -> Points:
    known = [(time, value) for time, value in points if value is not None]
    return [(time, max(0.0, after - before)) for (_, before), (time, after) in pairwise(known)]


def _shares_during(state: RunState, time: TimeRange) -> dict[object, float]:
    """Return each function's or service's share of the CPU time; {} if too little was measured."""
    weights: dict[object, float] = {}
    if state.info.is_machine:
        for interval in activity_between(state, time.start, time.end)[-1:]:
            weights = {activity.service.pid: activity.cpu_cores for activity in interval.services}
        is_enough = sum(weights.values()) >= CPU_CORES.min_difference
    else:
        # At the rate of a live view's selection, whose stacks are then analyzed only once.
        limit = ceil(MAX_LIVE_SAMPLES * (time.end - time.start) / DEFAULT_WINDOW)
        profile = profile_of(state, SampleFilter(time.start, time.last, max_samples=limit))
        weights = dict(self_samples(profile).items())
        samples = profile.runtime.effective_samples if profile.runtime.samples else profile.total
        is_enough = samples >= _MIN_SAMPLES_PER_READING
    total = sum(weights.values())
    return {key: weight / total for key, weight in weights.items()} if is_enough else {}
