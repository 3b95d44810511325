"""Keeps out of a run what the targets' owner could not have read.

Root may hand a recording to that owner. It holds the processes that root has selected, and the
children that root or the owner could inspect. Two kinds of process get into a run although nobody
has asked for them:

- A server that a target calls. Unless it has the targets' owner, `Privacy` keeps only its name and
  PID, times, counters and thread states, and the names and locations of its functions.
- A descendant that belongs to another user, or to which an ordinary user has given more privileges,
  as with sudo. `ForeignProcesses` keeps only its name and PID, times and thread states.

Secrets are a separate matter: see `kvtop.model.text_filter`.
"""

from __future__ import annotations

import threading
import time
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from contextlib import contextmanager
from math import inf
from operator import attrgetter

from msgspec import Struct
from msgspec.structs import replace

from kvtop.linux.listeners import ListeningSocket
from kvtop.linux.process_owner import ROOT, Owner, Privileges, owner_of, privileges_of, user_of
from kvtop.linux.procfs import process_exists, process_of, read_stat
from kvtop.model.events import (
    UNIX_SOCKET,
    CrashStack,
    Event,
    LateFrames,
    LifeEvent,
    OnFile,
    OnFutex,
    OnSocket,
    OnTimer,
    OutboundActivity,
    ProcessActivity,
    RuntimeSampleBatch,
    SampleBatch,
    StackSample,
    ThreadExit,
    ThreadInterval,
    ThreadObservations,
    ThreadRename,
    ThreadStart,
    WaitBatch,
    WaitObject,
)
from kvtop.model.events.trace import TraceReading
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.languages.javascript import REGEX_PREFIX
from kvtop.model.profile.runtime_frames import COLLECTOR_THREADS
from kvtop.model.profile.stacks import StackTable
from kvtop.targets.attach import user_name
from kvtop.util.bounded_dict import BoundedDict
from kvtop.util.scheduler import Job
lazy from kvtop.collectors.requests.records import Exchange
lazy from kvtop.targets.services import users_of_services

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
_MAX_REMEMBERED = 8192
"""How many descendants to remember. Samples and events still arrive for a few seconds after a
process exits, when it can no longer be looked up. The tracer reports bursts of 4,000 forks.
"""
_MAX_ANCESTORS = 64
_OWNER_SEARCH_SECONDS = 0.5, 5.0
"""The shortest and longest pause, in seconds, between throttled searches for the service's owner.
An excluded user's processes trigger these searches, so without throttling that user could keep
kvtop busy.
"""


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


class _Descendant(Struct):
    """What was last known about a process. /proc forgets it when the process exits."""

    parent: int = 0
    """The process that has started it, even if it has been adopted since. 0 if unknown."""
    uids: frozenset[int] = frozenset()
    """Empty if it was never seen."""
    has_been_elevated: bool = False
    """Whether it has ever gained privileges. A later program could still hold what it has read."""
    may_be_elevated: bool = False
    """Whether perf has seen it gain privileges, and it has exited before /proc could tell."""
    started: float | None = None
    read_at: float = -inf


