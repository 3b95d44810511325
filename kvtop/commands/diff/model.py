"""The input of a comparison: two sides, each with one or more runs, that share a stack table.

Each run is cut into blocks of time. The variation between blocks, or between several runs of one
side, measures the noise.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from math import sqrt
from statistics import fmean

from msgspec import Struct, field
from msgspec.structs import replace

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.requests.stages import Phase
from kvtop.commands.diff.host_load import BusierHost, HostLoad, find_busier_host
from kvtop.diagnosis.model import Finding
from kvtop.model.events import TASK_CLOCK, Outcomes, ThreadState
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.model import Profile
from kvtop.model.profile.scope import is_clock_event
from kvtop.model.profile.stacks import StackTable, merge_counts, remap_counts
from kvtop.model.profile.units import SAMPLES_UNIT
from kvtop.model.state.source_code import SourceIndex
from kvtop.util.histogram import Histogram
from kvtop.util.sanitize import safe_text

# Keys of `Block.totals`, besides the names of perf events.
OPS = "ops"
ERRORS = "errors"
FDATASYNC = "fdatasync"
CPU = TASK_CLOCK
"""The key for CPU time, which is converted from perf's milliseconds to seconds."""

QUANTILES = 0.5, 0.99, 0.999

# Keys of `Block.gauges`.
LATENCIES = ("p50", "p99", "p99.9")
MEAN_LATENCY = "mean latency"
FAILED = "failed/req"
"""The key for the share of a server's requests that failed; see `Outcomes`."""
FAILED_OPERATIONS = "errors/op"
"""The name of the metric for a store's failed operations, which `ERRORS` counts."""
CPU_PER_OPERATION = "cpu/op"
"""The name of the metric for the CPU time of a request or an operation."""
NODES_DOWN = "nodes down"
"""The key in `Block.gauges` for the number of cluster members that were down at some time."""
MEMORY = "rss"
FDATASYNC_P99 = "fdatasync p99"
RUN_TIME = "run time"
"""The key for the elapsed time of a program that exited during the recording."""
CPU_TIME = "cpu time"
"""The key for the user and system time of a command that ended by itself."""

MICROSECONDS_PER_SECOND = 1_000_000
NOT_SAMPLED = Frame("[not sampled]", "", FrameKind.UNKNOWN)
"""A placeholder frame for the CPU time of a command that its samples do not account for."""

CONTENDED = ThreadState.RUNNABLE, ThreadState.GIL
"""The states of a thread that could run if it had no competitors."""

_SERVER_TERMS = {"ops/s": "req/s", FAILED_OPERATIONS: FAILED}

_MAX_UNSYMBOLIZED_GAP = 0.25
"""Difference between the two sides' shares of unsymbolized samples at which functions are no longer
compared. Missing symbols would look like a change."""
_MAX_RUN_QUEUE_RATIO = 0.25
"""Run-queue delay per CPU second above which a run counts as contended. A busy program then loses a
fifth of its CPU time."""
_REFERENCE_SHARE = 0.25
"""The share of samples of the hypothetical function for which `Pair.detectable_change` is
computed."""
_DETECTABLE_STANDARD_ERRORS = 4
"""Size of a reliably detectable change, in standard errors: about 2.6 for significance at 1%, 0.8
for 80% power, and a margin for testing many functions."""
MAX_UNATTRIBUTED_SHARE = 0.25
"""Share of a route's latency that may be unattributed before the route is left out of the
comparison. With more, a row could seem to change only because more time was attributed to it."""
_MAX_DETECTABLE_CHANGE = 0.25
"""If the smallest detectable change in a function's share reaches this value, there are too few
samples to compare functions. Reporting "no change" would then be misleading."""


