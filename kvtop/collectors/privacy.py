"""Keeps the private data of other users' servers out of a run.

kvtop follows a target's calls into servers that nobody asked it to profile, and root may hand the
result to the target's owner. So whatever is read from such a server passes through this module
before it becomes an event. Secrets are a separate matter: see `kvtop.model.text_filter`.

A process is private unless it is known to have the targets' owner. For a private process, a run
keeps the name and PID, times, counters and thread states, and the names and locations of functions.
"""

from __future__ import annotations

import time
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence, Set
from operator import attrgetter

from msgspec.structs import replace

from kvtop.collectors.requests.records import Exchange
from kvtop.linux.process_owner import Owner, owner_of
from kvtop.model.events import (
    UNIX_SOCKET,
    LifeEvent,
    OnFile,
    OnFutex,
    OnSocket,
    OnTimer,
    OutboundActivity,
    ProcessActivity,
    StackSample,
    ThreadExit,
    ThreadInterval,
    ThreadObservations,
    ThreadRename,
    WaitObject,
)
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.languages.javascript import REGEX_PREFIX
from kvtop.model.profile.runtime_frames import COLLECTOR_THREADS
from kvtop.model.profile.stacks import StackTable

PRIVATE = "[private]"
"""The placeholder that replaces a redacted name."""
PRIVATE_SERVER = "another server"
RECHECK_SECONDS = 0.5
"""How long a process's owner is cached. The owner can change, but reading /proc for every sample
would cost too much."""
_LOCAL_ENDPOINTS = "127.", "[::1]", UNIX_SOCKET
_PRIVATE_OBJECTS: dict[type, WaitObject] = {
    OnFile: OnFile(PRIVATE),
    OnSocket: OnSocket(PRIVATE_SERVER),
    OnFutex: OnFutex(0),
    OnTimer: OnTimer(0.0),
}
_ENDED = attrgetter("ended")
_REGEX_NAMES = REGEX_PREFIX, "RegExp.>", "RegExp.<"
"""Prefixes of V8's symbols for compiled regexes. Newer versions use the last two."""


