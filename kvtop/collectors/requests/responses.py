"""Decides when a response is over, while its connection stays open.

The kernel knows this only when the next request arrives or the connection is closed, which may take
minutes. Until then, it reports the exchange as open whenever the response grows.

A response of unknown length is counted after a short silence, but stays *open-ended* until the
kernel confirms its end. If it goes on instead, or if the kernel loses track of it, it is *cut
short*. In both states, its latency is only a lower bound. So no timeout can make a latency wrong.

A response that has stalled short of its Content-Length is reported at every reading, and counts as
unanswered until it is over.
"""

from __future__ import annotations

from collections.abc import Iterable

from kvtop.collectors.requests.protocols.base import UNKNOWN
from kvtop.collectors.requests.records import Exchange, is_front_request
from kvtop.util.bounded_dict import BoundedDict

MIN_PAUSE_SECONDS = 0.25
"""Seconds of silence after which a response of unknown length is counted. Matches ``MIN_PAUSE_NS``
in ``exchanges.h``."""
MAX_QUIET_SECONDS = 20.0
"""Seconds without a report after which the kernel must have forgotten an exchange. This exceeds its
``MAX_QUIET_NS``.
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
        self._unconfirmed: dict[int, Exchange] = {}
        """The returned requests whose end was only inferred from a silence, by ID."""
        self._pausing_routes = BoundedDict[str, None](_MAX_REMEMBERED)
        """The routes on which a response went on after it was returned. Their responses are held
        back until their end is known, so that they are measured in full."""
        self._cut_short: list[Exchange] = []

    def forget_exchanges(self) -> None:
        """Forget the open exchanges, because the kernel does not follow them through a pause."""
        self._cut_short += _of_clients([*self._unconfirmed.values(), *self._growing.values()])
        self._growing, self._passed_on, self._unconfirmed = {}, {}, {}

    def open_ended(self, now: float) -> list[Exchange]:
        """Return the requests whose responses have paused, and may yet go on."""
        paused = (each for each in self._growing.values() if now - each.ended >= MIN_PAUSE_SECONDS)
        return _of_clients([*self._unconfirmed.values(), *paused])

    def take_cut_short(self) -> list[Exchange]:
        """Return the requests whose end will never be known. Each is returned once."""
        taken, self._cut_short = self._cut_short, []
        return taken

    def settle(self, reported: Iterable[Exchange], now: float, is_last: bool) -> list[Exchange]:
        """Return the exchanges whose responses have ended, and the unanswered exchanges.

        ``is_last`` means that tracing is about to pause, so responses of unknown length are counted
        at once. Responses that are known to be incomplete are still held back.
        """
        latest = self._growing | {exchange.id: exchange for exchange in reported}
        self._growing, settled = {}, []
        for exchange in latest.values():
            if exchange.id in self._passed_on:
                self._passed_on[exchange.id] = now
                self._check_end(exchange)
            elif exchange.is_unanswered or not exchange.is_open:
                settled.append(_final(exchange))
            elif exchange.stalled_seconds:
                settled.append(exchange._replace(is_unanswered=True))
                self._cut_short += _of_clients([exchange] if is_last else [])
            elif self._is_over(exchange, now, is_last):
                self._passed_on[exchange.id] = now
                settled.append(final := _final(exchange))
                is_inferred = final.is_response_complete is None and not final.has_next_request
                if is_inferred and not final.is_lower_bound:
                    self._unconfirmed[final.id] = final
            elif now - exchange.ended >= MAX_QUIET_SECONDS or len(self._growing) >= _MAX_REMEMBERED:
                self._passed_on[exchange.id] = now
                settled.append(exchange._replace(is_lower_bound=True))
            else:
                self._growing[exchange.id] = exchange
        recent = [item for item in self._passed_on.items() if now - item[1] < MAX_QUIET_SECONDS]
        self._passed_on = dict(recent[-_MAX_REMEMBERED:])
        forgotten = self._unconfirmed.keys() - self._passed_on.keys()
        self._cut_short += _of_clients(map(self._unconfirmed.pop, forgotten))
        return settled

    def _is_over(self, exchange: Exchange, now: float, is_last: bool) -> bool:
        if exchange.is_lower_bound and exchange.held_seconds and not is_last:
            return False  # TCP is holding back the response's last bytes.
        if exchange.is_response_complete is not None:
            return exchange.is_response_complete
        is_silent = now - exchange.ended >= MIN_PAUSE_SECONDS
        may_resume = exchange.name in self._pausing_routes
        return is_last or (is_silent and not may_resume) or _is_stream(exchange)

    def _check_end(self, exchange: Exchange) -> None:
        """Compare a new report of an exchange with the end that it was returned with."""
        counted = self._unconfirmed.get(exchange.id)
        if counted is None:
            return
        has_gone_on = exchange.ended - counted.ended >= MIN_PAUSE_SECONDS
        if has_gone_on:
            self._pausing_routes[exchange.name] = None
        if has_gone_on or exchange.is_lower_bound:
            self._cut_short += filter(is_front_request, [self._unconfirmed.pop(exchange.id)])
        elif not exchange.is_open:
            del self._unconfirmed[exchange.id]


def _of_clients(exchanges: Iterable[Exchange]) -> list[Exchange]:
    """Return the requests to the targets whose latency depends on where the response ends.

    A reply in an unknown protocol is timed to the server's next write.
    """
    return [each for each in exchanges if is_front_request(each) and each.label != UNKNOWN]


def _final(exchange: Exchange) -> Exchange:
    if _is_stream(exchange):
        return exchange._replace(ended=exchange.responded, client_seconds=0.0, is_lower_bound=True)
    return exchange


def _is_stream(exchange: Exchange) -> bool:
    is_long = exchange.ended - exchange.responded > MAX_SECONDS_OF_UNKNOWN_RESPONSE
    return is_long and exchange.is_response_complete is None
