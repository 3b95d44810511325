"""The account of time: what the program's threads do with each second, and in which function.

Three sources are joined. The kernel counts how long a thread ran and how long it was ready for a
CPU. Many looks at its system calls say what it waited for in the rest of the time. The stacks of
perf and the runtimes only say where. An example, of a thread in 10 seconds:

    it ran 2 s; 3 of 4 looks found it waiting for a socket, 1 of 4 sleeping
    -> 2 s computes in `parse`, 6 s waits for an answer in `fetch`, 2 s sleeps in `retry`
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from math import inf

from kvtop.analysis.merge_stacks import Threads, merged_stacks, runtime_threads
from kvtop.analysis.wall_time.process_totals import Activity, ThreadSums, add_up
from kvtop.analysis.wall_time.slices import Slice, seconds_of, thread_count, totals
from kvtop.analysis.wall_time.stack_traits import StackSummary, summarize
from kvtop.analysis.wall_time.task_waits import divide_loop
from kvtop.analysis.wall_time.wait_state import State, hidden_wait, state_of
from kvtop.events import ON_CPU, TASKS, WALL_CLOCK, Role, WaitChannel, WaitState
from kvtop.profile.code_origin import CodeOrigin
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.inlined import with_inlined
from kvtop.profile.ring import GroupKey, Origin, SampleFilter
from kvtop.state.run_state import RunState


@dataclass(frozen=True, slots=True)
class Account:
    """``seconds`` are those of all threads by the clock; ``slices`` add up to them."""

    seconds: float = 0.0
    slices: tuple[Slice, ...] = ()

    @property
    def active(self) -> tuple[Slice, ...]:
        return tuple(one for one in self.slices if one.state is not State.REST)


_CLIENTS_ALWAYS_WAIT = 0.7
"""A smaller part of the time is known only roughly, by a few looks."""
_LOCKS = {WaitChannel.MUTEX, WaitChannel.FILE_LOCK, WaitChannel.TRANSACTION}
_CERTAIN_WAITS = _LOCKS | {WaitChannel.SYNC, WaitChannel.DISK, WaitChannel.PEER, WaitChannel.PIPE}
"""The kernel alone tells them: a stack that says something else was seen at another moment.
Only a mutex may be in any stack, as Python's GIL has one."""


