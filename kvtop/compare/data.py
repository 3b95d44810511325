"""A comparison as JSON; docs/compare.md describes the schema."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict
from math import isfinite
from typing import Any

from kvtop import __version__
from kvtop.compare.comparison import Comparison
from kvtop.compare.functions import Figure
from kvtop.compare.gate import Verdict
from kvtop.compare.model import MetricChange, Run
from kvtop.profile.frames import Frame

SCHEMA = "kvtop-diff/2"


def write_json(comparison: Comparison, rows: int | None) -> str:
    pair, alpha = comparison.pair, comparison.alpha
    functions = [
        {
            **_frame(function.frame),
            "self": _figure(function.own, alpha),
            "total": _figure(function.total, alpha),
        }
        for function in comparison.functions[:rows]
    ]
    data = {
        "schema": SCHEMA,
        "kvtop": __version__,
        "headline": comparison.headline,
        "before": _side(pair.before),
        "after": _side(pair.after),
        "confidence": comparison.confidence,
        "units": "runs" if pair.independent else "blocks",
        "function_basis": str(comparison.basis),
        "function_unit": "cpu_seconds" if comparison.in_cpu else "samples",
        "figures": [_metric(row, alpha) for row in comparison.metrics],
        "functions": functions,
        "conditions": [_verdict(verdict) for verdict in comparison.verdicts],
        "failed": comparison.fails,
        "inconclusive": comparison.is_inconclusive,
        "notes": list(comparison.notes),
    }
    return json.dumps(_finite(data), indent=1, ensure_ascii=False, allow_nan=False) + "\n"


def _side(runs: Sequence[Run]) -> list[dict[str, Any]]:
    return [
        {
            "name": run.name,
            "seconds": run.seconds or None,
            "blocks": len(run.blocks),
            "weight": run.samples,
            "unit": run.unit,
            "event": run.event,
            "host": run.host,
            "kernel": run.kernel,
        }
        for run in runs
    ]


def _metric(row: MetricChange, alpha: float) -> dict[str, Any]:
    significant = None if row.change.p is None else row.significant(alpha)
    figure = {"name": row.metric.name, "better": row.metric.better or None, **asdict(row.change)}
    return {**figure, "significant": significant}


def _figure(figure: Figure, alpha: float) -> dict[str, Any]:
    significant = None if figure.p is None else figure.significant(alpha)
    return {**asdict(figure), "relative": figure.relative, "significant": significant}


def _frame(frame: Frame) -> dict[str, Any]:
    return {**asdict(frame), "kind": frame.kind.name.lower()}


def _verdict(verdict: Verdict) -> dict[str, Any]:
    return {
        "condition": verdict.condition.text,
        "change": verdict.change,
        "unit": "share" if verdict.condition.points else "relative",
        "limit": verdict.condition.limit,
        "p": verdict.p,
        "past": verdict.past,
        "significant": verdict.significant,
        "failed": verdict.fails,
        "inconclusive": verdict.is_inconclusive,
        "advice": verdict.advice or None,
        "guilty": [
            {**_frame(one.frame), "change": verdict.figure(one).delta} for one in verdict.guilty
        ],
    }


def _finite(value: Any) -> Any:
    """Replace infinite numbers, which JSON does not know, by None."""
    if isinstance(value, dict):
        return {key: _finite(item) for key, item in value.items()}
    if isinstance(value, list):
        return list(map(_finite, value))
    return None if isinstance(value, float) and not isfinite(value) else value
