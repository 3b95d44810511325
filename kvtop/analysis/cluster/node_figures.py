"""Summarizes each cluster node's recent statuses and probes as rates and latencies.

The Raft pane, the reports and the diagnosis all quote these figures. Durations are in seconds,
rates are per second, and None means that a figure was not measured.

The inputs are the cumulative counters of each `NodeStatus`, or reading, and the `NodeProbes`. For a
node on this machine, the kernel's counters and scheduler traces are used too.

    status at   writes   write_seconds   fdatasyncs   fdatasync_seconds
    10 s        1,000    5.0             500          1.0
    16 s        1,600    17.0            800          4.0

This node has 100 writes per second. A sync takes 10 ms, and syncs take half of the time. The
*cost*, which is how long a client waits, is 12 s for 600 writes, or 20 ms.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from enum import StrEnum
from itertools import takewhile
from math import inf
from statistics import fmean, median

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.rates import combined_rate, node_cpu_cores
from kvtop.analysis.requests.routes import served_traffic
from kvtop.analysis.run_metrics import load_intervals
from kvtop.model.events import (
    KernelState,
    NodeProbes,
    NodeState,
    NodeStatus,
    Precision,
    ProcessActivity,
    ThreadInterval,
)
from kvtop.model.profile.scope import DEFAULT_WINDOW
from kvtop.model.profile.series import Points
from kvtop.model.state.run_state import RunState
from kvtop.util.latency import SLOW_SECONDS

RECENT_SECONDS = 6.0
"""The default averaging window for a node's rates and latencies. It is long enough for six status
polls, and short enough that the averages fully reflect a problem within ten seconds.
"""
MIN_PENDING_WRITES = 20
"""The minimum number of pending writes, summed over all status polls, for estimating latency by
Little's law. In our measurements, this many gave an estimate within 40% of the clients' latency.
"""
_MAX_WRITE_PER_TEST_READ = 2.0
"""An estimated write latency is rejected if it exceeds this multiple of kvtop's slowest test read.
Under all faults that we tried, a write took 0.5 to 1.5 times as long as a test read."""
MIN_LATENESS_SECONDS = 0.01
"""A ping counts as late if it takes longer than twice the fastest ping plus this margin. The margin
allows for scheduling noise.
"""
_MIN_LONG_WAIT_SECONDS = 0.02
"""The duration at which a wait for a sync counts as long. A healthy disk syncs in a few
milliseconds."""
_SHARE_OF_ONE_WAIT = 0.99
"""A traced interval counts as a single long wait only if the thread waited for at least this share
of it. This excludes intervals in which the tracer has summed many short waits.
"""
MIN_SHARE_OF_LONG_WAITS = 0.5
"""The share of the time that long syncs must take to indicate a slow disk. Even a healthy disk has
a few long syncs during a snapshot or checkpoint."""
_MIN_SHARE_OF_ROUTE = 0.1
"""The share of traced requests that a route needs to represent the clients' latency. A rare route
may be inherently slow."""
_PINGS, _SECONDS_OF_PINGS = 20, 12.0
"""The maximum number of recent pings that are evaluated for a node, and their maximum age in
seconds.
"""
_SECONDS_OF_ROUND = 0.5
"""The longest delay, in seconds, from a node's status to the results of its pings and test reads.
Time ranges are extended by this much to include those results.
"""


class NodeFigures(Struct, frozen=True):
    """One node's request rates, latencies, syncs and CPU use over a time range."""

    request_rate: float | None = None
    """The reads and writes per second of the clients that are connected to this node."""
    read_rate: float | None = None
    write_rate: float | None = None
    refusal_rate: float | None = None
    failure_rate: float | None = None
    """The requests per second that the node answered with an error of its own."""
    send_rate: float | None = None
    """The bytes per second that the node sent to its clients."""
    pending_writes: float | None = None
    """The mean number of writes that were waiting for their commit."""
    write_time: float | None = None
    """The summed latency of the writes, in seconds per second, as the node has timed them. Dividing
    it by ``write_rate`` gives the mean latency."""
    readings: int = 0
    """The number of status readings that ``pending_writes`` is averaged over."""
    sync_seconds: float | None = None
    """The typical duration of an fdatasync. If the node timed it itself, this includes run-queue
    delay."""
    sync_share: float | None = None
    """The share of the time that the node spent in fdatasync."""
    slowest_sync: float | None = None
    """A lower bound on the longest fdatasync, in seconds. Unlike the other figures, this one always
    covers the last `DEFAULT_WINDOW` seconds, so that a stall stays visible.
    """
    cpu_cores: float | None = None
    """The node's CPU use in cores, according to the kernel or else to the node's own counter. The
    kernel's figure includes child processes."""
    round_trip: float | None = None
    """The duration of the fastest of the node's `newest_pings`, in seconds. That ping may predate
    the time range of the other figures.
    """
    late_share: float | None = None
    """The share of the pings that took much longer than the fastest."""
    test_read: float | None = None
    """The median duration of kvtop's own linearizable reads from the node, in seconds."""
    slowest_test_read: float | None = None
    has_stale_role: bool = False
    """Whether the node still says that it leads, although another node has replaced it."""
    runnable_threads: float | None = None
    """The mean number of threads that wait for a CPU. It is known only for a local node."""
    throttled_share: float = 0.0
    """The share of scheduling periods in which a local node's cgroup was throttled."""
    quota_cores: float = 0.0
    """The CPU quota of a local node's cgroup, or 0 if none is known."""