class Accountant:
    """Makes accounts of a store again and again; remembers the summary of each stack."""

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._table = state.table
        self._version = self._table.generation, self._table.rename_count, state.sources.revision
        self._summaries: dict[int, StackSummary] = {}

    def account(
        self, processes: Iterable[Activity], start: float, end: float, native: bool = False
    ) -> Account:
        """Account for these processes, whose activity was added up from ``start`` to ``end``.

        With ``native`` waits are in C and in the kernel where perf recorded them there, instead of
        in functions of Python.
        """
        processes = tuple(processes)
        chosen = SampleFilter(start, end, pids=frozenset(one.pid for one in processes))
        known = {(one.pid, tid) for one in processes for tid in one.threads}
        # Where threads ran, by perf or else by the runtime. Weights are relative to their thread.
        ran = _by_thread(runtime_threads(self._state.runtime_samples, chosen, ON_CPU), known)
        ran |= _by_thread(
            merged_stacks(self._state.ring, self._state.runtime_samples, chosen).threads, known
        )
        waited = self._wait_stacks(chosen, known, native)
        slices: list[Slice] = []
        longest = max((one.seconds for one in processes), default=0.0)
        for process in processes:
            own = self._without_false_rest(process, self._found(process, ran, waited), chosen)
            # Of many threads together, only as many count as are not at rest.
            others = [one for one in own if not one.tid and one.state is not State.REST]
            alive = seconds_of(others) / process.seconds
            own = [one for one in own if one.tid or one.state is State.REST]
            own += [one._replace(alive=alive) for one in others]
            # Of processes that follow one another, only as many count as live at a time.
            lived = process.seconds / longest
            slices += own if lived == 1 else [one._replace(alive=lived * one.alive) for one in own]
        seconds = sum(thread.seconds for one in processes for thread in one.threads.values())
        return Account(seconds, tuple(slices))

    def _found(self, process: Activity, ran: Threads, waited: Threads) -> list[Slice]:
        found: list[Slice] = []
        # While a thread is not among the busiest, its time is that of "the others", thread 0.
        others = waited.setdefault((process.pid, 0), Counter())
        for tid, thread in process.threads.items():
            if tid and (absent := 1 - thread.seconds / process.seconds) > 0:
                stacks = waited.get((process.pid, tid), Counter()).items()
                others += Counter({stack: round(absent * weight) for stack, weight in stacks})
        for thread in process.threads.values():
            # A short-lived thread may have no samples: it does what the other short ones do.
            who = process.pid, thread.tid
            alike = who if thread.seconds >= process.seconds else (process.pid, 0)
            run_stacks = ran.get(who) or ran.get(alike) or Counter[int]()
            wait_stacks = waited.get(who) or waited.get(alike) or None
            found += self._running(process, thread, run_stacks)
            found += self._waiting(process, thread, run_stacks, wait_stacks)
        return found

    def _running(
        self, process: Activity, thread: ThreadSums, stacks: Mapping[int, int]
    ) -> Iterator[Slice]:
        who = process.pid, thread.tid, thread.seconds / process.seconds
        whole = sum(stacks.values())
        for stack, weight in stacks.items():
            if seconds := thread.ran * weight / whole:
                yield Slice(*who, State.COMPUTES, seconds, stack, self.summary(stack))
        if thread.ran and not whole:
            yield Slice(*who, State.COMPUTES, thread.ran)
        if thread.queued:
            yield Slice(*who, State.NO_CPU, min(thread.queued, thread.seconds))

    def _waiting(
        self,
        process: Activity,
        thread: ThreadSums,
        run_stacks: Mapping[int, int],
        wait_stacks: Mapping[int, int] | None,
    ) -> Iterator[Slice]:
        who = process.pid, thread.tid, thread.seconds / process.seconds
        seconds_left = thread.seconds - thread.ran - thread.queued
        looks = Counter(thread.doing)
        del looks[WaitChannel.RUNNING]
        if seconds_left <= 0:
            return
        if not looks:
            yield Slice(*who, State.REST, seconds_left, doing=WaitChannel.OTHER)
            return
        waits = {doing: seconds_left * n / looks.total() for doing, n in looks.items()}
        is_guess = wait_stacks is None
        if wait_stacks is None:
            # Who waits often is also seen running on its way into the wait.
            wait_stacks = {
                stack: weight
                for stack, weight in run_stacks.items()
                if not thread.doing.keys().isdisjoint(self.summary(stack).waits_for)
            }
        # Who waits for Python's lock waits for another thread that computes.
        others = sum(one.ran + one.queued for one in process.threads.values() if one is not thread)
        for doing, stack, seconds in divide_waits(
            waits, wait_stacks, lambda stack: self.summary(stack).waits_for
        ):
            summary = self.summary(stack)
            is_odd = doing not in summary.waits_for
            # An idle worker waits for no mutex but its runtime's, as while that collects garbage.
            is_runtimes = doing is WaitChannel.MUTEX and summary.awaits_work and not summary.has_gil
            if (is_odd and is_guess) or (is_runtimes and (is_odd or summary.is_python)):
                stack, summary = None, StackSummary()
            elif is_odd and summary.tells_its_wait:
                if summary.function and doing not in _CERTAIN_WAITS:
                    doing = summary.waits_for[0]
                elif doing in _CERTAIN_WAITS - {WaitChannel.MUTEX}:
                    fits = (one for one in wait_stacks if doing in self.summary(one).waits_for)
                    stack = max(fits, key=wait_stacks.__getitem__, default=stack)
                    summary = self.summary(stack)
            state = state_of(doing, summary, process, thread)
            if state is State.GIL and seconds > others:
                state = State.REST
            yield Slice(*who, state, seconds, stack, summary, doing)

    def _without_false_rest(
        self, process: Activity, found: list[Slice], chosen: SampleFilter
    ) -> list[Slice]:
        """The slices; the part of a thread's rest in which others wait for it gets its true state.

        A web server in epoll looks idle. If its clients wait for answers in 60 % of the time, then
        60 % of its rest is a wait for a database or a timer, unless other threads explain it.
        """
        known = [s for s in found if s.state not in (State.COMPUTES, State.NO_CPU, State.REST)]
        own_waits = totals((s for s in known if not s.summary.in_event_loop), lambda s: s.tid)
        ran = process.ran * process.seconds if process.clients_wait < _CLIENTS_ALWAYS_WAIT else 0.0
        told = seconds_of(known) + ran
        is_explained = process.serves and 2 * told >= process.clients_wait * process.seconds > 0
        in_loop, others = list[Slice](), list[Slice]()
        for one in found:
            thread = process.threads[one.tid]
            # A thread with waits of its own has one request at a time: between them it rests.
            if one.state is not State.REST or own_waits.get(one.tid, 0) > 0.1 * thread.seconds:
                others.append(one)
                continue
            state, part = hidden_wait(one.doing, one.summary, process, thread)
            seconds = 0.0 if is_explained else part * one.seconds
            waits = one._replace(state=state, seconds=seconds)
            if state is State.CHILD and one.summary.owner is CodeOrigin.LIBRARY:
                # A library's loop has no part in what its processes do.
                waits = waits._replace(stack=None, summary=StackSummary())
            both = [s for s in (waits, one._replace(seconds=one.seconds - seconds)) if s.seconds]
            (in_loop if one.doing is WaitChannel.EVENTS else others).extend(both)
        return others + (self._by_task(in_loop, process, chosen) if in_loop else [])

    def _by_task(
        self, in_loop: list[Slice], process: Activity, chosen: SampleFilter
    ) -> list[Slice]:
        """The time of a process's idle event loop, divided among its tasks where they are known."""
        chosen = replace(chosen, pids=frozenset((process.pid,)), events=frozenset((TASKS,)))
        stacks = self._state.runtime_samples.stack_counts(chosen).items()
        looks = len(set(self._state.runtime_samples.times(chosen))) if stacks else 0
        # The threads of Go take turns: to the reader it is a single one.
        loop = max(in_loop, key=lambda one: process.threads[one.tid].ran)._replace(alive=1.0)
        tasks = [
            loop._replace(stack=stack, summary=summary, tasks=count / looks)
            for stack, count in stacks
            if (summary := self.summary(stack)).owner >= CodeOrigin.ENTRY_POINT
        ]
        idle = seconds_of(in_loop)
        seconds = min(idle, process.seconds)  # There may be more loops, which have no tasks.
        hidden = totals((one for one in in_loop if one.state is not State.REST), lambda s: s.state)
        state, part = next(iter(hidden), State.TASK), min(1.0, sum(hidden.values()) / seconds)
        if not tasks or not (found := divide_loop(tasks, process, seconds, state, part)):
            return in_loop
        left = 1 - seconds_of(found) / idle
        return found + [s._replace(state=State.REST, seconds=left * s.seconds) for s in in_loop]

    # ---- stacks -----------------------------------------------------------------------------

    def summary(self, stack: int | None) -> StackSummary:
        if stack is None:
            return StackSummary()
        version = self._table.generation, self._table.rename_count, self._state.sources.revision
        if version != self._version:
            self._version = version
            self._summaries.clear()
        if stack not in self._summaries:
            self._summaries[stack] = summarize(self._table, stack, self._source_line)
        return self._summaries[stack]

    def _source_line(self, frame: Frame) -> str | None:
        """The line that a frame was in, as it was recorded; None where it cannot be read."""
        return self._state.sources.line(frame.file, frame.line, frame.symbol)

    def _wait_stacks(
        self, chosen: SampleFilter, known: Collection[tuple[int, int]], native: bool
    ) -> Threads:
        """The stacks in which threads were off the CPU, with weights of any unit."""
        # perf records waits from time to time: also older ones say where such a thread waits.
        waits = replace(chosen, start=None, events=frozenset((WaitState.BLOCKED,)))
        waited = with_inlined(
            self._table, self._state.waits.ring.stack_counts_by_origin(waits, "period")
        )
        found = _by_thread(waited, known)
        ran = _by_thread(runtime_threads(self._state.runtime_samples, chosen, ON_CPU), known)
        wall_clock = _by_thread(
            runtime_threads(self._state.runtime_samples, chosen, WALL_CLOCK), known
        )
        for who, counts in wall_clock.items():
            if not native or who not in found:
                # Wall-clock samples include the time on a CPU.
                found[who] = (counts - ran.get(who, Counter())) or counts
        return found

    def within(self, function: Frame, slices: Collection[Slice]) -> list[Slice]:
        """Those in which the function is on the stack, whatever line it is in."""
        table = self._table
        paths = {one.stack: table.frames(one.stack) for one in slices if one.stack is not None}
        frames = {frame for path in paths.values() for frame in path}
        # To compare the names first is fast: `function` makes a new frame.
        named = [frame for frame in frames if table.frame(frame).symbol == function.symbol]
        same = {frame for frame in named if table.frame(frame).function == function}
        found = {stack for stack, path in paths.items() if not same.isdisjoint(path)}
        return [one for one in slices if one.stack in found]

    def seconds_in(self, function: Frame, chosen: SampleFilter) -> dict[State, float]:
        """What threads do in a function and in those that it calls, the most first."""
        found = self.within(function, self._of(chosen, native=False)[1].slices)
        return totals(found, lambda one: one.state)

    def folds(
        self,
        chosen: SampleFilter,
        key: GroupKey | None,
        waits_only: bool,
        with_rest: bool,
        native: bool = False,
    ) -> dict[str, dict[int, int]]:
        """Nanoseconds by group ('' without a ``key``) and stack, of all time or of waits alone."""
        processes, account = self._of(chosen, native)
        names = self._group_names(processes, key) if key is not None else {}
        folds = defaultdict[str, dict[int, int]](dict)
        for one in account.slices if with_rest else account.active:
            if waits_only and one.state is State.COMPUTES:
                continue
            stack = one.stack
            if stack is None:
                frame = Frame(f"[{one.state}]", "", FrameKind.UNKNOWN)
                stack = self._table.stack_id([self._table.intern(frame)])
            counts = folds[names.get((one.pid, one.tid), "")]
            counts[stack] = counts.get(stack, 0) + round(1e9 * one.seconds)
        return dict(sorted(folds.items()))

    def _of(self, chosen: SampleFilter, native: bool) -> tuple[list[Activity], Account]:
        start, end = chosen.start or -inf, chosen.end or inf
        processes = [
            process
            for intervals in self._state.activity.processes.values()
            if chosen.labels is None or intervals[-1].label in chosen.labels
            if (process := add_up(intervals, start, end)) is not None
        ]
        return processes, self.account(processes, start, end, native)

    def _group_names(
        self, processes: Iterable[Activity], key: GroupKey
    ) -> dict[tuple[int, int], str]:
        """The group of each thread; many threads whose names differ by a number are one group."""
        roles = {label: target.role for label, target in self._state.targets.items()}
        origins = {
            (one.pid, tid): Origin(
                one.pid, tid, thread.name, "", one.label, roles.get(one.label, Role.OTHER)
            )
            for one in processes
            for tid, thread in one.threads.items()
        }
        names = {who: origin.group(key) for who, origin in origins.items()}
        if key is GroupKey.THREAD:
            alike = {who: re.sub(r"\d+", "N", origin.comm) for who, origin in origins.items()}
            counts = Counter(alike.values())
            names |= {
                who: f"{name} × {counts[name]}" for who, name in alike.items() if counts[name] > 16
            }
        return names


