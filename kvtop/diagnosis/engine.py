"""Runs the rules on a snapshot. The same input always gives the same result."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from statistics import fmean

from msgspec import Struct, field

from kvtop.analysis.outline.model import Outline
from kvtop.analysis.requests.outline import route_outline
from kvtop.analysis.requests.slow_route import SlowRoute
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.wall_time.slices import majority, seconds_by
from kvtop.diagnosis.bottleneck import Bottleneck, find_causes, select_bottlenecks
from kvtop.diagnosis.cluster_state import ClusterState
from kvtop.diagnosis.context import Context, Wait, describe
from kvtop.diagnosis.detection import Detection, SlowClients, standalone_detection
from kvtop.diagnosis.impact import Impact, assess_impact, serves_quickly
from kvtop.diagnosis.machine_snapshot import MachineSnapshot
from kvtop.diagnosis.model import Kind, View
from kvtop.diagnosis.route_bottleneck import route_bottleneck, task_waits
from kvtop.diagnosis.rules import (
    BOTTLENECK_RULES,
    CLUSTER_RULES,
    FAILING_ROUTE_RULE,
    HANG_RULE,
    HOST_RULES,
    MACHINE_RULES,
    PROCESS_RULES,
    SERVICE_RULES,
    SLOW_ROUTE_RULE,
)
from kvtop.diagnosis.rules.base import (
    BottleneckRule,
    FallbackRule,
    HostRule,
    StandaloneRule,
)
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.summary import (
    summarize,
    summarize_cluster,
    summarize_machine,
)
from kvtop.diagnosis.thresholds import Evaluation
from kvtop.model.events import ThreadState
from kvtop.model.profile.request_labels import is_sql

IMPACT_ID = "impact"
"""The ID under which ``--explain`` lists the checks of `kvtop.diagnosis.impact`."""
MIN_CORES_TO_DELAY_CLIENTS = 0.1
"""Clients count as waiting from 0.2 s per second on. Less CPU time explains not even half."""
MIN_INTERVALS_TO_STATE_LATENCY = 10
"""The mean of fewer intervals with slow requests is too uncertain to print."""
MIN_INTERVALS_TO_KEEP_LATENCY = 3
"""Once the latency is shown, it stays down to this many."""
MIN_SECONDS_OF_SERVICE = 3.5
"""Every program is busy while it starts."""
MIN_CORES_OF_ANY_CAUSE = 0.001
"""Touching a megabyte of new memory per second takes about this much."""
MIN_SHARE_OF_STRONGER_FACT = 0.5
"""Of the threads' work. Something smaller does not replace what was measured of the requests."""
_CAUSES_OF_RUN_QUEUE_DELAY = Kind.CPU_LIMIT, Kind.CPU_WAIT, Kind.STEAL


class Result(Struct, frozen=True):
    """What the rules found. The detections are not ranked yet."""

    problems: tuple[Detection, ...]
    summary: Detection | None
    evaluations: tuple[Evaluation, ...]