class Selection(Struct, frozen=True):
    """The part of the input files to compare."""

    targets: tuple[str, ...] = ()
    """Glob patterns that select processes by label. If empty, all processes are included."""
    skip: float = 0.0
    """Seconds to ignore at the start of each run."""
    event: str | None = None
    everything: bool = False
    """Whether library, kernel and interpreter functions are compared too."""
    per_run: bool | None = None
    """Whether to compare the total time of whole runs. If None, that is done when every run was
    recorded from start to exit, unless every run also has an operation count.
    """

    with_route_blocks: bool = True
    """Whether to break down each route's latency in each time block. That is costly, and several
    runs of a side need no blocks to measure their noise."""
    with_diagnosis: bool = True
    """Whether to diagnose recordings. A plain profile has no diagnosis to compare theirs with."""

    @property
    def is_partial(self) -> bool:
        """Whether the selection filters by target, start time or event."""
        return bool(self.targets) or self.skip > 0 or self.event is not None


class Block(Struct):
    """The measurements of one time range."""

    seconds: float = 0.0
    """The length of the time block, or 0 if it is unknown."""
    profile: Profile = field(default_factory=lambda: Profile(StackTable()))
    totals: dict[str, float] = field(default_factory=dict)
    """Counters: operations, CPU seconds and perf events."""
    gauges: dict[str, tuple[float, float]] = field(default_factory=dict)
    """Averaged metrics by name, such as latencies (seconds) and memory (bytes). Each is a (weighted
    sum, total weight) pair, whose quotient is the value.
    """
    waits: dict[str, float] | None = None
    """The share (0..1) of time in each thread state, or None if states were not recorded."""
    runtime_sample_ratio: float = 1.0
    """The number of samples of a runtime's stacks (such as Python's) per perf sample. It limits the
    precision for that runtime's functions."""
    samples_per_weight: float = 1.0
    """The number of samples per unit of stack weight, or 0 if unknown."""
    period: float = 0.0
    """The block's sampling period, or 0 if unknown. The sampling rate may change within a run."""
    routes: dict[str, Block] = field(default_factory=dict)
    """The requests, latencies and failures of each of a server's busiest routes, by name."""

    def gauge(self, name: str) -> float:
        """Return the value of one of `gauges`, or 0 if it was not measured."""
        weighted_sum, weight = self.gauges.get(name, (0.0, 0.0))
        return weighted_sum / weight if weight else 0.0

    @property
    def request_seconds(self) -> float:
        """The sum of the latencies of all requests, or 0 if it is unknown."""
        return self.gauges.get(MEAN_LATENCY, (0.0, 0.0))[0]

    @property
    def samples(self) -> int:
        """The total weight of all stacks."""
        return self.profile.total

    def set_latencies(self, histogram: Histogram) -> None:
        """Set the mean and the percentiles from a histogram of request latencies."""
        if histogram.count:
            self.gauges[MEAN_LATENCY] = histogram.total_seconds(), histogram.count
        for name, share in zip(LATENCIES, QUANTILES, strict=True):
            if latency := histogram.quantile(share):
                self.gauges[name] = latency * histogram.count, histogram.count

    def set_outcomes(self, outcomes: Outcomes) -> None:
        """Set the share of failed requests, unless there were no requests."""
        if outcomes.total:
            self.gauges[FAILED] = outcomes.failed, outcomes.total


class Timing(Struct):
    """The elapsed time of a whole run, broken down into CPU time and waits."""

    block: Block
    """The elapsed time, and the microseconds that each stack ran or delayed the run by waiting."""
    waits: dict[int, int] = field(default_factory=dict)
    """The microseconds for which each stack delayed the run by waiting, keyed by stack ID."""
    sample_count: int = 0
    """How many samples were taken on a CPU. Waiting is not counted in samples."""
    cpu_seconds: float | None = None
    run_queue_seconds: float = 0.0
    """The time that the run's critical path spent waiting for a CPU."""
    is_cpu_only: bool = False
    """Whether the elapsed time is unknown, so that CPU time takes its place."""
    extension_seconds: Mapping[str, float] = field(default_factory=dict)
    """The CPU seconds of extension modules' native functions, by function name."""
    other_event: str = ""
    """The sampled event if it is not time, such as page-faults. No stack then has CPU time."""


