"""Compares the latency breakdowns of the routes that both sides served."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.requests.stages import Phase
from kvtop.commands.diff.model import MAX_UNATTRIBUTED_SHARE, Pair, RouteBlock, RouteCost, RouteRun
from kvtop.diagnosis.wording.phrases import function_name
from kvtop.model.events import ThreadState
from kvtop.model.profile.statistics import (
    Difference,
    Estimate,
    Observation,
    difference,
    estimate,
    pool,
)
from kvtop.util.formatting import duration_text, listing, percent_text, rounded_number
from kvtop.util.sanitize import safe_text

MIN_RATIO_OF_CALLS = 1.25
"""Minimum factor by which calls per request must change to be reported. Less may be noise, because
a route's requests differ in their calls and only some requests are examined.
"""
MIN_CHANGE_OF_CALLS = 0.5
"""Minimum absolute change in calls per request that is reported. A smaller change could come from
an occasional cache miss.
"""
MIN_RATIO_OF_TIME = 1.5
"""Minimum factor by which a latency component must change to be reported. Noise between runs, which
a single run cannot show, is normally smaller."""
MIN_CHANGE_OF_SECONDS = 0.001
"""Minimum change in a route's mean latency that is reported. Less may be noise, because a busy
machine delays a request by about this much.
"""
MIN_SHARE_OF_CHANGE = 0.5
"""To count as the cause of a change in a route's latency, a latency component must change by at
least this fraction of the route's change. The reciprocal is the upper limit.
"""
_MAX_ROUTES_IN_NOTE = 3
_MAX_NAME_IN_NOTE = 60


class RowChange(NamedTuple):
    """One row of a route's latency breakdown, before and after.

    A missing row has zero time and calls.
    """

    before: RouteCost
    after: RouteCost

    @property
    def added_seconds(self) -> float:
        """The seconds added per request; negative if the row got faster."""
        return self.after.seconds - self.before.seconds

    @property
    def larger(self) -> RouteCost:
        """The before or after version of the row, whichever takes more time."""
        return self.before if self.added_seconds < 0 else self.after

    @property
    def function(self) -> AppFunction | None:
        """The function whose time in this row has changed, if one is known.

        That need not be the function with the most time, which may be as slow as it was.
        """
        larger, smaller = self if self.added_seconds < 0 else self[::-1]

        def share_of_change(function: AppFunction) -> float:
            seconds = larger.seconds_in(function.symbol) - smaller.seconds_in(function.symbol)
            return seconds / (abs(self.added_seconds) or 1)

        waiters = [function for function, _ in larger.waiters]
        main = max(waiters, key=share_of_change, default=None)
        if main is not None and share_of_change(main) >= MIN_SHARE_OF_CHANGE:
            return main
        is_waiter = larger.function is not None and larger.seconds_in(larger.function.symbol) > 0
        return main if is_waiter else larger.function

    @property
    def title(self) -> str:
        """A title that is true of both sides, such as ``on CPU (before: compressing data)``."""
        larger = self.larger
        if self.before.title == self.after.title or not larger.plain_title:
            return larger.title
        work = larger.title
        if larger.function is not None:
            work = work.removesuffix(f" in {function_name(larger.function)}")
        smaller = self.after if larger is self.before else self.before
        if smaller.title.startswith(work):
            return work
        if work.startswith(larger.plain_title):
            return larger.plain_title
        return f"{larger.plain_title} ({'before' if larger is self.before else 'after'}: {work})"


class RouteChange(Struct, frozen=True):
    """A route with a significant change in its call count or in one latency component."""

    name: str
    row: RowChange
    """The row of the latency breakdown that best explains the change."""
    change: Difference
    """The change in the route's calls per request if ``of_calls``, or else in the seconds of
    ``row``."""
    of_calls: bool
    of_queries: bool
    """Whether the call count includes only SQL queries."""
    rows: tuple[RowChange, ...]
    """All rows of the route's latency breakdown, the largest first."""
    requests: float
    """The number of the route's requests in the first "after" run."""

    @property
    def is_worse(self) -> bool:
        """Whether there are more calls, or the row takes longer."""
        return self.change.delta > 0

    @property
    def is_own_wait(self) -> bool:
        """Whether the row is an outgoing call, or a wait in a known function.

        Such a wait can be named as a cause, whereas time in a queue or a Raft phase is only a
        symptom of a delay elsewhere.
        """
        return any(
            cost.state is not ThreadState.ON_CPU
            and (cost.phase is Phase.CALLING or cost.function or cost.waiters)
            for cost in self.row
        )

    @property
    def mean_seconds(self) -> tuple[float, float]:
        """The mean latency, before and after."""
        before = sum(row.before.seconds for row in self.rows)
        return before, sum(row.after.seconds for row in self.rows)