class Privacy:
    """Redacts the data of processes that belong to other users. Use one instance per thread."""

    def __init__(
        self,
        target_pids: Callable[[], Iterable[int]],
        read_owner: Callable[[int], Owner | None] = owner_of,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._target_pids = target_pids
        self._read_owner = read_owner
        self._clock = clock
        self._target_owners: set[Owner] = set()
        """Every owner that a target has had. Owners are never removed, so that a target cannot
        expose other users' data by exiting or running sudo.
        """
        self._is_private_by_pid: dict[int, bool] = {}
        self._check_targets()

    def is_private(self, pid: int) -> bool:
        """Return whether a process's data must be redacted.

        A process is private unless it is a target, or has the same owner as all targets. Root
        targets count only if there are no others.
        """
        if self._clock() - self._checked_at >= RECHECK_SECONDS:
            self._check_targets()
        if pid not in self._is_private_by_pid:
            # Root counts only if there is nobody else: see `kvtop.linux.process_owner`.
            unprivileged = {owner for owner in self._target_owners if not owner.is_root}
            owners = unprivileged or self._target_owners
            self._is_private_by_pid[pid] = owners != {self._read_owner(pid)}
        return self._is_private_by_pid[pid]

    def _check_targets(self) -> None:
        pids = list(self._target_pids())
        self._target_owners.update(filter(None, map(self._read_owner, pids)))
        self._is_private_by_pid = dict.fromkeys(pids, False)
        self._checked_at = self._clock()

    def exchanges(self, exchanges: Sequence[Exchange]) -> list[Exchange]:
        """Return the requests and calls, with other users' labels and remote addresses removed."""
        followed = {exchange.pid for exchange in exchanges if exchange.hop}
        private = set(filter(self.is_private, followed))
        own_calls = defaultdict[int, list[Exchange]](list)
        for exchange in exchanges:
            if exchange.is_call and exchange.pid not in private:
                own_calls[exchange.message_id].append(exchange)
        for calls in own_calls.values():
            calls.sort(key=_ENDED)

        result = []
        for exchange in exchanges:
            if exchange.pid not in private:
                result.append(exchange)
            elif exchange.is_call:
                result.append(_private_call(exchange))
            else:
                result.append(_private_request(exchange, own_calls[exchange.message_id]))
        return result

    def intervals(self, intervals: Iterable[ThreadInterval]) -> tuple[ThreadInterval, ...]:
        """Return the intervals, with the awaited object redacted for other users' processes."""
        return tuple(
            _private_interval(interval)
            if interval.waits_on is not None and self.is_private(interval.pid)
            else interval
            for interval in intervals
        )

    def thread_name(self, pid: int, tid: int, name: str) -> str:
        """Return a thread's name, redacted if the process is private: it may name a client.

        The main thread and garbage collector threads are exempt.
        """
        if tid == pid or not name or not self.is_private(pid):
            return name
        collector = COLLECTOR_THREADS.match(name)
        return collector[0] if collector else PRIVATE

    def activity(self, activity: ProcessActivity) -> ProcessActivity:
        """Return the activity of a server that a target calls, with sensitive details removed.

        Its peers and queries are always removed, because the diagnosis does not use them.
        """
        threads = tuple(
            replace(thread, name=self.thread_name(activity.pid, thread.tid, thread.name))
            for thread in activity.threads
        )
        return replace(
            activity, threads=threads, outbound=OutboundActivity(), query="", lock_holder=""
        )

    def samples(self, table: StackTable, samples: Iterable[StackSample]) -> tuple[StackSample, ...]:
        """Return the samples, with other users' thread names and source text redacted."""
        stacks: dict[int, int] = {}
        result = []
        for sample in samples:
            if not self.is_private(sample.pid):
                result.append(sample)
                continue
            if sample.stack not in stacks:
                frames = (_private_frame(table, frame) for frame in table.frames(sample.stack))
                stacks[sample.stack] = table.stack_id(list(frames))
            result.append(sample._replace(comm=PRIVATE, stack=stacks[sample.stack]))
        return tuple(result)


def with_private_threads(observations: ThreadObservations, pids: Set[int]) -> ThreadObservations:
    """Redact the command lines, thread names and awaited objects of the processes ``pids``."""
    intervals = (
        _private_interval(interval) if interval.pid in pids else interval
        for interval in observations.intervals
    )
    life_events = (
        _private_life_event(event) if event.pid in pids else event
        for event in observations.life_events
    )
    return replace(observations, intervals=tuple(intervals), life_events=tuple(life_events))


def _private_interval(interval: ThreadInterval) -> ThreadInterval:
    return replace(interval, waits_on=_PRIVATE_OBJECTS.get(type(interval.waits_on)))


def _private_life_event(event: LifeEvent) -> LifeEvent:
    if isinstance(event, ThreadRename):
        event = replace(event, command="")
    if isinstance(event, ThreadExit) or event.tid == event.pid:
        return event
    return replace(event, name=PRIVATE)


def _private_call(call: Exchange) -> Exchange:
    """Redact a call that another user's server made, because it may reveal code or client data."""
    endpoint = call.endpoint if call.endpoint.startswith(_LOCAL_ENDPOINTS) else PRIVATE_SERVER
    return _without_content(call, name="")._replace(endpoint=endpoint)


def _private_request(request: Exchange, own_calls: Sequence[Exchange]) -> Exchange:
    """Redact a request that another user's server handled, unless one of our calls caused it.

    If one did, the request gets that call's label. We already know that label, so a forged message
    ID reveals nothing.

    ``own_calls`` are the calls that non-private processes made with the request's message ID,
    sorted by end time.
    """
    index = bisect_right(own_calls, request.began, key=_ENDED)
    if index < len(own_calls) and own_calls[index].began < request.ended:
        return request._replace(label=own_calls[index].label)
    return _without_content(request, name=PRIVATE)


def _without_content(exchange: Exchange, name: str) -> Exchange:
    label = exchange.label._replace(name=name)
    return exchange._replace(label=label, status="", response_bytes=0, response_parts=1, messages=1)


def _private_frame(table: StackTable, frame_id: int) -> int:
    """Redact a V8 regex frame, whose symbol contains the regex's source text."""
    frame = table.frame(frame_id)
    if frame.symbol.startswith(_REGEX_NAMES):
        return table.intern(Frame(REGEX_PREFIX + PRIVATE, frame.object, frame.kind))
    return frame_id
