"""The events of the last minutes, held in memory for a recording that is begun afterwards.

Samples are in the store's rings already, logs and markers in its lists. `EventHistory` holds the
other events for as long, packed in pieces. Of each older piece it keeps the events that describe a
state, such as the newest status of each node. A recording that begins in the past starts with that
state; then come all events and samples since, in order of their time.
"""

from __future__ import annotations

import pickle
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import replace
from heapq import merge
from itertools import chain
from math import inf
from typing import Any, NamedTuple

from kvtop.events import (
    Batch,
    CollectorStatus,
    Event,
    FunctionLocation,
    HostStatus,
    LogLine,
    Marker,
    NodeStatus,
    PipelineStats,
    RuntimeSampleBatch,
    SampleBatch,
    SourceExcerpt,
    StackSample,
    Target,
    TargetsChanged,
    WaitBatch,
    WaitStats,
)
from kvtop.events.trace import TraceReading
from kvtop.profile.ring import SampleFilter, SampleRing
from kvtop.state.run_state import RunInfo, RunState

_MAX_EVENTS = 60_000
"""600 s of a hundred a second."""
_EVENTS_IN_A_PIECE = 250
"""To pack them takes some milliseconds."""
_EVENTS_IN_STORE = Batch | LogLine | Marker | SourceExcerpt
_Rings = list[tuple[type[Batch], SampleRing]]


class _Piece(NamedTuple):
    """Events in the order in which they came, in a fifth of their memory."""

    packed: bytes
    first: float
    last: float
    state: dict[object, Any]
    """The newest event of each kind that describes a state."""

    def events(self) -> list[Any]:
        events: list[Any] = pickle.loads(zlib.decompress(self.packed))
        return events


