"""What an outline is made from, and what it consists of."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping
from math import inf
from typing import NamedTuple

from msgspec import Struct

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.wall_time.slices import Slice, majority, total_seconds
from kvtop.analysis.wall_time.wait_classifier import CALL_NAMES
from kvtop.model.events import OnSocket, ThreadState
from kvtop.model.profile.frames import Frame


class TimeCategory(NamedTuple):
    """A way to spend time."""

    state: ThreadState
    about: Hashable = None
    """What tells it from others in its state: a server, a row of a route, a child command."""


COMPUTING = TimeCategory(ThreadState.ON_CPU)
IMPORTING = TimeCategory(ThreadState.ON_CPU, "imports")
DELAYED_BY_KVTOP = TimeCategory(ThreadState.RUNNABLE, "kvtop")
COLLECTING_GARBAGE = TimeCategory(ThreadState.ON_CPU, "garbage")
"""It has a part only for what is left over. Otherwise it counts for the function that allocates."""


class Portion(NamedTuple):
    """Some time, in any unit that all portions of an outline share."""

    weight: float
    stack: int | None = None
    category: TimeCategory = COMPUTING
    samples: float = inf
    """How many samples it rests on; infinite if it was timed, or if they were not counted."""


def portions_of(counts: Mapping[int, float], category: TimeCategory = COMPUTING) -> list[Portion]:
    """Return a portion for each stack of some counts."""
    return [Portion(weight, stack, category) for stack, weight in counts.items()]


def portions_in(slices: Iterable[Slice]) -> list[Portion]:
    """Return the seconds of some slices. A wait for a CPU belongs to no function."""
    groups = defaultdict[tuple[int | None, ThreadState], list[Slice]](list)
    for piece in slices:
        has_place = piece.state not in (ThreadState.RUNNABLE, ThreadState.UNOBSERVED)
        groups[piece.stack if has_place else None, piece.state].append(piece)
    return [
        Portion(total_seconds(group), stack, TimeCategory(state, _peer_of(state, group)))
        for (stack, state), group in groups.items()
    ]


def _peer_of(state: ThreadState, slices: Iterable[Slice]) -> str | None:
    """Return the server that a place waits for, or the system call if nothing else is known."""
    if state is ThreadState.WAITING:
        return majority(slices, lambda piece: CALL_NAMES.get(piece.channel))
    if state is not ThreadState.UPSTREAM:
        return None
    socket = majority((piece for piece in slices if piece.waits_on), lambda piece: piece.waits_on)
    return socket.peer if isinstance(socket, OnSocket) else None


def spread_over(
    counts: Mapping[int, float], weight: float, category: TimeCategory
) -> list[Portion]:
    """Divide a weight in the proportions of some counts. Without any, it has no stack."""
    total = sum(counts.values())
    if not total:
        return [Portion(weight, None, category)]
    return [
        Portion(weight * count / total, stack, category, count) for stack, count in counts.items()
    ]


class Part(Struct, frozen=True):
    """The time of its parent that has one ``category``, or is in the last function of its chain."""

    weight: float
    """It includes that of its children."""
    category: TimeCategory | None
    """None if it is a mixture."""
    chain: tuple[AppFunction, ...]
    """The functions below its parent's that nearly all of its time is in, outermost first."""
    children: tuple[Part, ...] = ()
    """They have no time in common. The first has all the time that matches it, and so on."""
    function: AppFunction | None = None
    """The function to name for it: the owner of most of its time, or else the last of its chain.

    Its total share is what it has in this part, relative to the whole outline.
    """
    is_in_function: bool = False
    """Whether `function` is such an owner."""
    stands_out: bool = False
    """Whether it is one thing, as opposed to scaffolding or a mixture of many small things."""
    calls_back: bool = False
    """Whether its chain ends in a framework, which passes the time on to the application."""
    is_remainder: bool = False
    """Whether its chain's function has considerably more time, in the parts before it."""
    imported: Frame | None = None
    """The innermost module that is being imported for most of its time."""
    is_shown: bool = True
    """If not, its children take its place."""
    stacks: Mapping[int, int] = {}
    """Its weight on each stack, in millionths of the part."""

    @property
    def state(self) -> ThreadState | None:
        """That of its category."""
        return None if self.category is None else self.category.state

    @property
    def end(self) -> Frame | None:
        """The last function of its chain."""
        return self.chain[-1].frame if self.chain else None


class Outline(Struct, frozen=True):
    """Where some time goes. What no part has is spread thinly."""

    total: float = 0.0
    parts: tuple[Part, ...] = ()

    @property
    def working(self) -> float:
        """The total without the time in the run queue, which belongs to no part of the program."""
        runnable = (part for part in self.parts if part.state is ThreadState.RUNNABLE)
        return self.total - sum(part.weight for part in runnable)

    @property
    def rest(self) -> float:
        """The weight that is in no shown part."""
        return max(0.0, self.total - sum(part.weight for part in shown(self.parts)))


def walk(parts: Iterable[Part]) -> Iterator[Part]:
    """Yield some parts and all below them, each before its children."""
    for part in parts:
        yield part
        yield from walk(part.children)


def shown(parts: Iterable[Part]) -> Iterator[Part]:
    """Yield the shown ones among some parts, and the shown children in place of the others."""
    for part in parts:
        yield from (part,) if part.is_shown else shown(part.children)
