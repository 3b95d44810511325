"""The parts of the store: what is known now of one subject, such as counters or requests.

All are bounded. ``revision`` grows when the data of a part changes.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Collection
from dataclasses import dataclass, field
from functools import partial
from typing import Generic, NamedTuple, TypeVar

from kvtop.events import (
    CounterReading,
    MachineActivity,
    NodeState,
    NodeStatus,
    ProcessActivity,
    ProcessUsage,
    Role,
    StressStats,
    WaitStats,
)
from kvtop.events.trace import TraceReading, TraceView
from kvtop.profile.ring import SampleRing, WaitRing
from kvtop.profile.series import Cumulative, Series
from kvtop.profile.stacks import StackTable
from kvtop.state.leadership import LeaderTracker

MIN_SHARE_NOT_MULTIPLEXED = 0.99
_MAX_PROCESSES = 50
MAX_ROLE_CHANGES = 500
"""Per node. An election makes about three."""
_MAX_FDATASYNC_TOTALS = 40
"""Per node: 20 seconds of status polls."""
_T = TypeVar("_T")


class CounterHistory:
    """Counter series per (label, event); ``label`` is a target's, a thread's or a core's."""

    def __init__(self, points: int) -> None:
        self.revision = 0
        self.time: float | None = None
        self._last: dict[tuple[str, str], CounterReading] = {}
        self._series: dict[tuple[str, str], Series] = defaultdict(partial(Series, points))
        self._totals: dict[tuple[str, str], Cumulative] = defaultdict(partial(Cumulative, points))
        self._multiplexed: set[tuple[str, str]] = set()

    def add(self, reading: CounterReading) -> None:
        """Keep a reading; the series holds the rate per second of the interval."""
        key = reading.label, reading.event
        series = self._series[key]
        rate = None
        if reading.value is not None and reading.interval > 0:
            rate = reading.value / reading.interval
        if series.last_time is None or reading.time >= series.last_time:
            series.append(reading.time, rate)
            self._last[key] = reading
            if reading.value is not None:
                total = self._totals[key]
                total.add(reading.time - reading.interval, reading.time, reading.value)
                if reading.running < MIN_SHARE_NOT_MULTIPLEXED:
                    self._multiplexed.add(key)
            self.time = reading.time if self.time is None else max(self.time, reading.time)
            self.revision += 1

    @property
    def labels(self) -> list[str]:
        return sorted({label for label, _ in self._last})

    @property
    def events(self) -> list[str]:
        return list(dict.fromkeys(event for _, event in self._last))

    @property
    def unsupported(self) -> list[str]:
        """Events that this machine counts for nobody."""
        counted = {one.event for one in self._last.values() if one.supported}
        return [event for event in self.events if event not in counted]

    def last(self, label: str, event: str) -> CounterReading | None:
        return self._last.get((label, event))

    def series(self, label: str, event: str) -> Series | None:
        """Rate per second over time, or None if there is none yet."""
        return self._series.get((label, event))

    def total(self, label: str, event: str) -> Cumulative | None:
        """The sum since the start, over time; None before the first reading."""
        return self._totals.get((label, event))

    def was_multiplexed(self, label: str, event: str) -> bool:
        """Whether the event was ever on the hardware for only a part of an interval."""
        return (label, event) in self._multiplexed

    def forget_ended(self, alive: Collection[str], since: float) -> None:
        """Keep only a few of the processes that have ended before ``since``, the newest."""
        last = {label: reading.time for (label, _), reading in self._last.items()}
        ended = sorted((t, label) for label, t in last.items() if label not in alive and t < since)
        forgotten = {label for _, label in ended[: max(0, len(ended) - _MAX_PROCESSES)]}
        for key in [key for key in self._last if key[0] in forgotten]:
            del self._last[key]
            self._series.pop(key, None)
            self._totals.pop(key, None)
            self._multiplexed.discard(key)


class StressHistory:
    def __init__(self, points: int) -> None:
        self.revision = 0
        self.last: StressStats | None = None
        self.intervals: deque[StressStats] = deque(maxlen=points)
        self.has_latencies = True
        """Whether operations have latencies; else they are what the store says it committed."""
        self.operations = Cumulative(points)
        self.rate = Series(points)
        self.p50 = Series(points)
        self.p99 = Series(points)
        self.p999 = Series(points)

    def add(self, stats: StressStats) -> None:
        """Keep one interval's figures; an interval without operations is a gap in latency."""
        if self.last is not None and stats.time < self.last.time:
            return
        self.last = stats
        self.intervals.append(stats)
        if stats.operations:
            self.has_latencies = stats.p50 is not None
        self.operations.add(stats.time - stats.interval, stats.time, stats.operations)
        self.rate.append(stats.time, stats.rate)
        self.p50.append(stats.time, stats.p50)
        self.p99.append(stats.time, stats.p99)
        self.p999.append(stats.time, stats.p999)
        self.revision += 1


