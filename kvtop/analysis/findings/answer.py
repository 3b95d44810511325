"""The answer: where the program's time goes, and whether that is a problem.

The account of time is divided by the program's functions, and what takes most thread-time comes
first. It is a problem only where somebody waits: clients for their answers, or whoever started a
program that works all the time for its end. Else it is a fact, which accuses nobody.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import cached_property
from statistics import fmean

from kvtop.analysis.app_frames import OwnStacks, ProgramFunction, main_suspect
from kvtop.analysis.findings.finding import FACT, Finding, named, percent
from kvtop.analysis.findings.reasons import Processes, reason_for
from kvtop.analysis.findings.sentences import BLOCKING, Part, Sentences
from kvtop.analysis.wall_time.breakdown import Account, Accountant
from kvtop.analysis.wall_time.slices import (
    Slice,
    main_state,
    microseconds,
    mostly,
    seconds_of,
    totals,
)
from kvtop.analysis.wall_time.wait_state import MIN_BUSY, State
from kvtop.events import Doing, FunctionPlace
from kvtop.profile.frames import Frame
from kvtop.profile.owners import Owner, owner
from kvtop.util.formatting import duration

MIN_SHARE_OF_CAUSE = 0.02
"""What takes less of a single thread's time explains no wait."""
MOSTLY_IDLE = 0.15
MAX_CPU_OF_QUICK_REQUEST = 0.01
_SLOW = "slow requests take"


