"""The findings about a command that ran to its end.

The account of its run time decides what matters, and in which order. The rules add the causes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

from msgspec.structs import replace

from kvtop.analysis.command.parts import (
    MIN_NOTABLE_SECONDS,
    Elsewhere,
    InChildren,
    InFunction,
    RunAccount,
    RunPart,
)
from kvtop.diagnosis.context import Context, Wait
from kvtop.diagnosis.detection import Detection
from kvtop.diagnosis.messages.command import part_headline, run_headline
from kvtop.diagnosis.model import Finding, Kind, Severity, View
from kvtop.diagnosis.render import render
from kvtop.diagnosis.rules import BOTTLENECK_RULES
from kvtop.diagnosis.rules.cpu import SlowImport
from kvtop.diagnosis.rules.subprocess import ChildWait
from kvtop.diagnosis.rules.summary import CommandTime
from kvtop.diagnosis.statement import Tables
from kvtop.model.events import ThreadState
from kvtop.util.formatting import plural

MAX_SECONDS_OF_SMALL_TASK = 0.1
"""Starting a process takes a few milliseconds, which does not matter if it then runs longer."""
MIN_CORES_FOR_CPU_FINDING = 0.05
"""With less, no saving of CPU time would shorten the run noticeably."""
MIN_SAMPLES_WITHOUT_CAVEAT = 100
"""With fewer, a share is uncertain by more than ten points."""


def command_summary(account: RunAccount, tables: Tables) -> Finding:
    """Return the statement of how long the command took, and of its main part."""
    main, function = account.main_part, account.main_function
    cost = main.seconds / account.seconds
    return render(
        Detection(CommandTime(account), Kind.SUMMARY, _view(main), cost, function), tables
    )


def command_findings(
    account: RunAccount, problems: Sequence[Detection], tables: Tables
) -> list[Finding]:
    """Return a finding for each large part of the run, and then the other specific problems."""
    tables = replace(tables, waits=lambda: ())  # A wait is stated in seconds of the run instead.
    others = [problem for problem in problems if not _is_inside_child(problem, account)]
    others = [problem for problem in others if not _is_harmless_churn(problem, account.main_part)]
    findings = []
    for part in sorted(account.parts, key=lambda part: part is not account.main_part):
        if part.seconds < MIN_NOTABLE_SECONDS or not account.stands_out(part):
            continue
        explanation = next((problem for problem in others if _explains(problem, part)), None)
        if explanation is not None:
            others.remove(explanation)
        if (detection := _detection(part, explanation)) is not None:
            findings.append(_render_part(account, part, detection, tables))

    # Whoever profiles a command asks where its own time went, however busy the host was.
    for problem in sorted(others, key=lambda problem: problem.kind is Kind.CPU_WAIT):
        is_minor = _only_says_where(problem) or _is_about_negligible_cpu_time(problem, account)
        evidence = problem.evidence.over_whole_run(account, problem.evaluation)
        if is_minor or evidence is None:
            problem.evaluation.reject("the run hardly waited for it")
        else:
            findings.append(render(dataclasses.replace(problem, evidence=evidence), tables))
    return sorted(findings, key=lambda finding: finding.severity is not Severity.CRITICAL)


def _is_inside_child(problem: Detection, account: RunAccount) -> bool:
    """Return whether a problem is about the code of a tool, such as a compiler."""
    if problem.kind is Kind.PROCESSES or problem.evidence.severity is Severity.CRITICAL:
        return False
    is_about_code = problem.context is not None or problem.kind is Kind.MEMORY
    if is_about_code and problem.pid in account.child_pids:
        problem.evaluation.reject("it is inside of a child command")
        return True
    return False


def _is_harmless_churn(problem: Detection, main: RunPart) -> bool:
    if problem.kind is not Kind.PROCESSES or not isinstance(main, InChildren):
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


def _explains(problem: Detection, part: RunPart) -> bool:
    state = problem.context.wait.state if problem.context else None
    if problem.evidence.spinning_tids:
        state = ThreadState.ON_CPU
    if state is None or state is not part.state:
        return False
    if isinstance(part, InFunction):
        return problem.frame == part.function.frame
    return isinstance(part, InChildren) or problem.function is None


def _detection(part: RunPart, explanation: Detection | None) -> Detection | None:
    """Return the rules' explanation of a part, or else one that only says where the time went."""
    if isinstance(part, InChildren) and (explanation is None or _only_says_where(explanation)):
        # The function that waits is of interest in a program, but not inside of a shell.
        if explanation and explanation.function and explanation.function.file:
            return dataclasses.replace(explanation, evidence=ChildWait())
        return Detection(ChildWait(), Kind.CHILD, _view(part), 0.0)
    if explanation is not None or not isinstance(part, InFunction):
        return explanation
    rules = BOTTLENECK_RULES.get(part.state)
    if not rules:
        return None
    evidence = (part.hot_path and SlowImport.on_path(part.hot_path)) or rules[-1]()
    context = Context(Wait(part.state), part.function, hot_path=part.hot_path)
    return Detection(evidence, evidence.kind, _view(part), 0.0, part.function, context)


def _render_part(
    account: RunAccount, part: RunPart, detection: Detection, tables: Tables
) -> Finding:
    detection = dataclasses.replace(detection, cost=part.seconds / account.seconds)
    if detection.route or detection.evidence.has_own_headline or isinstance(part, Elsewhere):
        return render(detection, tables)
    headline = run_headline(account) if part is account.main_part else part_headline(part)
    samples = tables.cpu().profile.total
    is_rough = part.state is ThreadState.ON_CPU and samples < MIN_SAMPLES_WITHOUT_CAVEAT
    caveat = f"The run has only {plural(samples, 'sample')}." if is_rough else ""
    finding = replace(render(detection, tables, caveat, headline), restated_part=part)
    # Nothing is known about a child command that advice could be based on.
    return replace(finding, recommendation="") if isinstance(part, InChildren) else finding


def _view(part: RunPart) -> View:
    return View.FLAMEGRAPH if part.state is ThreadState.ON_CPU else View.WALL_CLOCK
