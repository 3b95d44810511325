"""Finds out which changes of a service may come from its clients, and not from its code.

Closed-loop clients, such as wrk and ab, send their next request when they get a response. Their
throughput is then a property of the server. By Little's law, the throughput times the mean latency
is the number of requests in progress, which such clients keep constant:

    before    40 req/s x 50 ms = 2 requests
    after    400 req/s x  5 ms = 2 requests

Any other change of the throughput is a change of the load. It is neither better nor worse, and it
moves the latency and the cost of a request too. So does another mix of routes.

More such clients cannot raise the throughput of a saturated server. They only lengthen its queue:

    before    100 req/s x 20 ms = 2 requests     10 ms of work, 10 ms queued
    after     100 req/s x 80 ms = 8 requests     10 ms of work, 70 ms queued
"""

from __future__ import annotations

from collections.abc import Sequence
from math import sqrt
from statistics import fmean
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.requests.stages import Phase
from kvtop.commands.diff.functions import MAX_DRIFT
from kvtop.commands.diff.metrics import MIN_NOTABLE_RATIO, MetricChange, Role
from kvtop.commands.diff.model import (
    CPU,
    LATENCIES,
    MAX_UNATTRIBUTED_SHARE,
    MEAN_LATENCY,
    OPS,
    Block,
    Pair,
    Run,
)
from kvtop.commands.diff.routes import MIN_CHANGE_OF_SECONDS, RouteChange

_MIN_WAITING_CLIENTS = 0.5
"""Mean number of requests in progress from which clients may be waiting for the server. A single
client with fewer spends most of its time elsewhere."""
_MAX_RATIO_OF_CONCURRENCY = 1.25
"""Two runs have the same concurrency if their requests in progress differ by at most this factor.
The estimate is this rough when requests are traced only part of the time."""
_MAX_SHARE_OF_TURNAROUND = 0.25
"""The most time that a closed-loop client may need between a response and its next request, as a
fraction of the slower side's latency. That time lowers the concurrency of a much faster server."""
_MIN_SHARE_OF_COMMON_ROUTES = 0.95
"""The share of each side's request time that the routes of both sides must have for the mix to be
compared. With less, a route was renamed or replaced, as a rewritten query is."""


class Served(NamedTuple):
    """The requests or operations of one side, averaged over its runs."""

    rate: float
    latency: float
    """The mean latency in seconds, or the median if the mean is unknown."""
    cpu_seconds: float
    """The CPU time per request, or 0 if it is unknown."""

    @property
    def concurrency(self) -> float:
        """The mean number of requests in progress."""
        return self.rate * self.latency


