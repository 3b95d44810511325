"""Writes a comparison as JSON, in the schema ``kvtop-diff``."""

from __future__ import annotations

import json
from typing import Any

from msgspec import to_builtins

from kvtop.commands.diff.comparison import Comparison
from kvtop.commands.diff.culprit import Culprit
from kvtop.commands.diff.fail_on import GateCondition
from kvtop.commands.diff.findings import diff_findings
from kvtop.commands.diff.functions import FunctionChange, SampleChange
from kvtop.commands.diff.gate import Verdict
from kvtop.commands.diff.headline import diagnosis_below_headline, headline, route_headline
from kvtop.commands.diff.metrics import MetricChange
from kvtop.commands.diff.model import Pair, Run
from kvtop.commands.diff.route_metrics import RouteMetrics
from kvtop.commands.diff.routes import RouteChange
from kvtop.commands.diff.run_time import RunTimeChange
from kvtop.diagnosis.model import Finding
from kvtop.model.profile.frames import Frame
from kvtop.report.schemas import DIFF, finding_keys


def write_json(comparison: Comparison, is_full: bool, max_functions: int | None) -> str:
    """Return the comparison as JSON.

    ``is_full`` adds the details, with up to ``max_functions`` functions, or all if that is None.
    """
    content = _short_form(comparison)
    if is_full:
        content |= _details(comparison, max_functions)
    return json.dumps(DIFF.document(content, is_full), indent=1) + "\n"


def _short_form(comparison: Comparison) -> dict[str, Any]:
    pair = comparison.pair
    return {
        "headline": headline(comparison),
        "judgment": comparison.conclusion.judgment,
        "busier_host": _busier_side(pair),
        "status": comparison.status,
        "findings": [finding_keys(finding) for finding in diff_findings(comparison)],
        "conditions": [_verdict(verdict) for verdict in comparison.verdicts],
        "only_before": list(map(_warning, comparison.own_warnings[0])),
        "only_after": list(map(_warning, comparison.own_warnings[1])),
        "run_time": _run_time(comparison.run_time),
        "notes": list(filter(None, (diagnosis_below_headline(comparison), *comparison.notes))),
        "before": [_run(run) for run in pair.before],
        "after": [_run(run) for run in pair.after],
        "confidence": comparison.confidence,
        "observations": "runs" if pair.independent else "blocks",
        "function_basis": comparison.basis,
        "function_unit": _function_unit(comparison),
    }


def _warning(finding: Finding) -> dict[str, Any]:
    return {"rule": finding.rule_id, "headline": finding.headline}


def _busier_side(pair: Pair) -> str | None:
    host = pair.busier_host
    if host is None:
        return None
    return "after" if host.is_after else "before"


def _details(comparison: Comparison, max_functions: int | None) -> dict[str, Any]:
    alpha = comparison.alpha
    return {
        "culprit": _culprit(comparison.conclusion.culprit),
        "metrics": [_metric(row, alpha) for row in comparison.metrics],
        "route_metrics": [_route_metrics(route) for route in comparison.by_route],
        "routes": [_route(route) for route in comparison.routes],
        "functions": [
            {
                **_frame(function.frame),
                "self": _sample_change(function.self_time, alpha),
                "total": _sample_change(function.total_time, alpha),
            }
            for function in comparison.functions[:max_functions]
        ],
    }


def _route_metrics(route: RouteMetrics) -> dict[str, Any]:
    return {
        "route": route.name,
        "judgment": None if route.deciding is None else route.deciding.judgment,
        "before": to_builtins(route.before),
        "after": to_builtins(route.after),
    }


def _route(route: RouteChange) -> dict[str, Any]:
    return {
        "route": route.name,
        "text": route_headline(route),
        "worse": route.is_worse,
        "p": route.change.p,
        "rows": [
            {
                "text": row.title,
                "before": row.before.seconds,
                "after": row.after.seconds,
                "calls_before": row.before.calls,
                "calls_after": row.after.calls,
            }
            for row in route.rows
        ],
    }


def _function_unit(comparison: Comparison) -> str:
    if comparison.run_time is not None:
        return "seconds"
    return "cpu_seconds" if comparison.in_seconds else "samples"


def _run_time(change: RunTimeChange | None) -> dict[str, Any] | None:
    if change is None:
        return None
    return {**change.elapsed._asdict(), "unexplained": change.unexplained_seconds}


def _culprit(culprit: Culprit | None) -> dict[str, Any] | None:
    if culprit is None:
        return None

    def describe(function: FunctionChange) -> dict[str, Any]:
        return {**_frame(function.frame), "change": function.total_time.delta}

    return {
        **describe(culprit.function),
        "callers": [describe(caller) for caller in culprit.callers],
    }


def _run(run: Run) -> dict[str, Any]:
    return {
        "name": run.name,
        "seconds": run.seconds or None,
        "blocks": len(run.blocks),
        "weight": run.samples,
        "unit": run.unit,
        "event": run.event,
        "host": run.host,
        "kernel": run.kernel,
        "exit_status": run.exit_status,
    }


def _metric(row: MetricChange, alpha: float) -> dict[str, Any]:
    return {
        "name": row.metric.name,
        "judgment": row.judgment,
        "better": row.metric.better,
        **to_builtins(row.change),
        "significant": row.is_beyond_noise(alpha),
    }


def _sample_change(change: SampleChange, alpha: float) -> dict[str, Any]:
    significant = None if change.p is None else change.significant(alpha)
    return {**to_builtins(change), "relative": change.relative, "significant": significant}


def _frame(frame: Frame) -> dict[str, Any]:
    return {
        "symbol": frame.symbol,
        "object": frame.object,
        "kind": frame.kind.name.lower(),
        "file": frame.file,
        "line": frame.line,
    }


def _condition_unit(condition: GateCondition) -> str:
    if condition.in_seconds:
        return "seconds"
    return "share" if condition.in_points else "relative"


def _verdict(verdict: Verdict) -> dict[str, Any]:
    condition = verdict.condition
    return {
        "condition": condition.text,
        "status": verdict.status,
        "change": verdict.change,
        "unit": _condition_unit(condition),
        "limit": condition.limit,
        "p": verdict.p,
        "advice": verdict.advice or None,
        "culprits": [
            {**_frame(function.frame), "change": function.by(condition.attribution).delta}
            for function in verdict.culprits
        ],
    }