class RouteCost(Struct, frozen=True):
    """One row of a route's latency breakdown, with mean seconds and calls per request."""

    title: str
    phase: Phase
    state: ThreadState | None
    seconds: float
    calls: float
    function: AppFunction | None
    depth: int
    """How many calls away the row is: 0 in the route's own server, 1 in a server that it calls, and
    so on."""
    is_query: bool
    waiters: Sequence[tuple[AppFunction, float]] = ()
    """The functions that wait in this row, each with its share (0..1) of the row's time."""
    plain_title: str = ""
    """The title without what the stacks of this run add to it, such as a function or "compressing".
    Empty if they add nothing."""
    contended_seconds: float = 0.0
    """The part of ``seconds`` in which the awaited worker or server waits for a CPU or the GIL."""

    @property
    def queued_seconds(self) -> float:
        """The time spent waiting for a thread, a lock or a CPU that other requests may have."""
        is_queued = self.phase.is_for_others or self.phase is Phase.AWAITING_THREAD
        return self.seconds if is_queued or self.state in CONTENDED else self.contended_seconds

    def seconds_in(self, symbol: str) -> float:
        """Return the seconds per request that one of `waiters` has."""
        return self.seconds * sum(share for one, share in self.waiters if one.symbol == symbol)


class RouteBlock(Struct, frozen=True):
    """A route's latency breakdown in one time range, with row keys that match across runs."""

    requests: int
    costs: Mapping[Hashable, RouteCost]


class RouteRun(Struct, frozen=True):
    """A route's latency breakdown in one run, both overall and for each time block."""

    whole: RouteBlock
    blocks: Sequence[RouteBlock]
    counts_calls: bool
    """Whether all outgoing calls were observed for at least one request."""
    unattributed_share: float
    """The share of the route's mean latency that has no known cause."""


