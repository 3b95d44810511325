"""Attributes samples to the application's own functions.

An application function is one from the program's source files. Time in the interpreter, the
standard library, installed packages, system libraries or the kernel counts for the nearest
application function above it.

A stack without application code falls back to its library functions, then to the runtime, and then
to the system's libraries. A program that is itself an installed package therefore still gets
function names.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from msgspec import Struct, field
from msgspec.structs import replace

from kvtop.model.profile.code_origin import (
    CodeOrigin,
    code_origin,
    is_dispatcher,
    is_placeholder,
    representative_frames,
)
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.languages.javascript import V8_BUILTINS_FILE
from kvtop.model.profile.stacks import StackTable, pack


class AppFunction(NamedTuple):
    """An application function and its shares of a profile, from 0 to 1."""

    frame: Frame
    """The function, without a line."""
    file: str
    """Empty if unknown."""
    line: int
    """The line with the most samples; 0 if unknown."""
    self_share: float = 0.0
    """Includes the callees that are not listed themselves."""
    total_share: float = 0.0
    """Includes all callees."""
    samples: int = 0
    """The weight behind `self_share`."""
    within: str = ""
    """For an anonymous function in an outline: the name of the function around it."""

    @property
    def symbol(self) -> str:
        """The function's name."""
        return self.frame.symbol

    @property
    def location(self) -> str:
        """``books.py:9``, or "" if it has no known source file."""
        name = "" if self.file == V8_BUILTINS_FILE else self.file.rpartition("/")[2]
        return f"{name}:{self.line}" if name and self.line else name

    @property
    def frame_with_line(self) -> Frame:
        """The frame with its hottest line, where that is in the frame's own file."""
        if self.frame.kind is FrameKind.MANAGED and self.line:
            return replace(self.frame, line=self.line)
        return self.frame


def with_application_names(functions: Sequence[AppFunction]) -> list[AppFunction]:
    """Leave out the rows that only name the runtime or the system, such as ``_start``."""
    return [function for function in functions if code_origin(function.frame) >= CodeOrigin.LIBRARY]


class _Attribution(Struct, frozen=True):
    """The functions that a stack's weight counts for, as IDs of frames without lines."""

    innermost: int | None
    lines: dict[int, int]
    """The line that each function was executing, outermost function first."""


class _FunctionWeights(Struct):
    total: int = 0
    self_weight: int = 0
    by_line: dict[int, int] = field(default_factory=dict)

    @property
    def hottest_line(self) -> int:
        return max(reversed(self.by_line), key=self.by_line.__getitem__, default=0)


