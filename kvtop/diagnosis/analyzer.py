"""Applies the rules to a run, once enough has been measured.

This is the expensive part of a diagnosis. Its result has no text and no function percentages.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct, field
from msgspec.structs import replace

from kvtop.analysis.requests.blocking_thread import explain_slow_requests
from kvtop.analysis.requests.cluster_stalls import Explanation
from kvtop.analysis.requests.routes import Traffic, traffic_in
from kvtop.analysis.services import intervals_between
from kvtop.analysis.wall_time.breakdown import Breakdown
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.collectors.runtimes.registry import RUNTIMES
from kvtop.diagnosis.cluster_state import ClientImpact, ClusterMonitor
from kvtop.diagnosis.detection import Detection, standalone_detection
from kvtop.diagnosis.engine import diagnose, diagnose_machine
from kvtop.diagnosis.hysteresis import stabilize
from kvtop.diagnosis.machine_snapshot import MachineSnapshot
from kvtop.diagnosis.model import Kind
from kvtop.diagnosis.ranking import rank
from kvtop.diagnosis.rules import CLUSTER_REQUESTS_RULE
from kvtop.diagnosis.rules.base import BottleneckRule, Rule
from kvtop.diagnosis.snapshot import StackQueries, take_snapshot
from kvtop.diagnosis.thresholds import Evaluation
from kvtop.model.events import WALL_CLOCK, Health, ProcessUsage, ThreadState
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.scope import Scope
from kvtop.model.state.run_state import RunState

SECONDS_FOR_SUMMARY = 3.0
"""A summary accuses nobody, so it can be shown as soon as its percentages are roughly right."""
SECONDS_FOR_PROBLEMS = 4.0
"""Every process is busy while it starts, and sockets have been polled too rarely before this."""
MAX_SECONDS_WITHOUT_RUNTIME_STACKS = 10.0
"""The sampler normally delivers within 1 s. If it has not by now, the diagnosis does without it."""
SECONDS_FOR_PROBLEMS_AFTER_CHANGE = 1.5
"""Two readings. The program has long started, and the user is waiting for the answer."""
SECONDS_FOR_CLUSTER_PROBLEMS = 10.0
"""Of load. Until then, the slowest requests are still those that waited for the nodes to start."""


class Analysis(Struct):
    """What the rules found in one time range."""

    problems: list[Detection] = field(default_factory=list)
    summary: Detection | None = None
    breakdown: Breakdown = field(default_factory=Breakdown)
    requests: Explanation = field(default_factory=Explanation)
    traffic: Traffic | None = None
    evaluations: list[Evaluation] = field(default_factory=list)
    seconds: float = 0.0
    """How long the program was measured within the range."""

    @property
    def shown(self) -> list[Detection]:
        """The problems, or else the summary."""
        return self.problems or ([self.summary] if self.summary else [])


class Analyzer(Struct, frozen=True):
    """Analyzes time ranges of one run."""

    state: RunState
    stacks: StackQueries
    cluster: ClusterMonitor
    is_final: bool
    """Whether measuring is over, so that there is no point in waiting for more data."""
    exhaustive: bool
    """Whether to run even the rules whose result cannot be reported."""

    def is_complete(self, scope: Scope) -> bool:
        """Return whether no more data will arrive for this scope."""
        has_ended = not self.state.targets and not self.state.info.is_machine
        return self.is_final or scope.range is not None or has_ended

    def seconds_for_problems(self, scope: Scope) -> float:
        """Return for how long a program must have been measured before it is accused."""
        if self.is_complete(scope):
            return 0.0
        return SECONDS_FOR_PROBLEMS_AFTER_CHANGE if has_restarted(scope) else SECONDS_FOR_PROBLEMS

    def analyze(self, scope: Scope, previous: Analysis) -> Analysis:
        """Run the rules. The result stays close to ``previous`` unless the evidence has changed."""
        state, analysis = self.state, Analysis()
        if not state.activity.machine:
            return analysis
        if state.info.is_machine:
            return self._analyze_machine(scope, previous)
        start, end = self.time_range(scope)
        analysis.traffic = traffic_in(state, scope)
        summary = self._analyze_program(analysis, scope, _headline_of(previous.shown))

        # The newest requests may be later than the last poll of /proc.
        until = end if scope.range else max(end, state.newest)
        analysis.requests = explain_slow_requests(state, start, until)
        # What a fault has held up is not held against the cluster once the fault is undone.
        recent = start if self.is_complete(scope) else max(start, self.cluster.settled_at())
        if summary is not None:
            requests = (
                analysis.requests if recent == start else explain_slow_requests(state, recent, end)
            )
            _add_slow_requests(analysis, requests)
            [analysis.summary] = stabilize(
                [previous.summary] if previous.summary else [], [summary]
            )
        if scope.range is None:
            _drop_what_clients_do_not_notice(analysis, self.cluster.client_impact(recent, end))
        if not self.is_complete(scope) and state.info.has_cluster:
            _drop_during_cluster_start(analysis, end - self._load_began_at)
        analysis.problems = stabilize(previous.problems, rank(analysis.problems))
        return analysis

    def _analyze_machine(self, scope: Scope, previous: Analysis) -> Analysis:
        """Apply the rules for a whole machine."""
        state, analysis = self.state, Analysis()
        start, end = self.time_range(scope)
        if intervals := intervals_between(state, start, end):
            earlier_start = self._start_without_change(scope)
            longer = () if earlier_start is None else intervals_between(state, earlier_start, end)
            snapshot = MachineSnapshot(state, self.stacks, intervals, longer)
            analysis.seconds = snapshot.machine.interval
            if analysis.seconds >= self.seconds_for_problems(scope):
                result = diagnose_machine(snapshot)
                analysis.evaluations += result.evaluations
                analysis.problems += result.problems
                analysis.summary = result.summary
        by_cost = sorted(analysis.problems, key=lambda problem: problem.cost, reverse=True)
        analysis.problems = stabilize(previous.problems, by_cost)
        return analysis

    @property
    def _load_began_at(self) -> float:
        return self.state.throughput.began_at or self.state.info.started

    def time_range(self, scope: Scope) -> tuple[float, float]:
        """Return the start and the end of what the rules look at. There must be a reading."""
        state = self.state
        newest = state.activity.last_time
        if state.ended is not None:
            # perf samples a process up to its exit, which is later than the last poll.
            newest = max(state.ended, state.perf.last_time or 0.0)
        start, end = scope.bounds(newest)
        assert start is not None and end is not None
        if state.info.has_cluster and scope.range is None:
            start = max(start, self._load_began_at)
        return start, end

    def _analyze_program(
        self, analysis: Analysis, scope: Scope, previous: Detection | None
    ) -> Detection | None:
        """Add the program's results to the analysis, and return its summary if it has one yet."""
        span = SampleFilter(*self.time_range(scope))
        measured = [
            process for process in self.stacks.timeline.processes(span) if process.intervals
        ]
        analysis.seconds = max((process.seconds for process in measured), default=0.0)
        stopped = stopped_targets(self.state)
        running = [process for process in measured if process.label not in stopped]
        if not running:
            return None

        needed_seconds = self.seconds_for_problems(scope)
        mature = [process for process in running if process.seconds >= needed_seconds]
        snapshot = take_snapshot(self.state, self.stacks, mature or running, span, analysis.traffic)
        if (earlier_start := self._start_without_change(scope)) is not None:
            longer = {each.pid: self._since(earlier_start, each) for each in running}
            snapshot = replace(snapshot, across_changes=longer)
        analysis.breakdown = snapshot.whole_breakdown
        if not self._has_enough_data(scope, snapshot.program.seconds):
            return None

        result = diagnose(snapshot, previous, self.exhaustive)
        analysis.evaluations += result.evaluations
        if not mature:
            _reject(result.problems, "too little has been measured yet")
        else:
            analysis.problems += self._without_replication_waits(result.problems)
        return result.summary

    def _start_without_change(self, scope: Scope) -> float | None:
        """Return where the window would start without its last change; None if it does so."""
        start, _ = self.time_range(replace(scope, since=None))
        return start if start < self.time_range(scope)[0] else None

    def _since(self, start: float, process: ProcessTotals) -> ProcessTotals:
        """Return a process with its readings since an earlier time. Its threads stay the same."""
        history = self.state.activity.processes[process.pid]
        readings = [reading for reading in history if reading.time > start]
        seconds = sum(reading.interval for reading in readings)
        return replace(process, intervals=readings, seconds=max(seconds, process.seconds))

    def _has_enough_data(self, scope: Scope, seconds: float) -> bool:
        if self.is_complete(scope) or has_restarted(scope):
            return True
        if seconds < SECONDS_FOR_SUMMARY:
            return False
        return seconds >= MAX_SECONDS_WITHOUT_RUNTIME_STACKS or not awaited_language(self.state)

    def _without_replication_waits(self, problems: Sequence[Detection]) -> Sequence[Detection]:
        """Drop the waits of nodes for each other, which their request traces explain better."""
        if not self.state.info.has_cluster:
            return problems
        replication = list(filter(_waits_for_other_nodes, problems))
        _reject(replication, "cluster nodes always wait for each other")
        return [problem for problem in problems if not _waits_for_other_nodes(problem)]