class Run(Struct):
    """The measurements from one input file of a comparison."""

    name: str
    whole: Block
    """The measurements of the whole run, as other kvtop commands show them."""
    blocks: list[Block]
    """The time blocks used to test metrics for changes, in time order."""
    stack_blocks: list[Block]
    """The time blocks used to test functions for changes. They may be longer than the blocks for
    metrics."""
    unit: str = SAMPLES_UNIT
    event: str = ""
    period: float = 0.0
    """The mean number of events per sample, or 0 if it is unknown."""
    host: str = ""
    host_count: int = 0
    """The number of hosts that were merged, or 0 if the run is not of a fleet."""
    kernel: str = ""
    command: str = ""
    """The recording's title, which is the start of the command line. Empty unless the run is of a
    command that has exited.
    """
    process_names: frozenset[str] = frozenset()
    """The names of a recording's processes, without their PIDs."""
    exit_status: int | None = None
    """The command's exit status, as a shell reports it."""
    notes: list[str] = field(default_factory=list)
    cluster_options: Mapping[str, str] = field(default_factory=dict)
    """The options of a cluster that kvtop started, by flag. If an option changed during the run,
    all of its values are listed."""
    top_waiters: dict[str, str] = field(default_factory=dict)
    """The function that spends the most time in each thread state."""
    sources: SourceIndex = field(default_factory=SourceIndex)
    hidden_managed: set[str] = field(default_factory=set)
    """Names of the managed (such as Python) functions that ``--everything`` hides, because it shows
    the interpreter's native frames instead."""
    is_recording: bool = False
    is_cut_off: bool = False
    """Whether the end of the recording is missing, because it is damaged or still growing."""
    counts_requests: bool = False
    """Whether the run's operations are requests that a server answered."""
    offered_loads: frozenset[tuple[int, float | None]] = frozenset()
    """The (number of clients, target rate) pairs that kvtop's stress clients used."""
    host_load: HostLoad | None = None
    routes: Mapping[str, RouteRun] = field(default_factory=dict)
    findings: Sequence[Finding] = ()
    """The diagnosis's findings about causes. Empty unless a whole recording is compared."""
    warnings: Sequence[Finding] = ()
    """The diagnosis's warnings about the compared time, whichever processes and event are compared.
    """
    possible_excess: Mapping[str, float] = field(default_factory=dict)
    """For each metric whose value is only a lower bound, how much higher the truth may be."""
    port_routes: frozenset[str] = frozenset()
    """The routes that stand for all requests to a port, and are named after that port."""
    timed_routes: frozenset[str] = frozenset()
    """The routes whose requests count toward the latencies and the failures."""
    long_polls: frozenset[str] = frozenset()
    """The routes that have requests which do not count, because they look like long polls."""
    timing: Timing | None = None
    """The breakdown of the run's total time, or None unless the file covers the run from start to
    end."""

    @property
    def seconds(self) -> float:
        """The length of the run, or 0 if it is unknown."""
        return self.whole.seconds

    @property
    def observed_seconds(self) -> float:
        """The time that the blocks cover, which excludes start-up and gaps."""
        return sum(block.seconds for block in self.blocks)

    @property
    def samples(self) -> int:
        """The total weight of all stacks."""
        return self.whole.samples

    @property
    def period_ns(self) -> float:
        """The mean CPU time per sample, or 0 if it is unknown or the event is not a clock."""
        return self.period if is_clock_event(self.event) else 0.0

    @property
    def stacks(self) -> set[int]:
        """The IDs of all stacks, including those that appear only in a time block."""
        return {
            stack for block in (self.whole, *self.stack_blocks) for stack in block.profile.counts
        }

    def scale(self, factor: float, unit: str) -> None:
        """Convert all weights to another unit."""
        self.unit = unit
        for block in (self.whole, *self.stack_blocks):
            block.profile = block.profile.scaled(factor, unit)
            block.samples_per_weight /= factor

    def remap(self, table: StackTable, new_ids: Mapping[int, int]) -> None:
        """Translate the run's stack IDs by ``new_ids``, in place."""
        for block in (self.whole, *self.stack_blocks):
            block.profile = block.profile.remapped(table, new_ids)
        if self.timing is not None:
            self.timing.waits = remap_counts(self.timing.waits, new_ids)

    def remapped(self, table: StackTable, new_ids: Mapping[int, int]) -> Run:
        """Return a copy with its stack IDs translated by ``new_ids``."""
        copy = replace(
            self,
            whole=replace(self.whole),
            stack_blocks=[replace(block) for block in self.stack_blocks],
            timing=None if self.timing is None else replace(self.timing),
        )
        copy.remap(table, new_ids)
        return copy

    def use_timing(self) -> None:
        """Replace the CPU samples by the time of the whole run, which includes waiting."""
        assert self.timing is not None
        timed = self.timing.block
        self.unit = "us"
        # The totals are rates times the block's length, which until now was the recording's length.
        scale = timed.seconds / self.whole.seconds if self.whole.seconds else 1.0
        self.whole.totals = {name: total * scale for name, total in self.whole.totals.items()}
        self.whole.seconds, self.whole.profile = timed.seconds, timed.profile
        self.whole.samples_per_weight = timed.samples_per_weight
        if self.timing.cpu_seconds is not None:  # Counters cover only a part of the run.
            self.whole.totals[CPU] = self.timing.cpu_seconds
        self.stack_blocks = [replace(self.whole)]
        for block in (self.whole, *self.blocks):
            block.gauges[RUN_TIME] = timed.seconds, 1.0
            if self.timing.cpu_seconds is not None:
                block.gauges[CPU_TIME] = self.timing.cpu_seconds, 1.0


def total_counts(runs: Sequence[Run]) -> dict[int, int]:
    """Return the weight of each stack, summed over the runs."""
    return merge_counts(run.whole.profile.counts for run in runs)


def are_command_and_service(before: Sequence[Run], after: Sequence[Run]) -> bool:
    """Return whether one side recorded a command until it exited, and the other a service."""
    kinds = [{run.exit_status is None for run in side} for side in (before, after)]
    return all(run.is_recording for run in (*before, *after)) and kinds[0].isdisjoint(kinds[1])