def _by_thread(
    folds: Mapping[Origin, dict[int, int]] | Threads, known: Collection[tuple[int, int]]
) -> Threads:
    """All but the ``known`` threads are put together as thread 0 of their process."""
    found: Threads = {}
    for (pid, tid, *_), counts in folds.items():
        found.setdefault((pid, tid if (pid, tid) in known else 0), Counter()).update(counts)
    return found


def divide_waits(
    waits: Mapping[WaitChannel, float],
    stacks: Mapping[int, int],
    possible: Callable[[int], tuple[WaitChannel, ...]],
) -> Iterator[tuple[WaitChannel, int | None, float]]:
    """Divide the seconds of each kind of wait among the stacks of a thread, by their weights.

    Waits and stacks are seen by different tools at different moments. So each stack first gets the
    waits that are ``possible`` in it; what is left of both is joined in proportion.
    """
    whole = sum(stacks.values())
    if not whole:
        yield from ((doing, None, seconds) for doing, seconds in waits.items())
        return
    seconds_left, unfilled = dict(waits), dict[int, float]()
    for stack, weight in stacks.items():
        unfilled[stack] = sum(waits.values()) * weight / whole
        for doing in possible(stack):
            seconds = min(unfilled[stack], seconds_left.get(doing, 0.0))
            if seconds > 0:
                yield doing, stack, seconds
                seconds_left[doing] -= seconds
                unfilled[stack] -= seconds
    rest = sum(seconds_left.values())
    for stack, room in unfilled.items():
        for doing, seconds in seconds_left.items():
            if room > 0 and seconds > 0:
                yield doing, stack, room * seconds / rest


