"""Cuts a run into blocks of time, and reads the measurements of each from the run state."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from itertools import pairwise
from math import inf, nextafter

from kvtop.analysis.profiles import Measure, profile_of
from kvtop.analysis.rates import combined_rate, cpu_cores
from kvtop.analysis.requests.routes import measure_traffic
from kvtop.analysis.run_metrics import (
    client_totals,
    failed_operations,
    fdatasync_p99,
    median_of_known,
)
from kvtop.analysis.time_series import sum_points
from kvtop.analysis.timeline import timeline_of
from kvtop.commands.diff.model import (
    CPU,
    ERRORS,
    FDATASYNC,
    FDATASYNC_P99,
    LATENCIES,
    MEMORY,
    NODES_DOWN,
    OPS,
    RUN_TIME,
    Block,
    Selection,
)
from kvtop.model.events import ON_CPU, NodeState, StressStats, ThreadState
from kvtop.model.profile.code_origin import MAX_NAME_LENGTH
from kvtop.model.profile.mixed_stacks import is_read_in_kernel
from kvtop.model.profile.model import Profile
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.scope import is_clock_event
from kvtop.model.profile.series import Cumulative
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.statistics import MIN_BLOCKS
from kvtop.model.state.history import RoleChange
from kvtop.model.state.run_state import RunState
from kvtop.util.sanitize import safe_text

_MIN_BLOCK_SECONDS = 2.0
"""Minimum length of a time block. Metrics arrive once per second, and neighboring values are
correlated."""
MIN_SECONDS_TO_TEST = MIN_BLOCKS * _MIN_BLOCK_SECONDS
"""The length of the shortest run that has enough blocks for a significance test."""
MAX_BLOCKS = 20
"""Maximum number of time blocks per run. 10 to 30 are enough, and more would only be more
correlated (Schmeiser, 1982)."""
MAX_ROUTES = 20
"""Maximum number of routes to compare. The routes with the most time are chosen. The limit is above
the number of routes that the collector examines each second.
"""
_MIN_PROCESS_COVERAGE = 0.8
"""The share of processes that must have runtime (such as Python) stack samples in a time block. A
block with fewer is merged with its neighbor."""
_MIN_SHARE_WITH_RESPONSES = 0.5
"""Share of intervals that must have responses for requests to count as the program's workload. This
excludes occasional health checks."""


def why_requests_are_ignored(state: RunState) -> str:
    """Return why a server's requests cannot be used to measure its work.

    Return '' if they can, or if no requests were seen.
    """
    if not state.requests.are_seen_by_kernel:
        return ""
    if any(served.multiplexed for served in state.requests.served.items):
        return "some are multiplexed and cannot be counted"
    intervals = state.throughput.intervals
    with_requests = sum(map(_has_requests, intervals))
    responses = sum(interval.operations for interval in intervals)  # One request may hang forever.
    if min(with_requests, responses) < _MIN_SHARE_WITH_RESPONSES * len(state.requests.served.items):
        return "most seconds have no response"
    return ""


def _has_requests(interval: StressStats) -> bool:
    return interval.operations > 0 or interval.p50 is not None


def _load_intervals(state: RunState) -> Sequence[StressStats]:
    return () if why_requests_are_ignored(state) else state.throughput.intervals


def block_boundaries(start: float, end: float) -> list[float]:
    """Split a time range into equal blocks. The result includes ``start`` and ``end``."""
    count = max(min(int((end - start) / _MIN_BLOCK_SECONDS), MAX_BLOCKS), 1)
    length = (end - start) / count
    return [*(start + length * index for index in range(count)), end]


def measured_span(state: RunState) -> tuple[float, float]:
    """Return the time range in which the load, sample and CPU time measurements overlap."""
    spans = []
    intervals = _load_intervals(state)
    if first_busy := next(filter(_has_requests, intervals), None):
        spans.append((first_busy.time - first_busy.interval, intervals[-1].time))
    first_sample, last_sample = state.perf.first_time, state.perf.last_time
    if first_sample is not None and last_sample is not None:
        # An idle target has no samples, although perf is still running.
        sampled_until = max(last_sample, state.pipeline.time) if state.pipeline else last_sample
        sampled_since = min(first_sample, state.sampled_spans.first or inf)
        spans.append((sampled_since, sampled_until))
    cpu_counters = (state.counters.total(label, CPU) for label in state.counters.labels)
    if cpu_spans := [span for counter in cpu_counters if counter and (span := _span(counter))]:
        spans.append(_union(cpu_spans))
    latest_start = max((start for start, _ in spans), default=0.0)
    earliest_end = min((end for _, end in spans), default=0.0)
    return latest_start, earliest_end


class BlockReader:
    """Reads the measurements of the selected targets for any time range."""

    def __init__(self, state: RunState, selection: Selection, event: str) -> None:
        self._state = state
        self._globs = selection.targets
        self._no_stacks = Profile(StackTable())
        self._load_intervals = _load_intervals(state)
        self.counts_requests = state.requests.are_seen_by_kernel and bool(self._load_intervals)
        self._has_histograms = state.requests.has_routes and bool(self._load_intervals)
        self._wait_seconds: defaultdict[tuple[str, str], float] = defaultdict(float)
        """The seconds spent waiting, keyed by (thread state, function name)."""

        sampled_labels = frozenset(self._selected(origin.label for origin in state.perf.origins))
        self._label_filter = sampled_labels if selection.targets else None
        self._event_filter = None if selection.event is None else frozenset((event,))
        self._native_stacks_only = selection.everything or selection.event is not None
        self._counter_labels = self._selected(state.counters.labels)
        self._counters = self._collect_counters()
        usage = state.processes.usage_over_time
        self._resident_bytes = sum_points(
            usage[label].pss.since(-inf) for label in self._selected(usage)
        )
        """The targets' total memory over time. A shared page counts once."""
        is_job = not (selection.is_partial or self._load_intervals)
        self._whole_command = state.command_exit if is_job else None
        self._cpu_from_samples = CPU not in self._counters and is_clock_event(event)

    def whole(self, start: float, end: float) -> Block:
        """Return one `Block` for the whole run, which lasts from ``start`` to ``end``.

        Its length and its rates are those that a report gives. Totals, such as CPU time, are the
        rates times that length.
        """
        first, last = self._state.run_span(start, end)
        block = Block(last - first or end - start, self._stacks(start, end))
        rates = {
            name: combined_rate(self._state, counters, start, end)
            for name, counters in self._counters.items()
        }
        rates[CPU] = cpu_cores(self._state, start, end, self._counter_labels)
        if self.counts_requests:
            rates |= self._request_rates(start, end)
        elif self._load_intervals and (clients := client_totals(self._state, start, end)):
            rates[OPS] = clients.rate
            if (errors := failed_operations(self._state, start, end)) is not None:
                rates[ERRORS] = errors / clients.seconds
            latencies = zip(LATENCIES, (clients.p50, clients.p99, clients.p999), strict=True)
            block.gauges = {name: (value, 1.0) for name, value in latencies if value is not None}
        if self._has_histograms:
            self._add_route_latencies(block, start, end)
        block.totals = {
            name: rate * block.seconds for name, rate in rates.items() if rate is not None
        }
        self._add_common_values(block, start, end)
        return block

    def block(self, start: float, end: float) -> Block:
        """Return the measurements from ``start`` (inclusive) to ``end`` (exclusive).

        Unlike `whole`, this omits values that have gaps in that range.
        """
        stacks = self._stacks(start, nextafter(end, -inf))
        block = Block(end - start, stacks, period=stacks.period)
        if stacks.runtime.share:
            replaced_samples = stacks.runtime.share * block.samples
            block.runtime_sample_ratio = stacks.runtime.effective_samples / replaced_samples
        for name, counters in self._counters.items():
            if (total := _exact_total(list(counters.values()), start, end)) is not None:
                block.totals[name] = total / 1e3 if name == CPU else total
        if OPS in block.totals and not self.counts_requests:
            errors = failed_operations(self._state, start, end)
            block.totals |= {} if errors is None else {ERRORS: errors}
        self._add_latencies(block, start, end)
        self._add_common_values(block, start, end)
        return block

    def stack_block_boundaries(self, start: float, end: float) -> list[float]:
        """Return the boundaries of the time blocks that are used to compare functions."""
        boundaries = block_boundaries(start, end)
        if is_read_in_kernel(self._state.table, self._stacks_from_perf(start, end)):
            return boundaries
        pids = [self._runtime_sampled_pids(*time_range) for time_range in pairwise(boundaries)]
        min_processes = _MIN_PROCESS_COVERAGE * _count_distinct(pids)
        kept = [0]
        for index in range(1, len(pids)):
            current_block, remainder = pids[kept[-1] : index], pids[index:]
            if min(_count_distinct(current_block), _count_distinct(remainder)) >= min_processes:
                kept.append(index)
        return [*(boundaries[index] for index in kept), end]

    def top_waiters(self) -> dict[str, str]:
        """Return the longest-waiting function per thread state, in the time ranges read so far."""
        shortest_first = sorted(self._wait_seconds, key=self._wait_seconds.__getitem__)
        return dict(shortest_first)  # The last function of each state wins.

    def _is_selected(self, label: str) -> bool:
        return not self._globs or any(fnmatchcase(label, glob) for glob in self._globs)

    def _selected(self, labels: Iterable[str]) -> list[str]:
        return [label for label in labels if self._is_selected(label)]

    def _collect_counters(self) -> dict[str, dict[str, Cumulative]]:
        state = self._state
        counters = {}
        for event in state.counters.events:
            totals = {label: state.counters.total(label, event) for label in self._counter_labels}
            counters[event] = {label: total for label, total in totals.items() if total}
        if nodes := self._selected(state.cluster.fdatasyncs):
            counters[FDATASYNC] = {node: state.cluster.fdatasyncs[node] for node in nodes}
        if self._load_intervals:
            counters[OPS] = {"": state.throughput.operations}
        return counters

    def _filter(self, start: float, end: float) -> SampleFilter:
        return SampleFilter(start, end, self._label_filter, events=self._event_filter)

    def _stacks(self, start: float, end: float) -> Profile:
        measure = Measure.NATIVE if self._native_stacks_only else Measure.CPU
        return profile_of(self._state, self._filter(start, end), measure)

    def _stacks_from_perf(self, start: float, end: float) -> Mapping[int, int]:
        return profile_of(self._state, self._filter(start, end), Measure.NATIVE).counts

    def _runtime_sampled_pids(self, start: float, end: float) -> set[int]:
        samples = SampleFilter(start, end, self._label_filter, events=frozenset([ON_CPU]))
        profile = profile_of(self._state, samples, Measure.NATIVE)
        return {thread.pid for thread in profile.counts_by_thread}

    def _request_rates(self, start: float, end: float) -> dict[str, float]:
        traffic = measure_traffic(self._state, start, end)
        if traffic is None or not traffic.total.count:
            return {}
        return {OPS: traffic.total.rate}

    def _add_latencies(self, block: Block, start: float, end: float) -> None:
        if self._has_histograms:
            self._add_route_latencies(block, start, end)
        else:
            self._add_client_latencies(block, start, end)

    def _add_route_latencies(self, block: Block, start: float, end: float) -> None:
        traffic = measure_traffic(self._state, start, end)
        if traffic is None:
            return
        block.set_latencies(traffic.total.histogram)
        for route in traffic.routes[:MAX_ROUTES]:
            if route.rate and route.p50 and not route.is_long_poll:
                own = Block(block.seconds, self._no_stacks, {OPS: route.rate * block.seconds})
                own.set_latencies(route.histogram)
                if not traffic.is_from_clients:
                    own.set_outcomes(route.estimated_outcomes)
                block.routes[route.name] = own

    def _add_client_latencies(self, block: Block, start: float, end: float) -> None:
        for interval in self._load_intervals:
            midpoint = interval.time - interval.interval / 2
            if not (start <= midpoint < end and interval.operations):
                continue
            percentiles = interval.p50, interval.p99, interval.p999
            for name, latency in zip(LATENCIES, percentiles, strict=True):
                if latency:
                    weighted_sum, weight = block.gauges.get(name, (0.0, 0.0))
                    weighted_sum += latency * interval.operations
                    block.gauges[name] = weighted_sum, weight + interval.operations

    def _add_common_values(self, block: Block, start: float, end: float) -> None:
        state = self._state
        self._add_waits(block, start, end)
        # Failures count even if the requests are too few to measure the work. The stress clients
        # count their own.
        traffic = measure_traffic(state, start, end)
        if traffic is not None and not traffic.is_from_clients:
            block.set_outcomes(traffic.total.estimated_outcomes)
        if self._cpu_from_samples:
            nanoseconds = profile_of(
                state, self._filter(start, end), Measure.NATIVE, "period"
            ).total
            has_periods = nanoseconds > block.samples  # perf script can omit them.
            if has_periods:
                block.totals[CPU] = nanoseconds / 1e9
        gauges = {
            MEMORY: self._memory(start, end),
            NODES_DOWN: self._nodes_down(start, end),
            RUN_TIME: self._run_time(),
            FDATASYNC_P99: fdatasync_p99(state, self._selected(state.cluster.nodes), start, end),
        }
        block.gauges |= {name: (value, 1.0) for name, value in gauges.items() if value is not None}

    def _memory(self, start: float, end: float) -> float | None:
        """Return the median of the targets' total resident size, or the peak of a whole command.

        Polling misses a command's short-lived processes, but the kernel knows the largest of them.
        """
        if (command := self._whole_command) is not None:
            sizes = command.peak_rss, *(size for _, size in self._resident_bytes)
            return max(filter(None, sizes), default=None)
        return median_of_known(size for time, size in self._resident_bytes if start <= time < end)

    def _nodes_down(self, start: float, end: float) -> int | None:
        histories = self._state.cluster.role_history
        nodes = self._selected(histories)
        return sum(_was_down(histories[node], start, end) for node in nodes) if nodes else None

    def _run_time(self) -> float | None:
        first, last = self._state.perf.first_time, self._state.perf.last_time
        if self._state.ended is None or first is None or last is None:
            return None
        return last - first

    def _add_waits(self, block: Block, start: float, end: float) -> None:
        readings = self._state.activity.processes
        pids = frozenset(pid for pid in readings if self._is_selected(readings[pid][-1].label))
        breakdown = timeline_of(self._state).breakdown(SampleFilter(start, end, pids=pids))
        if not breakdown.seconds:
            return
        block.waits = dict.fromkeys(map(str, ThreadState), 0.0)
        for entry in breakdown.active:
            block.waits[entry.state] += entry.seconds / breakdown.seconds
            if entry.traits.function is not None and entry.state not in (
                ThreadState.ON_CPU,
                ThreadState.RUNNABLE,
            ):
                name = safe_text(entry.traits.function.symbol, MAX_NAME_LENGTH)
                self._wait_seconds[str(entry.state), name] += entry.seconds