def has_restarted(scope: Scope) -> bool:
    """Return whether a window starts at a change in the middle of the run."""
    return scope.since is not None and bool(scope.since.cause)


def _waits_for_other_nodes(problem: Detection) -> bool:
    # A leader's event loop is idle while its requests wait for their commit.
    awaits_commit = problem.context is not None and problem.context.wait.state is ThreadState.TASK
    return problem.kind is Kind.NETWORK or awaits_commit


def awaited_language(state: RunState) -> str:
    """Return the title of a runtime whose sampler runs but has delivered nothing yet, or ""."""
    if WALL_CLOCK in state.runtimes.events:
        return ""
    for runtime in RUNTIMES:
        status = state.collectors.get(runtime.name)
        is_running = status is not None and status.health in (Health.STARTING, Health.OK)
        # A process that is left to perf never gets runtime samples, and its status does not tell.
        if is_running and not runtime.prefers_perf_map:
            return runtime.title
    return ""


def stopped_targets(state: RunState) -> dict[str, ProcessUsage]:
    """Return the targets that a signal has stopped, by label."""
    usages = state.processes.usage.items()
    live = ((label, usage) for label, usage in usages if label in state.targets)
    return {label: usage for label, usage in live if usage.status == "stopped"}


def _headline_of(shown: Sequence[Detection]) -> Detection | None:
    """Return the first detection that is about the program itself, or else the first."""
    own = (detection for detection in shown if detection.kind is not Kind.CPU_WAIT)
    return next(own, shown[0] if shown else None)


