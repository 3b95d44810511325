"""The unit of the account of time, and sums of it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple, TypeVar

from kvtop.analysis.wall_time.stack_traits import StackSummary
from kvtop.analysis.wall_time.wait_state import State
from kvtop.events import WaitChannel

Key = TypeVar("Key")


class Slice(NamedTuple):
    """Seconds that a thread was in one state and in one stack, whose ID is None if unknown.

    ``alive`` is the part of the time that the thread lived; ``tid`` 0 stands for several.
    Where an event loop waits for its ``tasks``, the stack is theirs.
    """

    pid: int
    tid: int
    alive: float
    state: State
    seconds: float
    stack: int | None = None
    summary: StackSummary = StackSummary()
    doing: WaitChannel = WaitChannel.RUNNING
    """What the kernel tells of it."""
    tasks: float = 0.0


def totals(slices: Iterable[Slice], key: Callable[[Slice], Key]) -> dict[Key, float]:
    """Seconds by a key, the most first."""
    seconds = defaultdict[Key, float](float)
    for one in slices:
        seconds[key(one)] += one.seconds
    return dict(sorted(seconds.items(), key=lambda one: -one[1]))


def seconds_of(slices: Iterable[Slice]) -> float:
    return sum(one.seconds for one in slices)


def microseconds(slices: Iterable[Slice]) -> dict[int, int]:
    """The slices as a fold: time by stack."""
    sums = totals(slices, lambda one: one.stack)
    return {one: n for one, s in sums.items() if one is not None and (n := round(1e6 * s))}


def threads_at_a_time(slices: Iterable[Slice]) -> float:
    return sum({(one.pid, one.tid): one.alive for one in slices}.values())


def thread_count(slices: Collection[Slice]) -> int:
    """Or that of tasks, where they are of tasks."""
    return max(1, round(sum(one.tasks for one in slices) or threads_at_a_time(slices)))


def main_state(slices: Iterable[Slice]) -> State:
    return next(iter(totals(slices, lambda one: one.state)), State.REST)


def mostly(slices: Collection[Slice], key: Callable[[Slice], Key]) -> Key | None:
    """What more than half of the time went to."""
    sums = totals(slices, key)
    half = sum(sums.values()) / 2
    return next((one for one, seconds in sums.items() if seconds > half), None)


def with_reliable_stacks(slices: Sequence[Slice]) -> Sequence[Slice]:
    """Leave out waits whose stack is from just before or after them, unless there are no others.

    Thread states and stacks are sampled at different moments.
    """
    reliable = [piece for piece in slices if _has_reliable_stack(piece)]
    return reliable or slices


def _has_reliable_stack(piece: Slice) -> bool:
    if piece.state is State.COMPUTES or piece.tasks:
        return True
    return piece.summary.tells_its_wait or piece.summary.is_client