def route_changes(pair: Pair, confidence: float) -> list[RouteChange]:
    """Return the routes that changed: those that got worse first, and among them the costliest."""
    return _changes(pair, confidence, ignores_noise=False)


def route_notes(
    pair: Pair, confidence: float, changes: Sequence[RouteChange], is_worse: bool | None
) -> Iterator[str]:
    """Yield notes on why routes that may have changed are missing from ``changes``.

    ``is_worse`` is the direction of the overall result, or None if it has none. A route that moved
    in that direction is not described as possible noise, because that would seem to contradict the
    headline.
    """
    unknown = [name for name in _common_routes(pair) if not _is_attributed(pair, name)]
    if unknown:
        reasons = [_unattributed_text(pair, name) for name in unknown]
        yield f"too little time is attributed to compare {_first_few(reasons)}"
    established = {change.name for change in changes}
    possible = [
        change
        for change in _changes(pair, confidence, ignores_noise=True)
        if change.is_worse != is_worse
    ]
    if texts := [_change_text(change) for change in possible if change.name not in established]:
        yield f"noise could explain the change of {_first_few(texts)}; record for longer"


def _first_few(texts: Sequence[str]) -> str:
    omitted = len(texts) - _MAX_ROUTES_IN_NOTE
    return listing([*texts[:_MAX_ROUTES_IN_NOTE], f"{omitted} more"] if omitted > 0 else texts)


def _unattributed_text(pair: Pair, name: str) -> str:
    run = max(pair.runs, key=lambda run: run.routes[name].unattributed_share)
    share = percent_text(1 - run.routes[name].unattributed_share, 0)
    return f"{safe_text(name, _MAX_NAME_IN_NOTE)} ({share} in {safe_text(run.name)})"


def _change_text(route: RouteChange) -> str:
    if route.of_calls:
        before, after = map(rounded_number, (route.change.before.value, route.change.after.value))
        after += " queries" if route.of_queries else " calls"
    else:
        before, after = map(duration_text, route.mean_seconds)
    return f"{safe_text(route.name, _MAX_NAME_IN_NOTE)} (from {before} to {after} per request)"


def _common_routes(pair: Pair) -> list[str]:
    return [name for name in pair.after[0].routes if all(name in run.routes for run in pair.runs)]


def _is_attributed(pair: Pair, name: str) -> bool:
    return all(run.routes[name].unattributed_share < MAX_UNATTRIBUTED_SHARE for run in pair.runs)


def _changes(pair: Pair, confidence: float, ignores_noise: bool) -> list[RouteChange]:
    names = [name for name in _common_routes(pair) if _is_attributed(pair, name)]
    changes = []
    for name in names:
        before, after = ([run.routes[name] for run in side] for side in pair.sides)
        # Bonferroni correction: each route has a test of its calls, and one of its time.
        alpha = (1 - confidence) / (2 * len(names))
        route = _RoutePair(name, before, after, pair.independent, alpha, ignores_noise)
        if change := route.change_of_calls() or route.change_of_time():
            changes.append(change)

    def rank(change: RouteChange) -> tuple[bool, float]:
        return change.is_worse, abs(change.row.added_seconds) * change.requests

    return sorted(changes, key=rank, reverse=True)


