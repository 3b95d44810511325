"""The output of ``--explain``: every rule's measurements against its thresholds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from kvtop.diagnosis.engine import IMPACT_ID
from kvtop.diagnosis.impact import Impact
from kvtop.diagnosis.messages.phrases import STATE_NAMES
from kvtop.diagnosis.model import Diagnosis
from kvtop.diagnosis.rules import (
    ALL_RULES,
    BOTTLENECK_RULES,
    HOST_RULES,
    MACHINE_RULES,
    SERVICE_RULES,
    SUMMARIES,
)
from kvtop.diagnosis.rules.base import BottleneckRule, Rule
from kvtop.diagnosis.rules.cluster import ClusterRule
from kvtop.diagnosis.thresholds import Evaluation, ThresholdCheck, YesNoCheck
from kvtop.util.sanitize import safe_text


def explain(diagnosis: Diagnosis) -> list[str]:
    """Return lines of text that say why each rule was or was not reported."""
    if not diagnosis.evaluations:
        return [f"No rule was evaluated: {diagnosis.pending or 'nothing was measured'}"]
    by_rule = defaultdict[str, list[Evaluation]](list)
    for evaluation in diagnosis.evaluations:
        by_rule[evaluation.rule_id].append(evaluation)

    lines = [line for evaluation in by_rule[IMPACT_ID] for line in _describe(evaluation)]
    rules = [rule for rule in ALL_RULES if rule not in SUMMARIES]
    evaluations = [evaluation for rule in rules for evaluation in by_rule[rule.id]]
    for evaluation in sorted(evaluations, key=_interest):
        lines += _describe(evaluation)
    is_machine = any(by_rule[rule.id] for rule in MACHINE_RULES if rule not in HOST_RULES)
    lines += [
        f"{rule.id}: not evaluated, {_why_skipped(rule)}"
        for rule in rules
        if not by_rule[rule.id] and (rule in (*SERVICE_RULES, *MACHINE_RULES)) is is_machine
    ]
    return [safe_text(line) for line in lines]


def _interest(evaluation: Evaluation) -> tuple[bool, bool]:
    """Sort reported rules first, then those that matched but lost."""
    return evaluation.evidence is None, bool(evaluation.rejection)


def _describe(evaluation: Evaluation) -> Iterator[str]:
    subject = f" [{evaluation.subject}]" if evaluation.subject else ""
    yield f"{evaluation.rule_id}{subject}: {_outcome(evaluation)}"
    for check in evaluation.checks:
        yield f"  {'yes' if check.passed else 'no ':3}  {_check_text(check)}"


def _outcome(evaluation: Evaluation) -> str:
    if isinstance(evaluation.evidence, Impact):
        return evaluation.evidence.value
    if evaluation.evidence is None:
        return "no match"
    return (
        f"matched, but not reported: {evaluation.rejection}" if evaluation.rejection else "REPORTED"
    )


def _check_text(check: ThresholdCheck | YesNoCheck) -> str:
    if isinstance(check, YesNoCheck):
        return check.description
    threshold = check.threshold
    return f"{threshold.name}: measured {threshold.unit.format(check.value)}, needs {threshold}"


def _why_skipped(rule: type[Rule]) -> str:
    if issubclass(rule, BottleneckRule):
        return f"the bottleneck is not {' or '.join(states_explained_by(rule))}"
    if issubclass(rule, ClusterRule):
        return "no live cluster is monitored"
    if rule in SERVICE_RULES:
        return "no service was busy for long enough"
    return "too little was measured"


def states_explained_by(rule: type[BottleneckRule]) -> Sequence[str]:
    """Return the names of the thread states that a rule is applied to."""
    return [STATE_NAMES[state] for state, rules in BOTTLENECK_RULES.items() if rule in rules]