def _was_down(history: Sequence[RoleChange], start: float, end: float) -> bool:
    ends = [*(change.time for change in history), inf][1:]
    return any(
        change.state is NodeState.DOWN and change.time <= end and until > start
        for change, until in zip(history, ends, strict=True)
    )


def _count_distinct(pid_sets: Iterable[set[int]]) -> int:
    return len(set[int]().union(*pid_sets))


def _span(counter: Cumulative) -> tuple[float, float] | None:
    times = counter.ends(-inf, inf)
    return (times[0], times[-1]) if times else None


def _union(spans: Sequence[tuple[float, float]]) -> tuple[float, float]:
    return min(start for start, _ in spans), max(end for _, end in spans)


def _exact_total(counters: Iterable[Cumulative], start: float, end: float) -> float | None:
    """Return the sum of the counters over a time range, or None if part of it is unknown.

    A target may start or exit within the range, but the counters together must span it.
    """
    active = [(counter, span) for counter in counters if (span := _span(counter))]
    if not active:
        return None
    first, last = _union([span for _, span in active])
    if start < first or end > last:
        return None
    total = 0.0
    for counter, (counter_start, counter_end) in active:
        overlap_start, overlap_end = max(start, counter_start), min(end, counter_end)
        if overlap_start >= overlap_end:
            continue
        amount = counter.between(overlap_start, overlap_end)
        if amount is None:
            return None
        total += amount
    return total