class Diagnosis:
    def __init__(
        self,
        accountant: Accountant,
        account: Account,
        processes: Processes,
        stacks: OwnStacks,
        place_of: Callable[[Frame], FunctionPlace | None],
        before: Finding | None = None,
    ) -> None:
        """``place_of`` finds compiled functions in the source; None where that is unknown (yet).

        ``before`` is what was said first: it stays as long as little speaks against it.
        """
        self._shown = before and before.function and before.function.frame
        self._min_waits = 3 if before is not None and before.text.startswith(_SLOW) else 10
        self._patience = 0.5 if before is not None and before.kind != FACT else 1.0
        self._account = account
        self._accountant = accountant
        self._processes = processes
        self._by_pid = {one.pid: one for one in processes.each}
        self._serves = any(one.serves for one in processes.each)
        self._stacks = stacks
        self._place_of = place_of
        active = [one for one in account.active if one.state is not State.NO_CPU]
        self._min_seconds = MIN_SHARE_OF_CAUSE * processes.seconds
        # What Python's event loops and thread pools compute themselves is for what they call.
        own = [one for one in active if not self._is_overhead(one)]
        self._active = own if seconds_of(own) >= self._min_seconds else active
        self._seconds = seconds_of(self._active)
        self._sentences = Sentences(accountant, processes, stacks, self._active, account.slices)
        self.parts = self._parts()

    def problems(self) -> list[Finding]:
        if not self.is_waited_for or self._seconds < self._min_seconds or self._tells_news():
            return []
        unseen = [one for one in self._active if one.summary.function is None]
        if not self._processes.sampled.objects:
            # Without any sample nothing is known of what computed.
            unseen = [one for one in unseen if one.state is not State.COMPUTES]
        parts = [one for one in self.parts if one.share >= MIN_SHARE_OF_CAUSE]
        found = [self._sentences.of_function(one, explained=one is parts[0]) for one in parts]
        share = seconds_of(unseen) / self._seconds
        # Threads of a library work for the function that has about as much itself.
        if share > 0.5 and all(part.share < 0.7 * share for part in parts):
            found.insert(0, self._sentences.of_program(unseen))
        if self._clients_wait:
            found = found or [self._sentences.of_program(self._active)]
            late = f"{_SLOW}{self._how_long}" if self._how_long else "requests wait"
            found[0] = replace(found[0], text=f"{late}: {found[0].text}")
        return found

    @cached_property
    def _how_long(self) -> str:
        waits = [one.client_waits for one in self._processes.intervals if one.client_waits]
        is_known = len(waits) >= self._min_waits
        return f" about {duration(float(f'{fmean(waits):.2g}'))}" if is_known else ""

    def fact(self) -> Finding:
        """Where the time goes, also of a healthy program: it accuses nobody."""
        # Threads and processes that only stand by say nothing of those that have work.
        works = self._busiest_thread(self._account.active)
        if self._clients_wait and self._tells_news():
            who = next((part.function for part in self.parts), None)
            text = f"clients wait{self._how_long} for news (long polling) or for a timer"
            text += f" in {named(who)}" if who else ""
            return Finding(FACT, text, works, "wall_clock", "", who)
        if (pause := self._pause()) is not None and pause.share > works:
            text = f"{named(pause.function)} sleeps {percent(pause.share)} of the time"
            for part in self.parts[:1] if works >= MIN_SHARE_OF_CAUSE else ():
                if part.function.frame != pause.function.frame.function:
                    text += f"; {self._sentences.of_function(part, False, is_problem=False).text}"
            return Finding(FACT, text, works, "wall_clock", "", pause.function)
        is_idle = works < MOSTLY_IDLE
        lacks_cpu = main_state(self._account.active) is State.NO_CPU
        does = "it works or waits for a CPU" if lacks_cpu else "at work"
        text = f"{'mostly idle: at work' if is_idle else does} {percent(works)} of the time"
        # Of few samples, the function of a library that has a little more changes all the time.
        parts = [p for p in self.parts if not is_idle or owner(p.function.frame) >= Owner.ENTRY]
        if not parts or works < 0.005 or parts[0].share < 0.1:
            text = "it waits for work" if works < 0.005 else text
            text += f", {percent(self._processes.ran)} of a CPU is used"
            reason = None if is_idle else reason_for(self._processes, State.COMPUTES)
            text += f"; {reason.text}" if reason else ""
            return Finding(FACT, text, works, "flamegraph", "")
        part = parts[0]
        if part.state is State.COMPUTES or works < MIN_SHARE_OF_CAUSE:
            calls = "" if is_idle else self._sentences.calls(part.function.frame, part.slices)
            text += f", above all in {named(part.function)}{calls}"
        else:
            text = self._sentences.of_function(part, explained=False, is_problem=False).text
        return Finding(FACT, text, works, "flamegraph", "", part.function)

    def _pause(self) -> Part | None:
        """Where the program itself sleeps, which is no problem while nobody waits for it."""
        own = (one for one in self._account.slices if one.summary.owner >= Owner.ENTRY)
        sleeps = [one for one in own if one.state is State.REST and one.summary.sleeps]
        frame = mostly(sleeps, lambda one: one.summary.function)
        if self._serves or frame is None:
            return None
        function = self._placed(ProgramFunction(frame, frame.file, frame.line))
        return Part(function, tuple(sleeps), self._processes.part_of_threads(sleeps), State.REST)

    # ---- does anybody wait? -----------------------------------------------------------------

    @cached_property
    def is_waited_for(self) -> bool:
        active = self._account.active
        holding_up = [one for one in active if self._holds_up(one)]
        # Time without a CPU counts neither for nor against the program.
        lacks_cpu = [one for one in holding_up if one.state is State.NO_CPU]
        had_cpu = 1 - self._busiest_thread(lacks_cpu)
        works = self._busiest_thread(one for one in holding_up if one.state is not State.NO_CPU)
        # No job waits for a worker that is free for most of the time.
        has_jobs = any(one.summary.in_worker for one in holding_up)
        if self._clients_wait or works >= (1 + has_jobs) * MIN_BUSY * self._patience * had_cpu:
            return True
        return self._bottleneck() >= 0.9 * self._patience

    def _bottleneck(self) -> float:
        """How busy (0..1 and more) the thread, process or lock is that all requests must pass."""
        active, of = self._account.active, self._processes
        thread = self._busiest_thread(s for s in active if self._occupies(s) or self._holds_up(s))
        # More threads help neither with one GIL, nor where each request computes for long.
        python = {one.pid for one in active if one.summary.has_gil}
        quick = {p.pid: MAX_CPU_OF_QUICK_REQUEST * p.rate(lambda i: i.requests) for p in of.each}
        serial = (one.ran for one in of.each if one.pid in python or one.ran > quick[one.pid] > 0)
        # Threads at a lock may wait for news, unless its holder computes in the same function.
        did = (totals(part.slices, lambda one: one.state) for part in self.parts)
        held = (one for one in did if one.get(State.COMPUTES, 0) >= MIN_BUSY * of.seconds)
        return max([thread, *serial, *(one.get(State.LOCK, 0) / of.seconds for one in held)])

    @cached_property
    def _clients_wait(self) -> bool:
        """Whether clients often wait long for an answer: a fifth of the time, and three seconds."""
        # A server may have many processes, with few of the clients each.
        share = sum(one.clients_wait for one in self._processes.each)
        seconds = sum(one.clients_wait * one.seconds for one in self._processes.each)
        return share >= 0.2 * self._patience and seconds >= 3 * self._patience

    def _tells_news(self) -> bool:
        """Long polling: all clients are answered at a time and else none, or ask again at once."""
        each = [one for one in self._processes.intervals if one.clients > 2]
        none = sum(not one.answered for one in each)
        whole = sum(one.answered == one.clients for one in each)
        is_news = none > 0 < whole and none + whole > 0.75 * len(each)
        is_news |= self._processes.total(lambda one: 2 * one.asked_at_once - one.clients) > 0
        is_vague = reason_for(self._processes, State.TASK) is None
        return is_news and is_vague and main_state(self._active) is State.TASK

    def _is_overhead(self, one: Slice) -> bool:
        # OUTPUT: another process of the program reads too slowly.
        is_pipe = one.state is State.OUTPUT and len(self._processes.each) > 1
        is_loop = one.state is State.COMPUTES and one.summary.is_python
        return one.summary.function is None and (is_pipe or is_loop)

    def _occupies(self, one: Slice) -> bool:
        """A thread that only waits in a request may pass on a stream of news."""
        thread = self._by_pid[one.pid].threads[one.tid]
        in_request = one.summary.is_called_back and thread.ran >= MIN_BUSY * thread.seconds
        asks = one.state is State.ANSWER and in_request and not one.tasks
        return asks or one.state in (State.COMPUTES, State.NO_CPU)

    def _holds_up(self, one: Slice) -> bool:
        """Whether somebody waits meanwhile, even if the thread is free for most of the time."""
        # What waits in an event loop's thread holds up all of its tasks.
        stack = one.summary
        blocks = one.state in BLOCKING and stack.in_event_loop and stack.function is not None
        thread = (process := self._by_pid[one.pid]).threads[one.tid]
        has_job = blocks or stack.in_worker or process.goes_on_after_timeouts
        # Who waits for seconds without running, or a loop that asks nothing, awaits its next job.
        asks = one.doing is not Doing.EVENTS or one.tasks or process.total(lambda i: i.questions)
        is_quiet = not asks or thread.asleep > thread.seconds / 2
        awaits_job = one.state is State.ANSWER and not has_job and is_quiet
        # A task that cannot send holds up what it would send next.
        is_stuck = one.state is State.TRANSACTION or (one.tasks > 0 and one.state is State.OUTPUT)
        return blocks or is_stuck or not (self._serves or awaits_job)

    def _busiest_thread(self, slices: Iterable[Slice]) -> float:
        """The greatest part (0..1) of the time that these slices are of a single thread."""
        parts = defaultdict[tuple[int, int], float](float)
        for one in slices:
            process = self._by_pid[one.pid]
            parts[one.pid, one.tid] += process.part(process.threads[one.tid], one.seconds)
        return max(parts.values(), default=0.0)

    # ---- which function? --------------------------------------------------------------------

    def _parts(self) -> list[Part]:
        weights = microseconds(self._active)
        functions = list(self._stacks.functions(weights))
        for one in functions:
            if one.own >= 0.05:
                self._place_of(one.frame)  # Asks for its place in the source, which comes later.
        large = [one for one in functions if one.own >= 0.2]
        main = main_suspect(functions) or next(iter(large), None)
        if main is None or owner(main.frame) < Owner.LIBRARY:
            return []
        others = [
            one
            for one in self._stacks.functions(weights, without=main)
            if one.own >= 0.2 and owner(one.frame) >= owner(main.frame)
        ]
        # What no function of the program calls is told by its file: `[libc]`.
        found = [self._part(one) for one in (main, *others) if not one.symbol.startswith("[")]
        # The function that was shown stays first until another one has a quarter more.
        found.sort(key=lambda one: -one.share * (1.25 if one.function.frame == self._shown else 1))
        in_request = [any(s.summary.is_called_back for s in p.slices) for p in found[:2]]
        if self._clients_wait and in_request == [False, True] and found[1].state is State.LOCK:
            # A thread in the background holds up clients only through the lock that they wait for.
            found[:2] = found[1]._replace(share=found[0].share), found[0]
        return found

    def _part(self, function: ProgramFunction) -> Part:
        found = self._accountant.within(function.frame, self._active)
        share = seconds_of(found) / self._seconds
        did, all_did = (totals(some, lambda one: one.state) for some in (found, self._active))
        state = next(iter(did))
        if state is State.GIL and 2 * did.get(State.COMPUTES, 0) > all_did.get(State.COMPUTES, 0):
            state = State.COMPUTES  # What its threads wait for each other for.
        return Part(self._placed(function), tuple(found), share, state)

    def _placed(self, function: ProgramFunction) -> ProgramFunction:
        place = None if function.file else self._place_of(function.frame)
        return function if place is None else function._replace(file=place.file, line=place.line)