class EventHistory:
    """Give it every event; ``events`` returns those of a store's past."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._pieces: deque[_Piece] = deque()
        self._events: list[Any] = []
        """The newest, which are no piece yet."""
        self._state_before: dict[object, Any] = {}
        """The state before the oldest piece."""
        self._tools: dict[object, TraceReading] = {}
        """Only the newest reading of each tool, which may have hundreds of rows."""

    def add(self, event: Event) -> None:
        if isinstance(event, _EVENTS_IN_STORE):
            return
        if isinstance(event, TraceReading):
            self._tools[event.view] = event
            return
        self._events.append(event)
        if len(self._events) < _EVENTS_IN_A_PIECE:
            return
        pieces = self._pieces
        pieces.append(_pack(self._events))
        self._events = []
        while (
            len(pieces) * _EVENTS_IN_A_PIECE > _MAX_EVENTS
            or pieces[0].last < event.time - self._seconds
        ):
            self._state_before |= pieces.popleft().state

    def events(self, run_state: RunState, seconds: float = inf) -> Iterator[Event]:
        """Return the events of the newest ``seconds`` of the store's run, in order of their time.

        First come those that describe the state at the beginning.
        """
        rings: _Rings = [
            (SampleBatch, run_state.ring.copy()),
            (RuntimeSampleBatch, run_state.runtime_samples.copy()),
            (WaitBatch, run_state.waits.ring.copy()),
        ]
        pieces = list(self._pieces)
        if self._events:
            pieces.append(_pack(self._events))
        start = self._first_moment(run_state, rings, pieces, seconds)
        state = self._state_at(start, pieces)
        if state and (owners := _owners(run_state.info, rings)):
            state.insert(0, TargetsChanged(start, owners))
        # Lists, because more markers and lines may come while these are written. A marker goes
        # before the status that it was made of, so that it is not made again.
        events = merge(
            _by_time([marker for marker in run_state.markers.items if marker.time >= start]),
            _by_time([line for line in run_state.logs.items if line.time >= start]),
            _by_time(event for piece in pieces for event in piece.events() if event.time >= start),
            key=lambda time_and_event: time_and_event[0],
        )
        return chain(state, _with_samples(events, rings, start), list(self._tools.values()))

    def _first_moment(
        self, state: RunState, rings: _Rings, pieces: list[_Piece], seconds: float
    ) -> float:
        """The time of the oldest event or sample that is held, but ``seconds`` ago at most."""
        first_times = [ring.first_time for _, ring in rings if ring.first_time is not None]
        if not pieces:
            return min(first_times, default=state.info.started)
        newest = pieces[-1].last
        first_times.append(max(pieces[0].first, newest - self._seconds))
        return max(min(first_times), newest - seconds)

    def _state_at(self, start: float, pieces: list[_Piece]) -> list[Event]:
        """The newest event of each kind before ``start``, as if it had come then."""
        state = dict(self._state_before)
        for piece in pieces:
            if piece.last < start:
                state |= piece.state
            elif piece.first < start:
                state |= _state_after(event for event in piece.events() if event.time < start)
        return [replace(event, time=max(event.time, start)) for event in state.values()]


def _pack(events: list[Any]) -> _Piece:
    times = [event.time for event in events]
    packed = zlib.compress(pickle.dumps(events), 1)
    return _Piece(packed, min(times), max(times), _state_after(events))


def _state_after(events: Iterable[Any]) -> dict[object, Any]:
    return {key: event for event in events if (key := _state_key(event)) is not None}


def _owners(info: RunInfo, rings: _Rings) -> tuple[Target, ...]:
    """The targets that the samples in the rings belong to, also ended ones."""
    owners = {
        origin.pid: Target(origin.label, origin.pid, origin.role)
        for _, ring in rings
        for origin in ring.origins
        if origin.label != info.name_process(origin.comm, origin.pid)
    }
    return tuple(owners.values())


def _with_samples(
    events: Iterable[tuple[float, Event]], rings: _Rings, start: float
) -> Iterator[Event]:
    """Yield events and samples. Before an event that changes the labels of samples, and each
    second, come all samples of the time before."""
    sources = [_Samples(kind, ring, start) for kind, ring in rings]
    roles: dict[str, tuple[object, object]] = {}
    last = start
    for time, event in events:
        if _relabels(event, roles) or time - last >= 1.0:
            last = time
            yield from (batch for source in sources for batch in source.until(time))
        yield event
    yield from (batch for source in sources for batch in source.until(inf))


class _Samples:
    """Reads the samples of one ring, from ``start`` on."""

    def __init__(self, kind: type[Batch], ring: SampleRing, start: float) -> None:
        self._kind = kind
        all_events = SampleFilter(start, events=frozenset(ring.events))
        self._rest = (sample for sample, _, _ in ring.iter_samples(all_events))
        self._next: StackSample | None = next(self._rest, None)

    def until(self, time: float) -> Iterator[Event]:
        """Yield the samples before a time that were not returned yet, in batches."""
        batch = []
        while self._next is not None and self._next.time < time:
            batch.append(self._next)
            self._next = next(self._rest, None)
            if len(batch) == 2000:
                yield self._kind(tuple(batch))
                batch = []
        if batch:
            yield self._kind(tuple(batch))


def _by_time(events: Iterable[Any]) -> Iterator[tuple[float, Any]]:
    """Yield each event with the newest time so far, so that a late one keeps its place."""
    newest = -inf
    for event in events:
        newest = max(newest, event.time)
        yield newest, event


def _state_key(event: Event) -> object:
    """A key for what an event describes the state of; None if it is a figure of its moment."""
    match event:
        case NodeStatus():
            return NodeStatus, event.name
        case CollectorStatus():
            return CollectorStatus, event.collector
        case HostStatus():
            return HostStatus, event.host
        case FunctionLocation():
            return FunctionLocation, event.symbol, event.object
        case TargetsChanged() | PipelineStats() | WaitStats():
            return type(event)
        case _:
            return None


def _relabels(event: Event, roles: dict[str, tuple[object, object]]) -> bool:
    """Whether samples after this event may get other labels."""
    if isinstance(event, NodeStatus):
        before, roles[event.name] = roles.get(event.name), (event.pid, event.role)
        return before != roles[event.name]
    return isinstance(event, TargetsChanged)
