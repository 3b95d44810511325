"""The sentences about an account: what a function does, for how much of the time, and why.

``checkout (shop.py:12): 3 threads wait 40 % of the time for an answer from 10.0.0.5:443 in
requests.post; the name server answers late`` says in this order: the function, the state of its
threads, whose answer it is, what libraries do there, and the reason.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple

from kvtop.analysis.app_frames import OwnStacks, ProgramFunction, main_suspect
from kvtop.analysis.findings import reasons
from kvtop.analysis.findings.finding import Finding, named, percent
from kvtop.analysis.findings.reasons import Processes, Reason, few_connections, reason_for
from kvtop.analysis.wall_time.breakdown import Accountant, entries
from kvtop.analysis.wall_time.process_totals import commonest
from kvtop.analysis.wall_time.slices import (
    Slice,
    main_state,
    microseconds,
    mostly,
    seconds_of,
    thread_count,
    totals,
)
from kvtop.analysis.wall_time.stack_traits import StackSummary
from kvtop.analysis.wall_time.wait_state import State
from kvtop.profile.frames import Frame
from kvtop.profile.owners import Owner, owner
from kvtop.util.immutable import immutable

BLOCKING = frozenset((State.SLEEP, State.ANSWER, State.DISK, State.CHILD, State.OUTPUT))
_HAND_OVER = "hand the call to a thread or process, or use its asynchronous form"
_LOCKS = State.LOCK, State.CONNECTION, State.GIL
_KIND_AND_REMEDY = {
    State.COMPUTES: ("cpu", ""),
    State.LOCK: ("lock", "hold it shorter, or give each thread data of its own"),
    State.CONNECTION: ("lock", "give connections back before other work, or use a larger pool"),
    State.GIL: ("gil", "compute in processes instead of threads"),
    State.FILE_LOCK: ("lock", ""),
    State.TRANSACTION: ("transaction", ""),
    State.DISK: ("disk", "write more at a time, cache what is read often, or use a faster disk"),
    State.ANSWER: ("network", "ask for several things at once, or see why the other side is slow"),
    State.CHILD: ("child", "do something else meanwhile, or make that process faster"),
    State.OUTPUT: ("output", "find out why its reader is slow, or write less"),
    State.QUEUE: ("output", "make what empties the queue faster, or let several empty it"),
    State.SLEEP: ("sleep", "wait for the event itself, or for a shorter time"),
    State.TASK: ("sleep", "see what each request waits for: a pause, a lock, or a late task"),
    State.CLIENT: ("queue", "serve each client in a thread of its own, or end idle connections"),
}


class Part(NamedTuple):
    """What threads do in a function of the program and in those that it calls."""

    function: ProgramFunction
    slices: tuple[Slice, ...]
    share: float
    """Of all active time, 0..1."""
    state: State
    """In which most of it is."""


@immutable
class Sentences:
    accountant: Accountant
    processes: Processes
    stacks: OwnStacks
    active: Sequence[Slice]
    slices: Sequence[Slice]

    def of_function(self, part: Part, explained: bool, is_problem: bool = True) -> Finding:
        """``explained``: with the reason, where counts tell one. Only a problem blocks a loop."""
        state, who = part.state, named(part.function)
        doing = [one for one in part.slices if one.state is state]
        share = self.processes.part_of_threads(doing)
        stack = next(iter(totals(doing, lambda one: (one.stack, one.summary))))[1]
        of, pids = self.processes, {one.pid for one in doing}
        if state is State.ANSWER:  # Other processes may ask other servers.
            of = replace(of, each=tuple(one for one in of.each if one.pid in pids))
        reason = reason_for(of, state) if explained else None
        if explained and mostly(doing, lambda one: one.summary.connects):
            is_often = state is State.COMPUTES or of.rate(lambda one: one.connected) >= 0.5
            reason = reason or (reasons.RECONNECTS if is_often else None)
        does = self._does(state, doing)
        if state is State.COMPUTES:
            if explained:
                reason = reason or self._one_worker(part) or self._interpreter_lock()
            whole = sum(one.seconds for one in self.active if one.state is state)
            part_of = percent(seconds_of(doing) / whole)
            text = f"{who} takes {part_of} of the CPU time"
        elif is_problem and state in BLOCKING and stack.in_event_loop:
            text = f"the event loop is blocked in {who}: {percent(share)} of the time it {does}"
            reason = Reason("event-loop", reason.text if reason else "", _HAND_OVER)
        else:  # "waits 40 % of the time for the disk", or "3 threads wait ..."
            verb, _, what = does.partition(" ")
            are_tasks, count, time = any(one.tasks for one in doing), thread_count(doing), "time"
            if are_tasks and is_problem:  # As in its bar: the loop's idle time is not theirs.
                share = seconds_of(doing) / seconds_of(self.active)
                time = "active time"
            they = ("tasks" if stack.is_python else "goroutines") if are_tasks else "threads"
            many = f"{who}: {count} {they} {verb.removesuffix('s')}"
            text = f"{many if count > 1 else f'{who} {verb}'} {percent(share)} of the {time}"
            text += f" {what}" if what else ""
            if explained and state in BLOCKING and share > 0.8 and not are_tasks:
                reason = reason or self._busy_workers(count, stack)
            reason = reason or (few_connections(self.processes, state) if explained else None)
        # States and stacks are read by turns: some stacks are from just before or after the wait.
        clear = [s for s in doing if s.summary.tells_its_wait or s.summary.is_client or s.tasks]
        told = doing if state is State.COMPUTES else clear or doing
        # The call in a line that prints is not what waits: ``print(json.dumps(row))``.
        is_print = state is State.OUTPUT and not stack.in_library
        calls = "" if is_print else self.calls(part.function.frame, told)
        if state is State.SLEEP and not stack.in_event_loop:
            reason = reasons.busy_database(calls) or reason
        package = mostly(doing, lambda one: one.summary.package) if state is State.COMPUTES else ""
        text += calls + (f", for the package {package}" if package else "") + self._holder(part)
        return _finding(text, part.share, state, reason, part.function)

    def _busy_workers(self, count: int, stack: StackSummary) -> Reason | None:
        """Of ``count`` threads that are never free, if more work waits for them."""
        of = self.processes
        handed_over = [one for one in self.slices if one.summary.awaits_thread]
        clients = of.rate(lambda one: one.clients * one.interval)
        wanted = max(clients, sum(s.tasks or s.seconds / of.seconds for s in handed_over))
        text = "its only worker does one thing at a time"
        text = f"all {count} workers of its pool are busy" if count > 1 else text
        looks, queued = of.total(lambda one: one.queue_looks), of.total(lambda one: one.queue_full)
        more_waits = queued >= 0.8 * looks if looks else stack.in_worker
        if wanted >= max(count + 2, 1.5 * count):
            text += f", while {wanted - count:.0f} more requests wait for a free thread"
        elif not more_waits or count < len(of.each) - 1:  # One process hands out the jobs.
            return None
        return Reason("", text, "use more workers, or make what they wait for faster")

    def of_program(self, unseen: Sequence[Slice]) -> Finding:
        """Of time without a function that stands out: idle event loops, code without names."""
        state = main_state(unseen)
        doing = [one for one in unseen if one.state is state]
        share = seconds_of(doing) / seconds_of(self.active)
        reason = reason_for(self.processes, state) or few_connections(self.processes, state)
        if state is State.COMPUTES and not mostly(doing, lambda one: bool(one.summary.function)):
            place, why = reasons.nameless(self.processes)
            reason = reason or Reason("cpu", why, why)
            text = f"{place or entries(doing)[0].other} takes {percent(share)} of the CPU time"
            most = mostly(doing, lambda one: "".join(one.summary.calls))
            text += f" in {most}" if most and most != place else ""
            return _finding(text, share, state, reason, None)
        pids, each = {one.pid for one in doing}, self.processes.each
        labels = {one.label for one in each if one.pid in pids}
        names = labels if len(labels) == 1 else {label.partition("(")[0] for label in labels}
        subject = names.pop() if len(names) == 1 and len(pids) < len(each) else "the program"
        if who := self._who_asks() if state is State.ANSWER else None:
            subject = named(who)
        active = sum(one.seconds for one in self.active if one.pid in pids)
        part = percent(seconds_of(doing) / active)
        text = f"{subject} {self._does(state, doing)} {part} of its active time"
        return _finding(text, share, state, reason, who)

    def _does(self, state: State, doing: Iterable[Slice]) -> str:
        """``waits for an answer from 10.0.0.5:5432``"""
        pids = {one.pid for one in doing}
        told = [one for one in self.processes.intervals if one.pid in pids]
        if state is State.ANSWER and (peer := commonest(one.peer or one.upstream for one in told)):
            return f"{state} from {peer}"
        holder = commonest(one.lock_holder for one in told) if state is State.FILE_LOCK else ""
        return f"{state} held by {holder}" if holder else str(state)

    def calls(self, function: Frame, doing: Collection[Slice]) -> str:
        """`` in requests.Session.post … urllib3.Retry.sleep``: the outermost and the innermost
        function of a library in which most of the time goes by."""
        seconds, depths = defaultdict[str, float](float), dict[str, int]()
        for one in doing:
            for depth, call in enumerate(one.summary.calls):
                seconds[call] += one.seconds
                depths[call] = max(depth, depths.get(call, 0))
        half = seconds_of(doing) / 2
        most = sorted((call for call in seconds if seconds[call] > half), key=depths.__getitem__)
        if most:
            return f" in {' … '.join(dict.fromkeys((most[0], most[-1])))}"
        innermost = mostly(doing, lambda one: one.summary.function)
        if innermost and owner(innermost) is Owner.LIBRARY and innermost.function != function:
            return f" in {innermost.symbol}"  # The function is a library's itself.
        first = totals(doing, lambda one: "".join(one.summary.calls[:1]))
        two = [call for call in [*first][:2] if call]
        return f" in {' and '.join(sorted(two))}" if sum(first[call] for call in two) > half else ""

    def _holder(self, part: Part) -> str:
        """What the thread does that has the lock for which others wait, or empties their queue."""
        if part.state is State.QUEUE:
            return self._meanwhile(0.0, part.function)
        if part.state not in _LOCKS:
            return ""
        inside = self.active
        if part.state is State.LOCK:
            # Who sleeps with a lock counts as at rest, though others wait for it.
            inside = self.accountant.within(part.function.frame, self.slices)
        idle = *_LOCKS, State.REST
        others = [one for one in inside if one.state not in idle or one.summary.sleeps]
        waiting = [one for one in part.slices if one.state is part.state]
        longest = max(totals(waiting, lambda one: one.tid).values())
        computes = sum(one.seconds for one in others if one.state is State.COMPUTES)
        if computes < 0.3 * longest or any(one.tasks for one in others):
            # All compute a little on their way to the lock; a loop does so for all of its tasks.
            others = [one for one in others if one.state is not State.COMPUTES]
        at_a_time = seconds_of(others) / self.processes.seconds
        if not others or (part.state is State.LOCK and at_a_time > 1.2):
            # Tasks share the time of their thread.
            return self._meanwhile(longest / max(1.0, sum(s.tasks for s in waiting)), part.function)
        state = main_state(others)
        doing = [one for one in others if one.state is state]
        stack = max(doing, key=lambda one: one.seconds).summary
        where = stack.calls[-1:]
        if (own := stack.function) and (not where or own.function != part.function.frame):
            where = (named(ProgramFunction(own, own.file, own.line)),)
        does = self._does(State.SLEEP if state is State.REST else state, doing)
        return f", held by one that {does}" + "".join(f" in {one}" for one in where)

    def _meanwhile(self, seconds: float, without: ProgramFunction) -> str:
        """What another function does for about as long as a thread waits for a lock."""
        works = [one for one in self.active if one.state not in _LOCKS]
        for function in self.stacks.functions(microseconds(works), without)[:1]:
            doing = self.accountant.within(function.frame, works)
            if seconds_of(doing) > 0.7 * seconds:
                return f", while {named(function)} {self._does(main_state(doing), doing)}"
        return ""

    def _one_worker(self, part: Part) -> Reason | None:
        """Of several processes that do the same, or wait for it, one has nearly all of the work."""
        seconds = totals(part.slices, lambda one: one.pid).values()
        share = max(seconds) / sum(seconds)
        same = {one.frame for one in self.stacks.functions(microseconds(part.slices))}
        pids = {s.pid for s in self.slices if (own := s.summary.function) and own.function in same}
        if len(pids) < 2 or share < 0.8:
            return None
        text = f"one of {len(pids)} processes does {percent(share)} of it"
        return Reason("cpu", text, "share the work out by what is free, not by what it is about")

    def _interpreter_lock(self) -> Reason | None:
        waits = [one for one in self.active if one.state is State.GIL]
        count, share = thread_count(waits), self.processes.part_of_threads(waits)
        if count < 2 or share < 0.1:
            return None
        text = f"{count} threads wait {percent(share)} of their time for Python's GIL"
        return Reason("gil", text, _KIND_AND_REMEDY[State.GIL][1])

    def _who_asks(self) -> ProgramFunction | None:
        """The function that asks others for the tasks of an event loop, by its CPU time."""
        asks = (one for one in self.active if one.summary.is_client)
        found = main_suspect(self.stacks.functions(microseconds(asks)))
        return None if found is None or owner(found.frame) < Owner.PROGRAM else found


def _finding(
    text: str, share: float, state: State, reason: Reason | None, who: ProgramFunction | None
) -> Finding:
    kind, remedy = _KIND_AND_REMEDY[state]
    if reason is not None:
        kind, remedy = reason.kind or kind, reason.remedy or remedy
        text += f"; {reason.text}" if reason.text else ""
    proof = "flamegraph" if state is State.COMPUTES else "wall_clock"
    return Finding(kind, text, share, proof, remedy, who)
