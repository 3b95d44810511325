"""The parts of `RunState`: one bounded history per subject, such as counters or node statuses.

Where a part has a ``revision``, it increases whenever the part's data changes: see `revisions`.
"""

from __future__ import annotations

import pickle
import zlib
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Sequence
from copy import copy
from functools import partial
from itertools import groupby, starmap
from math import inf

from msgspec import Struct, field
from msgspec.structs import astuple, replace

from kvtop.model.events import (
    ClusterSettings,
    CounterReading,
    KernelState,
    MachineActivity,
    NodeDisks,
    NodeMetrics,
    NodeProbes,
    NodeState,
    NodeStatus,
    ObservedExchange,
    PeerLinks,
    Precision,
    ProcessActivity,
    ProcessUsage,
    RequestObservations,
    Role,
    ServedRequests,
    StressStats,
    ThreadInterval,
)
from kvtop.model.events.trace import TraceReading, TraceView
from kvtop.model.profile.series import Cumulative, Series
from kvtop.model.state.leadership import Election, LeaderTracker
from kvtop.model.state.revisions import next_revision
from kvtop.model.state.sync_history import Sync, SyncHistory
from kvtop.util.histogram import Histogram

_MIN_SHARE_OF_EXACT_READING = 0.99
"""The fraction of an interval that a perf counter must run for its value to count as exact. See
`CounterReading.running`.
"""
MAX_ROLE_CHANGES = 500
"""How many role changes are kept per node. An election causes about three."""
_MAX_READINGS = 300
"""How many status readings and probe results are kept per node. They span a few minutes, so that
there is a baseline from before a problem began.
"""
_MAX_VALUES_OF_OPTION = 10
"""How many past values are kept per cluster option. It exceeds the number of values that the UI
offers, so it only limits the memory that an untrusted recording can use.
"""
_MAX_LINK_READINGS = 30
_MAX_EXITED_PROCESSES = 50
_MAX_ACTIVE_PROCESSES = 300
"""The most processes whose activity is kept. It must exceed the maximum number of targets, or each
poll would evict the previous poll's data.
"""
_MIN_RELATIVE_COVERAGE = 0.9
"""A new, non-empty trace result replaces the one in `TraceReadings.most_complete` if it covers at
least this fraction of the old result's duration.
"""


class EventList[T]:
    """The most recent events of one type, oldest first."""

    def __init__(self, max_length: int) -> None:
        self.items: deque[T] = deque(maxlen=max_length)
        self.added_count = 0
        """The number of events ever added, including dropped ones."""
        self.revision = next_revision()

    def add(self, event: T) -> None:
        """Append an event, dropping the oldest if the list is full."""
        self.items.append(event)
        self.added_count += 1
        self.revision = next_revision()


class KeptBatch:
    """A stored batch of traced requests. Most of it is thread data, which can be compressed."""

    def __init__(self, batch: RequestObservations) -> None:
        self.time = batch.time
        self.size = batch.size
        self.exchanges = batch.exchanges
        wanted = set(batch.requests)
        self.requests = [exchange for exchange in batch.exchanges if exchange.id in wanted]
        """The requests chosen for detailed analysis. The rest of ``exchanges`` are the calls and
        requests that they depended on.
        """
        self.longest = max((exchange.seconds for exchange in batch.exchanges), default=0.0)
        """The duration of the batch's slowest request or call, in seconds."""
        self.tids = frozenset(interval.tid for interval in batch.intervals)
        """The threads that served the requests, and the threads that they waited for."""
        self._batch = batch
        self._compressed = b""
        self._narrowed: KeptBatch | None = None

    def with_only(self, requests: list[ObservedExchange]) -> KeptBatch:
        """Return a batch with the same observations, in which only ``requests`` are to be analyzed.

        Asking again for the same requests returns the same object, which can be a cache key.
        """
        if requests == self.requests:
            return self
        if self._narrowed is None or self._narrowed.requests != requests:
            self._narrowed = narrowed = copy(self)
            narrowed.requests, narrowed._narrowed = requests, None
            narrowed._batch = replace(self._batch, requests=tuple(each.id for each in requests))
        return self._narrowed

    def compress(self) -> None:
        """Compress the thread intervals and names to about a tenth of their size."""
        batch = self._batch
        if not self._compressed:
            # Tuples pickle several times faster than structs.
            threads = list(map(astuple, batch.intervals)), batch.thread_names
            self._compressed = zlib.compress(pickle.dumps(threads), level=1)
            self._batch = replace(batch, intervals=(), thread_names=())
            self._narrowed = None

    def whole(self) -> RequestObservations:
        """Return the original batch, decompressing it if necessary."""
        if not self._compressed:
            return self._batch
        rows, names = pickle.loads(zlib.decompress(self._compressed))
        intervals = tuple(starmap(ThreadInterval, rows))
        return replace(self._batch, intervals=intervals, thread_names=names)


