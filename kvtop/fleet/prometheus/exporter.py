"""Reads the state of live sessions, and publishes snapshots for the server.

The counters belong to the `Exporter`, and not to a session: ``kvtop watch`` starts a new session
whenever its service restarts, and the counters then continue where they were.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from itertools import islice
from math import inf

from msgspec import Struct, field

from kvtop.config.fault_isolation import Safeguard
from kvtop.diagnosis.model import Severity
from kvtop.diagnosis.schedule import SECONDS_BETWEEN_ANALYSES
from kvtop.fleet.prometheus.raft import RaftCounters
from kvtop.fleet.prometheus.requests import RequestCounters
from kvtop.fleet.prometheus.snapshot import MAX_AGE_SECONDS, MetricsSnapshot
from kvtop.fleet.prometheus.stress import StressCounters
from kvtop.fleet.prometheus.wall_time import BreakdownReader
from kvtop.model.events import REQUEST_TRACER, Health, LogLine, NodeState, NodeStatus, ThreadState
from kvtop.session.base import Session
from kvtop.util.scheduler import seconds_until_tick

_UPDATE_SECONDS = 1.0
STACK_DELAY_SECONDS = 2.0
"""Seconds to wait before counting thread time. Stacks arrive later than the scheduler's counters,
and are needed to distinguish idle threads from waiting ones."""


class Counters(Struct):
    """Everything that has been counted since kvtop started."""

    requests: RequestCounters = field(default_factory=RequestCounters)
    stress: StressCounters = field(default_factory=StressCounters)
    raft: RaftCounters = field(default_factory=RaftCounters)
    thread_seconds: dict[ThreadState, float] = field(default_factory=dict)


class Exporter:
    """Publishes Prometheus metric snapshots, with counters that carry over between sessions."""

    def __init__(self) -> None:
        self.snapshot = MetricsSnapshot()
        """The latest metric values. The object is replaced, never mutated, so other threads may
        read it."""
        self._counters = Counters()

    async def follow(self, session: Session) -> None:
        """Publish snapshots of a started session until cancelled.

        If taking a snapshot fails, the error is logged and profiling continues. While the error
        persists, Prometheus's scrapes fail.
        """
        reader = SessionReader(session, self._counters)
        reading = Safeguard(
            "The metrics are unavailable",
            lambda text: session.emit(LogLine(session.now, "metrics", "error", text)),
        )
        try:
            while True:
                with reading:
                    self.snapshot = reader.read()
                if reading.has_failed:
                    self.snapshot = MetricsSnapshot(expires_at=-inf)
                await asyncio.sleep(seconds_until_tick(_UPDATE_SECONDS))
        finally:
            self.snapshot = MetricsSnapshot()


class _Cursor[T]:
    """Tracks which events of a bounded deque have been read, so that each is returned once."""

    def __init__(self, events: deque[T]) -> None:
        self._events = events
        self._read_count = 0

    def unread(self, added_count: int) -> list[T]:
        """Return the unread events, oldest first.

        ``added_count`` is the number of events ever added, including those since evicted.
        """
        count, self._read_count = added_count - self._read_count, added_count
        return list(islice(reversed(self._events), count))[::-1]


class SessionReader:
    """Reads one profiling session's measurements into the cumulative Prometheus counters."""

    def __init__(self, session: Session, counters: Counters) -> None:
        self._session = session
        self._state = session.state
        self._counters = counters
        self._served = _Cursor(session.state.requests.served.items)
        self._stress = _Cursor(session.state.throughput.intervals)
        self._markers = _Cursor(session.state.markers.items)
        self._breakdowns = BreakdownReader(session.state)
        self._analyzed_at = -inf
        self._findings: dict[str, Severity] | None = None

    def read(self) -> MetricsSnapshot:
        """Update the counters with new events, and return a snapshot of the current metrics.

        Counters that are no longer measured are omitted, because they would read as a rate of 0.
        """
        state, counters, now = self._state, self._counters, self._session.now
        for served in self._served.unread(state.requests.served.added_count):
            counters.requests.add(served)
        for stats in self._stress.unread(state.throughput.added_count):
            counters.stress.add(stats)
        for marker in self._markers.unread(state.markers.added_count):
            counters.raft.add_marker(marker)
        if now - self._analyzed_at >= SECONDS_BETWEEN_ANALYSES:
            self._analyzed_at = now
            self._count_thread_time(now - STACK_DELAY_SECONDS)
            self._findings = self._diagnose()

        raft = counters.raft.update(self._current_nodes())
        measures_threads = self._measures_threads()
        return MetricsSnapshot(
            targets=len(state.targets),
            requests=counters.requests.totals() if self._measures_requests() else None,
            stress=counters.stress.totals() if self._measures_stress() else None,
            thread_seconds=dict(counters.thread_seconds) if measures_threads else {},
            findings=self._findings if measures_threads or raft is not None else None,
            raft=raft,
            expires_at=time.monotonic() + MAX_AGE_SECONDS,
        )

    def _count_thread_time(self, end: float) -> None:
        slices = self._breakdowns.read(end).slices
        seconds = self._counters.thread_seconds
        if slices and not seconds:
            # From now on, 0 is a measurement: no thread was in that state.
            seconds.update(dict.fromkeys(ThreadState, 0.0))
        for piece in slices:
            seconds[piece.state] += max(0.0, piece.seconds)

    def _diagnose(self) -> dict[str, Severity] | None:
        """Return each matching rule's highest severity, or None if the diagnosis is pending."""
        diagnosis = self._session.diagnosis(self._session.window())
        if diagnosis.pending:
            return None
        mildest_first = sorted(diagnosis.findings, key=lambda finding: finding.severity)
        return {finding.rule_id: finding.severity for finding in mildest_first}

    def _is_recent(self, measured_at: float) -> bool:
        return self._session.now - measured_at <= MAX_AGE_SECONDS

    def _measures_threads(self) -> bool:
        if not self._state.targets:
            return False
        histories = self._state.activity.processes.values()
        return any(self._is_recent(history[-1].time) for history in histories)

    def _measures_requests(self) -> bool:
        state = self._state
        if not state.targets or not state.requests.served.items:
            return False
        if state.health(REQUEST_TRACER).health is Health.UNAVAILABLE:
            return False
        return self._is_recent(state.requests.served.items[-1].time)

    def _measures_stress(self) -> bool:
        last = self._state.throughput.last
        return last is not None and not last.counts_commits and self._is_recent(last.time)

    def _current_nodes(self) -> list[NodeStatus]:
        nodes = self._state.cluster.nodes.values()
        return [
            status
            for status in nodes
            if self._is_recent(status.time) and status.state is not NodeState.UNSEEN
        ]