class CostSource(StrEnum):
    """The source of an estimate of the clients' latency, from the best to the worst."""

    TIMED = "timed by the nodes"
    PENDING_WRITES = "estimated from pending writes"
    TRACED = "traced"
    TEST_READ = "test read"


class Cost(Struct, frozen=True):
    """An estimate of the latency that clients see.

    It is based on the nodes' writes, traced requests or kvtop's test reads (see `best_cost`).
    """

    seconds: float
    source: CostSource
    route: str = ""
    """The route (endpoint) of the traced requests whose latency was used. Empty if the route has no
    name, or if the latency has another source.
    """


def node_figures(
    state: RunState, name: str, end: float, seconds: float = RECENT_SECONDS
) -> NodeFigures:
    """Return a node's rates and latencies for the ``seconds`` before ``end``."""
    start, cluster = end - seconds, state.cluster
    if name not in cluster.nodes or cluster.nodes[name].state is NodeState.DOWN:
        return NodeFigures()
    readings = _readings(cluster.readings.get(name, ()), start, end)
    is_silent = cluster.nodes[name].state is NodeState.SILENT and end >= cluster.nodes[name].time
    pings = [] if is_silent else newest_pings(state, name, end)
    test_reads = [
        duration
        for probes in probes_between(state, name, start, end)
        for duration in probes.test_reads
    ]
    reads, writes = (
        _rate(readings, lambda status: status.reads),
        _rate(readings, lambda status: status.writes),
    )
    sync_seconds, sync_share = _syncs(state, name, readings, start, end)
    pending = [
        status.pending_writes for status in readings[1:] if status.pending_writes is not None
    ]
    activity = _activity(state, name, start, end)
    measured = sum(usage.interval for usage in activity)
    cores = node_cpu_cores(state, name, start, end) if name in state.targets else None
    # What a store times as one sync may be several to the kernel.
    slowest_sync = cluster.slowest_sync(name, end - DEFAULT_WINDOW, end)
    return NodeFigures(
        request_rate=None if reads is None and writes is None else (reads or 0) + (writes or 0),
        read_rate=reads,
        write_rate=writes,
        refusal_rate=_rate(readings, lambda status: status.refused_writes),
        failure_rate=_rate(readings, lambda status: status.failed_requests),
        send_rate=_rate(readings, lambda status: status.sent_bytes),
        pending_writes=fmean(pending) if pending else None,
        write_time=_rate(readings, lambda status: status.write_seconds),
        readings=len(pending),
        sync_seconds=sync_seconds,
        sync_share=sync_share,
        slowest_sync=max(slowest_sync.seconds, sync_seconds or 0.0) if slowest_sync else None,
        cpu_cores=_rate(readings, lambda status: status.cpu_seconds) if cores is None else cores,
        round_trip=min(pings, default=None),
        late_share=late_share(pings) if pings else None,
        test_read=median(test_reads) if test_reads else None,
        slowest_test_read=max(test_reads, default=None),
        has_stale_role=cluster.has_stale_role(name),
        runnable_threads=(
            sum(usage.run_queue_length * usage.interval for usage in activity) / measured
            if measured
            else None
        ),
        throttled_share=sum(usage.cpu.throttled_seconds for usage in activity) / (measured or 1),
        quota_cores=activity[-1].cpu.quota_cores if activity else 0.0,
    )


def shows_figures(state: RunState) -> bool:
    """Return whether to show per-node rates and latencies. kvtop's demo normally hides them."""
    return not state.info.starts_load or bool(state.cluster.probes)


def figures_by_node(state: RunState, start: float = -inf) -> dict[str, NodeFigures]:
    """Return each node's figures for a report, or {} if `shows_figures` is false.

    The requests and the CPU use cover the time since ``start``, so that they add up to the report's
    totals. The other figures are recent.
    """
    figures = {}
    for name in sorted(state.cluster.nodes) if shows_figures(state) else ():
        recent = node_figures(state, name, state.newest)
        cores = node_cpu_cores(state, name, start) if name in state.targets else None
        figures[name] = replace(
            recent,
            request_rate=_request_rate(state, name, start),
            cpu_cores=recent.cpu_cores if cores is None else cores,
        )
    return figures