@dataclass(frozen=True, slots=True)
class AccountEntry:
    """What threads do in one function of the program; ``share`` is of all active time (0..1).

    The function has the line that most of the time goes to. Without one, ``other`` says what runs.
    """

    function: Frame | None
    other: str
    state: State
    threads: int
    seconds: float
    share: float


NO_NAME = "code without a name"


def entries(slices: Collection[Slice]) -> list[AccountEntry]:
    groups = defaultdict[tuple[Frame | None, str, State], list[Slice]](list)
    for one in slices:
        function = one.summary.function
        other = _without_function(one) if function is None else ""
        groups[function and function.function, other, one.state].append(one)
    whole = seconds_of(slices) or 1.0
    found = []
    for (_, other, state), group in groups.items():
        seconds, count = seconds_of(group), thread_count(group)
        function = next(iter(totals(group, lambda one: one.summary.function)))
        found.append(AccountEntry(function, other, state, count, seconds, seconds / whole))
    return sorted(found, key=lambda entry: -entry.seconds)


def _without_function(one: Slice) -> str:
    if one.stack is None and one.state is not State.COMPUTES:
        return ""  # No stack was recorded.
    if one.summary.in_event_loop:
        return "the event loop"
    return "the interpreter" if one.summary.owner is CodeOrigin.RUNTIME else NO_NAME
