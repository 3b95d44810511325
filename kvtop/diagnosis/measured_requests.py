"""Combines the finding about measured requests with those from the wall-time breakdown.

Both can describe one problem. The requests say who waits and for how long, and see rare stalls and
other servers. The breakdown's rules recognize patterns, such as N+1 queries or an exhausted pool.
The one that says more leads, and the other becomes its evidence.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from kvtop.analysis.requests.evidence import MeasuredCause
from kvtop.diagnosis.detection import Detection, standalone_detection
from kvtop.diagnosis.model import Kind
from kvtop.diagnosis.rules.base import BottleneckRule, FallbackRule
from kvtop.diagnosis.rules.cpu import UnevenLoad
from kvtop.diagnosis.rules.event_loop import WorkersBusy
from kvtop.diagnosis.rules.locks import ThreadWait
from kvtop.diagnosis.rules.network import BusyUpstream, TooFewConnections
from kvtop.diagnosis.rules.requests import SlowEndpoint
from kvtop.diagnosis.thresholds import Evaluation
from kvtop.events import ThreadState

_SUPERSEDED_BY_MEASUREMENT = BusyUpstream, TooFewConnections
"""These estimate from polls what the requests show directly."""
_CAUSES_OF_RUN_QUEUE_DELAY = Kind.CPU_LIMIT, Kind.CPU_WAIT, Kind.STEAL
_CAUSES_OF_ANY_DELAY = Kind.NAGLE, Kind.MEMORY_LIMIT, Kind.SWAP


def add_measured_finding(
    problems: Sequence[Detection], cause: MeasuredCause, checks: Evaluation
) -> list[Detection]:
    """Return the problems of a program, with its slow requests if they are a problem."""
    checks.evidence = evidence = SlowEndpoint.detect(cause, checks)
    if evidence is None:
        return list(problems)
    measured = replace(standalone_detection(evidence, checks), function=cause.function)
    problems = [problem for problem in problems if not _is_refuted(problem, cause)]
    if cause.function is not None and cause.waiting_function is not None and _is_handoff(problems):
        return [
            measured,
            *(problem for problem in problems if not _repeats_handoff(problem, cause)),
        ]
    related = (problem for problem in problems if _is_related(problem, evidence))
    other = max(related, key=lambda problem: problem.cost, default=None)
    rest = [problem for problem in problems if problem is not other]
    if other is None:
        return [measured, *rest]
    cost = max(measured.cost, other.cost)
    if _says_more(other, evidence):
        return [replace(other, companion=measured, cost=cost), *rest]
    # The line that makes a call is worth showing, but not a proxy's own plumbing.
    if other.function is None or not other.function.file:
        other.evaluation.reject(f"superseded by {evidence.id}")
        return [measured, *rest]
    return [replace(measured, companion=other, cost=cost), *rest]


def _is_handoff(problems: Sequence[Detection]) -> bool:
    return any(isinstance(problem.evidence, ThreadWait) for problem in problems)


def _repeats_handoff(problem: Detection, cause: MeasuredCause) -> bool:
    """Return whether a problem only names one side of a wait, of which the requests name both."""
    is_awaited = cause.function is not None and problem.frame == cause.function.frame
    if isinstance(problem.evidence, FallbackRule if is_awaited else ThreadWait):
        problem.evaluation.reject(f"superseded by {SlowEndpoint.id}")
        return True
    return False


def _is_refuted(problem: Detection, cause: MeasuredCause) -> bool:
    """Return whether a problem blames busy workers or a hot function for requests that wait."""
    if isinstance(problem.evidence, WorkersBusy) and _is_client_of_idle_thread(problem, cause):
        problem.evaluation.reject("the slow requests wait for an idle thread, not for a worker")
        return True
    is_about_a_share = (
        isinstance(problem.evidence, UnevenLoad) or not problem.evidence.has_own_headline
    )
    if problem.kind is not Kind.CPU or not is_about_a_share:
        return False
    needs_cpu = cause.activity in (ThreadState.ON_CPU, ThreadState.RUNNABLE)
    if needs_cpu and not cause.hops and not cause.is_garbage_collection:
        return False
    problem.evaluation.reject("the slow requests spend their time elsewhere")
    return True


def _is_related(problem: Detection, measured: SlowEndpoint) -> bool:
    cause = measured.cause
    if problem.kind in _CAUSES_OF_RUN_QUEUE_DELAY:
        return cause.activity is ThreadState.RUNNABLE
    if not isinstance(problem.evidence, BottleneckRule):
        return problem.kind in _CAUSES_OF_ANY_DELAY
    if not measured.is_tail or _is_about_parked_wait(problem, cause):
        return True
    # What takes most of the time on average need not be what makes a few requests slow.
    if cause.function is not None and problem.frame == cause.function.frame:
        return True
    return problem.kind is not Kind.CPU and not isinstance(problem.evidence, FallbackRule)


def _is_about_parked_wait(problem: Detection, cause: MeasuredCause) -> bool:
    """Return whether a problem is about waiting goroutines or tasks, which the kernel misses."""
    is_parked = cause.activity is ThreadState.IDLE and not cause.hops
    return is_parked and problem.kind is not Kind.CPU


def _is_client_of_idle_thread(problem: Detection, cause: MeasuredCause) -> bool:
    """Return whether a problem is a wait for responses, while an idle thread holds the requests.

    The breakdown ignores idle threads. If a program calls its own server, as a test does, the
    breakdown therefore finds only the caller.
    """
    if problem.context is None or problem.context.wait.state is not ThreadState.UPSTREAM:
        return False
    return cause.activity is ThreadState.IDLE and not cause.hops and cause.function is not None


def _says_more(problem: Detection, measured: SlowEndpoint) -> bool:
    rule = problem.evidence
    if isinstance(rule, _SUPERSEDED_BY_MEASUREMENT):
        return False
    if _is_client_of_idle_thread(problem, measured.cause):
        return False
    if rule.has_own_headline:
        return True
    if _is_about_parked_wait(problem, measured.cause):
        return problem.function is not None
    # The breakdown has more samples of the program's own functions, and knows more kinds of waits.
    is_in_program = (
        not measured.cause.hops and measured.cause.activity is not ThreadState.CONNECTION
    )
    return is_in_program and not measured.is_tail and problem.function is not None
