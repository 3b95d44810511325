"""Reduces stacks to the functions that tables and outlines name, and adds up their weights.

Those are the functions of the application and of installed packages, including compiled ones. Time
in the standard library, the runtime and the kernel counts for the function that called them, and
a comprehension or lambda counts for the function that contains it, if that one calls it. A stack
without such functions keeps those of the standard library. The callers of the innermost
*dispatcher*, an event loop or a thread's entry point, are dropped, because they only started it.

`code_origin` tells whose code a frame is. A versioned library such as libz.so.1 is system code, and
so is an extension module unless Cython or mypyc compiled the function. Their time counts for the
caller too. An unversioned libshop.so is taken to be part of the application. Outermost frame first:

    frame                              reduced to
    <module>, line 30                  <module>, line 30, an entry point
    checkout, line 12                  checkout, line 13
    checkout.<locals>.<genexpr>, 13
    json.loads
    memmove

This sample is self time of ``checkout``. Each function that remains is a *step*. *Stack counts* map
stack IDs to weights, and an *outline* is the short tree with which kvtop summarizes a profile.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import IntEnum, auto
from functools import lru_cache

from msgspec import Struct, field
from msgspec.structs import replace

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.model.profile.code_origin import (
    CodeOrigin,
    code_origin,
    is_anonymous,
    is_compiled_python,
    is_dispatcher,
    is_package_code,
    is_placeholder,
)
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.labels import strip_arguments
from kvtop.model.profile.languages.javascript import MODULE_LOADER
from kvtop.model.profile.languages.python import IMPORT_MACHINERY
from kvtop.model.profile.stacks import StackTable

_MODULE_BODY = "<module>"


class FunctionRole(IntEnum):
    """What a function is to the program."""

    ENTRY_POINT = auto()
    """``main`` or a script's top level. That it has all of the time says nothing."""
    IMPORT = auto()
    """The top level of a module that is being imported."""
    FUNCTION = auto()


class StackStep(Struct, frozen=True):
    """A function on a stack."""

    function: int
    """The ID of the function's frame without a line."""
    line: int
    role: FunctionRole


class Steps(Struct, frozen=True):
    """A stack, reduced to its functions."""

    calls: tuple[StackStep, ...]
    """The stack's functions, outermost first, with each call of a recursion. Never empty."""
    distinct: dict[int, StackStep]
    """The innermost call of each function, in the order of their outermost calls."""
    innermost_depth: int
    """The index of the innermost call's frame on the original stack, or that of the last
    comprehension or lambda that was merged into it."""


class _Weights(Struct):
    """The running sums of one function's weight: in total, as self time, and by line."""

    step: StackStep
    total: int = 0
    self_weight: int = 0
    by_line: dict[int, int] = field(default_factory=dict)

    @property
    def hottest_line(self) -> int:
        lines = sorted(line for line, weight in self.by_line.items() if weight)
        return max(lines, key=self.by_line.__getitem__, default=0)


