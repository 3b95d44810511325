"""Measures the calls to other servers, and the responses to clients, that belong to a cause.

The rules in `label_rules` use these measurements to recognize N+1 queries, large results or
timeouts. There are two sources. Traced requests give numbers per request, which are 0 if the cause
is not one of requests. Periodic polls of the program's sockets give rougher numbers for any
program.
"""

from __future__ import annotations

from functools import cached_property

from msgspec import Struct

from kvtop.analysis.requests.routes import Traffic
from kvtop.analysis.requests.slow_route import SlowRoute
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import Reason, Row
from kvtop.diagnosis.decision_table import ratio
from kvtop.diagnosis.metrics import ProgramMetrics
from kvtop.model.events import ObservedExchange
from kvtop.util.connections import DNS_PORT_SUFFIX


class CauseNetwork(Struct, frozen=True, dict=True):
    """Measurements of the network traffic behind a slowdown."""

    program: ProgramMetrics
    request_rate: float
    """The requests that the program serves per second; 0 if none were traced, or if multiplexed
    connections hide some."""
    route: SlowRoute | None
    """The slow requests, such as those of ``GET /orders``, if there are any."""
    row: Row | None
    """The row of the slow requests' latency breakdown that contains the cause."""
    phase: Phase | None
    """What the requests do during the cause's time, such as queuing or calling."""
    reason: Reason | None
    """What the thread that holds up the slow requests mainly did during the time in `row`, if
    known.
    """
    traffic: Traffic | None = None

    @cached_property
    def is_in_other_server(self) -> bool:
        """Whether the cause lies in another server, which the slow requests call."""
        return self.row is not None and bool(self.row.hops)

    @cached_property
    def calls(self) -> float:
        """How many times each request makes the blamed call; 0 if the cause is not a call."""
        return (self.row.calls or 0.0) if self.row and self.phase is Phase.CALLING else 0.0

    @cached_property
    def writes(self) -> float:
        """The number of writes per response; 0 unless the cause is sending responses."""
        return self.row.writes if self.row and self.phase is Phase.SENDING else 0.0

    @cached_property
    def workers(self) -> int:
        """The number of threads that serve the slow requests; 0 if that is unknown."""
        return self.route.workers if self.route else 0

    @cached_property
    def workers_call_server(self) -> bool:
        """Whether requests queue in this program while its workers wait for another server."""
        is_queued = self.phase is Phase.QUEUED and self.row is not None and not self.row.hops
        return is_queued and self.reason is not None and bool(self.reason.hops)

    @cached_property
    def overlap_of_calls(self) -> float:
        """The summed duration of a request's calls, divided by the time in which any is in flight.

        Four calls of 10 ms give 1 if they are made one after the other, and 4 if all at once.
        """
        return ratio(self.row.call_seconds, self.row.times.mean) if self.row else 0.0

    @cached_property
    def largest_call(self) -> Row | None:
        """The latency breakdown's row for the call that fetches the most bytes per request."""
        return max(self._direct_calls, key=lambda row: row.call_bytes, default=None)

    @cached_property
    def _direct_calls(self) -> list[Row]:
        """The rows of the program's own calls that may explain the cause.

        If the cause is a call, that is the only one. Otherwise all calls of the slow requests
        count, because the cause may be the parsing of a large response.
        """
        if self.route is None or self.row is None:
            return []
        rows = [self.row] if self.row.hops else self.route.table.rows
        return [row for row in rows if row.phase is Phase.CALLING and len(row.hops) == 1]

    @cached_property
    def response_bytes(self) -> float:
        """The bytes per request that are fetched from the server of `largest_call`.

        One query can have several rows, because each connection names its prepared statements.
        """
        if self.largest_call is None:
            return 0.0
        server = self.largest_call.hops[0].server
        return sum(row.call_bytes for row in self._direct_calls if row.hops[0].server == server)

    @cached_property
    def connections_per_second(self) -> float:
        """How many connections the program opens per second.

        Polling misses brief connections. So if traced requests spend their time connecting, this
        assumes one connection per request.
        """
        if self.phase is Phase.CONNECTING:
            return self.request_rate
        return self.program.new_connections_per_second

    @cached_property
    def is_delayed_by_nagle(self) -> bool:
        """Whether, for any process, half or more of the socket polls found a Nagle delay."""
        return any(process.is_delayed_by_nagle for process in self.program.processes)

    @cached_property
    def waits_for_name_server(self) -> bool:
        """Whether the server that the program waits for is on the DNS port."""
        return self.program.peer.endswith(DNS_PORT_SUFFIX)

    @cached_property
    def intervals_with_timeouts(self) -> int:
        """The number of polling intervals in which the main upstream server did not respond.

        Each process has its own intervals, of about one second each.
        """
        return self.program.intervals_with_timeouts

    @cached_property
    def awaited_address(self) -> str:
        """The address of the server that the slow requests wait for.

        If they wait for no server, this is the address of the program's main upstream server.
        """
        if self.row is not None and self.row.hops:
            return self.row.hops[-1].address
        return self.program.peer.rpartition(" at ")[2]  # As in "redis at 127.0.0.1:6379".

    @cached_property
    def _calls_to_awaited_server(self) -> list[ObservedExchange]:
        calls = self.traffic.recent_calls() if self.traffic else ()
        address = self.awaited_address
        name = self.row.hops[-1].request if self.row is not None and self.row.hops else ""
        ended = (call for call in calls if call.endpoint == address and not call.is_unanswered)
        return [call for call in ended if not name or call.name == name]

    @cached_property
    def abandoned_calls(self) -> int:
        """How many recent calls to `awaited_address` were closed without a response."""
        return sum(call.is_abandoned for call in self._calls_to_awaited_server)

    @cached_property
    def share_of_abandoned_calls(self) -> float:
        """The share of call time spent in calls that were closed without a response.

        Only recent calls to `awaited_address` count.
        """
        calls = self._calls_to_awaited_server
        abandoned_seconds = sum(call.seconds for call in calls if call.is_abandoned)
        return ratio(abandoned_seconds, sum(call.seconds for call in calls))

    @cached_property
    def share_of_same_concurrency(self) -> float:
        """How steady the number of concurrent outgoing calls is, from 0 to 1.

        This is the share of measurement intervals that had the most common number. It is meant for
        batch jobs, so it is 0 if the program's own clients wait, or if the cause is about traced
        requests. It is also 0 if fewer than five intervals had a call in flight.
        """
        calls = self.program.upstream_calls
        return calls.steady_share if calls and not calls.waiting_clients and not self.row else 0.0
