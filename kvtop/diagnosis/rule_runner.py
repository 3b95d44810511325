"""Runs all rules on one snapshot of a program's measurements, and orders the findings.

`ProgramAnalyzer` calls `run_rules`, which is deterministic:

1. `choice` finds the cause, which is where the time goes.
2. A label rule may recognize the kind of work. If somebody waits too long, the cause is a problem,
   and is called the bottleneck. A server whose traced requests are fast can still be saturated, or
   have unread requests. Its bottleneck is then taken from the program's overall work.
3. `run_rules` checks for exhausted resources, hangs, busy loops and leaks.

The usual order is a hang, busy loops, resource limits that slow everything down, the bottleneck,
and then other limits and leaks. For example, a throttled server that also leaks gets:

    CPU throttled at a limit of 0.5 cores             the slow route may be only its symptom
    GET /orders takes 140 ms: 60% in build_csv
    Memory grows by 12 MB/s                           a server's clients come first

For a finished command, limits and leaks precede the bottleneck only if they are critical.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache, partial
from statistics import fmean

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.command.time_breakdown import RunAccount
from kvtop.analysis.outline.model import InChildren
from kvtop.analysis.wall_time.slices import majority, total_seconds
from kvtop.diagnosis import limits
from kvtop.diagnosis.causes.cause import Cause
from kvtop.diagnosis.choice import choose_cause
from kvtop.diagnosis.decision_table import RuleLog
from kvtop.diagnosis.finding_templates import FindingTemplate
from kvtop.diagnosis.go_callers import missing_go_callers
from kvtop.diagnosis.impact import (
    AWAITED,
    CLIENTS_WAIT,
    ORDINARY,
    SLOW,
    STALL,
    TRACED_CLIENTS_WAIT,
    Impact,
    RequestProfile,
    SlowRequests,
)
from kvtop.diagnosis.label_rules import LABEL_RULES, STORE_FAULTS, LabelOf, LabelRule
from kvtop.diagnosis.main_finding import template_of
from kvtop.diagnosis.model import Finding, Kind, Severity
from kvtop.diagnosis.peer_connections import peer_findings, possible_peers_note
from kvtop.diagnosis.searches.busy_loops import find_busy_loops
from kvtop.diagnosis.searches.hangs import find_hang
from kvtop.diagnosis.searches.memory import find_leaks, rise_of_memory
from kvtop.diagnosis.searches.transactions import idle_transactions
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.summary import summarize, summarize_computation, summarize_run, summarize_wait
from kvtop.diagnosis.wording.phrases import join_sentences
from kvtop.model.events import ThreadState
from kvtop.util.formatting import duration_text, significant

MIN_CORES_TO_DELAY_CLIENTS = 0.1
"""Minimum CPU usage, in cores, for a server's computation to be blamed for keeping clients waiting.
kvtop considers clients to be waiting if slow requests are pending 20% of the time. A server that
uses less than 0.1 cores computes for less than half of that time.
"""
MIN_INTERVALS_TO_STATE_LATENCY = 10
"""Minimum number of measurement intervals with slow requests before a finding states the latency
estimated from socket polls. With fewer, the mean is too uncertain.
"""
MIN_SAMPLES_WITHOUT_CAVEAT = 100
"""Sample count below which a CPU-bound command's finding gets a caveat, because percentages may be
off by ten points.
"""
_DELAYS_IN_RUN_QUEUE = Kind.CPU_LIMIT, Kind.CPU_WAIT, Kind.STEAL


class Verdict(Struct, frozen=True):
    """The result of one run of the rules: the problems, worst first, and a summary."""

    problems: Sequence[FindingTemplate] = ()
    summary: FindingTemplate | None = None
    computation: FindingTemplate | None = None
    """The function that stands out in the program's CPU time, whether or not requests run it."""

    def after(self, shown: Verdict) -> Verdict:
        """Return this verdict, reordered so that the headline on the screen stays the same.

        ``shown`` is the verdict on the screen, and its top problem is moved to the front. Nothing
        moves if that problem is gone, or if its severity differs from that of this verdict's top
        problem.
        """
        headlines = [problem.identity for problem in shown.problems[:1]]
        same = next((problem for problem in self.problems if problem.identity in headlines), None)
        if same is None or same.finding.severity is not self.problems[0].finding.severity:
            return self
        others = (problem for problem in self.problems if problem is not same)
        return replace(self, problems=(same, *others))

    def outlasts(self, other: Verdict) -> bool:
        """Return whether to show this verdict for one more analysis, instead of the new ``other``.

        Delaying a new headline keeps it from flickering. However, a healthy program's first problem
        is shown at once.
        """
        shown, new = (next(iter(verdict.problems), verdict.summary) for verdict in (self, other))
        if shown is None or new is None or (other.problems and not self.problems):
            return False
        return shown.identity != new.identity


