"""What a process did over a stretch of time, added up from the intervals that were read."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate, pairwise

from kvtop.events import ProcessActivity, WaitChannel


@dataclass(slots=True)
class ThreadSums:
    """The sums of a `ThreadActivity`, whose ``tid`` 0 is many brief or idle threads together."""

    tid: int = 0
    name: str = ""
    ran: float = 0.0
    queued: float = 0.0
    asleep: float = 0.0
    """Seconds in intervals in which it never ran."""
    seconds: float = 0.0
    """How long it lived; of many threads together, the sum."""
    lived: float = 0.0
    """How long it lived; of many threads together, how long at least one did."""
    doing: Counter[WaitChannel] = field(default_factory=Counter)


@dataclass
class Activity:
    """The sums of one process; rates are per second of ``seconds``."""

    label: str
    pid: int
    seconds: float
    threads: dict[int, ThreadSums]
    intervals: Sequence[ProcessActivity]

    def total(self, value: Callable[[ProcessActivity], float | None]) -> float:
        return sum(value(one) or 0.0 for one in self.intervals)

    def rate(self, value: Callable[[ProcessActivity], float | None]) -> float:
        return self.total(value) / self.seconds

    def part(self, thread: ThreadSums, seconds: float) -> float:
        """These seconds of a thread as a part of the time; many threads together count as one."""
        return seconds / (thread.seconds or 1.0) * thread.lived / self.seconds

    @property
    def ran(self) -> float:
        return self.rate(lambda one: one.cpu.user_seconds + one.cpu.system_seconds)

    @property
    def queued(self) -> float:
        return sum(thread.queued for thread in self.threads.values()) / self.seconds

    @cached_property
    def serves(self) -> bool:
        """Whether it takes connections or requests."""
        return any(one.inbound.polls for one in self.intervals)

    @cached_property
    def clients_wait(self) -> float:
        """The part of the time (0..1) in which clients wait too long for its answers."""
        late = self.rate(lambda one: one.interval if one.inbound.slow_latency else 0.0)
        # A wait of many seconds is known when it is over. Without an upstream it may be for news.
        waited = self.rate(lambda one: one.inbound.slow_latency if one.outbound.upstream else 0.0)
        # A stall comes and goes. What is always occupied may be a thread that no request needs.
        occupied = self.rate(lambda one: one.interval * _is_occupied(one))
        queued = self.rate(
            lambda one: one.interval * (one.inbound.polls_with_backlog == one.inbound.polls > 0)
        )
        stalled = min(occupied, max(queued, self.rate(lambda one: one.inbound.slow_latency)))
        return min(1.0, max(late, waited, stalled if occupied < 0.9 else 0.0, self.untaken))

    @cached_property
    def untaken(self) -> float:
        """The part of the time (0..1) in which requests wait that it does not take."""
        looks = self.total(lambda one: one.inbound.polls)
        share = (
            self.total(lambda one: one.inbound.polls_with_backlog) / looks if looks >= 5 else 0.0
        )
        # Of many requests some come just before each look. Who hardly runs takes those at once.
        is_idle = self.ran + self.queued < 0.1
        few = self.rate(lambda one: one.inbound.packets_received) < 10
        return share if few and share >= (0.5 if is_idle else 0.9) else 0.0

    @property
    def is_held_back(self) -> bool:
        """Whether Nagle's algorithm mostly delays what it sends, to clients or to a server."""
        waits = sum(thread.doing[WaitChannel.PEER] for thread in self.threads.values())
        looks = self.total(lambda one: one.inbound.polls) + waits
        return self.total(lambda one: one.nagle_delays) >= max(5, looks / 2)

    @cached_property
    def goes_on_after_timeouts(self) -> bool:
        """Whether it gets other answers then, unlike one that only asks again for its next job."""
        timeouts = self.total(lambda one: bool(one.outbound.unresponsive_server))
        return 2 <= timeouts <= 2 * self.total(lambda one: bool(one.outbound.bytes_received))

    @cached_property
    def awaits_response(self) -> float:
        """The part of the time (0..1) in which a server owes it an answer."""
        return self.rate(lambda one: one.interval if one.outbound.upstream else 0.0)

    def growth(self, value: Callable[[ProcessActivity], float | None]) -> float:
        """By how much a second a figure rises at least from one third of the time to the next.

        The least of each third counts, and what comes down again does not grow, nor what was not
        measured throughout, or not for long.
        """
        figures = [n for one in self.intervals if (n := value(one)) is not None]
        size = len(figures) // 3
        if size < 3 or len(figures) < len(self.intervals):
            return 0.0
        fall = max(high - n for high, n in zip(accumulate(figures, max), figures, strict=True))
        if 2 * fall > max(figures) - min(figures):
            return 0.0
        least = [min(figures[at : at + size]) for at in range(0, 3 * size, size)]
        length = size * self.seconds / len(figures)
        return min(after - before for before, after in pairwise(least)) / length


def _is_occupied(one: ProcessActivity) -> bool:
    """Whether it computes, or a thread waits for a lock or the disk, in nearly all of that time."""
    found = (
        {doing for doing, _ in thread.wait_channels}
        for thread in one.threads
        if thread.wait_channels
    )
    stalls = {WaitChannel.MUTEX, WaitChannel.FILE_LOCK, WaitChannel.SYNC, WaitChannel.DISK}
    return one.cpu.user_seconds + one.cpu.system_seconds >= 0.9 * one.interval or any(
        map(stalls.issuperset, found)
    )


def add_up(intervals: Iterable[ProcessActivity], start: float, end: float) -> Activity | None:
    """The intervals of one process that end in a stretch of time; None where none does."""
    chosen = [one for one in intervals if start <= one.time <= end]
    seconds = sum(one.interval for one in chosen)
    if seconds <= 0:
        return None
    threads: dict[int, ThreadSums] = {}
    for one in chosen:
        for told in one.threads:
            thread = threads.setdefault(told.tid, ThreadSums(told.tid))
            thread.name = told.name
            thread.ran += told.cpu_seconds
            thread.queued += told.run_queue_seconds
            thread.asleep += 0.0 if told.cpu_seconds else one.interval * told.thread_count
            thread.seconds += one.interval * told.thread_count
            thread.lived += one.interval * min(1.0, told.thread_count)
            for doing, looks in told.wait_channels:
                thread.doing[doing] += looks
    if others := threads.get(0):
        # The kernel forgets how long ended threads were queued, so looks at their state tell it.
        ready = others.doing[WaitChannel.RUNNING] / max(1, others.doing.total()) * others.seconds
        others.queued = max(others.queued, ready - others.ran)
    return Activity(chosen[-1].label, chosen[-1].pid, seconds, threads, chosen)


def commonest(names: Iterable[str]) -> str:
    """Of those that are not empty; '' without any."""
    return next((name for name, _ in Counter(filter(None, names)).most_common(1)), "")
