"""Compares the throughput, the latency and the failures of each route on its own."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from kvtop.commands.diff.judge import Judge
from kvtop.commands.diff.load import LoadChange
from kvtop.commands.diff.metrics import Judgment, MetricChange, Role, metric_changes
from kvtop.commands.diff.model import FAILED, OPS, Block, Pair, Run

_DECIDING_METRICS = FAILED, "p50", "p99"
"""The metrics that decide whether a route is better or worse, the most important first."""


class RouteFigures(Struct, frozen=True):
    """The requests of one route on one side. Times are in seconds."""

    rate: float
    p50: float
    p99: float


class RouteMetrics(Struct, frozen=True):
    """One row of the table by route."""

    name: str
    before: RouteFigures | None
    """None unless every old run has requests of this route."""
    after: RouteFigures | None
    deciding: MetricChange | None
    """The metric that decides the route's judgment, or None if a side lacks the route."""


def route_metrics(judge: Judge, load: LoadChange | None) -> list[RouteMetrics]:
    """Compare each route by the rules of ``judge``. The routes with the most time come first."""
    pair = judge.pair
    names = [
        name
        for name in dict.fromkeys(name for run in pair.runs for name in run.whole.routes)
        if any(_has_route(side, name) for side in pair.sides)
    ]
    names.sort(key=lambda name: -max(_request_seconds(side, name) for side in pair.sides))
    # Bonferroni correction: a test of any route and metric can appear in the headline.
    alpha = judge.alpha / (len(names) * len(_DECIDING_METRICS) or 1)
    return [_compare(name, replace(judge, alpha=alpha), load) for name in names]


def _compare(name: str, judge: Judge, load: LoadChange | None) -> RouteMetrics:
    pair = judge.pair
    before, after = (
        [_only_route(run, name) for run in side] if _has_route(side, name) else []
        for side in pair.sides
    )
    if not before or not after:
        only = before or after
        figures = _figures(_by_name(metric_changes(Pair(only, only, pair.table), 0.5)))[0]
        return RouteMetrics(name, figures if before else None, figures if after else None, None)
    rows = metric_changes(Pair(before, after, pair.table), 1 - judge.alpha)
    if load is not None:
        rows = [load.with_route_direction(row) for row in rows]
    judge = replace(judge, metrics=rows, failed_conditions=frozenset())
    by_name = _by_name([row.judged(judge.judgment(row)) for row in rows])
    deciding = [by_name[metric] for metric in _DECIDING_METRICS if metric in by_name]
    return RouteMetrics(name, *_figures(by_name), min(deciding, key=_rank))


def _rank(row: MetricChange) -> tuple[bool, bool, bool]:
    """Sort a certain change first, and the failures last if nothing has changed."""
    is_same = row.judgment is Judgment.SAME
    return not row.judgment.is_certain, is_same, is_same and row.metric.role is Role.FAILURE


def _by_name(rows: Sequence[MetricChange]) -> dict[str, MetricChange]:
    return {OPS if row.metric.role is Role.THROUGHPUT else row.metric.name: row for row in rows}


def _figures(rows: Mapping[str, MetricChange]) -> tuple[RouteFigures, RouteFigures]:
    changes = [rows[name].change for name in (OPS, "p50", "p99")]
    return (
        RouteFigures(*(change.before.value for change in changes)),
        RouteFigures(*(change.after.value for change in changes)),
    )


def _has_route(side: Sequence[Run], name: str) -> bool:
    return all(name in run.whole.routes for run in side)


def _request_seconds(side: Sequence[Run], name: str) -> float:
    return sum(run.whole.routes[name].request_seconds for run in side if name in run.whole.routes)


def _only_route(run: Run, name: str) -> Run:
    """Return a run that has only the requests of one route, and no samples."""
    whole = run.whole.routes[name]
    blocks = [
        block.routes.get(name) or Block(block.seconds, whole.profile, {OPS: 0.0})
        for block in run.blocks
    ]
    # A rare route may have no request in the time that the blocks cover.
    has_requests = any(name in block.routes for block in run.blocks)
    return replace(run, whole=whole, blocks=blocks if has_requests else [whole])