class _RuleRunner(Struct):
    """Applies rules to a snapshot, and keeps the record of their checks."""

    snapshot: Snapshot
    evaluations: list[Evaluation] = field(default_factory=list)

    def start(self, rule_id: str, subject: str = "") -> Evaluation:
        self.evaluations.append(Evaluation(rule_id, subject))
        return self.evaluations[-1]

    def match(self, bottleneck: Bottleneck) -> list[tuple[BottleneckRule, Evaluation]]:
        """Return the rules that explain a bottleneck, in order of precedence."""
        subject = bottleneck.function.symbol if bottleneck.function else ""
        matches = []
        for rule in BOTTLENECK_RULES[bottleneck.state]:
            if rule.needs_counters and not bottleneck.is_primary:
                continue
            checks = self.start(rule.id, subject)
            checks.evidence = evidence = rule.detect(self.snapshot, bottleneck, checks)
            if evidence is not None:
                matches.append((evidence, checks))
        return matches

    def explain(self, bottleneck: Bottleneck) -> Detection:
        """Return the best explanation of a bottleneck."""
        (evidence, evaluation), *others = self.match(bottleneck)
        runner_up = others[0][0] if others else None
        cause = None
        if evidence.is_symptom and not isinstance(runner_up, FallbackRule):
            cause, _ = others.pop(0)
        for _, loser in others:
            loser.reject(f"superseded by {evidence.id}")
        fallback = BOTTLENECK_RULES[bottleneck.state][-1]
        kind = fallback.kind if evidence.inherits_kind else evidence.kind
        context = describe(self.snapshot, bottleneck)
        if kind is Kind.GC and bottleneck.state is not ThreadState.ON_CPU:
            context = Context(Wait(ThreadState.ON_CPU))  # The threads that wait are its victims.
        return Detection(
            evidence,
            kind=kind,
            view=View.FLAMEGRAPH if context.wait.state is ThreadState.ON_CPU else View.WALL_CLOCK,
            cost=bottleneck.share,
            function=context.function,
            context=context,
            cause=cause,
            pid=next(iter(seconds_by(bottleneck.slices, lambda piece: piece.pid)), 0),
            evaluation=evaluation,
        )

    def check_requests(self) -> Detection | None:
        """Return the detection of slow measured requests, before any rule has explained them."""
        route = self.snapshot.slow_route
        if route is None:
            return None
        checks = self.start(SLOW_ROUTE_RULE.id)
        checks.evidence = evidence = SLOW_ROUTE_RULE.detect(route, checks)
        if evidence is None:
            return None
        return replace(standalone_detection(evidence, checks), function=route.function, route=route)

    def explain_route(
        self, alarm: Detection, of_threads: Sequence[Bottleneck], others: Sequence[Detection]
    ) -> list[Detection]:
        """Return the finding about slow requests, and then the ``others`` that it does not use.

        Those are about processes and the host. Thread time counts only if the requests wait for it.
        There is no such finding if their latency is ordinary.
        """
        route, table = alarm.route, self.snapshot.profile.table
        assert route is not None
        others = [*self._check_followed_server(route), *others]
        causes = (other for other in others if _may_cause(other, route))
        cause = max(causes, key=lambda other: other.cost, default=None)
        rest = [other for other in others if other is not cause]
        if cause is None and (fact := self._fact_about_process(of_threads)) is not None:
            rest.insert(0, fact)
            # The locks of a database say nothing about requests that are no statements.
            if fact.kind is not Kind.TRANSACTION or not route.name or is_sql(route.name):
                alarm.evaluation.reject(f"superseded by {fact.evidence.id}")
                return rest
        outline: Outline | None
        if cause is not None:
            outline = route_outline(table, route)
        elif route.row.phase is Phase.UNKNOWN and of_threads:
            cause, outline = self.explain(of_threads[0]), None  # The program's outline says more.
        elif (bottleneck := route_bottleneck(self.snapshot, route, of_threads)) is None:
            cause, outline = alarm, route_outline(table, route)
        else:
            cause = self.explain(bottleneck)
            outline = route_outline(table, route, task_waits(bottleneck))
            adds_nothing = bottleneck.state is ThreadState.UPSTREAM or not bottleneck.slices
            if adds_nothing and cause.evidence.only_says_where:
                cause.evaluation.reject(f"superseded by {SLOW_ROUTE_RULE.id}")
                cause = replace(alarm, function=cause.function, context=cause.context)
        is_unexplained, checks = cause.evidence.only_says_where, alarm.evaluation
        if is_unexplained and outline and SLOW_ROUTE_RULE.is_ordinary(route, outline, checks):
            for detection in alarm, cause:
                detection.evaluation.reject("no single part of the requests stands out")
            return rest
        function, cost = cause.function or alarm.function, max(cause.cost, alarm.cost)
        first = replace(cause, route=route, function=function, view=alarm.view, cost=cost)
        return [replace(first, outline=outline), *rest]

    def _check_followed_server(self, route: SlowRoute) -> Iterator[Detection]:
        """Apply the rules about whole processes to the server that a route mostly waits for."""
        server = self.snapshot.followed_server(route)
        if server is None:
            return
        runner = _RuleRunner(server, self.evaluations)
        problems = list(runner.check_processes())
        if route.waits_for_computation:
            cpu_time = Bottleneck(None, ThreadState.ON_CPU, (), (), route.share, server.program)
            problems += runner.check_cpu_time(cpu_time)
        by_pid = {process.pid: process for process in server.program.processes}
        for problem in problems:
            process = by_pid.get(problem.pid, server.program.processes[0])
            about = replace(problem, process=process.label, pid=process.pid, is_followed=True)
            yield replace(about, view=View.SLOW_REQUESTS)  # No other view shows that server.

    def check_cpu_time(self, bottleneck: Bottleneck) -> Iterator[Detection]:
        """Apply only those rules for a bottleneck that are about the whole process."""
        for rule in BOTTLENECK_RULES[bottleneck.state]:
            if rule.slows_every_request:
                checks = self.start(rule.id, bottleneck.program.processes[0].label)
                checks.evidence = evidence = rule.detect(self.snapshot, bottleneck, checks)
                if evidence is not None:
                    view, cost = View.FLAMEGRAPH, bottleneck.share
                    yield Detection(evidence, evidence.kind, view, cost, evaluation=checks)

    def _fact_about_process(self, of_threads: Sequence[Bottleneck]) -> Detection | None:
        """Explain most of the threads' time, if that delays the requests of all routes."""
        if not of_threads or of_threads[0].share <= MIN_SHARE_OF_STRONGER_FACT:
            return None
        (best, _), *_ = _RuleRunner(self.snapshot).match(of_threads[0])
        return self.explain(of_threads[0]) if best.slows_every_request else None

    def with_hang(self, problems: list[Detection]) -> list[Detection]:
        """Put a hang first, in place of the findings that only say where its threads wait."""
        checks = self.start(HANG_RULE.id)
        checks.evidence = evidence = HANG_RULE.detect(self.snapshot, checks)
        if evidence is None:
            return problems
        if better := next((each for each in problems if each.evidence.explains_hang), None):
            checks.reject(f"superseded by {better.evidence.id}")
            return problems
        others = []
        for problem in problems:
            is_wait = problem.route or (problem.context and problem.kind is not Kind.CPU)
            is_same = problem.frame is None or problem.frame in evidence.functions
            if is_wait and is_same:
                problem.evaluation.reject(f"superseded by {evidence.id}")
            else:
                others.append(problem)
        return [standalone_detection(evidence, checks), *others]

    def check_errors(self) -> Iterator[Detection]:
        traffic = self.snapshot.traffic
        if traffic is None:
            return
        for route in traffic.routes:
            if route.errors and not route.is_long_poll:
                checks = self.start(FAILING_ROUTE_RULE.id, route.name)
                checks.evidence = evidence = FAILING_ROUTE_RULE.detect(
                    route, traffic.requests, checks
                )
                if evidence is not None:
                    yield standalone_detection(evidence, checks)

    def check_processes(self) -> Iterator[Detection]:
        processes = self.snapshot.program.processes
        for process in processes:
            label = process.label if len(processes) > 1 or self.snapshot.is_followed else ""
            for rule in PROCESS_RULES:
                checks = self.start(rule.id, label)
                evidence = rule.detect(self.snapshot, process, checks)
                longer = self.snapshot.across_changes.get(process.pid)
                if evidence is None and rule.measures_growth and longer is not None:
                    evidence = rule.detect(self.snapshot, longer, checks)
                checks.evidence = evidence
                if evidence is None:
                    continue
                detection = replace(standalone_detection(evidence, checks), pid=process.pid)
                yield detection if evidence.names_process else replace(detection, process=label)

    def check_host(self) -> Iterator[Detection]:
        for rule in HOST_RULES:
            checks = self.start(rule.id)
            checks.evidence = evidence = rule.detect(self.snapshot, checks)
            if evidence is not None:
                yield standalone_detection(evidence, checks)


