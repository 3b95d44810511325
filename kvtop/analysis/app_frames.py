"""Where the time goes in the user's own program: what every view of the profile shows first.

The program's own functions are those of its source files, not of the interpreter, its standard
library, installed packages, system libraries or the kernel; what these do counts for the nearest
own function above them. A stack without one has the next best: functions of packages, then those
of the interpreter or the event loop. So a program that is itself an installed package has names.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import cache, lru_cache
from typing import NamedTuple

from kvtop.profile.code_origin import CodeOrigin, code_origin, is_dispatcher, representative_frames
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.hotspots import Hotspot
from kvtop.profile.labels import object_name
from kvtop.profile.stacks import StackTable, pack


class AppFunction(NamedTuple):
    """A function with its shares of the CPU (0..1): ``own`` without and ``total`` with the other
    functions of the program that it calls.

    ``file`` is '' and ``line`` 0 where unknown; ``line`` had the most samples. ``depth`` is how
    far from the program's start it was found at most.
    """

    frame: Frame
    file: str
    line: int
    self_share: float = 0.0
    total_share: float = 0.0
    samples: int = 0
    depth: int = 0
    within: str = ""
    """The function that nearly all of the CPU goes to, where this is the main part of it."""

    @property
    def symbol(self) -> str:
        return self.frame.symbol


def dominant_function(functions: Iterable[AppFunction]) -> AppFunction | None:
    """The function to blame for the use of the CPU; None where no function stands out.

    It is the deepest one that has most of what the greatest has: with main 100 %, report 95 % and
    sort 40 %, it is `report`.
    """
    functions = list(functions)
    largest = max((one.total_share for one in functions), default=0.0)
    if largest < 0.3:
        return None
    most = [one for one in functions if one.total_share >= 0.7 * largest]
    # What is built into V8 says less than who calls it.
    *callers, suspect = sorted(
        most, key=lambda one: (one.file != "node:v8", one.depth, one.total_share)
    )
    if suspect.total_share > 0.9 and suspect.self_share < 0.1:
        # It only hands out the work, as a server does that has many commands.
        part = dominant_function(one for one in functions if one.total_share <= 0.9)
        return None if part is None else part._replace(within=part.within or suspect.symbol)
    is_part = (
        callers
        and callers[-1].self_share >= 0.05
        and callers[-1].total_share + suspect.total_share > 1
    )
    return suspect._replace(within=callers[-1].symbol) if is_part else suspect


class _Blame(NamedTuple):
    """The functions to blame for what a stack did, as ids of frames without lines."""

    innermost: int | None
    lines: dict[int, int]
    """The line that each function was in, the outermost function first."""


class AppStacks:
    """Reduces stacks to the program's own functions, and remembers the result for each stack.

    ``main > checkout > json.loads > memmove`` becomes ``main > checkout``: `checkout` is to blame
    for what it called. ``with_callee`` keeps the first call below, which explains a wait.
    """

    def __init__(self, table: StackTable, with_callee: bool = False) -> None:
        self._table = table
        self._with_callee = with_callee
        self._version = table.generation, table.rename_count
        """Ids of the table are valid as long as this stays the same."""
        self._owner = cache(
            lambda one: (code_origin(table.frame(one)), is_dispatcher(table.frame(one)))
        )
        self._reduced: dict[int, tuple[int, bool]] = {}
        """By stack: the reduced one, and whether it is the program's or a library's."""
        self._objects: dict[int, int] = {}
        """By reduced stack: the same with objects, ``[libc]``, in place of functions."""
        self._blame: dict[int, _Blame] = {}
        """By reduced stack."""

    def reduce(self, counts: Mapping[int, int]) -> dict[int, int]:
        """The same weights on stacks of the program's own functions, without lines."""
        return self._table.without_lines(self._reduce(counts))

    def map_stacks(self, counts: Mapping[int, int]) -> dict[int, int]:
        """The stack of the functions to blame, for each stack of a fold."""
        table, fold = self._table, self._reduce(counts)
        found = {}
        for stack in counts:
            reduced, _ = self._reduced[stack]
            blamed = self._blamed(reduced if reduced in fold else self._objects[reduced])
            (found[stack],) = table.without_lines({table.packed_id(pack(blamed)): 1})
        return found

    def functions(
        self, counts: Mapping[int, int], without: AppFunction | None = None
    ) -> list[AppFunction]:
        """The functions in the stacks of a fold, the one that runs most first.

        With ``without`` those in the stacks that lack this function; shares are of all stacks.
        """
        hidden = None if without is None else self._table.intern(without.frame)
        own, total = defaultdict[int | None, int](int), defaultdict[int, int](int)
        depth, by_line = defaultdict[int, int](int), defaultdict[tuple[int, int], int](int)
        fold = self._reduce(counts)
        for stack, weight in fold.items():
            blame = self._blame.get(stack) or self._blame_of(stack)
            if hidden in blame.lines:
                continue
            own[blame.innermost] += weight
            for at, (function, line) in enumerate(blame.lines.items()):
                total[function] += weight
                if at > depth[function]:
                    depth[function] = at
                if line:
                    by_line[function, line] += weight
        busiest_line = dict(sorted(by_line, key=by_line.__getitem__))  # The last of each counts.
        whole = sum(fold.values())
        found = [
            AppFunction(
                (frame := self._table.frame(function)),
                frame.file,
                busiest_line.get(function, 0),
                self_share=own[function] / whole,
                total_share=weight / whole,
                samples=own[function],
                depth=depth[function],
            )
            for function, weight in total.items()
        ]
        return sorted(
            found, key=lambda one: (-one.self_share, -one.total_share, one.symbol, one.file)
        )

    def hotspots(self, counts: Mapping[int, int]) -> list[Hotspot]:
        """As `functions`, in the unit of the fold; a frame has the line with most samples."""
        whole = sum(counts.values())
        return [
            Hotspot(
                self._table.intern(one.frame),
                replace(one.frame, line=one.line) if one.line else one.frame,
                one.samples,
                round(one.total_share * whole),
            )
            for one in self.functions(counts)
        ]

    def _blamed(self, reduced: int) -> tuple[int, ...]:
        """Its frames without what only starts the program, unless there is nothing else."""
        frames, frame = self._table.frames(reduced), self._table.frame
        return (
            tuple(one for one in frames if code_origin(frame(one)) is not CodeOrigin.ENTRY_POINT)
            or frames[-1:]
        )

    def _blame_of(self, reduced: int) -> _Blame:
        function, lines = None, dict[int, int]()
        for frame in map(self._table.frame, self._blamed(reduced)):
            function = self._table.intern(frame.function)
            lines[function] = frame.line  # Of a recursion the innermost call counts.
        blame = self._blame[reduced] = _Blame(function, lines)
        return blame

    def _reduce(self, counts: Mapping[int, int]) -> dict[int, int]:
        version = self._table.generation, self._table.rename_count
        if version != self._version:
            self._version = version
            self._owner.cache_clear()
            self._reduced, self._objects, self._blame = {}, {}, {}
        program: dict[int, int] = {}
        others: dict[int, int] = {}
        for stack, weight in counts.items():
            reduced, is_program = self._reduced.get(stack) or self._reduce_stack(stack)
            fold = program if is_program else others
            fold[reduced] = fold.get(reduced, 0) + weight
        if sum(others.values()) > sum(program.values()):
            return program | others
        # What runs beside the program is of interest as a whole.
        for reduced, weight in others.items():
            if reduced not in self._objects:
                objects = [self._object(frame) for frame in self._table.frames(reduced)]
                self._objects[reduced] = self._table.packed_id(pack(objects))
            named = self._objects[reduced]
            program[named] = program.get(named, 0) + weight
        return program

    def _reduce_stack(self, stack: int) -> tuple[int, bool]:
        frames = self._table.frames(stack)
        owned = [*map(self._owner, frames)]
        greatest, indices = representative_frames(owned)
        if greatest >= CodeOrigin.ENTRY_POINT:
            # Main and module level code are added, but not what only started an event loop.
            loops = [at for at in range(indices[0]) if owned[at][1]]
            begin = loops[-1] if loops else 0
            indices = [
                at for at in range(begin, len(owned)) if owned[at][0] >= CodeOrigin.ENTRY_POINT
            ]
        if self._with_callee and indices:
            below = range(indices[-1] + 1, len(frames))
            indices += [at for at in below if owned[at][0] is not CodeOrigin.RUNTIME][:1]
        reduced = self._table.packed_id(pack([frames[at] for at in indices]))
        self._reduced[stack] = reduced, greatest >= CodeOrigin.LIBRARY
        return self._reduced[stack]

    def _object(self, frame_id: int) -> int:
        """The frame that stands for all of a compiled object: ``[libc]``."""
        frame = self._table.frame(frame_id)
        if frame.kind is FrameKind.MANAGED or not frame.object:
            return frame_id
        name = f"[{object_name(frame.object).strip('[]')}]"
        return self._table.intern(replace(frame, symbol=name, file="", line=0))


@lru_cache(maxsize=2)
def app_stacks(table: StackTable) -> AppStacks:
    """The one of all that looks at a table again and again in the main thread: half the work."""
    return AppStacks(table)