class ForeignProcesses:
    """The descendants of the selected processes whose data must be left out.

    The selected processes have one owner apart from root. A descendant is foreign if

    - it runs as another ordinary user, as a cron job does;
    - an ordinary user has started it with more privileges, as passwd or sudo;
    - it runs as root below an ordinary user's process, as the command of sudo does; or
    - the owner is an ordinary user, and it is root's child and has exited before its user was seen.

    Any thread may use this object.
    """

    def __init__(
        self,
        selected: Iterable[int],
        warn: Callable[[str], None],
        sockets: frozenset[ListeningSocket] = frozenset(),
        is_command: bool = False,
    ) -> None:
        """Track the descendants of the ``selected`` PIDs.

        ``warn`` is called when some kind of process is first excluded, or later included.
        ``sockets`` are the listening sockets by which the service was selected.

        The owner of a root server is the user of its workers. With ``is_command``, the owner is the
        first user that root's command switches to, as runuser does.
        """
        self._sockets = sockets
        self._warn = warn
        self._is_command = is_command
        self._lock = threading.RLock()
        self._selected: set[int] = set()
        self._has_selected_root = self._has_selected_elevated = False
        self._own_users = {ROOT}
        self._left_out_users: set[int] = set()
        self._has_left_out_unseen = False
        self._search_job = Job(*_OWNER_SEARCH_SECONDS)
        self._known = BoundedDict[int, _Descendant](_MAX_REMEMBERED)
        self._pid_of_thread = BoundedDict[int, int](_MAX_REMEMBERED)
        self._foreign_tickets = BoundedDict[int, None](_MAX_REMEMBERED)
        self._ask_kernel: Callable[[int], Privileges | None] | None = None
        self.select(selected)

    def select(self, pids: Iterable[int]) -> None:
        """Add processes that the user has asked for, such as new matches of a name."""
        with self._lock:
            for pid in pids:
                if (privileges := privileges_of(pid)) is not None:
                    self._selected.add(pid)
                    self._own_users |= privileges.uids | {user_of(pid) or ROOT}
                    self._has_selected_root |= ROOT in privileges.uids
                    self._has_selected_elevated |= privileges.is_elevated

    @contextmanager
    def asking_kernel(self, ask: Callable[[int], Privileges | None]) -> Iterator[None]:
        """During the block, also judge each process by what BPF has stored about it.

        BPF knows of an exec or an exit at once, so no source can report a process's data earlier.
        """
        self._ask_kernel = ask
        try:
            yield
        finally:
            with self._lock:
                self._ask_kernel = None

    def note_user(self, pid: int, user: int) -> None:
        """Remember the real user that the kernel has reported for a process."""
        with self._lock:
            process = self._known.use(pid, _Descendant)
            process.uids, process.read_at = frozenset((user,)), -inf

    def __contains__(self, pid: object) -> bool:
        """Return whether a process, running or recently exited, must be left out."""
        if not isinstance(pid, int):
            return False
        with self._lock:
            process = self._look_up(pid)
            if self._has_gained_privileges(pid, process):
                self._warn_once(ROOT, "Processes that gain privileges, as under sudo,", pid)
                return True
            if pid in self._selected:
                return False
            users = self._users_of(process)
            if not process.uids and ROOT in users and self._own_users != {ROOT}:
                self._warn_of_unseen_children()
                return True
            return any(self._is_other_user(user, pid, process) for user in users - self._own_users)

    def filtered(self, event: Event, table: StackTable) -> Event | None:
        """Return an event without the data of foreign processes, or None if nothing is left."""
        match event:
            case CrashStack() if event.pid in self:
                return None
            case SampleBatch() | RuntimeSampleBatch() | WaitBatch():
                return replace(event, samples=self._own_samples(event.samples, table))
            case LateFrames():
                own = (late for late in event.frames if late.ticket not in self._foreign_tickets)
                return replace(event, frames=tuple(own))
            case ThreadObservations():
                self._note_life_events(event.life_events)
                foreign = self._among(each.pid for each in (*event.intervals, *event.life_events))
                return _with_private_threads(event, foreign) if foreign else event
            case TraceReading():
                rows = (row for row in event.rows if getattr(row, "pid", None) not in self)
                return replace(event, rows=tuple(rows))
        return event

    def _among(self, pids: Iterable[int]) -> set[int]:
        return set(filter(self.__contains__, dict.fromkeys(pids)))

    def _own_samples(
        self, samples: Sequence[StackSample], table: StackTable
    ) -> tuple[StackSample, ...]:
        foreign = self._among(sample.pid for sample in samples)
        for stack in {sample.stack for sample in samples if sample.pid in foreign}:
            tickets = (table.frame(frame).ticket for frame in table.frames(stack))
            self._foreign_tickets.update(dict.fromkeys(filter(None, tickets)))
        return tuple(sample for sample in samples if sample.pid not in foreign)

    def _note_life_events(self, events: Iterable[LifeEvent]) -> None:
        with self._lock:
            for event in events:
                if event.tid != event.pid:
                    self._pid_of_thread[event.tid] = event.pid
                    continue
                self._pid_of_thread.pop(event.tid, None)
                process = self._known.use(event.pid, _Descendant)
                process.read_at = -inf
                if isinstance(event, ThreadStart) and (creator := event.creator):
                    process.parent = self._pid_of_thread.get(creator) or process_of(creator)
                elif isinstance(event, ThreadRename):
                    process.may_be_elevated |= event.gains_privileges

    def _look_up(self, pid: int, is_ancestor: bool = False) -> _Descendant:
        process, now = self._known.use(pid, _Descendant), time.monotonic()
        in_kernel = self._ask_kernel(pid) if self._ask_kernel is not None and pid > 0 else None
        if in_kernel is not None and in_kernel.is_elevated and not self._has_selected_elevated:
            process.has_been_elevated = True
        # Root can switch to another user at any time. Others need an exec, which is announced.
        may_be_cached = is_ancestor or ROOT not in process.uids
        if may_be_cached and now - process.read_at < RECHECK_SECONDS:
            return process
        process.read_at = now
        if (privileges := privileges_of(pid)) is None or (stat := read_stat(pid)) is None:
            process.uids = process.uids if in_kernel is None else in_kernel.uids
            return process
        if process.started not in (None, stat.started):  # The PID has been reused.
            process = self._known[pid] = _Descendant(read_at=now)
            self._selected.discard(pid)
        process.uids, process.started = privileges.uids, stat.started
        process.parent = process.parent or stat.parent
        process.has_been_elevated |= privileges.is_elevated and not self._has_selected_elevated
        process.may_be_elevated &= stat.has_begun_exit  # /proc has the answer until then.
        return process

    def _lineage(self, pid: int) -> list[_Descendant]:
        """Return a process and its ancestors up to a selected one, or [] if that is unknown."""
        lineage: list[_Descendant] = []
        while pid and len(lineage) < _MAX_ANCESTORS:
            lineage.append(self._look_up(pid, is_ancestor=True))
            if pid in self._selected:
                return lineage
            pid = lineage[-1].parent
        return []

    def _has_gained_privileges(self, pid: int, process: _Descendant) -> bool:
        if process.has_been_elevated:
            return True
        if process.uids and ROOT not in process.uids and not process.may_be_elevated:
            return False
        if not (lineage := self._lineage(pid)):
            return ROOT in process.uids and not self._has_selected_root
        if any(each.has_been_elevated for each in lineage):
            return True
        is_below_user = any(each.uids and ROOT not in each.uids for each in lineage)
        return is_below_user and (
            ROOT in process.uids or any(each.may_be_elevated for each in lineage)
        )

    def _users_of(self, process: _Descendant) -> frozenset[int]:
        """Return a process's user IDs. One that was never seen is taken to have its parent's."""
        for _ in range(_MAX_ANCESTORS):
            if process.uids or not process.parent:
                break
            process = self._look_up(process.parent, is_ancestor=True)
        return process.uids

    def _is_other_user(self, user: int, pid: int, process: _Descendant) -> bool:
        if self._is_command:
            if ROOT in self._users_of(process):
                return False  # It only acts for that user, as sudo does at its start.
            commands = [self._look_up(each).uids for each in list(self._selected)]
            if self._own_users == {ROOT} or {user} in commands:
                self._own_users.add(user)
        elif user in self._left_out_users or not process_exists(pid):
            self._search_job.run_if_due(self._find_owner)
        else:
            self._find_owner()
        if user in self._own_users:
            return False
        subject = f"Child processes of user {user_name(user)} are another service, and"
        self._warn_once(user, subject, pid)
        return True

    def _warn_once(self, user: int, subject: str, pid: int) -> None:
        if user not in self._left_out_users and process_exists(pid):
            self._left_out_users.add(user)
            self._warn(f"{subject} are left out: attach to PID {pid} to see it.")

    def _warn_of_unseen_children(self) -> None:
        if not self._has_left_out_unseen:
            self._has_left_out_unseen = True
            self._warn("Children of root that exited before kvtop saw their user are left out.")

    def _find_owner(self) -> None:
        # A master may start its first worker, or give up root, only after kvtop has attached.
        if self._own_users != {ROOT}:
            return
        if len(users := users_of_services(list(self._selected), self._sockets)) != 1:
            return
        (user,) = users
        self._own_users.add(user)
        if user in self._left_out_users:
            self._warn(f"Processes of user {user_name(user)} were left out until one was a worker.")


def _with_private_threads(observations: ThreadObservations, pids: Set[int]) -> ThreadObservations:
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
