"""Decides when a response is over, while its connection stays open.

The kernel knows this only when the next request arrives, which may take minutes. Until then, it
reports the exchange as open whenever the response grows. A response that has stalled short of its
Content-Length is reported at every reading, and counts as unanswered until it is over.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvtop.collectors.requests.records import Exchange
from kvtop.util.bounded_dict import BoundedDict

MIN_PAUSE_SECONDS = 0.25
"""Seconds of silence that end a response of unknown length. Later data is a notification or a
disconnect. Matches ``MIN_PAUSE_NS`` in ``exchanges.h``."""
MAX_QUIET_SECONDS = 20.0
"""Seconds of silence after which an incomplete response is over, unless it counts as stalled. This
exceeds the kernel's ``MAX_QUIET_NS``.
"""
MAX_SECONDS_OF_UNKNOWN_RESPONSE = 5.0
"""A response of unknown length that lasts longer than this is treated as an event stream, such as a
WebSocket inside TLS."""
_MAX_REMEMBERED = 20_000


class Responses:
    """Holds back each answered exchange until its response is over, and then returns it once."""

    def __init__(self) -> None:
        self._growing: dict[int, Exchange] = {}
        self._passed_on: dict[int, float] = {}
        """The exchanges that `settle` has already returned, but that the kernel may report again.
        Maps each ID to the time of its latest report.
        """
        self._inferred_ends = BoundedDict[int, float](_MAX_REMEMBERED)
        """The ends of the returned exchanges that were only inferred from a silence, by ID."""
        self._pausing_routes = BoundedDict[str, None](_MAX_REMEMBERED)
        """The routes on which a response went on after it was returned. A short silence no longer
        ends their responses."""
        self._cut_short: list[int] = []

    def forget_exchanges(self) -> None:
        """Forget the open exchanges, because the kernel does not follow them through a pause."""
        self._growing, self._passed_on = {}, {}

    def take_cut_short(self) -> list[int]:
        """Return the IDs of the requests whose responses went on after `settle` had returned them.

        Their latencies have turned out to be only lower bounds. Each ID is returned once.
        """
        taken, self._cut_short = self._cut_short, []
        return taken

    def settle(self, reported: Iterable[Exchange], now: float, is_last: bool) -> list[Exchange]:
        """Return the exchanges whose responses have ended, and the unanswered exchanges.

        ``is_last`` means that tracing is about to pause, so responses of unknown length count as
        ended. On a route whose responses are known to pause, that gives only a lower bound.
        Responses that are known to be incomplete are still held back.
        """
        latest = self._growing | {exchange.id: exchange for exchange in reported}
        self._growing, settled = {}, []
        for exchange in latest.values():
            may_resume = exchange.name in self._pausing_routes
            if exchange.id in self._passed_on:
                self._passed_on[exchange.id] = now
                self._note_if_cut_short(exchange)
            elif exchange.is_unanswered or not exchange.is_open:
                settled.append(_final(exchange))
            elif exchange.stalled_seconds:
                settled.append(exchange._replace(is_unanswered=True))
            elif _is_over(exchange, now, is_last, may_resume):
                self._passed_on[exchange.id] = now
                if exchange.is_response_complete is None and not _is_stream(exchange):
                    if may_resume and now - exchange.ended < MAX_SECONDS_OF_UNKNOWN_RESPONSE:
                        exchange = exchange._replace(is_lower_bound=True)
                    elif not exchange.is_lower_bound:
                        self._inferred_ends[exchange.id] = exchange.ended
                settled.append(_final(exchange))
            elif len(self._growing) < _MAX_REMEMBERED:
                self._growing[exchange.id] = exchange
        recent = [item for item in self._passed_on.items() if now - item[1] < MAX_QUIET_SECONDS]
        self._passed_on = dict(recent[-_MAX_REMEMBERED:])
        return settled

    def _note_if_cut_short(self, exchange: Exchange) -> None:
        end = self._inferred_ends.get(exchange.id)
        if end is None or exchange.is_call:
            return
        if exchange.is_lower_bound or exchange.ended - end >= MIN_PAUSE_SECONDS:
            del self._inferred_ends[exchange.id]
            self._pausing_routes[exchange.name] = None
            self._cut_short.append(exchange.id)


def _final(exchange: Exchange) -> Exchange:
    if _is_stream(exchange):
        return exchange._replace(ended=exchange.responded, client_seconds=0.0, is_lower_bound=True)
    return exchange


def _is_over(exchange: Exchange, now: float, is_last: bool, may_resume: bool) -> bool:
    if exchange.is_lower_bound and exchange.held_seconds and not is_last:
        return False  # TCP is holding back the response's last bytes.
    quiet_seconds = now - exchange.ended
    if exchange.is_response_complete is not None:
        return exchange.is_response_complete or quiet_seconds >= MAX_QUIET_SECONDS
    silence = MAX_SECONDS_OF_UNKNOWN_RESPONSE if may_resume else MIN_PAUSE_SECONDS
    return is_last or quiet_seconds >= silence or _is_stream(exchange)


def _is_stream(exchange: Exchange) -> bool:
    is_long = exchange.ended - exchange.responded > MAX_SECONDS_OF_UNKNOWN_RESPONSE
    return is_long and exchange.is_response_complete is None
