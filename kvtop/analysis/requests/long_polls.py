"""Decides which routes are long polls, whose requests wait by design and so are not slow.

`collectors.requests.long_polls` classifies each route anew in every interval of about a second (one
`ServedRequests`), and can be wrong. So a vote is taken among the intervals in which the route had a
*long wait*: all of its requests were still open, or took at least 5 s and did not fail. Where the
collector classified a route as a long poll, the vote never overrules that. For a route with ten
such intervals:

    judged a long poll in    treated as a long poll in
    8 of 10 intervals        all 10
    2 of 10 intervals        only those 2

The modules `routes` and `wall_time.client_latency` leave such requests out of a server's latency.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable

from kvtop.model.events import OTHER_ROUTES, RouteStats, ServedRequests
from kvtop.model.events.requests import MIN_LONG_POLL_SECONDS


def long_poll_routes(intervals: Iterable[ServedRequests]) -> set[str]:
    """Return the names of the routes that are usually long polls.

    A route must have been classified as a long poll in at least half of the reporting intervals in
    which it had a long wait.
    """
    verdicts = defaultdict[str, list[bool]](list)
    for interval in intervals:
        for stats in interval.routes:
            if stats.name != OTHER_ROUTES and _has_waits(stats):
                verdicts[stats.name].append(stats.is_long_poll)
    return {name for name, votes in verdicts.items() if votes.count(True) >= votes.count(False)}


def are_long_polls(stats: RouteStats, routes: Collection[str]) -> bool:
    """Return whether a route's requests in one reporting interval are long polls.

    ``routes`` is the result of `long_poll_routes`.
    """
    return stats.is_long_poll or (stats.name in routes and _has_waits(stats))


def _has_waits(stats: RouteStats) -> bool:
    if not stats.count:
        return bool(stats.unanswered_seconds)
    shortest = min(seconds for seconds, _ in stats.histogram().durations())
    return shortest >= MIN_LONG_POLL_SECONDS and not stats.outcomes.failed
