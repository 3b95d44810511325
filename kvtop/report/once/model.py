"""What a run without the UI reports. Values that were not measured are None."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct

from kvtop.analysis.cluster.links import LinkFigures
from kvtop.analysis.cluster.node_figures import NodeFigures
from kvtop.analysis.rates import CommandCpuTime
from kvtop.analysis.run_metrics import ClientLoad
from kvtop.analysis.wall_time.rows import BreakdownRow
from kvtop.diagnosis.model import Diagnosis
from kvtop.model.events import (
    CollectorStatus,
    CommandExit,
    CounterReading,
    MachineActivity,
    NodeMetrics,
    NodeStatus,
    Overhead,
    PipelineStats,
    ProcessUsage,
    StressStats,
)
from kvtop.model.events.trace import TraceView
from kvtop.model.state.run_state import RunInfo
from kvtop.report.tables.functions import ReportedFunction
from kvtop.report.tables.route_table import RequestSummary
from kvtop.report.tables.trace_tables import TraceResult
from kvtop.session.recorder import SavedRecording


class ProfileSummary(Struct, frozen=True):
    """The top functions, and how they were sampled. The fields are keys of ``--json``."""

    window: float
    seconds: float
    samples: int
    no_samples: str | None
    event: str | None
    events: dict[str, int]
    """The number of samples of each event."""
    stream: PipelineStats | None
    functions: Sequence[ReportedFunction]
    mixed_stack_percent: float
    runtime_sampled_percent: float
    runtime_samples: int
    runtime_missed_percent: float
    hot_symbols: Sequence[ReportedFunction]
    independent_share: float = 1.0
    """The effective sample size as a fraction of the sample count. It is below 1 if each stack from
    a runtime sampler stands in for several of perf's samples. Omitted from the JSON.
    """


class PercentileRange(Struct, frozen=True):
    """A latency percentile, such as p99, in the median and the worst interval, in seconds."""

    median: float
    worst: float | None


class LoadTotals(Struct, frozen=True):
    """The stress clients' totals for the whole run. The fields are keys of ``--json``."""

    operations: float
    errors: int | None
    seconds: float
    rate: float | None
    p50: PercentileRange | None
    p99: PercentileRange | None
    p999: PercentileRange | None


class CounterTotal(Struct, frozen=True):
    """One perf counter of one target over the whole run. The fields are keys of ``--json``."""

    label: str
    event: str
    value: float
    multiplexed: bool


class RunOutcome(Struct, frozen=True):
    """The totals and other results that are known only after a run has ended."""

    info: RunInfo
    seconds: float
    interrupted: bool
    load: LoadTotals | None
    totals: Sequence[CounterTotal]
    recording: SavedRecording | None = None
    recording_error: str = ""


class RunReport(Struct, frozen=True):
    """The data of a ``--once`` or ``--json`` report: a snapshot of what the UI would show."""

    unix_time: float
    target: str
    diagnosis: Diagnosis
    command: CommandExit | None
    command_cpu: CommandCpuTime | None
    leader: str | None
    nodes: Sequence[NodeStatus]
    usage: Sequence[ProcessUsage]
    stress: StressStats | None
    """The clients' newest report, which says what kind of load there is."""
    requests: RequestSummary | None
    counters: Sequence[CounterReading]
    profile: ProfileSummary
    explain: Sequence[str] | None
    wall_time: Sequence[BreakdownRow]
    overhead: Overhead | None
    collectors: Mapping[str, CollectorStatus]
    clients: ClientLoad | None = None
    """The clients' throughput and latency over the time that the report covers."""
    source_line: str = ""
    """The location and text of the source line that the diagnosis points to. Only set when
    profiling a command.
    """
    node_figures: Mapping[str, NodeFigures] = {}
    """Each node's recent statistics, by name. Normally empty for kvtop's own demo cluster."""
    node_metrics: Mapping[str, NodeMetrics] = {}
    """Recent comparisons of each node's metrics with their usual values, by node name."""
    links: Sequence[LinkFigures] = ()
    cpu_cores: float | None = None
    """The mean CPU use of the program, without any clients that kvtop has started."""
    outcome: RunOutcome | None = None
    machine: MachineActivity | None = None
    """The machine's mean resource usage and its services. Only set with ``--all``."""
    traces: Mapping[TraceView, TraceResult] = {}
    """The tables of the trace views that were recorded, as with ``--trace``."""

    @property
    def no_findings(self) -> str | None:
        """A text on where the time goes, or why that is unknown; None if there are findings."""
        diagnosis = self.diagnosis
        if diagnosis.findings:
            return None
        return diagnosis.summary.text if diagnosis.summary else diagnosis.pending
