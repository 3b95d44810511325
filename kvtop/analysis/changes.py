"""Detects changes in a run's behavior, so that the dashboard's time window can restart there.

The *window* is the recent time range that the tables and the diagnosis describe. If it spanned a
change, it would mix two behaviors. The session gets the window's start from `ChangeTracker`.

Some changes are known directly: an idle worker blocks, or a *fault* occurs, which is a cluster
event with a `Marker`, such as a kill, an election or a new load. Other changes are detected when a
metric's newest readings all lie far outside the range of its readings since the last change:

    second      1     2     3     4     5     6
    CPU cores   0.2   0.3   0.2   0.6   0.9   1.0
                `-- earlier --'         `- new -'

Both new readings exceed 1.5 * 0.3 + 0.1, so the window starts at second 5, "since CPU use rose".
Reading 4 is skipped, because the change may have come in the middle of it.

Noise and bursts widen the earlier range, so they do not count as a change when they recur. The time
between two changes is a *phase*. If the run returns to an earlier phase after a burst, after a
stall or as part of a cycle, the changes in between are discarded.

A profile needs many samples, so `ProfileChangeTracker` restarts its window for fewer reasons.

`last_change` does not affect the window. It finds a steady period before a fault, which the
diagnosis uses as a baseline.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from itertools import pairwise, takewhile
from math import ceil, floor, inf
from statistics import fmean
from typing import ClassVar, NamedTuple, override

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
"""How many seconds of metric readings are ignored after a fault begins or ends. Clients need this
time to time out (1 s), find the leader and clear their backlog. kvtop's own startup disturbs the
profiled program for about as long.
"""
_SECONDS_TO_TAKE_EFFECT = 0.5
"""Seconds from a fault to the start of the dashboard's new time window. The delay lets a node
finish the work that it began before the fault.
"""
_SECONDS_OF_EFFECT = 10.0
"""A change detected within this many seconds of a fault counts as the fault's effect, and does not
restart the time window."""
_SECONDS_OF_READING = 1.0
"""The usual interval between two readings of a metric. A baseline period must be at least this
long, or it might contain no reading.
"""
_SHORTEST_WINDOW_SECONDS = 1.5
"""The minimum length of the dashboard's time window after a fault. This is long enough to include
each metric even if it is reported late, and short enough to show a stopped cluster quickly.
"""
_MIN_FACTOR = 1.5
"""The factor by which a metric must rise or fall to count as changed. A rise requires ``new >
factor * old + metric.min_difference``.
"""
_READINGS_OF_LEVEL = 1, 4
"""The time scales at which changes are detected, as numbers of metric readings. At scale n, the
newest 2n readings are compared with the earlier highs and lows that lasted for at least n readings.
Scale 1 reacts quickly. Scale 4 ignores earlier bursts, which would otherwise hide a lasting change.
"""
_MAX_SECONDS_OF_BURST = 4.5
"""A change in behavior that ends within this many seconds is only a burst, and is then
discarded.
"""
_MIN_SECONDS_BETWEEN_READINGS = 0.75
"""The minimum time between two readings of a metric. Closer readings are dropped, so that each one
represents about a second.
"""
_SECONDS_KEPT = 2 * DEFAULT_WINDOW
_MIN_SAMPLES_PER_READING = 15
"""The number of stack samples that a one-second profile needs to be compared with others. With
fewer, sampling noise would look like a change."""
_MAX_SAMPLE_DELAY = 4.0
"""The longest that perf takes to deliver a sample on a saturated machine, in seconds. One second is
usual."""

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
"""The kinds of marker that count as faults, each with the text that follows "since" in the
dashboard's header."""
_INJECTED = _CAUSES.keys() - {MarkerKind.ELECTION, MarkerKind.EXIT}
"""The kinds of fault that somebody causes on purpose."""


class TrackedMetric(NamedTuple):
    """A metric that is read about once a second and checked for changes."""

    rise: str
    """The text for a rise of the metric, which follows "since" in the dashboard's header."""
    fall: str
    """The text for a fall of the metric; empty if a fall does not count as a change."""
    min_difference: float
    """The smallest difference that counts as a change, in the metric's unit. A smaller difference
    would not affect the diagnosis.
    """
    is_pressure: bool = False
    """Whether the metric is inflated while kvtop or the profiled program starts. If so, the first
    `SETTLE_SECONDS` of the metric are ignored.
    """
    min_earlier_levels: int = 3
    """How many earlier values are needed to detect a change. Fewer would not show how much the
    metric normally varies."""


