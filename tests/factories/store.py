"""A fake cluster whose clients and nodes also report their requests, as our own store's do."""

from __future__ import annotations

from typing import Any, override

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.changes import ChangeTracker
from kvtop.diagnosis.kinds import new_diagnosis_updater
from kvtop.diagnosis.model import Diagnosis
from kvtop.model.events import (
    GET,
    PUT,
    ClientRequest,
    LeaderBatch,
    MarkerKind,
    RequestTrace,
    RouteStats,
    ServedRequests,
    Stall,
    StallKind,
    ThreadState,
)
from kvtop.model.profile.scope import Scope
from kvtop.util.histogram import Histogram
from tests.factories.cluster import POLL_SECONDS, FakeCluster

CLIENT, VOTER, PORT = "client0", "node1", 4000


class Timing(Struct, frozen=True):
    """The seconds that each request spends on each step. A Put takes 4 ms, and a Get 2 ms."""

    to_leader: float = 0.0006
    round_trip: float = 0.001
    fdatasync: float = 0.002
    reply: float = 0.0004
    leader_stall: StallKind | None = None
    """If set, the kind of stall in which the leader spends all of ``to_leader``."""


class TracedCluster(FakeCluster):
    """A fake cluster that also reports request traces.

    Half of its operations are Puts, and the node ``voter`` completes each majority.
    """

    def __init__(self) -> None:
        self.timing = Timing()
        self.voter = VOTER
        self.traces_syncs = True
        self.held_up: list[float] = []
        """The latencies of Puts that waited for an election, and end in the next interval."""
        self._number = 0
        super().__init__()

    def change(self, kind: MarkerKind, verb: str, seconds: float = 8.0, **timing: Any) -> None:
        """Add a marker for node0, and then run for ``seconds`` with a changed `Timing`."""
        self.mark(kind, self.names[0], verb)
        self.timing = replace(self.timing, **timing)
        self.run(seconds)

    def diagnosis(self) -> Diagnosis:
        """Return the diagnosis of the time since the last change, as on the dashboard."""
        return new_diagnosis_updater(self.state).diagnosis(
            Scope(since=ChangeTracker(self.state).latest())
        )

    @override
    def _report_clients(self, operations: int) -> None:
        routes = []
        if operations:
            put, get = self._trace(is_write=True), self._trace(is_write=False)
            self.p99 = put
            routes = [
                _stats(PUT, put, operations // 2, self.held_up),
                _stats(GET, get, operations // 2, []),
            ]
            self.held_up = []
        self.state.apply(ServedRequests(self.now, POLL_SECONDS, POLL_SECONDS, tuple(routes)))
        super()._report_clients(operations)

    def _trace(self, is_write: bool) -> float:
        """Report the trace of one request, and return its latency."""
        assert self.leader is not None
        timing, self._number = self.timing, self._number + 1
        began = self.now - POLL_SECONDS / (1 if is_write else 2)
        received = began + timing.to_leader
        synced = received + (timing.fdatasync if is_write else 0.0)
        quorum = synced + timing.round_trip
        ended = quorum + timing.reply
        request = ClientRequest(began, ended, is_write, PORT, self._number, began, is_typical=True)
        numbers = ((PORT, self._number, self._number),)
        batch = LeaderBatch(received, quorum, quorum, self.voter, is_write, numbers)
        stalls = [Stall(timing.leader_stall, began, received, True)] if timing.leader_stall else []
        sync = Stall(ThreadState.DISK, received, synced, on_event_loop=False)
        self.state.apply(RequestTrace(self.now, self.leader, (), (batch,), tuple(stalls)))
        syncs = (sync,) if is_write and self.traces_syncs else ()
        self.state.apply(RequestTrace(self.now, self.voter, stalls=syncs))
        self.state.apply(RequestTrace(self.now + self._number * 1e-9, CLIENT, (request,)))
        return ended - began


def _stats(name: str, seconds: float, count: int, others: list[float]) -> RouteStats:
    histogram = Histogram()
    histogram.add(seconds, count)
    for other_seconds in others:
        histogram.add(other_seconds)
    buckets = tuple(histogram.buckets.items())
    return RouteStats(name, buckets, histogram.maximum, min_seconds=histogram.minimum)
