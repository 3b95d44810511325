"""Chooses the reports whose requests are examined in a long time range.

A *report* has the requests that were observed in detail during about one second. Examining a
request takes over a millisecond, and ten minutes have thousands.

Leaving out common requests does not bias a route's table. The table takes all latencies from a
histogram, and uses the examined requests only to divide similar latencies among their causes.

Of 600 reports with similar requests, `representative` keeps 64: the newest, and 63 from all over
the range. It adds those with the three slowest requests of each route. If five reports contain one
failed request each, it keeps all five too, because that kind of request is rare.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from heapq import nlargest
from math import frexp
from zlib import crc32

from kvtop.model.events import ObservedExchange
from kvtop.model.state.history import KeptReport

MIN_REPORTS = 64
"""How many reports are examined at least, so that a range of up to a minute is examined whole. That
gives the rows of a route's table enough stack samples."""
MIN_REQUESTS_OF_KIND = 10
"""How many requests of each `_kind` are examined at least. So a rare route, error or stall is
examined each time that it was observed."""
SLOWEST_OF_ROUTE = 3
"""How many of each route's slowest requests are always examined. ``--route`` prints that many."""


def representative(reports: Sequence[KeptReport]) -> list[KeptReport]:
    """Return some reports from all over a range, and those with what is rare, slowest or newest."""
    if len(reports) <= MIN_REPORTS:
        return list(reports)
    chosen, examined = {reports[-1]}, Counter[object]()
    # The order is arbitrary but fixed, so that a moving window keeps most of its choice.
    for report in sorted(reports, key=lambda report: crc32(b"%f" % report.time)):
        kinds = list(map(_kind, _answered(report)))
        is_rare = any(examined[kind] < MIN_REQUESTS_OF_KIND for kind in kinds)
        if is_rare or len(chosen) < MIN_REPORTS:
            chosen.add(report)
            examined.update(kinds)
    by_route = defaultdict[str, list[tuple[float, KeptReport]]](list)
    for report in reports:
        for request in _answered(report):
            by_route[request.name].append((request.seconds, report))
    for latencies in by_route.values():
        chosen |= _reports_of_slowest(SLOWEST_OF_ROUTE, latencies)
    return [report for report in reports if report in chosen]


def with_slowest(
    reports: Sequence[KeptReport], count: int, is_wanted: Callable[[str], bool]
) -> list[KeptReport]:
    """Return the reports with the slowest requests of the wanted routes, and the newest one.

    ``count`` is the number of requests for all wanted routes together. If there are no more than
    `MIN_REPORTS` reports, all are returned.
    """
    if len(reports) <= MIN_REPORTS:
        return list(reports)
    latencies = (
        (request.seconds, report)
        for report in reports
        for request in _answered(report)
        if is_wanted(request.name)
    )
    chosen = {reports[-1], *_reports_of_slowest(count, latencies)}
    return [report for report in reports if report in chosen]


def _answered(report: KeptReport) -> list[ObservedExchange]:
    """Return a report's answered requests. Unanswered ones count only in the newest report."""
    return [request for request in report.requests if not request.is_unanswered]


def _kind(request: ObservedExchange) -> tuple[str, str, int]:
    """Return a request's route, its status, and its latency to within a factor of two."""
    _, exponent = frexp(request.seconds)
    return request.name, request.status, exponent


def _reports_of_slowest(
    count: int, latencies: Iterable[tuple[float, KeptReport]]
) -> set[KeptReport]:
    """Return the reports that contain the ``count`` highest latencies."""
    return {report for _, report in nlargest(count, latencies, key=lambda pair: pair[0])}