class _RoutePair:
    def __init__(
        self,
        name: str,
        before: Sequence[RouteRun],
        after: Sequence[RouteRun],
        independent: bool,
        alpha: float,
        ignores_noise: bool,
    ) -> None:
        self._name = name
        self._sides = before, after
        self._independent = independent
        self._alpha = alpha
        self._ignores_noise = ignores_noise
        self._rows = dict(_rows_on_both_sides(before, after))

    def change_of_calls(self) -> RouteChange | None:
        """Return the change in total calls per request, if it is significant.

        Calls are summed so that editing a query's text does not count as a change.
        """
        if not all(run.counts_calls for side in self._sides for run in side):
            return None
        # The calls of another server are known only on a side that followed requests into it.
        depth = min(max(1, _deepest_call(side)) for side in self._sides)
        rows = {key: row for key, row in self._rows.items() if row.after.depth <= depth}
        change = self._change_of_count(list(rows))
        if change is None:
            return None
        row = max(
            rows.values(), key=lambda row: (row.after.calls - row.before.calls) / change.delta
        )
        queries = [key for key in rows if rows[key].after.is_query]
        of_queries = self._change_of_count(queries) if row.after.is_query else None
        return self._result(row, of_queries or change, True, of_queries is not None)

    def change_of_time(self) -> RouteChange | None:
        """Return the change of the row that best explains why mean latency changed, if any."""
        total = self._test(list(self._rows), lambda cost: cost.seconds)
        if total is None or abs(total.delta) < MIN_CHANGE_OF_SECONDS:
            return None
        key = max(self._rows, key=lambda key: self._rows[key].added_seconds / total.delta)
        row = self._rows[key]
        # Waits for a CPU depend on what else runs.
        if row.after.phase is Phase.UNKNOWN or row.after.state is ThreadState.RUNNABLE:
            return None
        change = self._test([key], lambda cost: cost.seconds)
        if change is None or not _exceeds_ratio(change, MIN_RATIO_OF_TIME):
            return None
        explains = MIN_SHARE_OF_CHANGE <= change.delta / total.delta <= 1 / MIN_SHARE_OF_CHANGE
        return self._result(row, change, False, False) if explains else None

    def _change_of_count(self, keys: Sequence[Hashable]) -> Difference | None:
        change = self._test(keys, lambda cost: cost.calls)
        if change is None or abs(change.delta) < MIN_CHANGE_OF_CALLS:
            return None
        return change if _exceeds_ratio(change, MIN_RATIO_OF_CALLS) else None

    def _test(
        self, keys: Sequence[Hashable], value: Callable[[RouteCost], float]
    ) -> Difference | None:
        before, after = (self._estimate(side, keys, value) for side in self._sides)
        change = difference(before, after, 1 - self._alpha, self._independent)
        is_significant = change.p is not None and change.p < self._alpha
        return change if is_significant or self._ignores_noise else None

    def _estimate(
        self,
        side: Sequence[RouteRun],
        keys: Sequence[Hashable],
        value: Callable[[RouteCost], float],
    ) -> Estimate:
        runs = [_observation(run.whole, keys, value) for run in side]
        if self._independent or not side[0].blocks:
            return estimate(runs, self._independent)
        # The value is the whole run's, as in other commands. The blocks only provide its error.
        blocks = [_observation(block, keys, value) for block in side[0].blocks]
        return replace(estimate(blocks, independent=False), value=runs[0].amount / runs[0].exposure)

    def _result(
        self, row: RowChange, change: Difference, of_calls: bool, of_queries: bool
    ) -> RouteChange:
        rows = sorted(self._rows.values(), key=lambda row: -max(cost.seconds for cost in row))
        requests = self._sides[1][0].whole.requests
        return RouteChange(self._name, row, change, of_calls, of_queries, tuple(rows), requests)


def _observation(
    block: RouteBlock, keys: Sequence[Hashable], value: Callable[[RouteCost], float]
) -> Observation:
    per_request = sum(value(block.costs[key]) for key in keys if key in block.costs)
    return Observation(per_request * block.requests, block.requests)


def _rows_on_both_sides(
    before: Sequence[RouteRun], after: Sequence[RouteRun]
) -> Iterator[tuple[Hashable, RowChange]]:
    def mean(side: Sequence[RouteRun], key: Hashable, value: Callable[[RouteCost], float]) -> float:
        total = pool([_observation(run.whole, [key], value) for run in side])
        return total.amount / total.exposure

    def on_side(side: Sequence[RouteRun], key: Hashable, elsewhere: RouteCost) -> RouteCost:
        own = (run.whole.costs[key] for run in reversed(side) if key in run.whole.costs)
        return replace(
            next(own, elsewhere),
            seconds=mean(side, key, lambda run_cost: run_cost.seconds),
            calls=mean(side, key, lambda run_cost: run_cost.calls),
        )

    costs = {key: cost for run in (*before, *after) for key, cost in run.whole.costs.items()}
    for key, cost in costs.items():
        yield key, RowChange(on_side(before, key, cost), on_side(after, key, cost))


def _deepest_call(side: Sequence[RouteRun]) -> int:
    costs = (cost for run in side for cost in run.whole.costs.values())
    return max((cost.depth for cost in costs if cost.calls), default=0)


def _exceeds_ratio(change: Difference, ratio: float) -> bool:
    smaller, larger = sorted((change.before.value, change.after.value))
    return larger >= ratio * smaller
