"""Reduces the last seconds of a cluster's statuses and probes to one number for each figure.

The Raft pane, the reports and the diagnosis all quote these. Durations are in seconds, rates are
per second, and None means that a figure was not measured.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from enum import StrEnum
from itertools import takewhile
from statistics import fmean, median

from msgspec import Struct

from kvtop.analysis.requests.routes import served_traffic
from kvtop.model.events import (
    KernelState,
    NodeProbes,
    NodeState,
    NodeStatus,
    Precision,
    ProcessActivity,
    ThreadInterval,
)
from kvtop.model.events.cluster import MIN_SLOW_SECONDS
from kvtop.model.profile.scope import DEFAULT_WINDOW
from kvtop.model.profile.series import Points
from kvtop.model.state.run_state import RunState

RECENT_SECONDS = 6.0
"""Enough for six readings, and short enough to describe a trouble alone ten seconds into it."""
MIN_PENDING_WRITES = 20
"""Summed over the readings. From here on, Little's law was within 40% of the clients' clocks."""
_MAX_WRITE_PER_TEST_READ = 2.0
"""Under all troubles that were tried, a write took 0.5 to 1.5 times as long as a test read."""
MIN_LATENESS_SECONDS = 0.01
"""A ping is late if it takes this much more than twice the fastest. Scheduling noise is less."""
_MIN_LONG_WAIT_SECONDS = 0.02
"""A healthy disk syncs in a few milliseconds."""
_SHARE_OF_ONE_WAIT = 0.99
MIN_SHARE_OF_LONG_WAITS = 0.5
"""Of the time. A snapshot or a checkpoint has some long syncs too."""
_MIN_SHARE_OF_ROUTE = 0.1
"""Of the traced requests. A rare route may be slow by nature."""
_PINGS, _SECONDS_OF_PINGS = 20, 12.0
_SECONDS_OF_ROUND = 0.5
"""The probes of a round are emitted within this time after its statuses."""


class NodeFigures(Struct, frozen=True):
    """What one node did in a time range."""

    request_rate: float | None = None
    """The reads and writes of its own clients."""
    read_rate: float | None = None
    write_rate: float | None = None
    refusal_rate: float | None = None
    failure_rate: float | None = None
    """The requests that it answered with an error of its own."""
    send_rate: float | None = None
    """Bytes to its clients."""
    pending_writes: float | None = None
    """The mean of its readings."""
    write_time: float | None = None
    """The seconds per second that its writes took, by its own clock."""
    readings: int = 0
    sync_seconds: float | None = None
    """The duration of one fdatasync. By its own clock, that includes waits for a CPU."""
    sync_share: float | None = None
    """The share of the time that those calls took."""
    slowest_sync: float | None = None
    """A lower bound. It covers the dashboard's usual window, so that a stall is remembered."""
    cpu_cores: float | None = None
    """By the kernel's count, or else by its own."""
    round_trip: float | None = None
    """The fastest ping."""
    late_share: float | None = None
    """Of the pings."""
    test_read: float | None = None
    """The median."""
    slowest_test_read: float | None = None
    has_stale_role: bool = False
    """Whether it still says that it leads, although another node has replaced it."""
    runnable_threads: float | None = None
    """The mean number that wait for a CPU. This and the following are the kernel's."""
    throttled_share: float = 0.0
    """Of the periods of its CPU quota."""
    quota_cores: float = 0.0


class CostSource(StrEnum):
    """How it is known what a trouble costs the clients, from the best source to the worst."""

    TIMED = "timed by the nodes"
    PENDING_WRITES = "estimated from pending writes"
    TRACED = "traced"
    TEST_READ = "test read"


class Cost(Struct, frozen=True):
    """How long a write takes, or else a traced request or kvtop's test read."""

    seconds: float
    source: CostSource
    route: str = ""


