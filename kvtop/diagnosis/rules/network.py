"""Rules for programs that talk to other servers."""

from __future__ import annotations

from typing import ClassVar, Self

from kvtop.analysis.requests.table import MIN_CALLS_OF_CHATTY_ROW
from kvtop.analysis.wall_time.slices import majority
from kvtop.diagnosis.bottleneck import Bottleneck
from kvtop.diagnosis.calls import CallCount, counted_calls
from kvtop.diagnosis.messages.advice import SET_NODELAY
from kvtop.diagnosis.messages.base import Message
from kvtop.diagnosis.model import Kind
from kvtop.diagnosis.rules.base import BottleneckRule, FallbackRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import Above, AtLeast, Evaluation
from kvtop.diagnosis.units import Unit
from kvtop.linux.sock_diag import DNS_PORT_SUFFIX
from kvtop.model.events import ThreadState
from kvtop.util.formatting import size_text

_CALLS_UPSTREAM = "the program waits for another server"
_CALLS_COUNTED = "traced requests wait for their calls"
_LOOP_NOT_BLOCKED = "no blocked event loop is what limits the concurrency"
_ONLY_POLLS = "no route's table shows this directly"


class UpstreamWait(FallbackRule, frozen=True):
    """The program waits for responses from another server."""

    id = "upstream-wait"
    kind = Kind.NETWORK

    def message(self) -> Message:
        return Message()


class NagleOnRequests(BottleneckRule, frozen=True):
    """Nagle's algorithm delays the requests that the program sends in several small writes."""

    id = "nagle-requests"
    kind = Kind.NAGLE

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Check whether most socket polls found a small segment that was held back."""
        is_delayed = any(process.is_delayed_by_nagle for process in bottleneck.program.processes)
        if not checks.holds("small segments mostly wait for an ACK", is_delayed):
            return None
        return cls()

    def message(self) -> Message:
        return Message("Nagle's algorithm delays requests by up to 40 ms", "", SET_NODELAY)


class SlowDns(BottleneckRule, frozen=True):
    """The program waits for a DNS server."""

    id = "slow-dns"
    kind = Kind.NETWORK

    server: str

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Check the port of the server that it waits for."""
        peer = bottleneck.program.peer
        if not checks.holds("the peer's port is 53", peer.endswith(DNS_PORT_SUFFIX)):
            return None
        return cls(peer)

    def message(self) -> Message:
        return Message(
            f"Slow DNS: name server {self.server} responds late",
            recommendation="check /etc/resolv.conf, or cache lookups",
        )