def _request_rate(state: RunState, name: str, start: float) -> float | None:
    requests = state.cluster.requests.get(name)
    if requests is None:
        return None
    # A watched cluster's throughput comes from the same counters, so divide by the same time.
    intervals = load_intervals(state, start, inf) if state.info.watched else []
    if not intervals or intervals[-1].counts_commits:
        return combined_rate(state, {name: requests}, start)
    since = start if start == -inf else intervals[0].time - intervals[0].interval
    return requests.known(since)[0] / sum(stats.interval for stats in intervals)


def halves(state: RunState, name: str, end: float) -> tuple[NodeFigures, NodeFigures]:
    """Return a node's figures for the older and the newer half of the last `RECENT_SECONDS`.

    A problem that shows in both halves is not just transient.
    """
    half = min(RECENT_SECONDS, end - state.info.started) / 2
    return node_figures(state, name, end - half, half), node_figures(state, name, end, half)


def newest_pings(state: RunState, name: str, end: float) -> list[float]:
    """Return the durations of a node's last pings before ``end``, oldest first."""
    probes = probes_between(state, name, end - _SECONDS_OF_PINGS, end)
    return [seconds for report in probes for seconds in report.pings][-_PINGS:]


def late_share(pings: Sequence[float]) -> float:
    """Return the share of pings that took much longer than the fastest one."""
    limit = 2 * min(pings) + MIN_LATENESS_SECONDS
    return sum(seconds > limit for seconds in pings) / len(pings)


def test_read_seconds(nodes: Iterable[NodeFigures]) -> float | None:
    """Return the mean latency of kvtop's test reads, preferring the nodes that have clients."""
    probed = [node for node in nodes if node.test_read is not None]
    serving = [node for node in probed if node.request_rate] or probed
    return fmean(node.test_read or 0.0 for node in serving) if serving else None


def test_read_points(state: RunState, start: float) -> Points:
    """Return the mean test-read latency for each second since ``start``.

    Only nodes with clients count, unless there are none.
    """
    probes = state.cluster.probes
    serving = [name for name in probes if node_figures(state, name, state.newest).request_rate]
    by_second = defaultdict[int, list[float]](list)
    for name in serving or probes:
        for report in probes[name]:
            if report.time >= start and report.test_reads:
                by_second[round(report.time)] += report.test_reads
    return [(min(second, state.newest), fmean(by_second[second])) for second in sorted(by_second)]


def cost_of(nodes: Sequence[NodeFigures], min_pending: float = MIN_PENDING_WRITES) -> Cost | None:
    """Return the clients' latency from the best available source.

    Pending writes are a usable source only if their count, summed over all status polls and nodes,
    reaches ``min_pending``. Traced requests are not considered here, but in `best_cost`.
    """
    if write_rate := sum(node.write_rate or 0.0 for node in nodes):
        if write_time := sum(node.write_time or 0.0 for node in nodes):
            return Cost(write_time / write_rate, CostSource.TIMED)
        # Little's law: the mean queue length is the arrival rate times the mean wait.
        if sum((node.pending_writes or 0.0) * node.readings for node in nodes) >= min_pending:
            pending = sum(node.pending_writes or 0.0 for node in nodes)
            if _fits_test_reads(pending / write_rate, nodes):
                return Cost(pending / write_rate, CostSource.PENDING_WRITES)
    seconds = test_read_seconds(nodes)
    return None if seconds is None else Cost(seconds, CostSource.TEST_READ)


def _fits_test_reads(estimate: float, nodes: Sequence[NodeFigures]) -> bool:
    """Return whether an estimated write latency is plausible, given kvtop's test reads.

    The estimate divides pending writes by the write rate, so it is too high if a store does not
    count all its writes.
    """
    reads = [node.slowest_test_read for node in nodes if node.slowest_test_read is not None]
    return not reads or estimate <= _MAX_WRITE_PER_TEST_READ * max(reads)


def traced_cost(state: RunState, seconds: float = RECENT_SECONDS) -> Cost | None:
    """Return the mean latency of the slowest route (endpoint) in the local nodes' traced requests.

    Rare routes and long polls are ignored.
    """
    traffic = served_traffic(state, state.newest - seconds)
    if traffic is None:
        return None
    min_count = max(1, _MIN_SHARE_OF_ROUTE * traffic.total.count)
    routes = [route for route in traffic.routes if not route.is_long_poll]
    common = [route for route in routes if route.count >= min_count]
    slowest = max(common, key=lambda route: route.mean, default=None)
    if slowest is None:
        return None
    # Request names are unknown on an HTTP/2 connection that was opened before kvtop attached.
    return Cost(slowest.mean, CostSource.TRACED, "" if slowest.is_port else slowest.name)