class TimeSpans:
    """The spans of time in which something was recorded."""

    def __init__(self) -> None:
        self._spans: deque[tuple[float, float]] = deque(maxlen=100)

    def add(self, since: float, until: float) -> None:
        """Add a span; one that begins within the newest extends that."""
        if since >= until:
            return
        if self._spans and since <= self._spans[-1][1]:
            self._spans[-1] = self._spans[-1][0], max(until, self._spans[-1][1])
        else:
            self._spans.append((since, until))

    @property
    def first(self) -> float | None:
        return self._spans[0][0] if self._spans else None

    def within(self, start: float, end: float) -> float:
        """Seconds of [start, end] that were recorded."""
        return sum(max(0.0, min(end, b) - max(start, a)) for a, b in self._spans)


class WaitHistory:
    """Where threads wait: the ring's periods are nanoseconds off the CPU, its events WaitStates."""

    def __init__(self, table: StackTable) -> None:
        self.ring: SampleRing = WaitRing(table, max_samples=500_000)
        self._recorded = TimeSpans()

    def add(self, stats: WaitStats) -> None:
        # Later waits are still on their way.
        last = self.ring.last_time
        until = stats.time if last is None else min(stats.time, last)
        self._recorded.add(stats.since, until)

    def recorded(self, start: float, end: float) -> float:
        """Seconds of [start, end] in which waits were recorded that are still held."""
        if (last := self.ring.last_time) is not None:
            start = max(start, last - self.ring.seconds)
        return self._recorded.within(start, end)


class TraceReadings:
    def __init__(self) -> None:
        self._readings: dict[TraceView, TraceReading] = {}
        self._fullest: dict[TraceView, TraceReading] = {}

    def add(self, reading: TraceReading) -> None:
        self._readings[reading.view] = reading
        fullest = self._fullest.get(reading.view, reading)
        if reading.rows and reading.coverage.seconds >= 0.9 * fullest.coverage.seconds:
            self._fullest[reading.view] = reading

    def reading(self, tool: TraceView) -> TraceReading | None:
        return self._readings.get(tool)

    def most_complete(self, tool: TraceView) -> TraceReading | None:
        """The newest reading among those that cover the most recorded time."""
        return self._fullest.get(tool)

    def clear(self, tool: TraceView) -> None:
        self._readings.pop(tool, None)
        self._fullest.pop(tool, None)


class ActivityHistory:
    """What machines and processes did in the last ``intervals``."""

    def __init__(self, hosts: int, intervals: int) -> None:
        self._max_processes = _MAX_PROCESSES * hosts
        self._intervals = intervals
        self.machine: deque[MachineActivity] = deque(maxlen=intervals * hosts)
        self.processes: dict[int, deque[ProcessActivity]] = {}
        """By PID, the newest last."""

    def add(self, activity: ProcessActivity) -> None:
        if activity.pid not in self.processes and len(self.processes) > self._max_processes:
            del self.processes[min(self.processes, key=lambda pid: self.processes[pid][-1].time)]
        self.processes.setdefault(activity.pid, deque(maxlen=self._intervals)).append(activity)

    def run_queue_percent(self, pid: int | None) -> float | None:
        """Percent of the newest interval for which threads of the process waited for a CPU."""
        intervals = self.processes.get(pid or 0)
        return 100 * intervals[-1].run_queue_length if intervals else None


@dataclass(slots=True)
class UsageSeries:
    """A process over time: percent of one core, resident bytes, threads."""

    cpu: Series
    rss: Series
    threads: Series

    def add(self, usage: ProcessUsage) -> None:
        self.cpu.append(usage.time, usage.cpu_percent)
        self.rss.append(usage.time, usage.rss)
        self.threads.append(usage.time, usage.threads)


@dataclass(frozen=True, slots=True)
class RoleChange:
    """What a node was from ``time`` until the next change."""

    time: float
    state: NodeState
    role: Role
    partitioned: bool


class FdatasyncTotal(NamedTuple):
    """The number and duration of a node's fdatasync calls from its start until ``time``."""

    time: float
    calls: int
    seconds: float