class _Bottleneck(Struct, frozen=True):
    """The main cause of a delay, with the rule that recognized its kind of work, if any."""

    cause: Cause
    rule: LabelRule | None
    severity: Severity = Severity.WARNING
    note: str = ""
    delays_clients: bool = False

    @property
    def may_be_by_design(self) -> bool:
        """Whether the cause is a wait that may be intentional.

        Such a wait is not reported as a problem.
        """
        is_explained = self.rule or self.cause.has_pattern_in_time or not self.cause.is_unexplained
        return not is_explained and not self.delays_clients


def run_rules(snapshot: Snapshot, run: RunAccount | None, rule_log: RuleLog) -> Verdict:
    """Find the problems of a program. ``run`` is set for a command that ran to its end."""
    choice = choose_cause(snapshot, run, rule_log)
    cause, impact = choice.cause, Impact(snapshot, choice.of_work)
    route = cause.subject.route if cause else None
    is_slow = choice.is_of_tail or (cause is not None and _is_slow(cause, impact, rule_log))
    is_awaited = is_slow or run is not None or rule_log.first(AWAITED, impact) is not None
    label_of = cache(partial(_label_rule_of, rule_log=rule_log))

    if run is not None:
        bottleneck = _bottleneck_of_run(run, cause, label_of) if cause else None
        summary = summarize_run(run, cause, _caveat(run))
    else:
        summary = summarize(snapshot, choice, label_of)
        if cause is not None and (is_slow or rule_log.first(STORE_FAULTS, cause)):
            bottleneck = _bottleneck_of_requests(cause, label_of(cause), choice.of_work, rule_log)
        elif cause is not None and cause.explains_store:
            # A replicated store needs a sync and a round trip, so a latency of a few milliseconds
            # is not a problem in itself.
            bottleneck = _Bottleneck(cause, label_of(cause), Severity.INFO) if is_awaited else None
        elif choice.of_saturation and is_awaited and not _requests_only_lack_cpu(snapshot, impact):
            bottleneck = _bottleneck_of_work(choice.of_saturation, impact, label_of)
        else:
            bottleneck = None
        if bottleneck is not None and bottleneck.may_be_by_design:
            summary, bottleneck = summarize_wait(bottleneck.cause), None

    other_findings = limits.process_limits(snapshot, rule_log)
    if is_awaited:
        other_findings += _host_limits(
            snapshot, run, impact.serves_quickly and not is_slow, rule_log
        )
    if route is not None and is_slow:
        other_findings += limits.followed_server_limits(snapshot, route, rule_log)
    other_findings += limits.failing_routes(snapshot, rule_log)
    other_findings += peer_findings(snapshot, rule_log)
    leaks = [leak for leak in find_leaks(snapshot) if not run or leak.pid not in run.child_pids]
    problems = _in_order(snapshot, bottleneck, [*other_findings, *leaks])

    note = join_sentences(
        missing_go_callers(cause),
        idle_transactions(snapshot),
        possible_peers_note(snapshot),
        "" if leaks else rise_of_memory(snapshot),
    )
    problems[:1] = [first.with_note(note) for first in problems[:1]]
    return Verdict(problems, summary.with_note(note), summarize_computation(choice.of_work))


def _is_slow(cause: Cause, impact: Impact, rule_log: RuleLog) -> bool:
    route = cause.subject.route
    if route is None:
        return False
    if rule_log.first(SLOW, SlowRequests(route)) is not None:
        return True
    is_explained = not (route.waits_for_cpu or cause.is_unexplained or _is_light_computing(cause))
    return is_explained and rule_log.applies(TRACED_CLIENTS_WAIT, impact)


def _is_light_computing(cause: Cause) -> bool:
    is_light = cause.counters.cores < MIN_CORES_TO_DELAY_CLIENTS
    return is_light and cause.state is ThreadState.ON_CPU and bool(cause.snapshot.request_rate)


def _requests_only_lack_cpu(snapshot: Snapshot, impact: Impact) -> bool:
    """Return whether the only sign of a problem is slow requests that mostly wait for a CPU.

    Their latency is then run-queue delay, for which no function is to blame.
    """
    others = (row for row in AWAITED if row is not TRACED_CLIENTS_WAIT)
    tail = snapshot.tail_route
    return bool(tail and tail.waits_for_cpu) and RuleLog().first(others, impact) is None


def _label_rule_of(cause: Cause, rule_log: RuleLog) -> LabelRule | None:
    return rule_log.first(LABEL_RULES, cause, cause.place.main.symbol if cause.place else "")


def _bottleneck_of_run(run: RunAccount, cause: Cause, label_of: LabelOf) -> _Bottleneck | None:
    """Return the bottleneck of a finished command, or None if its cause is not well understood.

    A cause qualifies if a rule recognizes it, if a function or child process can be blamed, or if
    it is CPU time with a hotspot or enough samples. Idle time and run-queue delay never qualify.
    There is no minimum duration, because the user has waited for the command in any case.
    """
    if cause.state is ThreadState.ON_CPU:
        is_named = cause.stands_out or run.was_sampled
    else:
        is_named = cause.stands_out and (
            cause.has_function or isinstance(cause.part.about, InChildren)
        )
    rule = label_of(cause) if cause.stands_out or is_named else None
    is_explained = rule is not None or (is_named and not cause.is_unexplained)
    is_active = cause.state.is_active and cause.state is not ThreadState.RUNNABLE
    return _Bottleneck(cause, rule, note=_caveat(run)) if is_active and is_explained else None


