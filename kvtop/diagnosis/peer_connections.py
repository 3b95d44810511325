"""The rules about the connections that the members of a replicated store open to each other.

The rules read the tracer's counts of connection attempts, so they need root. They apply even if
kvtop does not recognize the store, or is attached to only one member.
"""

from __future__ import annotations

from functools import cached_property
from typing import Any

from kvtop.analysis.outline.tree import MIN_SHARE_OF_CAUSE
from kvtop.analysis.requests.peer_traffic import Dialing, Refusal
from kvtop.analysis.requests.routes import Traffic
from kvtop.diagnosis.decision_table import Row, RuleLog, at_least, at_most, ratio
from kvtop.diagnosis.model import REFUSAL, Finding, Kind
from kvtop.diagnosis.rule import Measured, Rule, check_rules
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.util.formatting import duration_text, listing, rounded_number
from kvtop.util.sanitize import safe_text

_MAX_NAMED = 3
"""Maximum number of callers, or of addresses that refuse connections, to report."""


class _RefusingAddress(Measured):
    def __init__(self, refusal: Refusal) -> None:
        self.refusal, self.label = refusal, refusal.address

    @cached_property
    def attempts(self) -> int:
        return self.refusal.attempts


class _DialingMember(Measured):
    def __init__(self, dialing: Dialing, traffic: Traffic) -> None:
        self.dialing, self.label, self.pid = dialing, dialing.caller, dialing.pid
        self._traffic = traffic

    @cached_property
    def messages_per_connection(self) -> float:
        return self.dialing.message_rate / self.dialing.connection_rate

    @cached_property
    def share_of_time_connecting(self) -> float:
        """The fraction of time spent opening connections, averaged over the peers."""
        return self.dialing.setup_seconds * self.dialing.connection_rate / self.dialing.peers

    @cached_property
    def share_of_latency(self) -> float:
        """The time to open one connection, as a share of the clients' mean latency."""
        return ratio(self.dialing.setup_seconds, self._traffic.total.mean)


def _refusal_headline(address: _RefusingAddress) -> str:
    callers = listing(address.refusal.callers[:_MAX_NAMED])
    return f"{address.label} refuses the connections of {callers}"


def _dialing_headline(member: _DialingMember) -> str:
    rate = rounded_number(member.dialing.connection_rate)
    return f"{member.label} opens a new connection for each message to its peers: {rate} a second"


PEER_REFUSES: Rule[_RefusingAddress] = Rule(
    REFUSAL,
    "A member keeps trying to connect to an address at which nothing listens.",
    (at_least(_RefusingAddress.attempts, 2, "A single attempt may have met a restart."),),
    _refusal_headline,
    "if that is the address of a member, start the member or correct the list of peers",
    lambda address: f"Nothing listens there. kvtop has seen {address.attempts:,} attempts fail.",
    Kind.CLUSTER,
)
_CONNECTION_PER_MESSAGE: Rule[_DialingMember] = Rule(
    "connection-per-message",
    "A member opens a new connection for each message to its peers, and that delays its clients.",
    (
        at_most(_DialingMember.messages_per_connection, 1.5, "That rounds to one message."),
        at_least(
            _DialingMember.share_of_time_connecting,
            0.1,
            "Heartbeats alone open too few connections to matter.",
        ),
        at_least(
            _DialingMember.share_of_latency, MIN_SHARE_OF_CAUSE, "Reuse would save too little."
        ),
    ),
    _dialing_headline,
    "keep one connection to each peer open",
    lambda member: f"Opening one takes {duration_text(member.dialing.setup_seconds)} on average.",
    Kind.CLUSTER,
)
PEER_ROWS: tuple[Row[Any], ...] = (PEER_REFUSES, _CONNECTION_PER_MESSAGE)


def peer_findings(snapshot: Snapshot, rule_log: RuleLog) -> list[Finding]:
    """Return findings about peers that refuse connections or reconnect for every message."""
    traffic, findings = snapshot.traffic, list[Finding]()
    if traffic is None:
        return findings
    for refusal in traffic.peers.refusals[:_MAX_NAMED]:
        findings += check_rules([PEER_REFUSES], _RefusingAddress(refusal), rule_log)
    busiest = max(traffic.peers.dialing, key=lambda each: each.connection_rate, default=None)
    if busiest is not None:
        member = _DialingMember(busiest, traffic)
        findings += check_rules([_CONNECTION_PER_MESSAGE], member, rule_log)
    return findings


def possible_peers_note(snapshot: Snapshot) -> str:
    """Return a note naming the clients that may really be cluster peers, or "".

    These clients run the same program as the server.
    """
    rates = snapshot.traffic.peers.unconfirmed_rates if snapshot.traffic else {}
    if not rates:
        return ""
    callers = sorted(rates, key=rates.__getitem__, reverse=True)[:_MAX_NAMED]
    rate = rounded_number(sum(rates[caller] for caller in callers))
    runs = "runs" if len(callers) == 1 else "run"
    return safe_text(
        f"{rate} req/s come from {listing(callers)}, which {runs} the same program. "
        "To leave out a peer's requests, attach to that peer too."
    )