@dataclass(slots=True)
class ClusterHistory:
    """The nodes of a cluster, and what the targets of any run use."""

    points: int
    revision: int = 0
    nodes: dict[str, NodeStatus] = field(default_factory=dict)
    fdatasyncs: dict[str, Cumulative] = field(default_factory=dict)
    """Calls per node over time."""
    commits: dict[str, Series] = field(default_factory=dict)
    """Commit index per node over time, since the node's last start."""
    fdatasync_p99: dict[str, Series] = field(default_factory=dict)
    role_seconds: dict[str, dict[tuple[NodeState, Role], float]] = field(default_factory=dict)
    """Seconds that each node was in each state and role."""
    role_history: dict[str, deque[RoleChange]] = field(default_factory=dict)
    fdatasync_totals: dict[str, deque[FdatasyncTotal]] = field(default_factory=dict)
    last_connected: dict[str, NodeStatus] = field(default_factory=dict)
    """The newest status in which each node led or knew a leader, and was not partitioned."""
    leaderless_since: dict[str, float] = field(default_factory=dict)
    """For the nodes that report a term but no leader: since when they have done so."""
    leadership: LeaderTracker = field(default_factory=LeaderTracker)
    usage: dict[str, ProcessUsage] = field(default_factory=dict)
    usage_over_time: dict[str, UsageSeries] = field(default_factory=dict)

    @property
    def leader(self) -> str | None:
        """Name of the live, unpartitioned leader with the highest term, or None."""
        up = [node for node in self.nodes.values() if node.state is NodeState.UP]
        leaders = [node for node in up if node.role is Role.LEADER and not node.partitioned]
        return max(leaders, key=lambda node: node.term or 0).name if leaders else None

    def add_usage(self, usage: ProcessUsage) -> None:
        self.usage[usage.label] = usage
        if usage.label not in self.usage_over_time:
            series = UsageSeries(*(Series(self.points) for _ in range(3)))
            self.usage_over_time[usage.label] = series
        self.usage_over_time[usage.label].add(usage)
        self.revision += 1

    def add_status(self, status: NodeStatus) -> None:
        name, before = status.name, self.nodes.get(status.name)
        self.nodes[name] = status
        spent = self.role_seconds.setdefault(name, {})
        if before is not None:
            state = before.state, before.role
            spent[state] = spent.get(state, 0.0) + status.time - before.time
        if status.fdatasync_p99 is not None:
            p99 = self.fdatasync_p99.setdefault(name, Series(self.points))
            p99.append(status.time, status.fdatasync_p99)
        if status.fdatasyncs is not None:
            calls = self.fdatasyncs.setdefault(name, Cumulative(self.points))
            calls.add_total(status.time, status.fdatasyncs)
        runs = status.state in (NodeState.UP, NodeState.SILENT)
        if not runs or before is None or before.pid != status.pid:
            self.commits[name] = Series(self.points)
        if status.commit is not None:
            self.commits[name].append(status.time, status.commit)
        self._add_role(status)
        self._add_fdatasync_total(status)
        self._add_connectivity(status)
        leader = self.leader
        if leader is None:
            self.leadership.add_no_leader()
        elif leader == name:
            self.leadership.add_leader(status)
        self.revision += 1

    def _add_role(self, status: NodeStatus) -> None:
        history = self.role_history.setdefault(status.name, deque(maxlen=MAX_ROLE_CHANGES))
        current = status.state, status.role, status.partitioned
        if not history or (history[-1].state, history[-1].role, history[-1].partitioned) != current:
            history.append(RoleChange(status.time, *current))

    def _add_fdatasync_total(self, status: NodeStatus) -> None:
        totals = self.fdatasync_totals.setdefault(status.name, deque(maxlen=_MAX_FDATASYNC_TOTALS))
        if status.fdatasyncs is None or status.fdatasync_seconds is None:
            totals.clear()  # The next totals may be another process's, or include a pause.
        else:
            totals.append(FdatasyncTotal(status.time, status.fdatasyncs, status.fdatasync_seconds))

    def _add_connectivity(self, status: NodeStatus) -> None:
        knows_leader = status.role is Role.LEADER or status.leader is not None
        if knows_leader and not status.partitioned:
            self.last_connected[status.name] = status
        # An injected partition is known anyway, and the time since it was healed is what counts.
        if knows_leader or status.term is None or status.partitioned:
            self.leaderless_since.pop(status.name, None)
        else:
            self.leaderless_since.setdefault(status.name, status.time)


class EventList(Generic[_T]):
    def __init__(self, max_length: int) -> None:
        self.items: deque[_T] = deque(maxlen=max_length)
        self.revision = 0

    def add(self, event: _T) -> None:
        self.items.append(event)
        self.revision += 1