def best_cost(of_nodes: Cost | None, traced: Cost | None) -> Cost | None:
    """Choose between the latency that the nodes report and the latency of traced requests.

    A store's timer may cover only part of a request: Vault's leaves out the audit log. So the
    traced latency wins if it is slow while the reported writes are fast.
    """
    if of_nodes is None or traced is None:
        return of_nodes or traced
    misses_delay = of_nodes.seconds < SLOW_SECONDS <= traced.seconds
    return traced if misses_delay or of_nodes.source is CostSource.TEST_READ else of_nodes


def _syncs(
    state: RunState, name: str, readings: Sequence[NodeStatus], start: float, end: float
) -> tuple[float | None, float | None]:
    """Return a node's typical sync duration, and the share of the time that it spent in syncs."""
    calls = _rate(readings, lambda status: status.fdatasyncs)
    share = _rate(readings, lambda status: status.fdatasync_seconds)
    if calls is not None and share is not None:
        return share / calls if calls else None, share
    # A store's mean can be twenty seconds old, so long waits that the kernel saw overrule it.
    own_mean = readings[-1].mean_fdatasync if readings else None
    waits = sync_waits(state, name, start, end)
    return (own_mean, None) if waits is None else (waits.long_seconds or own_mean, waits.share)


class SyncWaits(Struct, frozen=True):
    """How long the kernel saw a node wait for its disk to sync. It excludes run-queue delay."""

    share: float
    long_seconds: float | None
    """The mean duration of the long sync waits, with each wait weighted by its duration. None if
    those waits take less than `MIN_SHARE_OF_LONG_WAITS` of the time.
    """


def sync_waits(state: RunState, name: str, start: float, end: float) -> SyncWaits | None:
    """Measure a node's waits for syncs in the scheduler's trace; None if it was not traced."""
    target = state.targets.get(name)
    process = state.threads.processes.get(target.pid) if target else None
    intervals = [
        interval
        for thread in (process.threads_between(start, end) if process else ())
        for interval in thread.overlapping(Precision.TRACED, start, end)
    ]
    # The tracer reports about once a second, so the newest time is still missing.
    seconds = min(end, max((interval.end for interval in intervals), default=start)) - start
    if seconds <= 0:
        return None
    syncs = [interval for interval in intervals if interval.state is KernelState.SYNC]
    # Short waits are reported in sums, which take only a part of their time range.
    long = [
        wait
        for wait in syncs
        if wait.seconds >= max(_MIN_LONG_WAIT_SECONDS, _SHARE_OF_ONE_WAIT * (wait.end - wait.start))
    ]

    def share_of(waits: Iterable[ThreadInterval]) -> float:
        within = (
            wait.seconds * (min(wait.end, end) - max(wait.start, start)) / (wait.end - wait.start)
            for wait in waits
            if wait.end > wait.start
        )
        return min(1.0, sum(within) / seconds)

    if share_of(long) < MIN_SHARE_OF_LONG_WAITS:
        return SyncWaits(share_of(syncs), None)
    single = [wait for wait in long if not wait.is_sum]
    durations = [wait.seconds for wait in single or long]
    # A request is more likely to arrive during a longer wait, so each wait is weighted by its
    # length.
    return SyncWaits(share_of(syncs), fmean(durations, weights=durations))


def probes_between(state: RunState, name: str, start: float, end: float) -> list[NodeProbes]:
    """Return a node's ping and test-read results from a time range, oldest first."""
    newest_first = reversed(state.cluster.probes.get(name, ()))
    recent = takewhile(lambda report: report.time > start, newest_first)
    return [report for report in recent if report.time <= end + _SECONDS_OF_ROUND][::-1]


def _readings(history: Sequence[NodeStatus], start: float, end: float) -> list[NodeStatus]:
    """Return the statuses in a time range, plus the preceding one as the baseline for rates."""
    newest_first = []
    for status in reversed(history):
        if status.time <= end:
            newest_first.append(status)
        if status.time <= start:
            break
    return newest_first[::-1] if newest_first and newest_first[0].time > start else []


def _rate(
    readings: Sequence[NodeStatus], total: Callable[[NodeStatus], float | None]
) -> float | None:
    """Return a counter's increase per second; None if it is missing or was reset."""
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
    recent = takewhile(lambda usage: usage.time > start, newest_first)
    return [usage for usage in recent if usage.time - usage.interval < end][::-1]