class ObservedRequests:
    """The recent batches of detailed request traces, oldest first."""

    MAX_SIZE = 150_000
    """The most requests, outgoing calls and thread intervals to keep, in total. This is 100 seconds
    at the collector's maximum sustained rate.
    """
    RECENT_SECONDS = 30.0
    """The age at which a batch is compressed. When `MAX_SIZE` is exceeded, batches past this age
    are evicted first, starting with those whose requests were fastest. Of a whole run, every part
    must stay represented, so `coarsen` is used instead.
    """

    def __init__(self, seconds: float) -> None:
        self.items: list[KeptBatch] = []
        self.revision = next_revision()
        self._seconds = seconds
        self._size = 0
        self._step = 0.0

    def add(self, batch: RequestObservations) -> None:
        """Append a batch, and evict batches that are too old or push the total past `MAX_SIZE`."""
        self.items.append(KeptBatch(batch))
        self.revision = next_revision()
        self._size += batch.size
        if self._seconds == inf:
            self._keep_whole_run()
            return
        while self.items[0].time < batch.time - self._seconds:
            self._drop(self.items[0])
        old = [item for item in self.items if item.time < batch.time - self.RECENT_SECONDS]
        while self._size > self.MAX_SIZE and len(self.items) > 1:
            dropped = min(old, key=lambda item: item.longest, default=self.items[0])
            old = [item for item in old if item is not dropped]
            self._drop(dropped)
        for item in old:
            item.compress()

    def coarsen(self, step: float) -> None:
        """From now on, keep only the batch with the slowest request of every ``step`` seconds."""
        self._step = max(self._step, step)
        steps = groupby(self.items, key=lambda item: item.time // self._step)
        self.items = [max(same, key=lambda item: item.longest) for _, same in steps]
        self._size = sum(item.size for item in self.items)
        self.revision = next_revision()

    def _keep_whole_run(self) -> None:
        newest = self.items[-2:]
        if self._step and newest[1:] and len({item.time // self._step for item in newest}) == 1:
            self._drop(min(newest, key=lambda item: item.longest))
        while self._size > self.MAX_SIZE and self._step <= self.items[-1].time - self.items[0].time:
            self.coarsen(2 * max(self._step, 1.0))

    def _drop(self, item: KeptBatch) -> None:
        self.items.remove(item)
        self._size -= item.size


class CounterHistory:
    """Time series of perf counters, by label (a target, thread or core) and event name."""

    def __init__(self, points: int) -> None:
        self.revision = next_revision()
        self._last: dict[tuple[str, str], CounterReading] = {}
        self._rates: dict[tuple[str, str], Series] = defaultdict(partial(Series, points))
        self._totals: dict[tuple[str, str], Cumulative] = defaultdict(partial(Cumulative, points))
        self._last_estimate: dict[tuple[str, str], float] = {}
        self.last_time: float | None = None

    def add(self, reading: CounterReading) -> None:
        """Add a reading, unless it is older than the previous one of the same counter."""
        key = reading.label, reading.event
        rates = self._rates[key]
        if rates.last_time is not None and reading.time < rates.last_time:
            return
        rate = None
        if reading.value is not None:
            if reading.interval > 0:
                rate = reading.value / reading.interval
            self._totals[key].add(reading.time - reading.interval, reading.time, reading.value)
            if reading.completes_total:
                self._last_estimate.pop(key, None)
            elif reading.running < _MIN_SHARE_OF_EXACT_READING:
                self._last_estimate[key] = reading.time
        rates.append(reading.time, rate)
        self._last[key] = reading
        self.last_time = reading.time
        self.revision = next_revision()

    @property
    def labels(self) -> list[str]:
        """All labels that have readings, sorted."""
        return sorted({label for label, _ in self._last})

    @property
    def events(self) -> list[str]:
        """All event names, in the order of their first reading."""
        return list(dict.fromkeys(event for _, event in self._last))

    @property
    def unsupported(self) -> list[str]:
        """The events that cannot be counted for any label."""
        supported = {reading.event for reading in self._last.values() if reading.supported}
        return [event for event in self.events if event not in supported]

    def last(self, label: str, event: str) -> CounterReading | None:
        """Return the newest reading of a counter, or None."""
        return self._last.get((label, event))

    def series(self, label: str, event: str) -> Series | None:
        """Return a counter's rate per second over time, or None before its first reading."""
        return self._rates.get((label, event))

    def total(self, label: str, event: str) -> Cumulative | None:
        """Return a counter's running total over time, or None before its first value."""
        return self._totals.get((label, event))

    def all_series(self) -> list[Series | Cumulative]:
        """Return the rates and the running totals of all counters."""
        return [*self._rates.values(), *self._totals.values()]

    def is_estimate(self, label: str, event: str, since: float = -inf) -> bool:
        """Return whether a counter's total after ``since`` (monotonic seconds) is inexact.

        It is inexact if perf multiplexed the counter, or if /proc missed threads that exited,
        unless a final reading has made up for what was missed.
        """
        return self._last_estimate.get((label, event), -inf) > since

    def forget_exited(self, live_labels: Collection[str], before: float) -> None:
        """Drop the counters of processes that exited before a time, except the last 50."""
        last_seen = {label: reading.time for (label, _), reading in self._last.items()}
        exited = sorted(
            (time, label)
            for label, time in last_seen.items()
            if label not in live_labels and time < before
        )
        forgotten = {label for _, label in exited[:-_MAX_EXITED_PROCESSES]}
        for key in [(label, event) for label, event in self._last if label in forgotten]:
            del self._last[key]
            self._rates.pop(key, None)
            self._totals.pop(key, None)
            self._last_estimate.pop(key, None)


class ThroughputHistory:
    """The throughput and latency of the stress clients, or of measured requests, over time."""

    def __init__(self, points: int) -> None:
        self.revision = next_revision()
        self.began_at: float | None = None
        """The start time of the first interval in which operations completed."""
        self.last: StressStats | None = None
        self.intervals: deque[StressStats] = deque(maxlen=points)
        self.added_count = 0
        """The number of intervals ever added, including dropped ones."""
        self.has_latencies = True
        """Whether latencies are known. They are not if the throughput is derived from the commit
        index."""
        self.operations = Cumulative(points)
        self.rate = Series(points)
        self.p50 = Series(points)
        self.p99 = Series(points)
        self.p999 = Series(points)

    def add(self, stats: StressStats) -> None:
        """Add an interval, unless it is out of order. An idle one leaves a gap in the latencies."""
        if self.last is not None and stats.time < self.last.time:
            return
        self.last = stats
        self.intervals.append(stats)
        self.added_count += 1
        if stats.counts_commits:
            self.has_latencies = False
        if stats.operations:
            self.has_latencies = stats.p50 is not None
            if self.began_at is None:
                self.began_at = stats.time - stats.interval
        self.operations.add(stats.time - stats.interval, stats.time, stats.operations)
        self.rate.append(stats.time, stats.rate)
        self.p50.append(stats.time, stats.p50)
        self.p99.append(stats.time, stats.p99)
        self.p999.append(stats.time, stats.p999)
        self.revision = next_revision()

    def add_served(self, served: ServedRequests) -> None:
        """Add the throughput and latency of the requests served in one interval, except long polls.

        Nothing is added before the first request, so that a program that serves no requests does
        not get empty charts.
        """
        routes = [route for route in served.routes if not route.is_long_poll]
        if not routes and (self.last is None or served.multiplexed):
            return
        histogram = Histogram()
        for route in routes:
            histogram.merge(served.latencies_of(route))
        responses = round(sum(map(served.responses_of, routes)))
        failed = round(sum(served.outcomes_of(route).failed for route in routes))
        for route in routes:
            for age in route.unanswered_seconds:
                histogram.add(age)
        stats = StressStats(
            served.time,
            served.interval,
            operations=responses,
            errors=failed,
            reads=0,
            writes=0,
            p50=histogram.quantile(0.5),
            p99=histogram.quantile(0.99),
            p999=histogram.quantile(0.999),
            clients=0,
            total_operations=responses + (self.last.total_operations if self.last else 0),
            total_errors=failed + (self.last.total_errors if self.last else 0),
        )
        self.add(stats)


class TimeSpans:
    """A list of time periods, such as those in which perf was sampling."""

    def __init__(self, max_spans: int = 100) -> None:
        self._spans: deque[tuple[float, float]] = deque(maxlen=max_spans)

    def add(self, since: float, until: float) -> None:
        """Add a period, merging it with the newest one if they overlap."""
        if since >= until:
            return
        if self._spans and since <= self._spans[-1][1]:
            newest_since, newest_until = self._spans.pop()
            since, until = newest_since, max(until, newest_until)
        self._spans.append((since, until))

    @property
    def first(self) -> float | None:
        """The start of the oldest period."""
        return self._spans[0][0] if self._spans else None

    def within(self, start: float, end: float) -> float:
        """Return how many seconds between ``start`` and ``end`` lie within the stored periods."""
        return sum(max(0.0, min(end, until) - max(start, since)) for since, until in self._spans)


class TraceReadings:
    """The latest results of each kernel trace view, such as system calls or locks."""

    def __init__(self) -> None:
        self._latest: dict[TraceView, TraceReading] = {}
        self._most_complete: dict[TraceView, TraceReading] = {}

    def add(self, reading: TraceReading) -> None:
        """Replace a view's latest reading."""
        self._latest[reading.view] = reading
        best_seconds = self._most_complete.get(reading.view, reading).coverage.seconds
        if reading.rows and reading.coverage.seconds >= _MIN_RELATIVE_COVERAGE * best_seconds:
            self._most_complete[reading.view] = reading

    def reading(self, view: TraceView) -> TraceReading | None:
        """Return a view's latest reading, or None."""
        return self._latest.get(view)

    def most_complete(self, view: TraceView) -> TraceReading | None:
        """Return a view's non-empty reading with the longest traced time, or None.

        If two readings cover about the same time, the newer one wins.
        """
        return self._most_complete.get(view)

    def clear(self, view: TraceView) -> None:
        """Drop a view's readings, as when its trace is restarted."""
        self._latest.pop(view, None)
        self._most_complete.pop(view, None)


class ActivityTotals(Struct):
    """The sums of all readings of one process, including those that are no longer kept."""

    user_seconds: float = 0.0
    system_seconds: float = 0.0
    run_queue_seconds: float = 0.0
    disk_read_bytes: float = 0.0
    disk_written_bytes: float = 0.0

    def add(self, activity: ProcessActivity) -> None:
        """Add the amounts of one reading."""
        self.user_seconds += activity.cpu.user_seconds
        self.system_seconds += activity.cpu.system_seconds
        self.run_queue_seconds += sum(thread.run_queue_seconds for thread in activity.threads)
        self.disk_read_bytes += activity.io.disk_read_bytes or 0
        self.disk_written_bytes += activity.io.disk_written_bytes or 0


class ActivityHistory:
    """The recent activity of the machine and of each process, one entry per poll, oldest first."""

    def __init__(self, intervals: int) -> None:
        self._max_intervals = intervals
        self.machine: deque[MachineActivity] = deque(maxlen=intervals)
        self.processes: dict[int, deque[ProcessActivity]] = {}
        self.totals = defaultdict[int, ActivityTotals](ActivityTotals)
        """The totals of each process in ``processes``, by PID."""
        self.has_server = False
        """Whether any process has listened on a port."""

    @property
    def last_time(self) -> float:
        """The time of the newest poll, or -inf before the first poll."""
        return self.machine[-1].time if self.machine else -inf

    def add(self, activity: ProcessActivity) -> None:
        """Add an interval. A new process may evict the least recently updated one."""
        if activity.pid not in self.processes:
            if len(self.processes) > _MAX_ACTIVE_PROCESSES:
                stalest = min(self.processes, key=lambda pid: self.processes[pid][-1].time)
                del self.processes[stalest], self.totals[stalest]
            self.processes[activity.pid] = deque(maxlen=self._max_intervals)
        self.processes[activity.pid].append(activity)
        self.totals[activity.pid].add(activity)
        if activity.inbound.polls:
            self.has_server = True

    def run_queue_percent(self, pid: int | None) -> float | None:
        """Return a process's latest run-queue delay in percent of one core, if it is known."""
        intervals = self.processes.get(pid or 0)
        return 100 * intervals[-1].run_queue_length if intervals else None


class UsageSeries(Struct):
    """A process over time: CPU in percent of one core, resident bytes and number of threads."""

    cpu: Series
    cpu_seconds: Cumulative
    rss: Series
    pss: Series
    """The proportional set size in bytes; see `ProcessUsage.shared_bytes`."""
    threads: Series

    def add(self, usage: ProcessUsage) -> None:
        """Append one point to each series."""
        if usage.cpu_percent is not None and (since := self.cpu.last_time) is not None:
            self.cpu_seconds.add(since, usage.time, usage.cpu_percent / 100 * (usage.time - since))
        self.cpu.append(usage.time, usage.cpu_percent)
        self.rss.append(usage.time, usage.rss)
        self.pss.append(usage.time, max(0, usage.rss - usage.shared_bytes))
        self.threads.append(usage.time, usage.threads)


class RoleChange(Struct, frozen=True):
    """The state and role of a node from ``time`` until the next change."""

    time: float
    state: NodeState
    role: Role
    partitioned: bool


class ProcessHistory(Struct):
    """The CPU and memory usage of the targets, by label."""

    points: int
    revision: int = field(default_factory=next_revision)
    usage: dict[str, ProcessUsage] = field(default_factory=dict)
    usage_over_time: dict[str, UsageSeries] = field(default_factory=dict)

    def add_usage(self, usage: ProcessUsage) -> None:
        """Add a reading of a target's CPU and memory usage."""
        self.usage[usage.label] = usage
        if usage.label not in self.usage_over_time:
            self.usage_over_time[usage.label] = UsageSeries(
                cpu=Series(self.points),
                cpu_seconds=Cumulative(self.points),
                rss=Series(self.points),
                pss=Series(self.points),
                threads=Series(self.points),
            )
        self.usage_over_time[usage.label].add(usage)
        self.revision = next_revision()

    def add_exit(self, label: str, time: float) -> None:
        """End an exited target's memory series, so that totals stop counting its last value."""
        if label in self.usage_over_time:
            self.usage_over_time[label].rss.append(time, None)
            self.usage_over_time[label].pss.append(time, None)

    def forget_exited(self, live_labels: Collection[str], before: float) -> None:
        """Drop the usage of the processes that exited before a given time."""
        for label, usage in list(self.usage.items()):
            if usage.time < before and label not in live_labels:
                del self.usage[label], self.usage_over_time[label]


class ClusterHistory(Struct):
    """The status of a cluster's nodes.

    The dictionaries are keyed by node name, which is also the label of the node's target.
    """

    points: int
    revision: int = field(default_factory=next_revision)
    nodes: dict[str, NodeStatus] = field(default_factory=dict)
    requests: dict[str, Cumulative] = field(default_factory=dict)
    """The reads and writes of each node's clients, if the node counts them."""
    failures: dict[str, Cumulative] = field(default_factory=dict)
    """The requests that each node has answered with a server error, if the node counts them."""
    fdatasyncs: dict[str, Cumulative] = field(default_factory=dict)
    fdatasync_seconds: dict[str, Cumulative] = field(default_factory=dict)
    commits: dict[str, Series] = field(default_factory=dict)
    """Each node's commit index over time, since the node last started or resumed."""
    fdatasync_p99: dict[str, Series] = field(default_factory=dict)
    role_seconds: dict[str, dict[tuple[NodeState, Role], float]] = field(default_factory=dict)
    role_history: dict[str, deque[RoleChange]] = field(default_factory=dict)
    readings: dict[str, deque[NodeStatus]] = field(default_factory=dict)
    """Each node's statuses since it last restarted or failed to answer. Older statuses are dropped,
    because their counters are not comparable.
    """
    probes: dict[str, deque[NodeProbes]] = field(default_factory=dict)
    syncs: dict[str, SyncHistory] = field(default_factory=dict)
    metrics: dict[str, NodeMetrics] = field(default_factory=dict)
    """The latest comparison of each node's metrics with their usual values. It may be stale."""
    links: deque[PeerLinks] = field(default_factory=lambda: deque(maxlen=_MAX_LINK_READINGS))
    disks: dict[str, NodeDisks] = field(default_factory=dict)
    has_test_reads: bool = False
    leader_changed_at: float | None = None
    """When a node's leader-change counter last increased. This may be the only evidence of an
    election."""
    last_connected: dict[str, NodeStatus] = field(default_factory=dict)
    """Each node's newest status in which it led or knew a leader, and was not partitioned."""
    leaderless_since: dict[str, float] = field(default_factory=dict)
    """For each unpartitioned node that reports a term but no leader, the time when that began."""
    leadership: LeaderTracker = field(default_factory=LeaderTracker)
    options: dict[str, list[str]] = field(default_factory=dict)
    """The values that each of the `ClusterSettings` has had, the current one last."""

    @property
    def leader(self) -> str | None:
        """The name of the live, unpartitioned leader with the highest term, or None."""
        up = [
            node for node in self.nodes.values() if node.state in (NodeState.UP, NodeState.UNSEEN)
        ]
        leaders = [node for node in up if node.role is Role.LEADER and not node.partitioned]
        return self.newest_of(leaders).name if leaders else None

    @property
    def is_undescribed(self) -> bool:
        """Whether any node is known only from its connections, so that its Raft role is unknown."""
        return any(node.role is Role.MEMBER for node in self.nodes.values())

    def newest_of(self, leaders: Sequence[NodeStatus]) -> NodeStatus:
        """Return the most recent of several leaders. A hung node may still claim to lead."""
        if all(node.term is not None for node in leaders):
            return max(leaders, key=lambda node: node.term or 0)
        return max(leaders, key=lambda node: self.role_history[node.name][-1].time)

    def has_stale_role(self, name: str) -> bool:
        """Return whether a node's status says that it leads, although another has replaced it."""
        node, leader = self.nodes[name], self.nodes.get(self.leader or "")
        if node.role is not Role.LEADER or leader is None or leader is node:
            return False
        return node.term is None or node.term != leader.term

    def slowest_sync(self, name: str, start: float, end: float) -> Sync | None:
        """Return a node's slowest sync in a time range; None if none was seen."""
        return self.syncs[name].slowest(start, end) if name in self.syncs else None

    def mean_fdatasync(self, node: str, start: float, end: float) -> float | None:
        """Return a node's mean fdatasync seconds in a time range, or None without any calls."""
        if node not in self.fdatasyncs or node not in self.fdatasync_seconds:
            return None
        calls, _ = self.fdatasyncs[node].known(start, end)
        seconds, _ = self.fdatasync_seconds[node].known(start, end)
        return seconds / calls if calls else None

    def add_settings(self, settings: ClusterSettings) -> None:
        """Record the current values of the cluster's options."""
        self.options = {
            flag: _with_value(self.options.get(flag, []), value) for flag, value in settings.options
        }

    def add_status(self, status: NodeStatus) -> Election | None:
        """Record a node's status. Return the `Election` if the status reveals a new one."""
        if status.state is NodeState.REMOVED:
            self.nodes.pop(status.name, None)
            self.revision = next_revision()
            return None
        previous, previous_election = self.nodes.get(status.name), self.leadership.election
        self.nodes[status.name] = status
        self._add_reading(status, previous)
        if status.silent_seconds is not None:
            self.leadership.add_silence(status.name, status.time - status.silent_seconds)
        if previous is not None and _has_committed_as_follower(previous, status):
            self.leadership.add_commit(status, since=previous.time)
        self._add_role(status, previous)
        self._add_commit(status, previous)
        self._add_fdatasyncs(status)
        self._add_requests(status)
        self._add_connectivity(status)
        leader = self.leader
        if leader is None:
            self.leadership.add_no_leader()
        elif leader == status.name:
            self.leadership.add_leader(status, (previous or status).time)
        self.revision = next_revision()
        election = self.leadership.election
        return None if election is previous_election else election

    def _add_role(self, status: NodeStatus, previous: NodeStatus | None) -> None:
        seconds = self.role_seconds.setdefault(status.name, {})
        if previous is not None:
            key = previous.state, previous.role
            seconds[key] = seconds.get(key, 0.0) + status.time - previous.time
        history = self.role_history.setdefault(status.name, deque(maxlen=MAX_ROLE_CHANGES))
        current = status.state, status.role, status.partitioned
        if not history or (history[-1].state, history[-1].role, history[-1].partitioned) != current:
            history.append(RoleChange(status.time, *current))

    def _add_commit(self, status: NodeStatus, previous: NodeStatus | None) -> None:
        is_running = status.state in (NodeState.UP, NodeState.SILENT)
        is_same_process = previous is not None and previous.pid == status.pid
        if not (is_running and is_same_process):
            self.commits[status.name] = Series(self.points)
        if status.commit is not None:
            self.commits[status.name].append(status.time, status.commit)

    def _add_requests(self, status: NodeStatus) -> None:
        if not status.has_answered:
            return
        if status.reads is not None or status.writes is not None:
            requests = self.requests.setdefault(status.name, Cumulative(self.points))
            requests.add_total(status.time, (status.reads or 0) + (status.writes or 0))
        if status.failed_requests is not None:
            failures = self.failures.setdefault(status.name, Cumulative(self.points))
            failures.add_total(status.time, status.failed_requests)

    def _add_fdatasyncs(self, status: NodeStatus) -> None:
        self.syncs.setdefault(status.name, SyncHistory()).add_status(status)
        if status.fdatasync_p99 is not None:
            p99 = self.fdatasync_p99.setdefault(status.name, Series(self.points))
            p99.append(status.time, status.fdatasync_p99)
        if status.fdatasyncs is not None:
            calls = self.fdatasyncs.setdefault(status.name, Cumulative(self.points))
            calls.add_total(status.time, status.fdatasyncs)
        if status.fdatasync_seconds is not None:
            seconds = self.fdatasync_seconds.setdefault(status.name, Cumulative(self.points))
            seconds.add_total(status.time, status.fdatasync_seconds)

    def _add_reading(self, status: NodeStatus, previous: NodeStatus | None) -> None:
        readings = self.readings.setdefault(status.name, deque(maxlen=_MAX_READINGS))
        if previous is None or previous.pid != status.pid or not status.has_answered:
            readings.clear()  # The next totals may be another process's, or include a pause.
        if readings and self._has_counted_election(readings[-1], status):
            self.leader_changed_at = status.time
        if status.has_answered:
            readings.append(status)

    def add_waits(self, intervals: Iterable[ThreadInterval]) -> None:
        """Record the nodes' traced fsync and fdatasync waits, ignoring other intervals."""
        names = {node.pid: name for name, node in self.nodes.items()}
        for wait in intervals:
            is_sync = wait.state is KernelState.SYNC and wait.precision is Precision.TRACED
            if is_sync and wait.pid in names:
                self.syncs[names[wait.pid]].add_wait(wait)

    def add_probes(self, probes: NodeProbes) -> None:
        """Add the durations of kvtop's own requests to a node."""
        self.probes.setdefault(probes.name, deque(maxlen=_MAX_READINGS)).append(probes)
        self.has_test_reads |= bool(probes.test_reads)
        self.revision = next_revision()

    def add_links(self, links: PeerLinks) -> None:
        """Add an interval of the traffic between the nodes."""
        self.links.append(links)
        self.revision = next_revision()

    def add_disks(self, disks: NodeDisks) -> None:
        """Replace what is known about a node's free space."""
        self.disks[disks.name] = disks
        self.revision = next_revision()

    def add_metrics(self, metrics: NodeMetrics) -> None:
        """Store the latest comparison of a node's metrics with their usual values."""
        self.metrics[metrics.name] = metrics
        self.revision = next_revision()

    def _has_counted_election(self, before: NodeStatus, status: NodeStatus) -> bool:
        """Return whether a node's leader-change counter shows a new election.

        An increase within the same term is ignored, because etcd also counts reconnecting to the
        same leader.
        """
        connected = self.last_connected.get(status.name)
        if connected is not None and status.term is not None and status.term == connected.term:
            return False
        return (status.leader_changes or 0) > (before.leader_changes or 0)

    def _add_connectivity(self, status: NodeStatus) -> None:
        knows_leader = status.role is Role.LEADER or status.leader is not None
        if knows_leader and not status.partitioned:
            self.last_connected[status.name] = status
        # An injected partition is already known, so count only the time since it was healed.
        has_no_say = status.term is None and status.leader_changes is None
        if knows_leader or has_no_say or status.partitioned:
            self.leaderless_since.pop(status.name, None)
        else:
            self.leaderless_since.setdefault(status.name, status.time)


def _has_committed_as_follower(before: NodeStatus, after: NodeStatus) -> bool:
    if before.commit is None or after.commit is None:
        return False
    return after.role is Role.FOLLOWER and after.commit > before.commit


def _with_value(values: list[str], current: str) -> list[str]:
    return [*(value for value in values if value != current), current][-_MAX_VALUES_OF_OPTION:]