def _caveat(run: RunAccount) -> str:
    is_rough = run.samples < MIN_SAMPLES_WITHOUT_CAVEAT
    if is_rough and run.causes and run.main_state is ThreadState.ON_CPU:
        return "The run has few samples, so these times are rough."
    return ""


def _bottleneck_of_requests(
    cause: Cause, rule: LabelRule | None, work_cause: Cause | None, rule_log: RuleLog
) -> _Bottleneck | None:
    """Return the bottleneck of slow requests, or None if they do ordinary, spread-out work."""
    assert cause.subject.route is not None
    if (
        rule
        or cause.has_pattern_in_time
        or rule_log.applies(STALL, SlowRequests(cause.subject.route))
    ):
        return _Bottleneck(cause, rule)
    is_ordinary = rule_log.applies(ORDINARY, RequestProfile(cause.subject, work_cause))
    return None if is_ordinary else _Bottleneck(cause, None)


def _bottleneck_of_work(cause: Cause, impact: Impact, label_of: LabelOf) -> _Bottleneck | None:
    snapshot = cause.snapshot
    if total_seconds(snapshot.work) < snapshot.min_relevant_seconds:
        return None
    clients_wait = RuleLog().first(CLIENTS_WAIT, impact) is not None
    if clients_wait and _is_light_computing(cause):
        return None
    rule = label_of(cause)
    if not (cause.stands_out or rule or clients_wait):
        return None
    note = _polled_latency(snapshot) if clients_wait and not snapshot.has_measured_requests else ""
    severity = Severity.INFO if impact.serves_quickly else Severity.WARNING
    return _Bottleneck(cause, rule, severity, note, clients_wait)


def _polled_latency(snapshot: Snapshot) -> str:
    latencies = snapshot.program.slow_latencies
    if len(latencies) < MIN_INTERVALS_TO_STATE_LATENCY:
        return "Requests are waiting (an estimate from socket polls)."
    # A third digit would be false precision.
    latency = duration_text(significant(fmean(latencies), 2))
    return f"Slow requests take about {latency} (an estimate from socket polls)."


def _host_limits(
    snapshot: Snapshot, run: RunAccount | None, is_harmless: bool, rule_log: RuleLog
) -> list[Finding]:
    findings = limits.host_limits(snapshot, rule_log, run)
    return (
        [replace(finding, severity=Severity.INFO) for finding in findings]
        if is_harmless
        else findings
    )


def _in_order(
    snapshot: Snapshot, bottleneck: _Bottleneck | None, others: Sequence[Finding]
) -> list[FindingTemplate]:
    """Return all problems in display order. ``others`` are the resource and leak findings.

    Hangs and busy loops are detected here, because they replace a bottleneck that they explain.
    """
    hang, loops = find_hang(snapshot), find_busy_loops(snapshot)
    cause, main_template = None, None
    if bottleneck is not None:
        cause = bottleneck.cause
        main_template = template_of(cause, bottleneck.rule, bottleneck.severity, bottleneck.note)
    if hang is not None and cause is not None and main_template is not None:
        if main_template.finding.kind is Kind.TRANSACTION:
            # The finding about a database's lock says more: it knows what the holder does.
            hang = None
        elif cause.state is not ThreadState.ON_CPU:
            main_template = None
    spinning = {piece for loop in loops for piece in loop.slices}
    if cause is not None and majority(cause.slices, spinning.__contains__):
        main_template = None  # Making a spinning function faster would save nothing.

    route = cause.subject.route if cause else None
    is_starved = route is not None and route.waits_for_cpu
    has_large_cause = main_template is not None and cause is not None and cause.is_large_in_requests

    def comes_first(limit: Finding) -> bool:
        if cause is not None and cause.subject.run is not None:
            return limit.severity is Severity.CRITICAL  # The user asked where the time went.
        if limit.kind in (Kind.CPU_WAIT, Kind.STEAL) and has_large_cause:
            return False  # The bottleneck's outline already shows the wait for a CPU.
        if limit.kind is Kind.MEMORY:
            # A leak matters more than speed, except in a server, whose clients come first.
            return route is None and not snapshot.program.is_server
        return limits.comes_first(limit) or (is_starved and limit.kind in _DELAYS_IN_RUN_QUEUE)

    before = [loop.finding for loop in loops]
    before += filter(comes_first, others)
    after = [finding for finding in others if not comes_first(finding)]
    # If an earlier finding is about the same resource, only that one gives advice.
    if main_template is not None and any(
        finding.kind is main_template.finding.kind for finding in before
    ):
        main_template = replace(
            main_template, finding=replace(main_template.finding, recommendation="")
        )
    templates = [
        *([hang.template] if hang else []),
        *map(FindingTemplate, before),
        *([main_template] if main_template else []),
        *map(FindingTemplate, after),
    ]
    return sorted(templates, key=lambda template: template.finding.severity is Severity.INFO)
