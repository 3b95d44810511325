"""Chooses the reports whose requests are examined in a long time range.

Examining a request takes over a millisecond, and ten minutes have thousands. A table divides each
latency like the examined requests closest to it, so more of a common kind only reduce its noise.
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
"""A range of up to a minute is examined whole. That gives a table's rows enough stack samples."""
MIN_REQUESTS_OF_KIND = 10
"""So a rare route, error or stall is examined each time that it was observed."""
SLOWEST_OF_ROUTE = 3
"""``--route`` prints so many."""


def representative(reports: Sequence[KeptReport]) -> list[KeptReport]:
    """Return some reports from all over a range, and those with what is rare, slowest or newest."""
    if len(reports) <= MIN_REPORTS:
        return list(reports)
    chosen, examined = {reports[-1]}, Counter[object]()
    # The order is arbitrary but fixed, so that a moving window keeps most of its choice.
    for report in sorted(reports, key=lambda each: crc32(b"%f" % each.time)):
        kinds = list(map(_kind, _answered(report)))
        is_rare = any(examined[kind] < MIN_REQUESTS_OF_KIND for kind in kinds)
        if is_rare or len(chosen) < MIN_REPORTS:
            chosen.add(report)
            examined.update(kinds)
    by_route = defaultdict[str, list[tuple[float, KeptReport]]](list)
    for report in reports:
        for request in _answered(report):
            by_route[request.name].append((request.seconds, report))
    for timed in by_route.values():
        chosen |= _largest(SLOWEST_OF_ROUTE, timed)
    return [report for report in reports if report in chosen]


def with_slowest(
    reports: Sequence[KeptReport], count: int, is_wanted: Callable[[str], bool]
) -> list[KeptReport]:
    """Return the reports with the slowest requests of the wanted routes, and the newest one."""
    if len(reports) <= MIN_REPORTS:
        return list(reports)
    timed = (
        (request.seconds, report)
        for report in reports
        for request in _answered(report)
        if is_wanted(request.name)
    )
    chosen = {reports[-1], *_largest(count, timed)}
    return [report for report in reports if report in chosen]


def _answered(report: KeptReport) -> list[ObservedExchange]:
    """Unanswered requests count only in the newest report."""
    return [request for request in report.requests if not request.is_unanswered]


def _kind(request: ObservedExchange) -> tuple[str, str, int]:
    """Return its route, its status, and its latency to within a factor of two."""
    _, exponent = frexp(request.seconds)
    return request.name, request.status, exponent


def _largest(count: int, timed: Iterable[tuple[float, KeptReport]]) -> set[KeptReport]:
    return {report for _, report in nlargest(count, timed, key=lambda pair: pair[0])}
