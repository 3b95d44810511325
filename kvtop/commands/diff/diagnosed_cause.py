"""Lets a comparison name the same cause as the diagnosis of its slower side.

A comparison's own tables of functions and routes work for small changes, but know nothing about a
lock's holder, a server that hangs or a CPU limit. So if one side is much slower, the comparison
also reports the cause that its diagnosis finds.
"""

from __future__ import annotations

from collections.abc import Sequence

from kvtop.commands.diff.functions import MAX_DRIFT
from kvtop.commands.diff.model import Run
from kvtop.commands.diff.time_blocks import measured_span
from kvtop.diagnosis.cluster.slow_nodes import UNEXPLAINED
from kvtop.diagnosis.kinds import new_diagnosis_updater
from kvtop.diagnosis.model import Finding, Kind
from kvtop.diagnosis.wording.phrases import function_name
from kvtop.model.profile.scope import WHOLE_RUN, Scope, TimeRange
from kvtop.model.state.run_state import RunState


def read_findings(state: RunState, skip: float = 0.0) -> list[Finding]:
    """Diagnose a recording after its first ``skip`` seconds. Return the findings with a cause."""
    scope = WHOLE_RUN
    if skip:
        start, end = measured_span(state)
        scope = Scope(range=TimeRange(start + skip, end))
    shown = new_diagnosis_updater(state, is_final=True).diagnosis(scope).shown
    return [finding for finding in shown if finding.cause or finding.kind is not Kind.SUMMARY]


def findings_only_in(slower: Sequence[Run], faster: Sequence[Run]) -> list[Finding]:
    """Return the findings that all of the slower runs have, and none of the faster runs."""
    in_faster = {_identity(finding) for run in faster for finding in run.findings}
    return [
        finding
        for finding in _in_all(slower)
        if _identity(finding) not in in_faster
        if finding.cause or finding.rule_id != UNEXPLAINED.id  # That rule says "cause unknown".
    ]


def finding_about(symbol: str, runs: Sequence[Run]) -> Finding | None:
    """Return the finding that all of ``runs`` have about a function, if there is one."""
    return next((one for one in _in_all(runs) if _identity(one) == (symbol, "")), None)


def warnings_only_in(runs: Sequence[Run], others: Sequence[Run]) -> list[Finding]:
    """Return the warnings that any of ``runs`` has and none of ``others`` has, one for each rule.

    There are none unless all runs are recordings, because other profiles are not diagnosed.
    """
    if not all(run.is_recording for run in others):
        return []
    ours, theirs = (
        {(finding.rule_id, finding.route): finding for run in side for finding in run.warnings}
        for side in (runs, others)
    )
    return [finding for key, finding in ours.items() if key not in theirs]


def findings_with_more_time(slower: Sequence[Run], faster: Sequence[Run]) -> list[Finding]:
    """Return findings of both sides whose function takes much longer in ``slower``."""
    grown = []
    for finding in _in_all(slower):
        others = (other for run in faster for other in run.findings)
        times = [_seconds(other) for other in others if _identity(other) == _identity(finding)]
        if times and all(times) and _seconds(finding) > MAX_DRIFT * max(times):
            grown.append(finding)
    return grown


def _in_all(runs: Sequence[Run]) -> list[Finding]:
    common = set.intersection(*(set(map(_identity, run.findings)) for run in runs))
    return [finding for finding in runs[-1].findings if _identity(finding) in common]


def _seconds(finding: Finding) -> float:
    name = function_name(finding.function) if finding.function else ""
    # A row may continue into a callee, so its `function` may differ from the finding's.
    rows = (row for row in finding.outline if name and name in row.text)
    return max((row.seconds or 0.0 for row in rows), default=0.0)


def _identity(finding: Finding) -> tuple[str, str]:
    """Return the key that matches a finding across runs: its function's name, or else its rule.

    The function comes first because it can trigger different rules in different runs.
    """
    if finding.function is None:
        return "", finding.rule_id
    return finding.function.symbol, ""
