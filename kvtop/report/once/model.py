"""What a run without the UI reports. Values that were not measured are None."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct

from kvtop.analysis.cluster.links import LinkFigures
from kvtop.analysis.cluster.node_figures import NodeFigures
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
from kvtop.model.state.run_state import RunInfo
from kvtop.report.tables.functions import ReportedFunction
from kvtop.report.tables.route_table import RequestSummary
from kvtop.session.recorder import SavedRecording


class ProfileSummary(Struct, frozen=True):
    """The top functions, and how they were sampled. The fields are keys of ``--json``."""

    window: float
    seconds: float
    samples: int
    no_samples: str | None
    """Why there are none."""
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
    """See `kvtop.report.tables.functions.independent_share`. The JSON does not have it."""


class PercentileRange(Struct, frozen=True):
    """One latency percentile over all intervals of a run, in seconds."""

    median: float
    worst: float | None


class LoadTotals(Struct, frozen=True):
    """The stress clients over the whole run. The fields are keys of ``--json``."""

    operations: float
    errors: int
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
    """What is known only when a run has ended."""

    info: RunInfo
    seconds: float
    interrupted: bool
    load: LoadTotals | None
    totals: Sequence[CounterTotal]
    recording: SavedRecording | None = None
    recording_error: str = ""


class RunReport(Struct, frozen=True):
    """What the UI would show at one moment."""

    unix_time: float
    target: str
    diagnosis: Diagnosis
    command: CommandExit | None
    leader: str | None
    nodes: Sequence[NodeStatus]
    usage: Sequence[ProcessUsage]
    stress: StressStats | None
    requests: RequestSummary | None
    counters: Sequence[CounterReading]
    profile: ProfileSummary
    explain: Sequence[str] | None
    wall_time: Sequence[BreakdownRow]
    overhead: Overhead | None
    collectors: Mapping[str, CollectorStatus]
    source_line: str = ""
    """For a command: the place and the text of the line that its headline names."""
    node_figures: Mapping[str, NodeFigures] = {}
    """By name, for a cluster whose load is not traced."""
    node_metrics: Mapping[str, NodeMetrics] = {}
    """By name, for the nodes whose own metrics have just been compared."""
    links: Sequence[LinkFigures] = ()
    cpu_cores: float | None = None
    """The mean CPU use of the program, without any clients that kvtop has started."""
    outcome: RunOutcome | None = None
    machine: MachineActivity | None = None
    """With ``--all``: the means of the machine, with all of its services."""

    @property
    def no_findings(self) -> str | None:
        """Without findings: where the time goes, or why that is unknown."""
        diagnosis = self.diagnosis
        if diagnosis.findings:
            return None
        return diagnosis.summary.text if diagnosis.summary else diagnosis.pending