def diagnose(
    snapshot: Snapshot, previous: Detection | None = None, exhaustive: bool = False
) -> Result:
    """Find the problems of the program.

    ``previous`` is what was shown first last time; it stays unless the evidence clearly changes.
    ``exhaustive`` also runs the rules whose result cannot be reported, for ``--explain``.
    """
    runner = _RuleRunner(snapshot)
    hot_functions = find_causes(snapshot, previous.frame if previous else None)
    if snapshot.other_event is not None:
        hot_functions = _without_cpu_time(hot_functions)

    impact_checks = runner.start(IMPACT_ID)
    was_problem = previous is not None and previous.kind is not Kind.SUMMARY
    impact_checks.evidence = impact = assess_impact(
        snapshot, hot_functions, was_problem, impact_checks
    )
    slow_clients = _slow_clients(snapshot, previous) if impact is Impact.CLIENTS_WAIT else None

    problems: list[Detection] = []
    bottlenecks = select_bottlenecks(snapshot, hot_functions, slow_clients is not None)
    process_problems = list(runner.check_processes())
    bottlenecks = _without_busy_loops(bottlenecks, process_problems)
    is_light_server = impact is Impact.CLIENTS_WAIT and _is_light_server(snapshot)
    if is_light_server or snapshot.other_event is not None:
        bottlenecks = _without_cpu_time(bottlenecks)
    alarm = runner.check_requests()
    if alarm is not None:
        impact = Impact.CLIENTS_WAIT
    elif impact is not Impact.NONE:
        problems += _telling(map(runner.explain, bottlenecks))
        if not snapshot.has_measured_requests:
            problems[:1] = [replace(first, slow_clients=slow_clients) for first in problems[:1]]
    elif exhaustive:
        _dry_run(runner, bottlenecks, impact.value)

    problems += process_problems
    for detection in runner.check_host():
        if impact is Impact.NONE:
            detection.evaluation.reject(impact.value)
        else:
            problems.append(detection)
    if alarm is not None:
        problems = runner.explain_route(alarm, bottlenecks or hot_functions, problems)
    if alarm is None and serves_quickly(snapshot):
        problems = [replace(each, is_harmless=each.evidence.needs_impact) for each in problems]
    for failure in runner.check_errors():
        problems = _with_failure(problems, failure)
    problems = runner.with_hang(problems)

    return Result(tuple(problems), summarize(snapshot, hot_functions), tuple(runner.evaluations))