class LoadChange(Struct, frozen=True):
    """How the clients of a service differed between the two sides."""

    pair: Pair
    before: Served
    after: Served
    has_other_rate: bool
    """Whether the throughput differs by more than noise, for whatever reason."""

    @property
    def has_other_concurrency(self) -> bool:
        """Whether more requests are in progress on one side, where they only queue for longer."""
        light, heavy = sorted((self.before, self.after), key=lambda side: side.concurrency)
        if light.concurrency < _MIN_WAITING_CLIENTS or self._is_offered_alike:
            return False
        if heavy.concurrency <= _MAX_RATIO_OF_CONCURRENCY * light.concurrency:
            return False
        # At a fixed rate, a little more work lengthens a queue too, but it takes more of the CPUs.
        cpu_seconds = heavy.cpu_seconds * min(1.0, heavy.rate / light.rate)
        if cpu_seconds > MIN_NOTABLE_RATIO * light.cpu_seconds or self.is_closed_loop:
            return False
        sides = self.pair.sides if heavy is self.after else self.pair.sides[::-1]
        return not _is_much_more(heavy.cpu_seconds, light.cpu_seconds) and _only_queue(*sides)

    @property
    def is_closed_loop(self) -> bool:
        """Whether the same number of clients was waiting for the server on both sides."""
        slow, fast = sorted((self.before, self.after))
        if self.pair.has_other_load or slow.concurrency < _MIN_WAITING_CLIENTS:
            return False
        # On a log scale, the latency must have fallen by half of what the throughput rose by.
        if slow.latency < sqrt(fast.rate / slow.rate) * fast.latency or self._is_mix(MEAN_LATENCY):
            return False
        if fast.concurrency > _MAX_RATIO_OF_CONCURRENCY * slow.concurrency:
            return False
        # Both sides have rate * (latency + turnaround) clients. Solve that for the turnaround.
        idle_clients = slow.concurrency - fast.concurrency
        is_turnaround = idle_clients <= _MAX_SHARE_OF_TURNAROUND * slow.latency * (
            fast.rate - slow.rate
        )
        return is_turnaround or slow.concurrency <= _MAX_RATIO_OF_CONCURRENCY * fast.concurrency

    def with_direction(self, row: MetricChange, routes: Sequence[RouteChange]) -> MetricChange:
        """Return ``row`` with a good direction only if the server accounts for its change.

        ``routes`` are the changed routes that `could_explain_route` has not ruled out.
        """
        metric, before, after = row.metric, row.change.before.value, row.change.after.value
        if metric.role is Role.THROUGHPUT:
            is_judged = self.is_closed_loop and self.pair.can_be_ranked
            return replace(row, metric=replace(metric, better="higher")) if is_judged else row
        if metric.name in LATENCIES:
            is_confirmed = any(route.is_worse == row.is_worse for route in routes)
            is_load = self._is_mix(metric.name) or (
                self._could_move_latency(before, after) and not is_confirmed
            )
        else:
            is_load = metric.role is Role.COST and self._could_move_cost(row.is_worse)
        return row.without_direction() if is_load else row

    def with_route_direction(self, row: MetricChange) -> MetricChange:
        """Return a metric of one route, without a good direction if the load could explain it."""
        before, after = row.change.before.value, row.change.after.value
        is_load = row.metric.name in LATENCIES and self._could_move_latency(before, after)
        return row.without_direction() if is_load else row

    def could_explain_route(self, route: RouteChange) -> bool:
        """Return whether another load could explain the change of a route."""
        return not route.of_calls and self._could_move_latency(*route.mean_seconds)

    @property
    def _is_offered_alike(self) -> bool:
        return all(run.offered_loads for run in self.pair.runs) and not self.pair.has_other_load

    @property
    def _is_other_load(self) -> bool:
        return self.has_other_rate and not (self._is_offered_alike or self.is_closed_loop)

    def _could_move_latency(self, before: float, after: float) -> bool:
        if self.has_other_concurrency:
            return True
        if not self._is_other_load:
            return False
        light, heavy = sorted((self.before, self.after))
        shorter, longer = sorted((before, after))
        if (after > before) != (heavy is self.after):
            # A busier server is a little faster, because its caches are warm and its CPUs awake.
            return longer <= MAX_DRIFT * shorter or longer - shorter < MIN_CHANGE_OF_SECONDS
        if _is_much_more(heavy.cpu_seconds, light.cpu_seconds):
            return False  # Queueing takes no CPU time.
        # At the utilization U, a queue stretches a request by up to 1 / (1 - U).
        utilization = heavy.rate * light.latency
        return longer * (1 - utilization) <= MAX_DRIFT * shorter

    def _could_move_cost(self, is_higher: bool) -> bool:
        """Return whether the mix, or fixed costs that more requests share, could move a cost."""
        if self._is_mix(MEAN_LATENCY):
            return True
        is_lower_at_higher_rate = is_higher != (self.after.rate > self.before.rate)
        return is_lower_at_higher_rate and self._could_move_latency(
            self.before.latency, self.after.latency
        )

    def _is_mix(self, latency: str) -> bool:
        """Return whether a latency moved for all requests together, but for none of the routes."""
        pair = self.pair
        names = pair.common_routes
        if len(names) <= 1 or any(
            _share_of(run, names) < _MIN_SHARE_OF_COMMON_ROUTES for run in pair.runs
        ):
            return False
        overall = _ratio(latency, *([run.whole for run in side] for side in pair.sides))
        direction = 1 if overall > 1 else -1
        if overall**direction <= MIN_NOTABLE_RATIO:
            return False
        limit = min(sqrt(overall**direction), MAX_DRIFT)
        return all(
            _ratio(latency, *([run.whole.routes[name] for run in side] for side in pair.sides))
            ** direction
            < limit
            for name in names
        )