class FunctionStacks:
    """Reduces the stacks of one table. It caches the reduced form of each stack."""

    def __init__(self, table: StackTable) -> None:
        self._table = table
        self._table_version = table.generation, table.rename_count
        self._steps_by_stack: dict[int, Steps | None] = {}
        self._frame_steps: dict[tuple[int, FunctionRole], StackStep] = {}
        self._summed_counts: dict[int, int] = {}
        self._sums: dict[int, _Weights] = {}
        """The weights of the functions in ``_summed_counts``."""

    def functions(self, counts: Mapping[int, int]) -> list[AppFunction]:
        """Return the functions of stack counts, in descending order of self share.

        Their weights are running sums, so a moving window costs only as much as has changed.
        """
        total = sum(counts.values())
        weights = self._update_sums(counts).values()
        by_self_weight = sorted(weights, key=lambda function: function.self_weight, reverse=True)
        return [self._function(function, total) for function in by_self_weight]

    def steps(self, stack: int) -> Steps | None:
        """Return a stack's functions; None if it has only code of the runtime and the system."""
        self._drop_stale_ids()
        return self._steps(stack)

    def function_ids(self, stack: int) -> list[int]:
        """Return a stack's functions as IDs of frames without lines.

        An entry point is left out unless it is the innermost one.
        """
        steps = self.steps(stack)
        if steps is None:
            return []
        *callers, innermost = steps.calls
        named = [step.function for step in callers if step.role is not FunctionRole.ENTRY_POINT]
        return [*named, innermost.function]

    def _update_sums(self, counts: Mapping[int, int]) -> dict[int, _Weights]:
        """Return the weights of the functions in ``counts``, by frame ID.

        Only the difference from the previous counts is added, unless starting over is less work.
        """
        self._drop_stale_ids()
        previous = self._summed_counts
        changed = {stack for stack, _ in counts.items() ^ previous.items()}
        if len(changed) <= len(counts):
            sums = self._sums
        else:
            previous, changed, sums = {}, set(counts), {}
        changes = [
            (steps, counts.get(stack, 0) - previous.get(stack, 0))
            for stack in changed
            if (steps := self._steps(stack)) is not None
        ]
        _add_weights(sums, changes)
        sums = {key: weights for key, weights in sums.items() if weights.total}
        # A small query, such as for one node, must not displace the sums of the whole window.
        if previous or 2 * len(counts) >= len(self._summed_counts):
            self._summed_counts, self._sums = dict(counts), sums
        return sums

    def _function(self, weights: _Weights, total: int) -> AppFunction:
        frame = self._table.frame(weights.step.function)
        return AppFunction(
            frame,
            frame.file,
            weights.hottest_line,
            self_share=weights.self_weight / total,
            total_share=weights.total / total,
            samples=weights.self_weight,
        )

    def _drop_stale_ids(self) -> None:
        """Clear the caches if the table has freed stacks or renamed frames."""
        version = self._table.generation, self._table.rename_count
        if version != self._table_version:
            self._table_version = version
            self._steps_by_stack.clear()
            self._frame_steps.clear()
            self._summed_counts, self._sums = {}, {}

    def _steps(self, stack: int) -> Steps | None:
        if stack not in self._steps_by_stack:
            self._steps_by_stack[stack] = self._reduce_stack(stack)
        return self._steps_by_stack[stack]

    def _reduce_stack(self, stack: int) -> Steps | None:
        """Select a stack's functions, and merge comprehensions and wrappers into them."""
        frame_ids, frames = self._table.frames(stack), self._table.resolved(stack)
        calls: list[StackStep] = []
        previous, depth = None, 0
        for depth, role in _select_frames(frames):
            frame, step = frames[depth], self._step(frame_ids[depth], role)
            if previous is not None and _is_part_of(frame, previous):
                calls[-1] = replace(calls[-1], line=step.line or calls[-1].line)
                continue
            if previous is not None and _is_body_of(frame, previous):
                calls.pop()
            calls.append(step)
            previous = frame
        if not calls:
            return None
        return Steps(tuple(calls), {step.function: step for step in calls}, depth)

    def _step(self, frame_id: int, role: FunctionRole) -> StackStep:
        step = self._frame_steps.get((frame_id, role))
        if step is None:
            frame = self._table.frame(frame_id)
            function_id = self._table.intern(frame.function)
            step = self._frame_steps[frame_id, role] = StackStep(function_id, frame.line, role)
        return step


@lru_cache(maxsize=2)
def function_stacks(table: StackTable) -> FunctionStacks:
    """Return the instance that all views of a table share. Use it from the main thread only."""
    return FunctionStacks(table)


class _FrameInfo(Struct, frozen=True):
    is_dispatcher: bool
    is_library: bool
    """Whether the frame is in the language's standard library or in an installed package."""
    role: FunctionRole | None
    """The frame's role, or None for the standard library, the runtime and the system."""
    may_be_import: bool
    """Whether the frame may be the top level of a module. Its caller decides that."""