def node_figures(
    state: RunState, name: str, end: float, seconds: float = RECENT_SECONDS
) -> NodeFigures:
    """Return a node's figures for the ``seconds`` before ``end``."""
    start, cluster = end - seconds, state.cluster
    if name not in cluster.nodes or cluster.nodes[name].state is NodeState.DOWN:
        return NodeFigures()
    readings = _readings(cluster.readings.get(name, ()), start, end)
    is_silent = cluster.nodes[name].state is NodeState.SILENT and end >= cluster.nodes[name].time
    pings = [] if is_silent else newest_pings(state, name, end)
    test_reads = [
        each for probes in probes_between(state, name, start, end) for each in probes.test_reads
    ]
    reads, writes = _rate(readings, lambda s: s.reads), _rate(readings, lambda s: s.writes)
    sync_seconds, sync_share = _syncs(state, name, readings, start, end)
    pending = [each.pending_writes for each in readings[1:] if each.pending_writes is not None]
    activity = _activity(state, name, start, end)
    measured = sum(each.interval for each in activity)
    cpu_seconds = sum(each.cpu.user_seconds + each.cpu.system_seconds for each in activity)
    # What a store times as one sync may be several to the kernel.
    slowest_sync = cluster.slowest_sync(name, end - DEFAULT_WINDOW, end)
    return NodeFigures(
        request_rate=None if reads is None and writes is None else (reads or 0) + (writes or 0),
        read_rate=reads,
        write_rate=writes,
        refusal_rate=_rate(readings, lambda each: each.refused_writes),
        failure_rate=_rate(readings, lambda status: status.failed_requests),
        send_rate=_rate(readings, lambda each: each.sent_bytes),
        pending_writes=fmean(pending) if pending else None,
        write_time=_rate(readings, lambda each: each.write_seconds),
        readings=len(pending),
        sync_seconds=sync_seconds,
        sync_share=sync_share,
        slowest_sync=max(slowest_sync.seconds, sync_seconds or 0.0) if slowest_sync else None,
        cpu_cores=cpu_seconds / measured if measured else _rate(readings, lambda s: s.cpu_seconds),
        round_trip=min(pings, default=None),
        late_share=late_share(pings) if pings else None,
        test_read=median(test_reads) if test_reads else None,
        slowest_test_read=max(test_reads, default=None),
        has_stale_role=cluster.has_stale_role(name),
        runnable_threads=(
            sum(each.run_queue_length * each.interval for each in activity) / measured
            if measured
            else None
        ),
        throttled_share=sum(each.cpu.throttled_seconds for each in activity) / (measured or 1),
        quota_cores=activity[-1].cpu.quota_cores if activity else 0.0,
    )


def figures_by_node(state: RunState) -> dict[str, NodeFigures]:
    """Return the recent figures of all nodes, unless traces explain the cluster's load."""
    if not state.info.watched and not state.cluster.probes:
        return {}
    return {name: node_figures(state, name, state.newest) for name in sorted(state.cluster.nodes)}


def halves(state: RunState, name: str, end: float) -> tuple[NodeFigures, NodeFigures]:
    """Return the figures of each half of the recent time. What shows in both is no hiccup."""
    half = min(RECENT_SECONDS, end - state.info.started) / 2
    return node_figures(state, name, end - half, half), node_figures(state, name, end, half)


def newest_pings(state: RunState, name: str, end: float) -> list[float]:
    """Return a node's last pings before a time, oldest first. A slow node gets fewer per second."""
    probes = probes_between(state, name, end - _SECONDS_OF_PINGS, end)
    return [seconds for each in probes for seconds in each.pings][-_PINGS:]


def late_share(pings: Sequence[float]) -> float:
    """Return the share of pings that took much longer than the network needs."""
    limit = 2 * min(pings) + MIN_LATENESS_SECONDS
    return sum(seconds > limit for seconds in pings) / len(pings)


def test_read_seconds(nodes: Iterable[NodeFigures]) -> float | None:
    """Return the mean test read of the nodes that have clients, or else of all."""
    probed = [each for each in nodes if each.test_read is not None]
    serving = [each for each in probed if each.request_rate] or probed
    return fmean(each.test_read or 0.0 for each in serving) if serving else None


def test_read_points(state: RunState, start: float) -> Points:
    """Return the mean test read of each second, at the nodes that have clients or else at all."""
    probes = state.cluster.probes
    serving = [name for name in probes if node_figures(state, name, state.newest).request_rate]
    by_second = defaultdict[int, list[float]](list)
    for name in serving or probes:
        for each in probes[name]:
            if each.time >= start and each.test_reads:
                by_second[round(each.time)] += each.test_reads
    return [(min(second, state.newest), fmean(by_second[second])) for second in sorted(by_second)]


def cost_of(nodes: Sequence[NodeFigures], min_pending: float = MIN_PENDING_WRITES) -> Cost | None:
    """Return how long the nodes' clients wait, by the best source that there is."""
    if write_rate := sum(each.write_rate or 0.0 for each in nodes):
        if write_time := sum(each.write_time or 0.0 for each in nodes):
            return Cost(write_time / write_rate, CostSource.TIMED)
        # Little's law: the mean number in a queue is their rate times their mean wait.
        if sum((each.pending_writes or 0.0) * each.readings for each in nodes) >= min_pending:
            pending = sum(each.pending_writes or 0.0 for each in nodes)
            if _fits_test_reads(pending / write_rate, nodes):
                return Cost(pending / write_rate, CostSource.PENDING_WRITES)
    seconds = test_read_seconds(nodes)
    return None if seconds is None else Cost(seconds, CostSource.TEST_READ)


def _fits_test_reads(estimate: float, nodes: Sequence[NodeFigures]) -> bool:
    """Return False if no test read came near an estimate. A store may not count all its writes."""
    reads = [node.slowest_test_read for node in nodes if node.slowest_test_read is not None]
    return not reads or estimate <= _MAX_WRITE_PER_TEST_READ * max(reads)