class UpstreamTimeout(BottleneckRule, frozen=True):
    """Calls to another server time out, or it does not accept connections."""

    id = "upstream-timeout"
    kind = Kind.NETWORK

    server: str
    cannot_connect: bool

    MIN_INTERVALS_WITH_TIMEOUTS = AtLeast(
        2, Unit.COUNT, "A single call without a response may have been cancelled."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Count the intervals in which a call was given up."""
        program = bottleneck.program
        if not checks.passes(cls.MIN_INTERVALS_WITH_TIMEOUTS, program.intervals_with_timeouts):
            return None
        cannot_connect = any(interval.outbound.cannot_connect for interval in program.intervals)
        return cls(program.peer, cannot_connect)

    def message(self) -> Message:
        if self.cannot_connect:
            fix = "check whether that server is down, or its listen backlog is full"
            return Message(f"{self.server} does not accept connections", recommendation=fix)
        return Message(f"Calls to {self.server} time out")


class ChattyCallsRule(BottleneckRule, frozen=True):
    """Base class: each request makes many small calls to one server."""

    kind = Kind.NETWORK
    TITLE: ClassVar[str]
    ADVICE: ClassVar[str]
    MIN_CALLS_PER_REQUEST: ClassVar[AtLeast]

    count: CallCount

    @classmethod
    def _if_frequent(cls, count: CallCount, checks: Evaluation) -> Self | None:
        return cls(count) if checks.passes(cls.MIN_CALLS_PER_REQUEST, count.calls) else None

    def message(self) -> Message:
        # The route's outline has the server, the call and the count.
        return Message(self.TITLE, recommendation=self.ADVICE)


class NPlusOneQueries(ChattyCallsRule, frozen=True):
    """Each request makes many small calls to one server, where one large call would do.

    Typical cause: an ORM loads a related row for each item of a list.
    """

    id = "n-plus-one"
    TITLE = "N+1 queries"
    ADVICE = "batch them: ask for all items in one query or call"

    MIN_CALLS_PER_REQUEST = AtLeast(
        MIN_CALLS_OF_CHATTY_ROW, Unit.COUNT, "Ordinary request handlers make a handful of calls."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Count the calls of each request."""
        count = counted_calls(bottleneck.row)
        if not checks.exists(count, _CALLS_COUNTED):
            return None
        return cls._if_frequent(count, checks)


class SequentialCalls(ChattyCallsRule, frozen=True):
    """Each slow request makes several calls to one server, one after the other.

    This is weaker evidence than `NPlusOneQueries`, so it counts only if nothing else explains why
    clients wait.
    """

    id = "sequential-calls"
    TITLE = "Sequential calls"
    ADVICE = "send those that do not depend on each other at once, or batch them"

    MIN_CALLS_PER_REQUEST = AtLeast(
        4, Unit.COUNT, "Batching them would save at least three round trips."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Check that each request has at most one call in flight."""
        if not checks.holds(_LOOP_NOT_BLOCKED, not bottleneck.blocks_event_loop):
            return None
        count = counted_calls(bottleneck.row)
        if not checks.exists(count, _CALLS_COUNTED):
            return None
        if not checks.holds("the calls do not overlap", count.are_sequential):
            return None
        return cls._if_frequent(count, checks)


class LargeResult(BottleneckRule, frozen=True):
    """Each request fetches a large amount of data from another server."""

    id = "large-result"
    kind = Kind.NETWORK

    server: str
    bytes_per_request: float

    MIN_BYTES_PER_REQUEST = AtLeast(
        1e6, Unit.BYTES, "Receiving and parsing this much takes tens of milliseconds."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Measure the responses to the calls of a traced request."""
        result = cls._largest(snapshot, bottleneck)
        if not checks.exists(result, "its requests fetch data"):
            return None
        is_large = checks.passes(cls.MIN_BYTES_PER_REQUEST, result.bytes_per_request)
        return result if is_large else None

    @classmethod
    def _largest(cls, snapshot: Snapshot, bottleneck: Bottleneck) -> Self | None:
        """Return the largest result. Parsing it may take much longer than waiting for it."""
        route, row = snapshot.slow_route, bottleneck.row
        if route is None or row is None:
            return None
        rows = [row] if row.hops else [each for each in route.table.rows if len(each.hops) == 1]
        results = (
            cls(count.server, count.response_bytes)
            for count in filter(None, map(counted_calls, rows))
        )
        return max(results, key=lambda result: result.bytes_per_request, default=None)

    def message(self) -> Message:
        return Message(
            f"Fetching {size_text(self.bytes_per_request)} from {self.server}",
            recommendation="fetch only what the response needs: filter and aggregate on the server",
        )


class ConnectionChurn(BottleneckRule, frozen=True):
    """A function spends most of its time opening connections instead of reusing them."""

    id = "connection-churn"
    inherits_kind = True

    MIN_CONNECTIONS_PER_SECOND = AtLeast(
        0.5, Unit.PER_SECOND, "At a lower rate, the wait is for one connection that is slow."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Check whether the time is spent in a library's connect call."""
        if not checks.exists(bottleneck.function, "a function stands out"):
            return None
        connects = bool(majority(bottleneck.slices, lambda piece: piece.traits.connects))
        if not checks.holds("most of the time is in a connect call", connects):
            return None
        if bottleneck.state is ThreadState.ON_CPU:
            return cls()
        rate = bottleneck.program.new_connections_per_second
        if not checks.passes(cls.MIN_CONNECTIONS_PER_SECOND, rate):
            return None
        return cls()

    def message(self) -> Message:
        return Message(
            "New connections are opened all the time",
            recommendation="keep connections open, for example in a pool",
        )


class FixedConcurrency(BottleneckRule, frozen=True):
    """A batch job always has the same number of calls in flight, which limits its throughput."""

    id = "fixed-concurrency"
    kind = Kind.NETWORK

    concurrency: int

    MIN_STEADY_SHARE = Above(
        0.75, Unit.SHARE, "Without a limit, the number of calls in flight would vary."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Check whether the number of calls in flight is constant."""
        if not checks.holds(_ONLY_POLLS, bottleneck.row is None):
            return None
        if not checks.holds(_LOOP_NOT_BLOCKED, not bottleneck.blocks_event_loop):
            return None
        upstream = snapshot.program.upstream_calls
        if not checks.exists(upstream, _CALLS_UPSTREAM):
            return None
        if not checks.holds("no clients wait", upstream.waiting_clients == 0):
            return None
        if not checks.passes(cls.MIN_STEADY_SHARE, upstream.steady_share):
            return None
        return cls(upstream.concurrency)

    def message(self) -> Message:
        count = "one" if self.concurrency == 1 else f"only {self.concurrency}"
        return Message(
            f"Upstream calls are made {count} at a time",
            recommendation="send more requests concurrently, or batch them",
        )
