"""Finds the connections on which requests and responses do not take turns.

There, the first response after a request may belong to another request, so no latency is known.
Inside TLS, and for unknown protocols, only the shape of the traffic tells. Each connection is
judged alone, so that a client can hide no requests but its own. Cleartext HTTP/2 counts only where
`streams` could not follow it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from msgspec import Struct

from kvtop.collectors.requests.protocols.base import MessageKind
from kvtop.collectors.requests.records import Exchange

MIN_SHARE_OUT_OF_TURN = 0.01
"""If this share of the requests is timed wrongly, so is the p99."""
MIN_MESSAGES_OUT_OF_TURN = 2.0
"""One request that arrived in two parts proves nothing."""
MIN_SHARE_OF_SHORT_RECORDS = 0.9
"""HTTP/2 compresses repeated requests to a few bytes. BEGIN and COMMIT are two thirds at most."""
MIN_SHORT_RECORDS = 6
"""A sample of fewer may happen to contain no query."""
MIN_SHARE_TO_DESCRIBE = 0.05
"""A port is not called multiplexed because of a few of its messages."""
RETAINED_PER_INTERVAL = 0.9
"""The evidence fades within about ten intervals."""
MAX_CONNECTIONS = 10_000
_MIN_MESSAGES_TO_REMEMBER = 0.01


class _Evidence(Struct):
    """The counts are of reported messages. With weights, one sampled message would be proof."""

    messages: float = 0.0
    out_of_turn: float = 0.0
    short_records: float = 0.0
    has_control_frames: bool = False

    @property
    def is_multiplexed(self) -> bool:
        min_out_of_turn = max(MIN_MESSAGES_OUT_OF_TURN, MIN_SHARE_OUT_OF_TURN * self.messages)
        min_short_records = max(MIN_SHORT_RECORDS, MIN_SHARE_OF_SHORT_RECORDS * self.messages)
        return (
            self.has_control_frames
            or self.out_of_turn >= min_out_of_turn
            or self.short_records >= min_short_records
        )


class MultiplexingDetector:
    """Judges each connection by its recent encrypted or unknown messages."""

    def __init__(self) -> None:
        self._connections: dict[int, _Evidence] = {}
        """The least recently used first."""

    def observe(self, exchanges: Iterable[Exchange]) -> None:
        """Account for the exchanges of one interval."""
        for connection, evidence in list(self._connections.items()):
            evidence.messages *= RETAINED_PER_INTERVAL
            evidence.out_of_turn *= RETAINED_PER_INTERVAL
            evidence.short_records *= RETAINED_PER_INTERVAL
            if evidence.messages < _MIN_MESSAGES_TO_REMEMBER:
                del self._connections[connection]
        for exchange in exchanges:
            if exchange.label.kind is not MessageKind.OPAQUE:
                continue
            evidence = self._connections.pop(exchange.connection, _Evidence())
            self._connections[exchange.connection] = evidence
            evidence.has_control_frames |= exchange.label.looks_multiplexed
            if exchange.is_unanswered:  # It is reported again in each interval.
                evidence.messages = max(1.0, evidence.messages)
                continue
            evidence.messages += 1
            evidence.out_of_turn += exchange.is_out_of_turn
            # A pool's health checks are all short, and would hide the query that follows them.
            evidence.short_records += exchange.label.is_short_record and not exchange.is_call
        for connection in list(self._connections)[:-MAX_CONNECTIONS]:
            del self._connections[connection]

    def is_measurable(self, exchange: Exchange) -> bool:
        """Return whether an exchange's duration is the latency of a request or a call."""
        label = exchange.label
        if label.is_handshake:  # A login is a database's work, but TLS is no request.
            return exchange.is_call or bool(label.name)
        if label.kind is not MessageKind.OPAQUE:
            return label.kind in (MessageKind.REQUEST, MessageKind.LONG_POLL)
        if exchange.is_stream:  # Log shippers and replicas send without ever expecting a response.
            return False
        return not exchange.is_out_of_turn and not self._is_multiplexed(exchange)

    def describe(self, exchanges: Iterable[Exchange]) -> tuple[str, ...]:
        """Return the multiplexed endpoints of these exchanges: "port 443 (TLS)"."""
        messages, multiplexed = Counter[str](), Counter[tuple[str, str]]()
        for exchange in exchanges:
            messages[exchange.endpoint] += exchange.messages
            if self._is_multiplexed(exchange):
                multiplexed[exchange.endpoint, exchange.label.suffix] += exchange.messages
        return tuple(
            endpoint + suffix
            for (endpoint, suffix), count in sorted(multiplexed.items())
            if count >= MIN_SHARE_TO_DESCRIBE * messages[endpoint]
        )

    def _is_multiplexed(self, exchange: Exchange) -> bool:
        if exchange.label.kind is not MessageKind.OPAQUE:
            return exchange.label.kind is MessageKind.MULTIPLEXED
        evidence = self._connections.get(exchange.connection)
        return evidence is not None and evidence.is_multiplexed