def traced_cost(state: RunState, seconds: float = RECENT_SECONDS) -> Cost | None:
    """Return the slowest of the common routes, at the local nodes that kvtop can trace."""
    traffic = served_traffic(state, state.newest - seconds)
    if traffic is None:
        return None
    min_count = max(1, _MIN_SHARE_OF_ROUTE * traffic.total.count)
    routes = [each for each in traffic.routes if not each.is_long_poll]
    common = [each for each in routes if each.count >= min_count]
    slowest = max(common, key=lambda each: each.mean, default=None)
    if slowest is None:
        return None
    # The requests on an HTTP/2 connection that is older than kvtop have no known names.
    return Cost(slowest.mean, CostSource.TRACED, "" if slowest.is_port else slowest.name)


def best_cost(of_nodes: Cost | None, traced: Cost | None) -> Cost | None:
    """Choose between the results of `cost_of` and `traced_cost`.

    A store's timer may cover only a part of a request: Vault's leaves out the audit log. So quick
    writes are not quoted while the traced requests are slow.
    """
    if of_nodes is None or traced is None:
        return of_nodes or traced
    misses_delay = of_nodes.seconds < MIN_SLOW_SECONDS <= traced.seconds
    return traced if misses_delay or of_nodes.source is CostSource.TEST_READ else of_nodes


def _syncs(
    state: RunState, name: str, readings: Sequence[NodeStatus], start: float, end: float
) -> tuple[float | None, float | None]:
    """Return the duration of a sync, and the share of the time in syncs."""
    calls = _rate(readings, lambda each: each.fdatasyncs)
    share = _rate(readings, lambda each: each.fdatasync_seconds)
    if calls is not None and share is not None:
        return share / calls if calls else None, share
    # A store's mean can be twenty seconds old, so the kernel overrules it.
    own_mean = readings[-1].mean_fdatasync if readings else None
    waits = sync_waits(state, name, start, end)
    return (own_mean, None) if waits is None else (waits.long_seconds or own_mean, waits.share)


class SyncWaits(Struct, frozen=True):
    """How long the kernel saw a node wait for its disk to sync. Waits for a CPU are apart."""

    share: float
    """Of the time."""
    long_seconds: float | None
    """The long wait that a request typically meets, if such waits take much of the time."""


def sync_waits(state: RunState, name: str, start: float, end: float) -> SyncWaits | None:
    """Return None unless the scheduler of a node was traced."""
    target = state.targets.get(name)
    process = state.threads.processes.get(target.pid) if target else None
    intervals = [
        interval
        for thread in (process.threads_between(start, end) if process else ())
        for interval in thread.overlapping(Precision.TRACED, start, end)
    ]
    # The tracer reports about once a second, so the newest time is still missing.
    seconds = min(end, max((each.end for each in intervals), default=start)) - start
    if seconds <= 0:
        return None
    syncs = [each for each in intervals if each.state is KernelState.SYNC]
    # Short waits are reported in sums, which take only a part of their time range.
    long = [
        each
        for each in syncs
        if each.seconds >= max(_MIN_LONG_WAIT_SECONDS, _SHARE_OF_ONE_WAIT * (each.end - each.start))
    ]

    def share_of(waits: Iterable[ThreadInterval]) -> float:
        within = (
            each.seconds * (min(each.end, end) - max(each.start, start)) / (each.end - each.start)
            for each in waits
            if each.end > each.start
        )
        return min(1.0, sum(within) / seconds)

    if share_of(long) < MIN_SHARE_OF_LONG_WAITS:
        return SyncWaits(share_of(syncs), None)
    single = [wait for wait in long if not wait.is_sum]
    durations = [wait.seconds for wait in single or long]
    return SyncWaits(share_of(syncs), fmean(durations, weights=durations))


def probes_between(state: RunState, name: str, start: float, end: float) -> list[NodeProbes]:
    """Return the probes of a node that were reported in a time range, oldest first."""
    newest_first = reversed(state.cluster.probes.get(name, ()))
    recent = takewhile(lambda each: each.time > start, newest_first)
    return [each for each in recent if each.time <= end + _SECONDS_OF_ROUND][::-1]


def _readings(history: Sequence[NodeStatus], start: float, end: float) -> list[NodeStatus]:
    """Return those in a range, after the last one before it: a counter needs both its ends."""
    found = []
    for status in reversed(history):
        if status.time <= end:
            found.append(status)
        if status.time <= start:
            break
    return found[::-1] if found and found[0].time > start else []


def _rate(
    readings: Sequence[NodeStatus], total: Callable[[NodeStatus], float | None]
) -> float | None:
    if not readings[1:]:
        return None
    first, last = total(readings[0]), total(readings[-1])
    seconds = readings[-1].time - readings[0].time
    if first is None or last is None or last < first or seconds <= 0:
        return None
    return (last - first) / seconds


def _activity(state: RunState, name: str, start: float, end: float) -> list[ProcessActivity]:
    target = state.targets.get(name)
    newest_first = reversed(state.activity.processes.get(target.pid, ()) if target else ())
    recent = takewhile(lambda each: each.time > start, newest_first)
    return [each for each in recent if each.time - each.interval < end][::-1]