REQUESTS = TrackedMetric("throughput rose", "throughput fell", 2.0, min_earlier_levels=1)
"""Requests per second. A single earlier value suffices to detect a change, because people start
their load generator right after kvtop, which leaves no time for more.
"""
CPU_CORES = TrackedMetric("CPU use rose", "CPU use fell", 0.1)
LATENCY = TrackedMetric("latency rose", "latency fell", 0.002, is_pressure=True)
RUN_QUEUE = TrackedMetric("CPU contention rose", "CPU contention fell", 0.3, is_pressure=True)
MEMORY_GROWTH = TrackedMetric("memory began to grow", "", 1e6, is_pressure=True)
"""Bytes of memory gained per reading. A fall in this rate does not count as a change, because every
heap levels off eventually."""
DISK_BUSY = TrackedMetric("disk use rose", "disk use fell", 0.1, is_pressure=True)
SHARE_OF_PROFILE = TrackedMetric("the profile changed", "the profile changed", 0.2)
"""The share of CPU time used by one function or, when profiling a whole machine, by one service."""

_Reading = tuple[float, float]
"""One measurement of a metric, as (end time of the measured interval, value)."""


def last_fault(state: RunState, kinds: Container[MarkerKind] = _CAUSES) -> WindowStart | None:
    """Return the time and cause of a cluster's last fault, election or load change.

    If there was none, return the time at which the load began. If kvtop did not start the cluster,
    the load is assumed to begin with the run. Only the markers of ``kinds`` count.
    """
    if not state.cluster.nodes:
        return None
    began_at = state.throughput.began_at if state.info.starts_cluster else state.info.started
    markers = [marker for marker in state.markers.items if marker.kind in kinds]
    # Skip the first election. Every run has a marker for its first leader, however long ago that
    # leader was elected.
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
    """A description of the change. Changes in quick succession are combined, as in "the kill and 1
    more change"."""
    steady_before: tuple[float, float]
    """The (start, end) of the last steady period before the change, for use as a baseline."""


