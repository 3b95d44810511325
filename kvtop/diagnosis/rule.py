"""Turns matching rules into findings.

A `Rule` has conditions and texts, such as "Limit of 1,024 open files reached". It may be about an
exhausted resource, or about an event such as a cluster's election. A subclass of `Measured` holds
the measurements of a process, host or cluster, and `check_rules` tests rules against them. The
searches for hangs and leaks use `make_finding` directly.

Names in the texts come from the untrusted target, so all texts are sanitized here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from kvtop.analysis.cluster.health import NodeProblem
from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.diagnosis.decision_table import Row, RuleLog
from kvtop.diagnosis.model import MAX_HEADLINE_LENGTH, Finding, Kind, Severity, View
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.util.sanitize import safe_text


def make_finding(
    rule_id: str,
    kind: Kind,
    headline: str,
    detail: str = "",
    advice: str = "",
    *,
    severity: Severity = Severity.WARNING,
    view: View = View.TIMELINE,
    function: AppFunction | None = None,
    pid: int = 0,
) -> Finding:
    """Create a finding, sanitizing its texts for display."""
    return Finding(
        rule_id,
        kind,
        severity,
        headline=safe_text(headline, MAX_HEADLINE_LENGTH),
        detail=safe_text(detail),
        recommendation=safe_text(advice),
        function=function,
        view=view,
        pid=pid,
    )


def process_prefix(snapshot: Snapshot, process: ProcessTotals) -> str:
    """Return a headline prefix such as "nginx: ", or "" if this is the program's only process."""
    # The process is not the profiled program, but a server that it calls.
    if snapshot.is_followed:
        return f"{process.label} (PID {process.pid}): "
    return f"{process.label}: " if len(snapshot.program.processes) > 1 else ""


class Measured:
    """Base class for the measurements that rules test, such as those of a process.

    ``pid``, ``route``, ``node_problems`` and ``function`` are copied into each resulting finding.
    """

    label = ""
    """The name under which ``--explain`` lists these measurements, such as a route's name."""
    pid = 0
    route: str | None = None
    node_problems: tuple[NodeProblem, ...] = ()

    @property
    def function(self) -> AppFunction | None:
        """The function that the findings point to, if any."""
        return None

    def headline(self, rule_text: str) -> str:
        """Return the headline for a rule's text. Subclasses may add a process or route name."""
        return rule_text


class Rule[Facts: Measured](Row[Facts], frozen=True):
    """A rule that produces its own finding whenever its conditions hold. ``kind`` must be set."""

    severity: Severity | Callable[[Facts], Severity] = Severity.WARNING
    view: View = View.TIMELINE

    def finding(self, facts: Facts) -> Finding:
        """Return the finding for measurements that meet the rule's conditions."""
        assert self.kind is not None
        finding = make_finding(
            self.id,
            self.kind,
            facts.headline(self.says(facts)),
            self.detail(facts),
            self.advice_for(facts),
            severity=self.severity if isinstance(self.severity, Severity) else self.severity(facts),
            view=self.view,
            function=facts.function,
            pid=facts.pid,
        )
        return replace(finding, route=facts.route, node_problems=facts.node_problems)


def check_rules[Facts: Measured](
    rules: Iterable[Rule[Facts]], facts: Facts, rule_log: RuleLog
) -> list[Finding]:
    """Return a finding for each matching rule. If rules share an ID, the first match wins."""
    findings_by_id: dict[str, Finding] = {}
    for rule in rules:
        if rule.id not in findings_by_id and rule_log.applies(rule, facts, facts.label):
            findings_by_id[rule.id] = rule.finding(facts)
    return list(findings_by_id.values())