def diagnose_cluster(cluster: ClusterState) -> Result:
    """Find what is wrong with a cluster right now. There is a summary only if it is healthy."""
    problems, evaluations = [], []
    for rule in CLUSTER_RULES:
        checks = Evaluation(rule.id)
        evaluations.append(checks)
        for evidence in rule.detect(cluster, checks):
            checks.evidence = evidence
            problems.append(standalone_detection(evidence, checks))
    return Result(tuple(problems), summarize_cluster(cluster), tuple(evaluations))


def diagnose_machine(snapshot: MachineSnapshot) -> Result:
    """Find which resources of a machine are scarce, and which services use them."""
    matches: list[tuple[StandaloneRule, Evaluation]] = []
    evaluations = []
    for activity in snapshot.machine.services:
        is_candidate = (
            activity.cpu_cores >= MIN_CORES_OF_ANY_CAUSE or activity.throttled_share
        ) and snapshot.seconds_of(activity) >= MIN_SECONDS_OF_SERVICE
        explains_cpu = ""
        for rule in SERVICE_RULES if is_candidate else ():
            checks = Evaluation(rule.id, activity.service.name)
            evaluations.append(checks)
            checks.evidence = evidence = rule.detect(snapshot, activity, checks)
            if evidence is not None and explains_cpu and evidence.kind is not Kind.MEMORY:
                checks.reject(f"superseded by {explains_cpu}")
            elif evidence is not None:
                matches.append((evidence, checks))
                explains_cpu = explains_cpu or rule.id
    for machine_rule in MACHINE_RULES:
        checks = Evaluation(machine_rule.id)
        evaluations.append(checks)
        checks.evidence = of_machine = machine_rule.detect(snapshot, checks)
        if of_machine is None:
            continue
        better = [each.id for each, _ in matches if isinstance(each, of_machine.superseded_by)]
        if better:
            checks.reject(f"superseded by {better[0]}")
        else:
            matches.append((of_machine, checks))
    problems = tuple(_on_machine(evidence, checks) for evidence, checks in matches)
    summary = summarize_machine(snapshot, is_within_limits=not problems)
    return Result(problems, summary, tuple(evaluations))