def last_change(state: RunState) -> LastChange | None:
    """Return a cluster's last fault or load change, with a steady period before it as a baseline.

    Return None if there is no such change or no such period. An election does not count as a
    change, because it is only the effect of one.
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
    """Return ``metric.rise`` or ``metric.fall`` if all new values are far from the earlier ones.

    Otherwise return "". Brief peaks and dips in ``earlier`` are ignored. They count only if they
    last for at least ``len(new) // 2`` values.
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
    """Detects changes in a run's behavior. The dashboard's time window starts at the last change.

    Calls are cheap unless a metric has a new reading.
    """

    _FAULTS: ClassVar[Container[MarkerKind]] = _CAUSES

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._worker_blocked_at = -inf
        self._start_over(None)

    def _start_over(self, fault: WindowStart | None) -> None:
        self._fault = fault
        self._origin = fault or WindowStart(self._state.info.started)
        self._changes: list[WindowStart] = []
        """The changes detected since the last fault or the start of the run, oldest first."""
        self._readings = _Readings(self._state, self._watched_metrics)
        self._compared_until = self._origin.time

    def _watched_metrics(self, start: float) -> Iterator[tuple[TrackedMetric, Points]]:
        """Yield the metrics that are checked besides the shares of the profile."""
        return _metrics(self._state, start)

    def latest(self) -> WindowStart | None:
        """Return the last change in behavior, or None if there was none.

        The result is also None after the end of a run that has no cluster.
        """
        state, now = self._state, self._state.newest
        if state.ended is not None and not state.info.has_cluster:
            return None
        fault = last_fault(state, self._FAULTS)
        if fault is not None and fault.cause:
            in_effect_at = fault.time + _SECONDS_TO_TAKE_EFFECT
            fault = WindowStart(in_effect_at, fault.cause, _SHORTEST_WINDOW_SECONDS)
        if fault != self._fault or now < self._compared_until:  # A replay can rewind.
            self._start_over(fault)
        since = max(self._compared_until, now - _SECONDS_KEPT)
        if now > since and self._readings.extend(self._origin.time, now):
            for second in range(floor(since) + 2, floor(now)):  # A replay can also skip ahead.
                self._compare(second)
            self._compare(now)
        self._compared_until = now
        self._look_for_blocked_worker()
        return self._changes[-1] if self._changes else self._fault

    def _look_for_blocked_worker(self) -> None:
        """Record a change if one of many idle worker threads has just become blocked.

        This needs its own check, because no metric would show it. Nothing is recorded if a worker
        was already blocked recently.
        """
        before = self._worker_blocked_at
        self._worker_blocked_at = blocked_at = self._state.threads.quiet_thread_blocked_at
        if blocked_at > before + _SECONDS_KEPT:
            self._changes.append(WindowStart(blocked_at - _SECONDS_OF_READING, "a worker blocked"))

    def _compare(self, now: float) -> None:
        start = self._changes[-1] if self._changes else self._origin
        change = self._find_change(start.time, now)
        if change is None:
            return
        if self._origin.cause and change.time < self._origin.time + _SECONDS_OF_EFFECT:
            return
        phase = self._resumed_phase(change, now)
        if phase is None:
            self._changes.append(change)
            # Drop old changes, except the one that starts the oldest phase that is still compared.
            while len(self._changes) > 1 and self._changes[1].time < now - _SECONDS_KEPT:
                del self._changes[0]
        else:
            del self._changes[phase:]

    def _find_change(self, start: float, now: float) -> WindowStart | None:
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
        """Return where the time window should start after a change that was seen at ``changed_by``.

        The next report of served requests may mix requests from before and after the change, so the
        window starts at the end of that report. Without such a report, the window starts at
        ``changed_by``.
        """
        served = self._state.requests.served.items
        return next((report.time for report in served if report.time >= changed_by), changed_by)

    def _resumed_phase(self, change: WindowStart, now: float) -> int | None:
        """Return the index of the earlier phase whose behavior ``change`` restores, or None.

        A phase is the time between two changes. A phase can only resume after a short burst, after
        a stall, or as part of a cycle. In other cases, nothing shows yet that the pattern will
        repeat. A cycle requires a steady throughput, so that a user who starts and stops a load
        sees both changes.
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
        rates = self._readings.of(REQUESTS)
        spans = ([rate for time, rate in rates if a < time <= b] for a, b in pairwise(times))
        means = [fmean(span) for span in spans if span] or [0.0]
        return max(means) <= _MIN_FACTOR * min(means) + REQUESTS.min_difference

    def _was_stalled(self, start: float, end: float) -> bool:
        intervals = [
            report for report in self._state.requests.served.items if start < report.time < end
        ]
        return 2 * sum(map(_is_stall, intervals)) > len(intervals)

    def _resembles_phase(self, start: float, end: float, now: float) -> bool:
        for metric, readings in self._series(start, now):
            # The phase's last two readings may overlap the next phase.
            earlier = [reading for reading in readings if reading[0] <= end][:-2]
            if change_between(metric, _values(earlier), _values(readings[-2:])):
                return False
        return True

    def _series(self, start: float, end: float) -> Iterator[tuple[TrackedMetric, list[_Reading]]]:
        settled_at = self._origin.time + SETTLE_SECONDS
        for metric, readings in self._readings.series():
            is_unsettled = metric.is_pressure or self._fault is not None
            first = max(start, settled_at) if is_unsettled else start
            yield metric, [reading for reading in readings if first < reading[0] <= end]


class ProfileChangeTracker(ChangeTracker):
    """Detects only what makes earlier samples misleading: an injected fault, or a changed profile.

    A new level of latency or throughput, or an election, leaves the same functions hot.
    """

    _FAULTS = _INJECTED

    @override
    def _watched_metrics(self, start: float) -> Iterator[tuple[TrackedMetric, Points]]:
        return iter(())

    @override
    def _look_for_blocked_worker(self) -> None:
        """Do nothing, because a blocked worker has no CPU samples."""


def _delivered_until(state: RunState) -> float:
    """Return the time up to which perf's samples have arrived, or now if there are none."""
    if state.perf.last_time is None:
        return state.newest
    return min(state.newest, max(state.perf.last_time, state.newest - _MAX_SAMPLE_DELAY))