class Pair(Struct, frozen=True):
    """The two sides of a comparison: the "before" runs and the "after" runs."""

    before: Sequence[Run]
    after: Sequence[Run]
    table: StackTable
    hottest_lines: tuple[Mapping[Frame, int], Mapping[Frame, int]] = ({}, {})
    everything: bool = False
    unsymbolized: tuple[float, float] = (0.0, 0.0)
    """The share (0..1) of each side's samples that has no function name."""
    per_run: bool = False
    """Whether whole runs are compared, with stack weights in microseconds."""
    detailed: Pair | None = None
    """The same comparison with more detailed stacks, which keep the functions of packages and the
    standard library."""
    whole_stacks: Sequence[Mapping[int, int]] = ()
    """The stack counts of both sides with all of their frames, for the flamegraph."""
    shares_no_code: bool = False
    """Whether the two sides have no file of the program and few of its functions in common."""

    @property
    def sides(self) -> tuple[Sequence[Run], Sequence[Run]]:
        """The runs before and the runs after."""
        return self.before, self.after

    @property
    def runs(self) -> list[Run]:
        """The runs of both sides."""
        return [*self.before, *self.after]

    @property
    def independent(self) -> bool:
        """Whether a side has several runs, so that tests compare runs instead of time blocks."""
        return max(len(self.before), len(self.after)) > 1

    @property
    def counts_requests(self) -> bool:
        """Whether all runs are of a server, so that operations are called requests."""
        return all(run.counts_requests for run in self.runs)

    @property
    def common_routes(self) -> list[str]:
        """The routes of which all runs have requests."""
        names = self.after[0].whole.routes
        return [name for name in names if all(name in run.whole.routes for run in self.runs)]

    @property
    def is_contended(self) -> bool:
        """Whether any run had enough run-queue delay to distort its CPU usage."""
        waits = [run.whole.waits for run in self.runs if run.whole.waits]
        return any(
            shares[ThreadState.RUNNABLE] > _MAX_RUN_QUEUE_RATIO * shares[ThreadState.ON_CPU]
            for shares in waits
        )

    @property
    def busier_host(self) -> BusierHost | None:
        """The side that lost more CPU time to other programs on its host, if any."""
        return find_busier_host(*([run.host_load for run in side] for side in self.sides))

    @property
    def has_other_exit_status(self) -> bool:
        """Whether the commands did not all end in the same way."""
        return len({run.exit_status for run in self.runs} - {None}) > 1

    @property
    def has_other_service(self) -> bool:
        """Whether a side is a service that has neither code nor routes in common with the other."""
        has_server = any(run.counts_requests for run in self.runs)
        has_service = has_server or are_command_and_service(*self.sides)
        return has_service and self.shares_no_code and not self.common_routes

    @property
    def incompleteness(self) -> str:
        """Which recording has lost its end; '' if none has."""
        names = (safe_text(run.name) for run in self.runs if run.is_cut_off)
        return next((f"{name} is incomplete" for name in names), "")

    @property
    def has_incomplete_command(self) -> bool:
        """Whether commands are compared, and the recording of one has lost its end.

        A server's rates and latencies are right for the time that is left, but the start of a
        command says nothing about its whole run.
        """
        is_command = any(run.exit_status is not None or run.timing for run in self.runs)
        return is_command and bool(self.incompleteness)

    @property
    def has_other_load(self) -> bool:
        """Whether the load offered by kvtop's stress clients differs between runs."""
        return len({run.offered_loads for run in self.runs}) > 1

    @property
    def changed_settings(self) -> dict[str, tuple[str, str]]:
        """The (old, new) values of each cluster flag that changed.

        Flags that vary among repeated runs are left out.
        """
        changes = {}
        for flag in self.before[0].cluster_options:
            before, after = ({run.cluster_options.get(flag) for run in side} for side in self.sides)
            if len(before) == len(after) == 1:
                old, new = before.pop(), after.pop()
                if old is not None and new is not None and old != new:
                    changes[flag] = old, new
        return changes

    @property
    def can_be_ranked(self) -> bool:
        """Whether a side can be called better. A run that failed or is cut off has done less."""
        return not (
            self.has_other_exit_status or self.has_incomplete_command or self.has_other_service
        )

    @property
    def has_other_task(self) -> bool:
        """Whether the runs differ in cluster settings or offered load, or cannot be ranked."""
        return bool(self.changed_settings) or self.has_other_load or not self.can_be_ranked

    @property
    def has_comparable_work(self) -> bool:
        """Whether both sides did the same work, ended alike and have similar symbol coverage."""
        return not (self.has_other_task or self.symbol_mismatch)

    def term_for(self, name: str) -> str:
        """Return the display name of a metric or unit: for servers, ``cpu/op`` is ``cpu/req``."""
        if not self.counts_requests:
            return name
        if name in _SERVER_TERMS:
            return _SERVER_TERMS[name]
        return f"{name.removesuffix('/op')}/req" if name.endswith("/op") else name

    def stack_observations(self, side: Sequence[Run]) -> list[Block]:
        """Return the observations for testing whether functions changed.

        There is one per run if either side has several runs. Otherwise they are the run's time
        blocks.
        """
        return [run.whole for run in side] if self.independent else side[0].stack_blocks

    @property
    def period_ratio(self) -> float:
        """The "after" sampling period divided by the "before" period, or 0 if unknown.

        It is 1 unless the stack weights are sample counts.
        """
        if not self._counts_samples:
            return 1.0
        events = {run.event.partition(":")[0] for run in self.runs}
        before, after = map(_mean_period, self.sides)
        return after / before if len(events) == 1 and before and after else 0.0

    @property
    def detectable_change(self) -> float:
        """The smallest change in a function's share that the samples can reveal; 0 if unknown.

        It is computed for a function with 25% of the samples, at 80% statistical power.
        """
        if self.per_run:  # A fast run has few samples, but its total time is exact.
            return 0.0
        before, after = map(self._effective_samples, self.sides)
        if not before or not after:
            return 0.0
        variance = _REFERENCE_SHARE * (1 - _REFERENCE_SHARE) * (1 / before + 1 / after)
        return _DETECTABLE_STANDARD_ERRORS * sqrt(variance)

    @property
    def symbol_mismatch(self) -> str:
        """Why missing symbols on one side prevent comparing functions; '' if they do not."""
        before, after = self.unsymbolized
        gap = before - after
        if self.per_run:  # Start-up code has no symbols, and makes up most of a short run.
            old, new = (fmean(run.samples for run in side) for side in self.sides)
            gap = (before * old - after * new) / max(old, new, 1)
        if abs(gap) < _MAX_UNSYMBOLIZED_GAP or abs(before - after) < _MAX_UNSYMBOLIZED_GAP:
            return ""
        worse = self.before if before > after else self.after
        return (
            f"{safe_text(worse[0].name)} is {max(before, after):.0%} unnamed, the other side "
            f"{min(before, after):.0%}; record both in the same way"
        )

    @property
    def sample_shortage(self) -> str:
        """Why there are too few samples to compare functions; '' if there are enough."""
        if self.detectable_change < _MAX_DETECTABLE_CHANGE:
            return ""
        if self.detectable_change >= 1 - _REFERENCE_SHARE:  # No share can exceed 100%.
            return "too few samples; record for longer"
        return (
            f"too few samples to detect changes below {100 * self.detectable_change:.0f} "
            "percentage points; record for longer"
        )

    @property
    def _counts_samples(self) -> bool:
        return all(run.unit == SAMPLES_UNIT for run in self.runs)

    def _effective_samples(self, side: Sequence[Run]) -> float:
        blocks = self.stack_observations(side)
        return sum(
            block.samples * block.samples_per_weight * block.runtime_sample_ratio
            for block in blocks
        )


def _mean_period(side: Sequence[Run]) -> float:
    sampled = [run for run in side if run.samples]
    if not sampled or not all(run.period for run in sampled):
        return 0.0
    return sum(run.period * run.samples for run in sampled) / sum(run.samples for run in sampled)
