"""Chooses the batches whose requests are examined in a long time range.

A batch of `RequestObservations` covers about one second. Examining a request takes over a
millisecond, and ten minutes have thousands.

Leaving out common requests does not bias a route's table. The table takes all latencies from a
histogram, and uses the examined requests only to divide similar latencies among their causes.

Of 600 batches with similar requests, `representative` keeps 64: the newest, and 63 from all over
the range. It adds those with the three slowest requests of each route. If five batches contain one
failed request each, it keeps all five too, because that kind of request is rare.

A request costs as much to examine as all of its calls. So of the requests in those batches that
make many calls, only enough of each kind are kept.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence, Set
from heapq import nlargest
from math import frexp
from operator import attrgetter
from zlib import crc32

from kvtop.model.events import ObservedExchange
from kvtop.model.state.history import KeptBatch

MIN_BATCHES = 64
"""Minimum number of one-second batches of requests to examine. A range of up to a minute is thus
examined in full, which gives each row of a route's table enough stack samples."""
MIN_REQUESTS_OF_KIND = 10
"""Minimum number of requests to examine for each combination of route, status and approximate
latency. This ensures that rare routes, errors and stalls are not skipped."""
ENOUGH_COSTLY_REQUESTS, ENOUGH_CALLS = 25, 750
"""Requests with many calls are left out once this many of the same kind, with this many calls in
total, have been chosen. Those divide their kind's time among the causes to within a few percent."""
_MIN_CALLS_OF_COSTLY_REQUEST = 5
"""Requests with fewer calls are cheap to examine, and their stack samples are needed."""
SLOWEST_OF_ROUTE = 3
"""How many of each route's slowest requests are always examined. ``--route`` prints that many."""


def representative(batches: Sequence[KeptBatch]) -> list[KeptBatch]:
    """Choose a subset of the batches of traced requests to examine.

    It includes the newest batch, rare kinds of request, and each route's slowest requests.
    """
    if len(batches) <= MIN_BATCHES:
        return list(batches)
    chosen, examined = {batches[-1]}, Counter[object]()
    # The order is pseudorandom but stable, so that a moving window keeps most of its batches.
    shuffled = sorted(batches, key=lambda batch: crc32(b"%f" % batch.time))
    for batch in shuffled:
        kinds = list(map(_kind, _answered(batch)))
        is_rare = any(examined[kind] < MIN_REQUESTS_OF_KIND for kind in kinds)
        if is_rare or len(chosen) < MIN_BATCHES:
            chosen.add(batch)
            examined.update(kinds)
    by_route = defaultdict[str, list[tuple[ObservedExchange, KeptBatch]]](list)
    for batch in batches:
        for request in _answered(batch):
            by_route[request.name].append((request, batch))
    slowest = dict(
        pair for requests in by_route.values() for pair in _slowest(SLOWEST_OF_ROUTE, requests)
    )
    chosen.update(slowest.values())
    thinned = _with_few_calls((batch for batch in shuffled if batch in chosen), slowest.keys())
    return [thinned[batch] for batch in batches if batch in chosen]


def _with_few_calls(
    batches: Iterable[KeptBatch], needed: Set[ObservedExchange]
) -> dict[KeptBatch, KeptBatch]:
    """Map each batch to one without the costly requests of which earlier batches have enough."""
    thinned, requests_by_kind, calls_by_kind = {}, Counter[object](), Counter[object]()
    for batch in batches:
        kept, calls = [], _calls_by_request(batch)
        for request in batch.requests:
            kind = _kind(request)
            if calls[request.id] < _MIN_CALLS_OF_COSTLY_REQUEST or request.is_unanswered:
                kept.append(request)
            elif (
                request in needed
                or requests_by_kind[kind] < ENOUGH_COSTLY_REQUESTS
                or calls_by_kind[kind] < ENOUGH_CALLS
            ):
                kept.append(request)
                requests_by_kind[kind] += 1
                calls_by_kind[kind] += calls[request.id]
        thinned[batch] = batch.with_only(kept)
    return thinned


def _calls_by_request(batch: KeptBatch) -> Counter[int]:
    """Count each request's calls by its ID, including the calls that the called servers made."""
    roots, calls = {request.id: request.id for request in batch.requests}, Counter[int]()
    for exchange in sorted(batch.exchanges, key=attrgetter("began")):
        if root := roots.get(exchange.parent):
            roots.setdefault(exchange.id, root)
            calls[root] += exchange.is_call
    return calls


def with_slowest(
    batches: Sequence[KeptBatch], count: int, is_wanted: Callable[[str], bool]
) -> list[KeptBatch]:
    """Return the newest batch of requests, and the batches with the ``count`` slowest requests.

    A request is considered only if ``is_wanted`` accepts its route name. If there are no more than
    `MIN_BATCHES` batches, all are returned.
    """
    if len(batches) <= MIN_BATCHES:
        return list(batches)
    wanted = (
        (request, batch)
        for batch in batches
        for request in _answered(batch)
        if is_wanted(request.name)
    )
    chosen = {batches[-1], *(batch for _, batch in _slowest(count, wanted))}
    return [batch for batch in batches if batch in chosen]


def _answered(batch: KeptBatch) -> list[ObservedExchange]:
    return [request for request in batch.requests if not request.is_unanswered]


def _kind(request: ObservedExchange) -> tuple[str, str, int]:
    """Return a request's route, its status, and its latency to within a factor of two."""
    _, exponent = frexp(request.seconds)
    return request.name, request.status, exponent


def _slowest(
    count: int, requests: Iterable[tuple[ObservedExchange, KeptBatch]]
) -> list[tuple[ObservedExchange, KeptBatch]]:
    return nlargest(count, requests, key=lambda pair: pair[0].seconds)