def _is_stall(served: ServedRequests) -> bool:
    routes = [route for route in served.routes if not route.is_long_poll]
    is_waiting = any(route.unanswered_seconds for route in routes)
    return is_waiting and not any(route.count for route in routes)


def _values(readings: Sequence[_Reading]) -> list[float]:
    return [value for _, value in readings]


class _Readings:
    """A cache of the recent readings of all metrics, because summing many processes is slow."""

    def __init__(
        self, state: RunState, read: Callable[[float], Iterator[tuple[TrackedMetric, Points]]]
    ) -> None:
        self._state = state
        self._read = read
        self._metrics: dict[TrackedMetric, list[_Reading]] = {}
        self._shares: list[tuple[float, dict[object, float]]] = []
        """For each second with enough samples, its end time and the CPU share of each function or
        service."""
        self._read_until = self._counted_until = -inf

    def extend(self, start: float, now: float) -> bool:
        """Cache the metric readings after ``start``, and return whether any of them are new."""
        oldest = max(start, now - _SECONDS_KEPT)
        has_new = self._add_shares(oldest)
        since = max(oldest, self._read_until - time_series.MAX_AGE_SECONDS)
        self._read_until = now
        for metric, points in self._read(since):
            readings = [reading for reading in self.of(metric) if reading[0] > oldest]
            for time, value in points:
                is_new = not readings or time - readings[-1][0] >= _MIN_SECONDS_BETWEEN_READINGS
                if value is not None and is_new:
                    readings.append((time, value))
                    has_new = True
            self._metrics[metric] = readings
        return has_new

    def of(self, metric: TrackedMetric) -> list[_Reading]:
        return self._metrics.get(metric, [])

    def series(self) -> Iterator[tuple[TrackedMetric, list[_Reading]]]:
        """Yield each metric with its readings, including the CPU share of each hot function."""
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
    if state.info.is_machine:
        yield MEMORY_GROWTH, _growth_of_services(state, start)
        yield (
            DISK_BUSY,
            time_series.machine_metric(state, lambda machine: machine.disk_busy_share, start),
        )
    else:
        yield MEMORY_GROWTH, _growth(time_series.resident_bytes(state, start))


def _growth_of_services(state: RunState, start: float) -> Points:
    """Return the memory that the services gained. The machine's total would include kvtop's own."""
    sizes: dict[int, int] = {}
    points: list[tuple[float, float | None]] = []
    for interval in activity_between(state, start, inf):
        # An interval does not list the idle services.
        listed = {activity.service.pid: activity.private_memory for activity in interval.services}
        gained = sum(size - sizes.get(pid, size) for pid, size in listed.items())
        points.append((interval.time, max(0.0, gained)))
        sizes |= listed
    return points[1:]


def _request_rates(state: RunState, start: float) -> Points:
    rates = state.throughput.rate.since(start)
    if state.info.has_cluster:
        return rates  # These rates are the nodes' own counts, not the traced requests.
    first_time = rates[0][0] if rates else inf
    idle = (report for report in state.requests.served.items if start <= report.time < first_time)
    return [*((report.time, 0.0) for report in idle), *rates]


def _growth(points: Points) -> Points:
    known = [(time, value) for time, value in points if value is not None]
    return [(time, max(0.0, after - before)) for (_, before), (time, after) in pairwise(known)]


def _shares_during(state: RunState, time: TimeRange) -> dict[object, float]:
    weights: dict[object, float] = {}
    if state.info.is_machine:
        for interval in activity_between(state, time.start, time.end)[-1:]:
            weights = {activity.service.pid: activity.cpu_cores for activity in interval.services}
        is_enough = sum(weights.values()) >= CPU_CORES.min_difference
    else:
        # Subsample at the same rate as the live views, so that the same stacks are analyzed only
        # once.
        limit = ceil(MAX_LIVE_SAMPLES * (time.end - time.start) / DEFAULT_WINDOW)
        profile = profile_of(state, SampleFilter(time.start, time.last, max_samples=limit))
        weights = dict(self_samples(profile).items())
        samples = profile.runtime.effective_samples if profile.runtime.samples else profile.total
        is_enough = samples >= _MIN_SAMPLES_PER_READING
    total = sum(weights.values())
    return {key: weight / total for key, weight in weights.items()} if is_enough else {}
