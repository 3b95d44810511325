"""The rule for threads that spin instead of blocking."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Self

from kvtop.analysis.app_frames import AppFunction, app_functions
from kvtop.analysis.spinning import CpuUse, shares_by_use, stacks_above
from kvtop.analysis.wall_time.process_totals import ProcessTotals, ThreadTotals
from kvtop.analysis.wall_time.slices import microseconds_by_stack
from kvtop.diagnosis.messages.advice import is_editable
from kvtop.diagnosis.messages.base import Message, first_that_fits
from kvtop.diagnosis.messages.phrases import function_location
from kvtop.diagnosis.model import Kind, View
from kvtop.diagnosis.rules.base import ProcessRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import AtLeast, Below, Evaluation, ratio
from kvtop.diagnosis.units import Unit
from kvtop.model.profile.code_origin import CodeOrigin, code_origin
from kvtop.model.profile.languages import language_of
from kvtop.model.profile.stacks import merge_counts
from kvtop.util.formatting import percent_text, plural

_FUTILE_CALLS = {
    CpuUse.SLEEP: (
        "The sleeps return at once",
        "check the sleep's unit and rounding, or wait for the event itself",
    ),
    CpuUse.POLL: (
        "The polls return at once, and next to no data is moved",
        "poll with a timeout, and stop watching descriptors that are always ready",
    ),
    CpuUse.YIELD: (
        "The CPU is yielded again and again",
        "block until the event happens instead of yielding",
    ),
    CpuUse.CLOCK: ("Most of the time goes to reading the clock", "sleep until that time"),
}
"""The evidence and the recommendation."""


class BusyPolling(ProcessRule, frozen=True):
    """A thread never blocks, although it keeps sleeping, polling, yielding or reading the clock.

    That wastes a core whatever the load, so it is reported even if nobody waits.
    """

    id = "busy-polling"
    kind = Kind.CPU
    view = View.FLAMEGRAPH
    names_process = True
    incidental = ("cpu_share",)

    call: CpuUse
    cores: float
    process: str
    tids: frozenset[int]
    function: AppFunction | None = None
    """The application's function that makes the call."""
    cpu_share: float = 1.0
    """Of the whole program's CPU time."""

    MIN_DEMAND = AtLeast(
        0.85, Unit.SHARE, "A thread that runs or is runnable for less of its time does block."
    )
    MIN_SAMPLES = AtLeast(50, Unit.COUNT, "With fewer, a few stray samples would decide.")
    MAX_APPLICATION_SHARE = Below(
        0.5, Unit.SHARE, "A computation may check for events or the time between its steps."
    )
    MIN_WAIT_CALL_SHARE = AtLeast(0.1, Unit.SHARE, "A call that blocks uses almost no CPU time.")
    MIN_SLEEP_SHARE = AtLeast(
        0.03, Unit.SHARE, "That takes thousands of sleeps per second, which leave no time to sleep."
    )
    MAX_TRANSFERS_PER_POLL = Below(
        0.1, Unit.RATIO, "A saturated server polls often too, but then it reads or writes."
    )
    MIN_CLOCK_SHARE = AtLeast(
        0.7, Unit.SHARE, "Code that only times its own steps spends less on the clock."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, process: ProcessTotals, checks: Evaluation) -> Self | None:
        """Examine the CPU samples of each thread that never blocks."""
        threads = sorted(process.threads.values(), key=_demand, reverse=True)
        spinning: list[tuple[ThreadTotals, CpuUse]] = []
        for thread in threads:
            if not checks.passes(cls.MIN_DEMAND, _demand(thread)):
                break
            counts = _samples_of(snapshot, thread)
            if not checks.passes(cls.MIN_SAMPLES, sum(counts.values())):
                continue
            if call := cls._futile_call(shares_by_use(snapshot.profile.table, counts), checks):
                spinning.append((thread, call))
        if not spinning:
            return None
        first, call = spinning[0]
        cores = sum(thread.cpu_seconds for thread, _ in spinning) / process.seconds
        return cls(
            call,
            cores,
            process.label,
            frozenset(thread.tid for thread, _ in spinning),
            _calling_function(snapshot, first, call),
            min(1.0, ratio(cores, snapshot.program.cpu_cores)),
        )

    @classmethod
    def _futile_call(cls, shares: Mapping[CpuUse, float], checks: Evaluation) -> CpuUse | None:
        if not checks.passes(cls.MAX_APPLICATION_SHARE, shares[CpuUse.APPLICATION]):
            return None
        polls = shares[CpuUse.POLL] + shares[CpuUse.YIELD]
        if checks.passes(cls.MIN_SLEEP_SHARE, shares[CpuUse.SLEEP]):
            # A fiber's sleep goes through its scheduler, which switches stacks and polls.
            waits = shares[CpuUse.SLEEP] + shares[CpuUse.FIBER_SWITCH] + polls
            if checks.passes(cls.MIN_WAIT_CALL_SHARE, waits):
                return CpuUse.SLEEP
        if checks.passes(cls.MIN_WAIT_CALL_SHARE, polls):
            if not checks.passes(cls.MAX_TRANSFERS_PER_POLL, shares[CpuUse.TRANSFER] / polls):
                return None
            return max(CpuUse.POLL, CpuUse.YIELD, key=shares.__getitem__)
        return CpuUse.CLOCK if checks.passes(cls.MIN_CLOCK_SHARE, shares[CpuUse.CLOCK]) else None

    def message(self) -> Message:
        cost = f"{percent_text(self.cores, 0)} of a core"
        place = f" in {function_location(self.function)}" if self.function else ""
        spin = "spins" if len(self.tids) == 1 else "spin"
        threads = f"{plural(len(self.tids), 'thread')} of {self.process} {spin}"
        observation, advice = _FUTILE_CALLS[self.call]
        return Message(
            first_that_fits(f"Busy loop{place}: {cost}", f"Busy loop{place}"),
            f"{threads} without blocking, on {cost}. {observation}.",
            advice,
        )

    def advice_in(self, function: AppFunction) -> str:
        """Name the means of the function's language."""
        return language_of(function.frame).advice.busy_polling if is_editable(function) else ""

    @property
    def cost(self) -> float:
        """Its share of the CPU time, but below requests that are known to be slow."""
        return 0.75 * self.cpu_share

    @property
    def blamed(self) -> AppFunction | None:
        return self.function

    @property
    def spinning_tids(self) -> frozenset[int]:
        return self.tids


def _demand(thread: ThreadTotals) -> float:
    return ratio(thread.cpu_demand_seconds, thread.seconds)


def _samples_of(snapshot: Snapshot, thread: ThreadTotals) -> Mapping[int, int]:
    threads = snapshot.profile.counts_by_thread.items()
    return merge_counts(counts for origin, counts in threads if origin.tid == thread.tid)


def _calling_function(snapshot: Snapshot, thread: ThreadTotals, call: CpuUse) -> AppFunction | None:
    """Look above the call in perf's stacks. If they show only an interpreter, ask its sampler."""
    native = stacks_above(snapshot.profile.table, _samples_of(snapshot, thread), call)
    named = microseconds_by_stack(
        piece for piece in snapshot.breakdown.active if piece.tid == thread.tid
    )
    for counts in native, named:
        for function in app_functions(snapshot.profile.table, counts):
            if code_origin(function.frame) >= CodeOrigin.ENTRY_POINT:
                return snapshot.stacks.locator.with_line(function, counts)
    return None
