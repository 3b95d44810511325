"""Groups the slices of a critical path by function."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.app_frames import AppFunction, AppStacks
from kvtop.analysis.command.parts import Elsewhere, InFunction, Remainder, RunPart
from kvtop.analysis.hot_path import HotPathFinder
from kvtop.analysis.kernel_time import kernel_stack
from kvtop.analysis.source_locations import SourceLocator
from kvtop.analysis.wall_time.slices import (
    Slice,
    majority,
    microseconds_by_stack,
    seconds_by,
    total_seconds,
)
from kvtop.model.events import ThreadState
from kvtop.model.profile.code_origin import CodeOrigin, code_origin, is_placeholder
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.languages.python import IMPORT_MACHINERY
from kvtop.model.profile.stacks import StackTable

_WITHOUT_FUNCTION = {
    ThreadState.RUNNABLE: Remainder.RUN_QUEUE,
    ThreadState.UNOBSERVED: Remainder.UNOBSERVED,
}


class FunctionParts(Struct, frozen=True):
    """Finds the functions in which a run spent at least ``min_seconds``."""

    app_stacks: AppStacks
    hot_paths: HotPathFinder
    locator: SourceLocator
    min_seconds: float

    def of(self, slices: Sequence[Slice]) -> Iterator[RunPart]:
        """Yield parts that add up to the slices."""
        by_state = defaultdict[ThreadState, list[Slice]](list)
        for piece in slices:
            # The run was waiting for this thread, so its sleep is not idle time.
            is_sleep = piece.state is ThreadState.IDLE and piece.is_sleep
            by_state[ThreadState.SLEEP if is_sleep else piece.state].append(piece)
        for state, group in by_state.items():
            if state in _WITHOUT_FUNCTION:
                yield Elsewhere(total_seconds(group), state, _WITHOUT_FUNCTION[state])
            elif state is ThreadState.ON_CPU:
                yield from self._on_cpu(group)
            else:
                yield from self._by_innermost_function(state, group)

    def _on_cpu(self, slices: Sequence[Slice]) -> Iterator[RunPart]:
        """Take out one hot path after another. They lead into packages, as in a finding."""
        counts = microseconds_by_stack(slices)
        callers: set[Frame] = set()
        while path := self.hot_paths.find(counts, among=microseconds_by_stack(slices)):
            end = self.app_stacks.table.intern(path.end.frame)
            stacks = {stack for stack in counts if end in self.hot_paths.function_ids(stack)}
            inside = [piece for piece in slices if piece.stack in stacks]
            # A caller of an earlier end would be blamed for whatever that one has left over.
            is_specific = not path.is_flat and path.end.frame not in callers
            if not is_specific or total_seconds(inside) < self.min_seconds:
                break
            callers.update(function.frame for function in path.functions)
            self.locator.request(path.end.frame)
            path = replace(path, functions=tuple(self.locator.locate(path.functions, counts)))
            caller = self._caller(path.end.frame, inside)
            yield InFunction(total_seconds(inside), ThreadState.ON_CPU, path.end, caller, path)
            slices = [piece for piece in slices if piece.stack not in stacks]

        imports = set(filter(self._is_import, counts))
        seconds = total_seconds(piece for piece in slices if piece.stack in imports)
        yield Elsewhere(seconds, ThreadState.ON_CPU, Remainder.IMPORTS)
        kernel = kernel_stack(self.app_stacks.table)
        seconds = total_seconds(piece for piece in slices if piece.stack == kernel)
        yield Elsewhere(seconds, ThreadState.ON_CPU, Remainder.KERNEL)
        rest = [piece for piece in slices if piece.stack not in imports and piece.stack != kernel]
        yield from self._by_innermost_function(ThreadState.ON_CPU, rest)

    def _is_import(self, stack: int) -> bool:
        table = self.app_stacks.table
        return any(map(table.cached(_is_import_machinery), table.frames(stack)))

    def _by_innermost_function(
        self, state: ThreadState, slices: Sequence[Slice]
    ) -> Iterator[RunPart]:
        groups = defaultdict[Frame | None, list[Slice]](list)
        for piece in slices:
            frame = self._innermost(piece)
            groups[frame and frame.function].append(piece)
        small_seconds = 0.0
        for frame, group in groups.items():
            seconds = total_seconds(group)
            if frame is None:
                yield Elsewhere(seconds, state, Remainder.UNKNOWN_FUNCTION)
            elif seconds < self.min_seconds:
                small_seconds += seconds
            else:
                function = self._locate(frame, group)
                yield InFunction(seconds, state, function, self._caller(frame, group))
        yield Elsewhere(small_seconds, state, Remainder.SMALL_FUNCTIONS)

    def _innermost(self, piece: Slice) -> Frame | None:
        """Return the frame that a slice counts for. ``main`` is no explanation of a package."""
        frame, table = piece.traits.function, self.app_stacks.table
        is_below_main = frame is not None and code_origin(frame) is CodeOrigin.ENTRY_POINT
        if is_below_main and piece.state is ThreadState.ON_CPU and piece.stack is not None:
            depth = self.hot_paths.innermost_depth(piece.stack)
            frame = frame if depth is None else table.frame(table.frames(piece.stack)[depth])
        return None if frame is None or is_placeholder(frame) else frame

    def _locate(self, frame: Frame, slices: Sequence[Slice]) -> AppFunction:
        self.locator.request(frame)
        hottest = next(iter(seconds_by(slices, self._innermost))) or frame
        function = AppFunction(frame, frame.file, hottest.line)
        return self.locator.locate([function], microseconds_by_stack(slices))[0]

    def _caller(self, function: Frame, slices: Sequence[Slice]) -> AppFunction | None:
        table = self.app_stacks.table

        def caller_in(piece: Slice) -> Frame | None:
            caller = None
            for frame in map(table.frame, () if piece.stack is None else table.frames(piece.stack)):
                if frame.function == function:
                    break
                if code_origin(frame) is CodeOrigin.APPLICATION:
                    caller = frame.function
            return caller

        caller = majority(slices, caller_in)
        return None if caller is None else AppFunction(caller, caller.file, 0)


def _is_import_machinery(table: StackTable, frame_id: int) -> bool:
    return table.frame(frame_id) in IMPORT_MACHINERY