@lru_cache(maxsize=16384)
def _inspect(frame: Frame) -> _FrameInfo:
    # Origins ascend from SYSTEM through RUNTIME, LIBRARY and ENTRY_POINT to APPLICATION.
    # A placeholder, such as [libc], stands for many functions.
    origin = CodeOrigin.SYSTEM if is_placeholder(frame) else code_origin(frame)
    role = None
    if origin >= CodeOrigin.ENTRY_POINT or is_package_code(frame):
        is_main = origin is CodeOrigin.ENTRY_POINT and not is_anonymous(frame)
        role = (
            FunctionRole.ENTRY_POINT
            if is_main or frame.symbol == _MODULE_BODY
            else FunctionRole.FUNCTION
        )
    is_module = strip_arguments(frame.symbol).endswith(_MODULE_BODY)
    may_be_import = origin >= CodeOrigin.LIBRARY and (is_module or is_anonymous(frame))
    return _FrameInfo(is_dispatcher(frame), origin is CodeOrigin.LIBRARY, role, may_be_import)


def _select_frames(frames: Sequence[Frame]) -> list[tuple[int, FunctionRole]]:
    """Return the depth and role of each frame that is one of the functions.

    Depth 0 is the outermost frame. The callers of the innermost dispatcher are skipped. The
    standard library counts only on a stack that has nothing else, or as a module being imported.
    """
    infos = [_inspect(frame) for frame in frames]
    start = max((depth for depth, info in enumerate(infos) if info.is_dispatcher), default=0)
    selected = []
    for depth, info in enumerate(infos[start:], start):
        role = _module_role(frames, depth) if info.may_be_import else None
        role = role or info.role
        if role is not None:
            selected.append((depth, role))
    if selected:
        return selected
    library = (depth for depth, info in enumerate(infos[start:], start) if info.is_library)
    return [(depth, FunctionRole.FUNCTION) for depth in library]


def _module_role(frames: Sequence[Frame], depth: int) -> FunctionRole | None:
    """Return the role of a frame that a module loader called, and None for any other."""
    frame = frames[depth]
    if is_compiled_python(frame):
        return None if is_anonymous(frame) else FunctionRole.IMPORT
    callers = (caller for caller in reversed(frames[:depth]) if caller.file)
    caller = next(callers, None)
    if caller is None:
        return None
    if frame.symbol == _MODULE_BODY:
        return FunctionRole.IMPORT if caller in IMPORT_MACHINERY else None
    if caller not in MODULE_LOADER:
        return None
    # Node.js loads the main script in the same way as the modules that it requires.
    is_required = any(_inspect(outer).role is not None for outer in callers)
    return FunctionRole.IMPORT if is_required else FunctionRole.ENTRY_POINT


def _is_part_of(frame: Frame, caller: Frame) -> bool:
    """Return whether a frame is a Python comprehension or lambda that its caller defines."""
    if frame.file != caller.file or not frame.symbol.endswith(">") or not is_anonymous(frame):
        return False
    if ".<locals>." in frame.symbol:
        return frame.symbol.startswith(f"{caller.symbol}.")
    # Before Python 3.11, names are not qualified. Lambdas are often passed on, unlike the others.
    return frame.symbol != "<lambda>" or frame.line == caller.line


def _is_body_of(frame: Frame, caller: Frame) -> bool:
    """Return whether a compiled function's caller is only its wrapper, which parses arguments."""
    if frame.file or frame.symbol == caller.symbol or not is_compiled_python(frame):
        return False
    return strip_arguments(frame.symbol) == strip_arguments(caller.symbol)


def _add_weights(functions: dict[int, _Weights], stacks: Sequence[tuple[Steps, int]]) -> None:
    """Add the weights of some stacks to their functions. A negative weight removes samples."""
    for steps, weight in stacks:
        innermost = steps.calls[-1].function
        for function_id, step in steps.distinct.items():
            weights = functions.get(function_id)
            if weights is None:
                weights = functions[function_id] = _Weights(step)
            weights.total += weight
            # An entry point is blamed only for its self time, so its line must be one of that.
            if step.line and (
                step.role is not FunctionRole.ENTRY_POINT or function_id == innermost
            ):
                weights.by_line[step.line] = weights.by_line.get(step.line, 0) + weight
        functions[innermost].self_weight += weight
