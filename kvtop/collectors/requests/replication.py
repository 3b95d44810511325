"""Measures whether a member's replies are correlated with its calls to its peers.

Heartbeats also fall into requests that do not need them. And if a client's rhythm is a multiple of
the heartbeat's, they fall into the same place each time. So each request is compared with a
*surrogate* that arrives at the same time, but lasts as long as the request before or after it:

    ms           0         10        20
    request        |-----------------|      waits for the call
    call                           |-|
    surrogate      |-------------|          ends before the call: a miss

If the requests do not depend on the calls, they miss as often as their surrogates do.

A store that sends each entry at once may always have a call in flight. Its calls then follow the
arrivals of requests, but not surrogate arrivals that are one gap between calls earlier or later.

This module only counts. `kvtop.analysis.requests.replication` interprets the counts.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, pairwise
from math import inf
from operator import lt
from statistics import fmean, median

from msgspec.structs import replace

from kvtop.collectors.peers.directory import PeerDirectory
from kvtop.collectors.requests.records import Exchange, is_front_request
from kvtop.collectors.requests.reply_grid import reply_period
from kvtop.collectors.requests.route_stats import MAX_ROUTES
from kvtop.model.events import Misses, PeerCalls, RouteTiming

_CHANCE_OF_LATE = 1 / 3
"""The probability that a reply or call at an arbitrary moment counts as late. A reply's delay is
measured from the latest answer from a peer, and a call's from the arrival of a request.
"""
_MIN_SHARE_OF_TYPICAL = 1 / 3
"""Requests shorter than this fraction of the typical duration are ignored, such as local reads
among writes."""
_SECONDS_OF_BATCH = 0.005
"""Replies or calls that are sent within this many seconds count as one observation."""
_OVERDUE_SECONDS = 2.0
"""Seconds after which an unanswered exchange is overdue. This exceeds typical election timeouts."""
_EVEN_SHARES = [step * 0.6180339887 % 1 for step in range(200)]
"""Evenly spread fractions from 0 to 1. Golden-ratio steps avoid aliasing with any period."""


def measure_peer_calls(
    exchanges: Sequence[Exchange],
    directory: PeerDirectory,
    traced_until: float = 0.0,
    earlier: Sequence[Exchange] = (),
) -> Iterator[PeerCalls]:
    """Yield statistics on the calls that each target has made to its cluster peers.

    A target is included if it has called several possible peers (see `kvtop.targets.peers`). One
    peer is enough if it is confirmed, since the cluster's other members may have exited.
    ``traced_until`` is the monotonic time up to which all calls are known. ``earlier`` has the
    exchanges of the previous interval, unless tracing has paused since. A slow heartbeat has too
    few calls in one interval.
    """
    calls_by_pid = defaultdict[int, list[Exchange]](list)
    for call in exchanges:
        if call.is_call and call.peer and not call.hop and not call.label.is_handshake:
            calls_by_pid[call.pid].append(call)
    for pid, calls in calls_by_pid.items():
        addresses = _main_addresses(calls)
        has_member = directory.is_confirmed_peer(calls[0].peer, directory.name_of(pid))
        if len(addresses) < 2 and not has_member:
            continue
        answered = [call for call in calls if call.endpoint in addresses and not call.is_unanswered]
        requests = [
            request for request in filter(is_front_request, exchanges) if request.pid == pid
        ]
        overdue = {call.peer for call in calls if _is_overdue(call)}
        replies = [request for request in requests if not request.is_unanswered]
        measured = PeerCalls(
            pid,
            addresses,
            count=sum(call.weight for call in answered),
            overdue=tuple(sorted(overdue)) if any(map(_is_overdue, requests)) else (),
            reply_period=reply_period(replies, answered),
        )
        # A call that the sampling has left out would look like a pause.
        if len(addresses) < len(answered) == measured.count:
            known = [*_last_calls(earlier, measured), *answered]
            are_regular = [
                is_regular
                for address in addresses
                for is_regular in _regular_gaps(replies, _ticks(known, address))
            ]
            measured = replace(
                measured,
                routes=tuple(_route_timings(replies, known, traced_until)),
                gaps=len(are_regular),
                regular_gaps=sum(are_regular),
            )
        yield measured


def _last_calls(exchanges: Sequence[Exchange], measured: PeerCalls) -> list[Exchange]:
    """Return the last answered call to each peer; none if sampling may have left out later ones."""
    calls = [
        call
        for call in exchanges
        if call.is_call and call.pid == measured.pid and call.endpoint in measured.addresses
        if not call.is_unanswered and not call.label.is_handshake
    ]
    last = {call.endpoint: call for call in sorted(calls, key=lambda call: call.began)}
    return [] if any(call.weight > 1 for call in calls) else list(last.values())


def _is_overdue(exchange: Exchange) -> bool:
    return exchange.is_unanswered and exchange.seconds >= _OVERDUE_SECONDS


def _ticks(calls: Sequence[Exchange], address: str) -> list[float]:
    """Return when calls were sent to an address. Calls that leave together count once."""
    sent = sorted(call.began for call in calls if call.endpoint == address)
    pairs = pairwise([-inf, *sent])
    return [later for earlier, later in pairs if later - earlier >= _SECONDS_OF_BATCH]


def _regular_gaps(requests: Sequence[Exchange], ticks: Sequence[float]) -> list[bool]:
    """Return whether each gap between calls is more typical than the wait of its first request.

    A timer keeps the gaps the same, so a request that arrives later waits less. A fixed delay keeps
    the waits the same, so such a request makes the gap longer. Gaps without a request are left out.
    """
    arrivals = sorted(request.read for request in _independent(requests, keeps_longest=True))
    gaps, waits = [], []
    for earlier, later in pairwise(ticks):
        first = bisect_right(arrivals, earlier)
        if first < len(arrivals) and arrivals[first] < later:
            gaps.append(later - earlier)
            waits.append(later - arrivals[first])
    return list(map(lt, _deviations(gaps), _deviations(waits), strict=True))


def _deviations(values: Sequence[float]) -> list[float]:
    typical = median(values) if values else 0.0
    return [abs(value - typical) for value in values]


def _main_addresses(calls: Sequence[Exchange]) -> tuple[str, ...]:
    """Return the most-called address of each peer, so that each peer counts once."""
    addresses: dict[str, str] = {}
    for (peer, address), _ in Counter((call.peer, call.endpoint) for call in calls).most_common():
        addresses.setdefault(peer, address)
    return tuple(sorted(addresses.values()))


def _route_timings(
    requests: Sequence[Exchange], calls: Sequence[Exchange], traced_until: float
) -> Iterator[RouteTiming]:
    """Yield the misses of each of the most frequent routes. Reads may not wait where writes do."""
    answers, departures = _Answers(calls, traced_until), _Departures(calls)
    for name, _ in Counter(request.name for request in requests).most_common(MAX_ROUTES):
        own = [request for request in requests if request.name == name]
        yield RouteTiming(name, answers.misses(own), departures.misses(own))


class _Answers:
    """The times at which peers answered calls."""

    def __init__(self, calls: Sequence[Exchange], traced_until: float) -> None:
        calls = sorted(calls, key=lambda call: call.responded)
        self._answered = [call.responded for call in calls]
        self._sent = list(accumulate((call.began for call in calls), max))
        self._first, self._last = self._answered[0], max(self._answered[-1], traced_until)
        self._late_seconds = _late_seconds(self._since_answer, self._first, self._last)

    def misses(self, requests: Sequence[Exchange]) -> Misses:
        """Count the requests whose reply did not promptly follow a call that they contain."""
        observed = _independent([each for each in requests if self._covers(each.responded)])
        seen, by_chance = 0, 0.0
        for number, request in enumerate(observed):
            ends = (request.read + _seconds_of(other) for other in _neighbors(observed, number))
            if surrogates := list(filter(self._covers, ends)):
                seen += self._is_miss(request.read, request.responded)
                by_chance += fmean(self._is_miss(request.read, end) for end in surrogates)
        return Misses(seen, by_chance)

    def _covers(self, moment: float) -> bool:
        return self._first <= moment <= self._last

    def _is_miss(self, read: float, responded: float) -> bool:
        lacks_call = self._sent[bisect_right(self._answered, responded) - 1] < read
        return lacks_call or self._since_answer(responded) > self._late_seconds

    def _since_answer(self, moment: float) -> float:
        return moment - self._answered[bisect_right(self._answered, moment) - 1]


class _Departures:
    """The times at which calls were sent to peers."""

    def __init__(self, calls: Sequence[Exchange]) -> None:
        [(address, _)] = Counter(call.endpoint for call in calls).most_common(1)
        self._sent = sorted(call.began for call in calls)
        self._to_one_peer = sorted(call.began for call in calls if call.endpoint == address)
        self._late_seconds = _late_seconds(self._until_call, self._sent[0], self._sent[-1])

    def misses(self, requests: Sequence[Exchange]) -> Misses:
        """Count the requests whose arrival was not promptly followed by a call."""
        covered = [request for request in requests if self._covers(request.read)]
        seen, by_chance = 0, 0.0
        # Of the requests that wait for one heartbeat, the last always arrives just before it.
        for request in _independent(covered, keeps_longest=True):
            number = bisect_right(self._to_one_peer, request.read) - 1
            age = request.read - self._to_one_peer[number]
            arrivals = (sent + age for sent in _neighbors(self._to_one_peer, number))
            if number >= 0 and (surrogates := list(filter(self._covers, arrivals))):
                max_seconds = min(self._late_seconds, _seconds_of(request))
                seen += self._until_call(request.read) > max_seconds
                by_chance += fmean(self._until_call(each) > max_seconds for each in surrogates)
        return Misses(seen, by_chance)

    def _covers(self, moment: float) -> bool:
        return self._sent[0] <= moment <= self._sent[-1]

    def _until_call(self, moment: float) -> float:
        return self._sent[bisect_left(self._sent, moment)] - moment


def _late_seconds(delay_at: Callable[[float], float], first: float, last: float) -> float:
    """Return the delay that is exceeded at `_CHANCE_OF_LATE` of the moments in a time range."""
    delays = sorted(delay_at(first + share * (last - first)) for share in _EVEN_SHARES)
    return delays[round((1 - _CHANCE_OF_LATE) * len(delays))]


def _neighbors[T](items: Sequence[T], number: int) -> list[T]:
    return [items[other] for other in (number - 1, number + 1) if 0 <= other < len(items)]


def _independent(requests: Sequence[Exchange], keeps_longest: bool = False) -> list[Exchange]:
    """Return at most one request per batch of replies, in order, ignoring unusually short ones.

    A batch consists of replies that were sent at nearly the same time. Its shortest request is
    kept, as the one most likely to contain no peer call. With ``keeps_longest``, the longest is
    kept.
    """
    durations = list(map(_seconds_of, requests))
    if sum(durations) <= 0:
        return []
    min_seconds = _MIN_SHARE_OF_TYPICAL * fmean(durations, weights=durations)
    batches: dict[float, Exchange] = {}
    for request in sorted(requests, key=_seconds_of, reverse=keeps_longest):
        if _seconds_of(request) >= min_seconds:
            batches.setdefault(request.responded // _SECONDS_OF_BATCH, request)
    return [batches[number] for number in sorted(batches)]


def _seconds_of(request: Exchange) -> float:
    return request.responded - request.read