class AppStacks:
    """Reduces stacks to their application functions, and caches the result for each stack.

    ``main > checkout > json.loads > memmove`` becomes ``main > checkout``.

    All methods take stack counts: a mapping from stack ID to weight.
    """

    def __init__(self, table: StackTable) -> None:
        self._table = table
        self._table_version = table.generation, table.rename_count
        self._origins: dict[int, tuple[CodeOrigin, bool]] = {}
        """By frame: whose code it is, and whether it is a dispatcher."""
        self._reduced: dict[int, int] = {}
        """By original stack."""
        self._attributions: dict[int, _Attribution] = {}
        """By reduced stack."""

    @property
    def table(self) -> StackTable:
        """The table that the stack IDs refer to."""
        return self._table

    def reduced(self, stack: int) -> int:
        """Return the stack of the functions that a stack's weight counts for."""
        self._drop_stale_ids()
        if stack not in self._reduced:
            self._reduced[stack] = self._reduce_stack(stack)
        return self._reduced[stack]

    def functions(self, counts: Mapping[int, int]) -> list[AppFunction]:
        """Return the functions of a profile, in descending order of self share."""
        reduced_counts = Counter[int]()
        for stack, weight in counts.items():
            reduced_counts[self.reduced(stack)] += weight
        total_weight = sum(reduced_counts.values())
        functions = []
        for function_id, weights in self._weigh_functions(reduced_counts).items():
            frame = self._table.frame(function_id)
            function = AppFunction(
                frame,
                frame.file,
                weights.hottest_line,
                self_share=weights.self_weight / total_weight,
                total_share=weights.total / total_weight,
                samples=weights.self_weight,
            )
            functions.append(function)
        return sorted(functions, key=_rank)

    def _weigh_functions(self, reduced_counts: Mapping[int, int]) -> dict[int, _FunctionWeights]:
        functions = defaultdict[int, _FunctionWeights](_FunctionWeights)
        for stack, weight in reduced_counts.items():
            attribution = self._attributions.get(stack) or self._attribute(stack)
            if attribution.innermost is None:
                continue
            for function_id, line in attribution.lines.items():
                weights = functions[function_id]
                weights.total += weight
                if line:
                    weights.by_line[line] = weights.by_line.get(line, 0) + weight
            functions[attribution.innermost].self_weight += weight
        return functions

    def _attribute(self, reduced: int) -> _Attribution:
        function_id, lines = None, dict[int, int]()
        for frame in map(self._table.frame, self._without_entry_points(reduced)):
            function_id = self._table.intern(frame.function)
            lines[function_id] = frame.line  # In a recursion, the innermost call wins.
        self._attributions[reduced] = _Attribution(function_id, lines)
        return self._attributions[reduced]

    def _without_entry_points(self, reduced: int) -> Sequence[int]:
        """Return a stack's frames without ``main`` and the like, unless there is nothing else."""
        frame_ids = self._table.frames(reduced)
        named = [
            frame_id
            for frame_id in frame_ids
            if code_origin(self._table.frame(frame_id)) is not CodeOrigin.ENTRY_POINT
        ]
        return named or frame_ids[-1:]

    def _drop_stale_ids(self) -> None:
        version = self._table.generation, self._table.rename_count
        if version != self._table_version:
            self._table_version = version
            self._origins.clear()
            self._reduced.clear()
            self._attributions.clear()

    def _reduce_stack(self, stack: int) -> int:
        frame_ids = self._table.frames(stack)
        infos = [self._origins.get(frame_id) or self._classify(frame_id) for frame_id in frame_ids]
        origins = [origin for origin, _ in infos]
        highest_origin, kept = representative_frames(infos)
        if highest_origin >= CodeOrigin.ENTRY_POINT:
            # Add main and module-level code, but not code that only started an event loop.
            dispatchers = [i for i, (_, dispatches) in enumerate(infos[: kept[0]]) if dispatches]
            candidates = range(max(dispatchers, default=0), len(origins))
            kept = [index for index in candidates if origins[index] >= CodeOrigin.ENTRY_POINT]
        elif kept and highest_origin < CodeOrigin.LIBRARY:
            frames = [self._table.frame(frame_id) for frame_id in frame_ids]
            # That is all there is of an interpreter's executable if its code is in a library.
            if frames[kept[-1]].symbol != "_start":
                frames = frames[: kept[-1] + 1]
            kept = [_innermost_named_in_user_space(frames)]
        return self._table.packed_id(pack([frame_ids[index] for index in kept]))

    def _classify(self, frame_id: int) -> tuple[CodeOrigin, bool]:
        frame = self._table.frame(frame_id)
        self._origins[frame_id] = code_origin(frame), is_dispatcher(frame)
        return self._origins[frame_id]


def _innermost_named_in_user_space(frames: Sequence[Frame]) -> int:
    """Return the index of the frame that stands for a stack of the runtime and the system.

    The kernel counts for the function that entered it. Code without a name counts for its caller
    only within one object: elsewhere it may be a callback, or all of a stripped program.
    """
    in_user_space = [i for i, frame in enumerate(frames) if frame.kind is not FrameKind.KERNEL]
    innermost = max(in_user_space, default=len(frames) - 1)
    for index in range(innermost, -1, -1):
        if frames[index].object != frames[innermost].object:
            break
        if not is_placeholder(frames[index]):
            return index
    return innermost


def _rank(function: AppFunction) -> tuple[float, float, str, str]:
    return -function.self_share, -function.total_share, function.symbol, function.file


@lru_cache(maxsize=2)
def app_stacks(table: StackTable) -> AppStacks:
    """Return the `AppStacks` that all views of a table share. Use it from the main thread only."""
    return AppStacks(table)
