"""Looks up recent requests and calls by process, thread, time and message ID."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import islice
from operator import attrgetter

from kvtop.collectors.requests.records import Exchange

MAX_SCANNED = 1000
"""Bounds each query. The kernel reports about this many exchanges of a kind per second."""
_ENDED = attrgetter("ended")


class _ByKey:
    """Exchanges grouped by some key, each group in the order of their end."""

    def __init__(self) -> None:
        self._completed = defaultdict[Hashable, list[Exchange]](list)
        self._unanswered = defaultdict[Hashable, list[Exchange]](list)

    def add(self, key: Hashable, exchange: Exchange) -> None:
        group = (self._unanswered if exchange.is_unanswered else self._completed)[key]
        if group and group[-1].ended > exchange.ended:
            insort(group, exchange, key=_ENDED)
        else:
            group.append(exchange)

    def forget(self, before: float) -> None:
        self._unanswered.clear()
        for key, group in list(self._completed.items()):
            if group[-1].ended < before:
                del self._completed[key]
            elif group[0].ended < before:
                del group[: bisect_left(group, before, key=_ENDED)]

    def ending_from(self, key: Hashable, time: float) -> Iterator[Exchange]:
        group = self._completed.get(key, [])
        first = bisect_left(group, time, key=_ENDED)
        yield from (group[index] for index in range(first, min(len(group), first + MAX_SCANNED)))
        yield from self._unanswered.get(key, ())

    def ending_before(self, key: Hashable, time: float) -> Iterator[Exchange]:
        group = self._completed.get(key, [])
        return (group[index] for index in reversed(range(bisect_left(group, time, key=_ENDED))))


class ExchangeIndex:
    """The exchanges of the last seconds, and those that are in progress."""

    def __init__(self) -> None:
        self._by_process = _ByKey()
        self._by_thread = _ByKey()
        self._by_message = _ByKey()

    def update(self, exchanges: Iterable[Exchange], forget_before: float) -> None:
        """Add exchanges. The unanswered ones among them replace those of the previous update."""
        for groups in (self._by_process, self._by_thread, self._by_message):
            groups.forget(forget_before)
        for exchange in exchanges:
            self._by_process.add((exchange.is_call, exchange.pid), exchange)
            self._by_thread.add((exchange.is_call, exchange.last_thread), exchange)
            if exchange.hop and not exchange.is_call:
                self._by_message.add(exchange.message_id, exchange)

    def other_end(self, call: Exchange) -> Exchange | None:
        """Return the request that a call was for the server, if that server is watched."""
        # Unix sockets use one ID for all messages of a connection.
        candidates = islice(self._by_message.ending_from(call.message_id, call.began), 3)
        return _most_overlapping(candidates, call.began, call.ended)

    def on_thread(self, thread: int, began: float, ended: float, is_call: bool) -> Exchange | None:
        """Return the call that a thread waited for, or the request that it served, at a time."""
        candidates = []
        for exchange in self._by_thread.ending_from((is_call, thread), began):
            start = exchange.began if is_call else exchange.read
            if start < ended:
                candidates.append(exchange)
            if exchange.ended >= ended:
                break
        return _most_overlapping(candidates, began, ended)

    def calls_before(self, pid: int, time: float) -> Iterator[Exchange]:
        """Yield the calls of a process that were answered before a time, the latest first."""
        return self._by_process.ending_before((True, pid), time)

    def ending_from(self, pid: int, time: float, is_call: bool) -> Iterator[Exchange]:
        """Yield the calls or requests of a process that ended at a time or later, in order."""
        return self._by_process.ending_from((is_call, pid), time)

    def in_flight(self, pid: int, time: float, is_call: bool) -> Sequence[Exchange]:
        """Return the calls or requests of a process that were in progress at a time."""
        later = self.ending_from(pid, time, is_call)
        return [exchange for exchange in later if exchange.began <= time]


def overlap(exchange: Exchange, began: float, ended: float) -> float:
    """Return how many seconds of a time range an exchange covers. It is negative for none."""
    return min(exchange.ended, ended) - max(exchange.began, began)


def _most_overlapping(exchanges: Iterable[Exchange], began: float, ended: float) -> Exchange | None:
    best = max(exchanges, key=lambda exchange: overlap(exchange, began, ended), default=None)
    return best if best is not None and overlap(best, began, ended) > 0 else None