def _on_machine(evidence: StandaloneRule, checks: Evaluation) -> Detection:
    detection = standalone_detection(evidence, checks)
    # The view of a host rule traces a program, and none is attached here.
    return replace(detection, view=View.TIMELINE) if isinstance(evidence, HostRule) else detection


def _telling(detections: Iterable[Detection]) -> Iterator[Detection]:
    """Keep the first, and those that know more than its outline shows."""
    for index, detection in enumerate(detections):
        if index and detection.evidence.only_says_where:
            detection.evaluation.reject("the outline shows it")
        else:
            yield detection


def _with_failure(problems: Sequence[Detection], failure: Detection) -> list[Detection]:
    """Add a failing route to the finding about that route, or else as a finding of its own."""
    first = problems[0] if problems else None
    if first is not None and first.route is not None and first.route_name == failure.route_name:
        return [replace(first, companion=failure), *problems[1:]]
    return [*problems, failure]


def _may_cause(problem: Detection, route: SlowRoute) -> bool:
    """Return whether a problem of a process or the host explains a route's largest row."""
    if problem.kind in _CAUSES_OF_RUN_QUEUE_DELAY:
        return route.waits_for_cpu
    if problem.is_followed and problem.kind is Kind.GC:
        return route.waits_for_computation
    reason = route.reason
    is_own_cpu_time = reason is not None and reason.state is ThreadState.ON_CPU
    return is_own_cpu_time and problem.evidence.slows_every_request


def _without_busy_loops(
    bottlenecks: Sequence[Bottleneck], problems: Sequence[Detection]
) -> list[Bottleneck]:
    """Drop the hot functions of spinning threads: making them faster would save nothing."""
    tids = {tid for problem in problems for tid in problem.evidence.spinning_tids}
    return [
        bottleneck
        for bottleneck in bottlenecks
        if not majority(bottleneck.slices, lambda piece: piece.tid in tids)
    ]


def _without_cpu_time(bottlenecks: Sequence[Bottleneck]) -> list[Bottleneck]:
    return [bottleneck for bottleneck in bottlenecks if bottleneck.state is not ThreadState.ON_CPU]


def _is_light_server(snapshot: Snapshot) -> bool:
    """Return whether a traced server uses too little CPU time to make its clients wait for it."""
    has_requests = snapshot.traffic is not None and bool(snapshot.traffic.routes)
    return has_requests and snapshot.program.cpu_cores < MIN_CORES_TO_DELAY_CLIENTS


def _dry_run(runner: _RuleRunner, bottlenecks: Sequence[Bottleneck], reason: str) -> None:
    """Run the bottleneck rules only for the record of their checks."""
    for bottleneck in bottlenecks:
        for _, evaluation in runner.match(bottleneck):
            evaluation.reject(reason)


def _slow_clients(snapshot: Snapshot, previous: Detection | None) -> SlowClients:
    shown = previous.slow_clients if previous else None
    was_stated = shown is not None and shown.latency_seconds is not None
    needed = MIN_INTERVALS_TO_KEEP_LATENCY if was_stated else MIN_INTERVALS_TO_STATE_LATENCY
    latencies = snapshot.program.slow_latencies
    return SlowClients(fmean(latencies) if len(latencies) >= needed else None)