def load_change(pair: Pair, metrics: Sequence[MetricChange], alpha: float) -> LoadChange | None:
    """Return how the clients differed, or None unless all runs have a throughput and a latency."""
    throughput = next((row for row in metrics if row.metric.role is Role.THROUGHPUT), None)
    blocks = [run.whole for run in pair.runs]
    if throughput is None or not all(one.totals.get(OPS) and _latency(one) for one in blocks):
        return None
    is_noise = throughput.is_beyond_noise(alpha) is False
    has_other_rate = throughput.ratio > (MAX_DRIFT if is_noise else MIN_NOTABLE_RATIO)
    return LoadChange(pair, _served(pair.before), _served(pair.after), has_other_rate)


def _served(side: Sequence[Run]) -> Served:
    blocks = [run.whole for run in side]
    requests = [block.totals[OPS] for block in blocks]
    return Served(
        sum(requests) / sum(block.seconds for block in blocks),
        fmean(map(_latency, blocks), requests),
        sum(block.totals.get(CPU, 0.0) for block in blocks) / sum(requests),
    )


def _only_queue(light: Sequence[Run], heavy: Sequence[Run]) -> bool:
    """Return whether most of what ``heavy`` adds is queueing, and no route works much longer."""
    added_queueing = added_work = 0.0
    for name, route in heavy[0].routes.items():
        if not all(name in run.routes for run in (*light, *heavy)):
            return False
        old, new = (_working_seconds(side, name) for side in (light, heavy))
        if new > MAX_DRIFT * old and new - old >= MIN_CHANGE_OF_SECONDS:
            return False
        added_work += route.whole.requests * (new - old)
        old, new = (_queued_seconds(side, name) for side in (light, heavy))
        added_queueing += route.whole.requests * (new - old)
    return added_queueing > max(added_work, 0.0)


def _queued_seconds(side: Sequence[Run], name: str) -> float:
    """Return the mean seconds for which a request of a route queues."""
    costs = (cost for run in side for cost in run.routes[name].whole.costs.values())
    return sum(cost.queued_seconds for cost in costs) / len(side)


def _working_seconds(side: Sequence[Run], name: str) -> float:
    """Return the mean seconds for which a request of a route does anything but queue.

    A little unattributed time is evidence of neither. A lot of it could hide a regression.
    """
    return sum(
        cost.seconds - cost.queued_seconds
        for route in (run.routes[name] for run in side)
        for cost in route.whole.costs.values()
        if cost.phase is not Phase.UNKNOWN or route.unattributed_share >= MAX_UNATTRIBUTED_SHARE
    ) / len(side)


def _latency(block: Block) -> float:
    return block.gauge(MEAN_LATENCY) or block.gauge("p50")


def _is_much_more(seconds: float, other: float) -> bool:
    return seconds > MAX_DRIFT * other > 0


def _share_of(run: Run, names: Sequence[str]) -> float:
    """Return the share of a run's request time that these routes have."""
    seconds = sum(run.whole.routes[name].request_seconds for name in names)
    return seconds / run.whole.request_seconds if seconds else 0.0


def _ratio(latency: str, before: Sequence[Block], after: Sequence[Block]) -> float:
    """Return a latency after, divided by the same latency before; 1 if one of them is unknown."""
    old, new = (fmean(block.gauge(latency) for block in side) for side in (before, after))
    return new / old if old and new else 1.0