def _add_slow_requests(analysis: Analysis, requests: Explanation) -> None:
    checks = Evaluation(CLUSTER_REQUESTS_RULE.id)
    analysis.evaluations.append(checks)
    checks.evidence = evidence = CLUSTER_REQUESTS_RULE.detect(requests, checks)
    if evidence is None:
        return
    saturation = [problem for problem in analysis.problems if problem.kind is Kind.CPU_WAIT]
    if evidence.cause is ThreadState.RUNNABLE and saturation:
        checks.reject(f"superseded by {saturation[0].evidence.id}")
    else:
        analysis.problems.append(standalone_detection(evidence, checks))


def _drop_what_clients_do_not_notice(analysis: Analysis, impact: ClientImpact) -> None:
    """Apply what kvtop's own stress clients measured, which beats any estimate from sockets."""
    problems = analysis.problems
    dropped = [problem for problem in problems if _is_harmless(problem.evidence, impact)]
    _reject(dropped, "the stress clients do not suffer from it")
    analysis.problems = [problem for problem in problems if problem not in dropped]


def _is_harmless(evidence: Rule, impact: ClientImpact) -> bool:
    if impact is ClientImpact.SPIKES:
        return isinstance(evidence, BottleneckRule)
    return impact is ClientImpact.NONE and evidence.needs_impact


def _drop_during_cluster_start(analysis: Analysis, seconds_of_load: float) -> None:
    if seconds_of_load < SECONDS_FOR_CLUSTER_PROBLEMS:
        _reject(analysis.problems, "the cluster is still starting")
        analysis.problems.clear()


def _reject(detections: Iterable[Detection], reason: str) -> None:
    for detection in detections:
        detection.evaluation.reject(reason)
