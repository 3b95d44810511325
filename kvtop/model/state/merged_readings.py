"""Merges consecutive readings of one kind into a single reading that covers all of their time.

Amounts are added, rates are averaged over time, and every other field comes from the last reading.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from statistics import median
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from kvtop.model.events import (
    OTHER_THREADS,
    MachineActivity,
    ProcessActivity,
    RouteStats,
    ServedRequests,
    StressStats,
    ThreadActivity,
)
from kvtop.util.histogram import Histogram

MACHINE_RATES = (
    *("busy_cores", "system_cores", "steal_cores", "iowait_cores", "own_cores"),
    *("fork_rate", "context_switch_rate", "swap_in_rate", "receive_rate", "send_rate"),
    *("disk_busy_share", "disk_read_rate", "disk_write_rate", "retransmit_rate", "segment_rate"),
)
SERVICE_RATES = (
    *("cpu_cores", "exited_cores", "busiest_thread_share", "throttled_share"),
    *("disk_read_rate", "disk_write_rate", "tcp_rate", "start_rate"),
)
_PROCESS_AMOUNTS = {
    "cpu": ("user_seconds", "system_seconds", "throttled_seconds"),
    "memory": ("major_faults",),
    "io": ("calls", "total_bytes", "disk_read_bytes", "disk_written_bytes"),
    "child_processes": ("started", "cpu_seconds", "present_seconds"),
    "inbound": ("polls", "polls_with_backlog", "packets_received", "dropped_connections"),
    "outbound": ("packets_sent", "bytes_received", "new_connections", "blocked_polls"),
    "heap": ("full_collections", "pause_seconds"),
}
"""The fields that are amounts, for each part of a `ProcessActivity`."""
_LINK_AMOUNTS = "messages", "sent_bytes", "received_bytes", "connections", "setup_seconds"


def weighted_sums(weighted: Sequence[tuple[object, float]], names: Sequence[str]) -> dict[str, Any]:
    """Return the weighted sum of each named field of some (reading, weight) pairs."""
    return {
        name: sum((getattr(reading, name) * weight for reading, weight in weighted), 0.0)
        for name in names
    }


def merge_process_activity(readings: Sequence[ProcessActivity]) -> ProcessActivity:
    """Merge the readings of one process. Threads that the last reading lacks join the others."""
    whole = _summed(readings, "interval", "threads_started", "nagle_delays")
    parts = {
        name: _summed(known, *amounts)
        for name, amounts in _PROCESS_AMOUNTS.items()
        if (known := [part for reading in readings if (part := getattr(reading, name))])
    }
    listed = {thread.tid for thread in whole.threads}
    threads = defaultdict[int, list[ThreadActivity]](list)
    for reading in readings:
        share = reading.interval / (whole.interval or 1)
        for thread in reading.threads:
            tid = thread.tid if thread.tid in listed else OTHER_THREADS
            threads[tid].append(replace(thread, tid=tid, thread_count=share * thread.thread_count))
    totals = [
        _summed(same, "cpu_seconds", "run_queue_seconds", "timeslices", "thread_count")
        for same in threads.values()
    ]
    totals.sort(key=lambda thread: (thread.tid == OTHER_THREADS, -thread.cpu_seconds))
    return replace(whole, threads=tuple(totals), **parts)


def merge_machine_activity(readings: Sequence[MachineActivity]) -> MachineActivity:
    """Merge readings of the machine and of its services."""
    whole = _summed(readings, "interval")
    weighted = [(reading, reading.interval / (whole.interval or 1)) for reading in readings]
    services = [(service, share) for reading, share in weighted for service in reading.services]
    return replace(
        whole,
        services=tuple(
            replace(same[-1][0], **weighted_sums(same, SERVICE_RATES))
            for same in _grouped(services, lambda pair: pair[0].service.pid)
        ),
        **weighted_sums(weighted, MACHINE_RATES),
    )


def merge_stress_stats(readings: Sequence[StressStats]) -> StressStats:
    """Merge throughput reports. Percentiles cannot be merged, so each becomes their median."""
    percentiles: dict[str, Any] = {
        name: median(known)
        for name in ("p50", "p99", "p999")
        if (known := [value for stats in readings if (value := getattr(stats, name))])
    }
    amounts = "interval", "operations", "errors", "reads", "writes", "latency_seconds"
    buckets = _totals_by_key(pair for stats in readings for pair in stats.buckets)
    return replace(_summed(readings, *amounts), buckets=buckets, **percentiles)


def merge_served_requests(readings: Sequence[ServedRequests]) -> ServedRequests:
    """Merge request statistics, keeping each route's measured and extrapolated counts."""
    routes = [(served, route) for served in readings for route in served.routes]
    links = [link for served in readings for link in served.links]
    return replace(
        _summed(readings, "interval", "traced_seconds", "lost_records", "from_peers"),
        routes=tuple(
            _merge_route(same, is_current=same[-1][0] is readings[-1])
            for same in _grouped(routes, lambda pair: (pair[1].name, pair[1].is_long_poll))
        ),
        multiplexed=tuple(sorted({port for served in readings for port in served.multiplexed})),
        renamed_routes=tuple(
            dict.fromkeys(names for served in readings for names in served.renamed_routes)
        ),
        correction=1.0,
        from_possible_peers=_totals_by_key(
            pair for served in readings for pair in served.from_possible_peers
        ),
        links=tuple(
            _summed(same, *_LINK_AMOUNTS)
            for same in _grouped(links, lambda link: (link.pid, link.peer))
        ),
    )


def _merge_route(
    parts: Sequence[tuple[ServedRequests, RouteStats]], is_current: bool
) -> RouteStats:
    routes, histogram = [route for _, route in parts], Histogram()
    for route in routes:
        histogram.merge(route.histogram())
    estimated = sum(route.count * served.scale_of(route) for served, route in parts)
    return replace(
        _summed(routes, "abandoned", "errors", "handshake_seconds", "untimed", "lower_bounds"),
        latencies=tuple(sorted(histogram.buckets.items())),
        max_seconds=max(route.max_seconds for route in routes),
        min_seconds=min((route.min_seconds for route in routes if route.count), default=0.0),
        unseen=round(sum(route.outcomes.unseen for route in routes)),
        unanswered_seconds=routes[-1].unanswered_seconds if is_current else (),
        open_ended=routes[-1].open_ended if is_current else 0,
        scale=estimated / histogram.count if histogram.count else None,
    )


def _summed[Record: Struct](records: Sequence[Record], *names: str) -> Record:
    """Return the last record with the totals of the named fields. None counts as not measured."""
    totals = {}
    for name in names:
        known = [value for record in records if (value := getattr(record, name)) is not None]
        totals[name] = sum(known) if known else None
    return replace(records[-1], **totals)


def _grouped[T](items: Iterable[T], key: Callable[[T], Hashable]) -> Iterable[list[T]]:
    groups = defaultdict[Hashable, list[T]](list)
    for item in items:
        groups[key(item)].append(item)
    return groups.values()


def _totals_by_key(pairs: Iterable[tuple[Any, Any]]) -> tuple[tuple[Any, Any], ...]:
    totals = Counter[Any]()
    for key, amount in pairs:
        totals[key] += amount
    return tuple(sorted(totals.items()))
