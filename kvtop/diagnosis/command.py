"""The findings about a command that ran to its end.

The account of its run time decides what matters, and in which order. The rules add the causes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.command.parts import InChildren, RunAccount
from kvtop.diagnosis.context import Context, Wait
from kvtop.diagnosis.detection import Detection
from kvtop.diagnosis.messages.command import run_headline
from kvtop.diagnosis.model import Finding, Kind, Severity, View
from kvtop.diagnosis.render import Tables, render, render_all
from kvtop.diagnosis.rules import BOTTLENECK_RULES
from kvtop.diagnosis.rules.cpu import rule_for
from kvtop.diagnosis.rules.subprocess import ChildWait
from kvtop.diagnosis.rules.summary import CommandTime
from kvtop.model.events import ThreadState
from kvtop.util.formatting import plural

MAX_SECONDS_OF_SMALL_TASK = 0.1
"""Starting a process takes a few milliseconds, which does not matter if it then runs longer."""
MIN_CORES_FOR_CPU_FINDING = 0.05
"""With less, no saving of CPU time would shorten the run noticeably."""
MIN_SAMPLES_WITHOUT_CAVEAT = 100
"""With fewer, a share is uncertain by more than ten points."""


def command_summary(account: RunAccount, tables: Tables) -> Finding:
    """Return how long the command took, and where that time went."""
    summary = Detection(CommandTime(), Kind.SUMMARY, _view(account), 1.0)
    return render(_about_run(summary, account, tables), tables, _caveat(account))


def command_findings(
    account: RunAccount, problems: Sequence[Detection], tables: Tables
) -> list[Finding]:
    """Return a finding about the run's outline, and then the other specific problems."""
    others = [problem for problem in problems if not _is_inside_child(problem, account)]
    others = [problem for problem in others if not _is_harmless_churn(problem, account)]
    explanation = next((problem for problem in others if _explains(problem, account)), None)
    detections = []
    if (first := _first_detection(account, explanation)) is not None:
        detections.append(first if first.route else _about_run(first, account, tables))

    # Whoever profiles a command asks where its own time went, however busy the host was.
    for problem in sorted(others, key=lambda problem: problem.kind is Kind.CPU_WAIT):
        if problem is explanation:
            continue
        is_minor = _only_says_where(problem) or _is_about_negligible_cpu_time(problem, account)
        evidence = problem.evidence.over_whole_run(account, problem.evaluation)
        if is_minor or evidence is None:
            problem.evaluation.reject("the run hardly waited for it")
        else:
            outline = problem.outline if problem.route else account.outline
            detections.append(dataclasses.replace(problem, evidence=evidence, outline=outline))
    detections.sort(key=lambda detection: detection.evidence.severity is not Severity.CRITICAL)
    return render_all(detections, tables, _caveat(account))


def _about_run(detection: Detection, account: RunAccount, tables: Tables) -> Detection:
    """Give a detection the run's outline, and its headline unless a rule has a better one."""
    function: AppFunction | None = None
    if account.causes and (cause := account.causes[0]).function is not None:
        function = tables.locate(cause.function, cause.stacks)
    evidence = detection.evidence
    is_own = evidence.has_own_headline and detection.kind is not Kind.SUMMARY
    return dataclasses.replace(
        detection,
        cost=account.causes[0].weight / account.seconds if account.causes else 1.0,
        function=function or detection.function,
        outline=account.outline,
        headline="" if is_own else run_headline(account, function),
    )


def _caveat(account: RunAccount) -> str:
    is_rough = account.samples < MIN_SAMPLES_WITHOUT_CAVEAT
    if is_rough and account.causes and account.main_state is ThreadState.ON_CPU:
        return f"The run has only {plural(account.samples, 'sample')}."
    return ""


def _is_inside_child(problem: Detection, account: RunAccount) -> bool:
    """Return whether a problem is about the code of a tool, such as a compiler."""
    if problem.kind is Kind.PROCESSES or problem.evidence.severity is Severity.CRITICAL:
        return False
    is_about_code = problem.context is not None or problem.kind is Kind.MEMORY
    if is_about_code and problem.pid in account.child_pids:
        problem.evaluation.reject("it is inside of a child command")
        return True
    return False


def _main_children(account: RunAccount) -> InChildren | None:
    doing = account.causes[0].doing if account.causes else None
    return doing.about if doing is not None and isinstance(doing.about, InChildren) else None


def _is_harmless_churn(problem: Detection, account: RunAccount) -> bool:
    main = _main_children(account)
    if problem.kind is not Kind.PROCESSES or main is None:
        return False
    if main.lifetime_seconds / len(main.spans) <= MAX_SECONDS_OF_SMALL_TASK:
        return False
    problem.evaluation.reject("the run waited for commands that are slow by themselves")
    return True


def _only_says_where(problem: Detection) -> bool:
    if problem.route is not None:
        return False
    if problem.kind in (Kind.LOCK, Kind.GIL):
        return False  # Contention also slows down the threads that are not on the critical path.
    return problem.evidence.only_says_where


def _is_about_negligible_cpu_time(problem: Detection, account: RunAccount) -> bool:
    is_about_cpu = problem.kind is Kind.CPU and problem.route is None
    return is_about_cpu and account.cores_used < MIN_CORES_FOR_CPU_FINDING


def _explains(problem: Detection, account: RunAccount) -> bool:
    """Return whether a problem is about the first cause, or about the state of a spread run."""
    state = problem.context.wait.state if problem.context else None
    if problem.evidence.spinning_tids:
        state = ThreadState.ON_CPU
    if state is None or account.main_state not in (state, None):
        return False
    function = account.causes[0].function if account.causes else None
    if function is None:
        return problem.function is None or _main_children(account) is not None
    return problem.frame == function.frame


def _first_detection(account: RunAccount, explanation: Detection | None) -> Detection | None:
    """Return the rules' explanation of the run, or else one that only says where the time went."""
    if _main_children(account) and (explanation is None or _only_says_where(explanation)):
        return Detection(ChildWait(), Kind.CHILD, _view(account), 0.0)
    if explanation is not None:
        return explanation
    cause, state = next(iter(account.causes), None), account.main_state or ThreadState.ON_CPU
    if state is ThreadState.ON_CPU and (cause is not None or account.was_sampled):
        rule = rule_for(cause)
    elif cause is not None and cause.function is not None and BOTTLENECK_RULES.get(state):
        rule = BOTTLENECK_RULES[state][-1]()
    else:
        return None
    return Detection(rule, rule.kind, _view(account), 0.0, context=Context(Wait(state)))


def _view(account: RunAccount) -> View:
    return View.FLAMEGRAPH if account.main_state is ThreadState.ON_CPU else View.WALL_CLOCK
