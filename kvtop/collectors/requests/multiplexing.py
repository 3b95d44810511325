"""Finds the ports on which requests and responses do not take turns.

There, the first response after a request may belong to another request, so no latency is known.
Plain HTTP/2 is recognized by its frames. Inside TLS, and for unknown protocols, only the shape of
the traffic tells.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from kvtop.collectors.bpf.pacing import is_front_request
from kvtop.collectors.requests.labels import Traffic
from kvtop.collectors.requests.records import Exchange

MIN_SUSPECT_SHARE = 0.01
"""If this share of the requests is timed wrongly, so is the p99."""
MIN_SUSPECT_MESSAGES = 2.0
"""One request that arrived in two parts proves nothing."""
RETAINED_PER_INTERVAL = 0.9
"""The evidence fades within about ten intervals."""
_MIN_MESSAGES_TO_REMEMBER = 0.01


@dataclass
class _Evidence:
    messages: float = 0.0
    suspect: float = 0.0
    protocol: str = ""


class MultiplexingDetector:
    """Judges each endpoint by its recent encrypted or unknown messages."""

    def __init__(self) -> None:
        self._endpoints = defaultdict[tuple[str, bool], _Evidence](_Evidence)

    def observe(self, exchanges: Iterable[Exchange]) -> None:
        """Account for the exchanges of one interval."""
        for key, evidence in list(self._endpoints.items()):
            evidence.messages *= RETAINED_PER_INTERVAL
            evidence.suspect *= RETAINED_PER_INTERVAL
            if evidence.messages < _MIN_MESSAGES_TO_REMEMBER:
                del self._endpoints[key]
        for exchange in exchanges:
            label = exchange.label
            if label.traffic not in (Traffic.OPAQUE, Traffic.MULTIPLEXED):
                continue
            evidence = self._endpoints[_key(exchange)]
            evidence.messages += exchange.weight
            evidence.protocol = label.suffix or evidence.protocol
            is_http2 = label.traffic is Traffic.MULTIPLEXED
            if is_http2 or label.looks_multiplexed or exchange.is_out_of_turn:
                evidence.suspect += exchange.weight

    def is_measurable(self, exchange: Exchange) -> bool:
        """Return whether an exchange's duration is the latency of a request."""
        traffic = exchange.label.traffic
        if traffic is not Traffic.OPAQUE:
            return traffic in (Traffic.REQUEST, Traffic.LONG_POLL)
        if exchange.is_stream:  # Log shippers and replicas send without ever expecting a response.
            return False
        evidence = self._endpoints.get(_key(exchange))
        return not exchange.is_out_of_turn and not (evidence and _is_multiplexed(evidence))

    def describe(self, exchanges: Iterable[Exchange]) -> tuple[str, ...]:
        """Return the multiplexed endpoints of these exchanges: "port 443 (TLS)"."""
        keys = sorted(set(map(_key, exchanges)))
        known = ((key[0], self._endpoints.get(key)) for key in keys)
        return tuple(
            endpoint + evidence.protocol
            for endpoint, evidence in known
            if evidence is not None and _is_multiplexed(evidence)
        )


def _key(exchange: Exchange) -> tuple[str, bool]:
    """Keep the targets' own endpoints apart: all Unix sockets have the same name."""
    return exchange.endpoint, is_front_request(exchange)


def _is_multiplexed(evidence: _Evidence) -> bool:
    return evidence.suspect >= max(MIN_SUSPECT_MESSAGES, MIN_SUSPECT_SHARE * evidence.messages)
