"""Follows a profile's hot path to its end: the function in which a fix would save the most.

The path runs through the application and through installed packages, including compiled ones. Time
in the standard library, the runtime and the kernel counts for the function that called them, and
a comprehension or lambda counts for the function that contains it, if that one calls it.

A function is *hot* if it has a large share. Each hot function is blamed for its time outside of hot
callees, and the path ends in the one with the most blame. A function that does little itself is
never blamed instead of a hot callee::

    main 100% > report 85% (self 24%) > sort 61%       ends in sort
    main 100% > report 85% (self 25%) > sort 31%       ends in report
    main 100% > report 85% (self 2%) > sort 31%        ends in sort
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from enum import Enum, auto
from functools import lru_cache

from msgspec import Struct, field
from msgspec.structs import replace

from kvtop.analysis.app_frames import (
    MAX_SELF_SHARE_OF_DISPATCHER,
    MIN_DOMINANT_SHARE,
    MIN_TOTAL_SHARE_OF_DISPATCHER,
    AppFunction,
)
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
from kvtop.model.profile.neighbors import usual_callers
from kvtop.model.profile.stacks import StackTable

MIN_SELF_SHARE = 0.2
"""A function with less self time does not stand out: at most five can have this much."""
MAX_SHARE_IN_HOT_CALLEES = 0.2
"""A helper that is hot through its other callers does not keep a function from being an end."""
MAX_SELF_SHARE_TO_NAME_CALLEE = 0.5
"""If an end spends less of its own time in itself, its hottest callee is worth knowing."""
_MODULE_BODY = "<module>"


class HotPath(Struct, frozen=True):
    """The calls that lead to the function that is most responsible for a profile's time.

    Shares are of the whole profile. The line of a caller is the one that leads to the end.
    """

    functions: tuple[AppFunction, ...]
    """Outermost first, and a recursive function only once. Each is on most stacks of the end."""
    imported: AppFunction | None = None
    """The body of the innermost module that is being imported. It may be the end."""
    hottest_callee: AppFunction | None = None
    """The function with the most self time below the end, if the end has little itself."""
    is_flat: bool = False
    """Whether no function stands out. The end is then just the one with the most self time."""
    is_recursive: bool = False
    """Whether the end is on most of its stacks more than once."""

    @property
    def end(self) -> AppFunction:
        """The function to blame. If it is anonymous, its ``within`` names its owner."""
        return self.functions[-1]

    @property
    def ends_in_entry_point(self) -> bool:
        """Whether the end is ``main`` or a script's top level, and so only its self time counts."""
        return self.imported is None and code_origin(self.end.frame) is CodeOrigin.ENTRY_POINT

    @property
    def application_caller(self) -> AppFunction | None:
        """The innermost application function, if the end is in a package."""
        for function in reversed(self.functions):
            if code_origin(function.frame) >= CodeOrigin.ENTRY_POINT:
                return None if function is self.end else function
        return None


class _Role(Enum):
    ENTRY_POINT = auto()
    """``main`` or a script's top level. That it has all of the time says nothing."""
    IMPORT = auto()
    FUNCTION = auto()


class _Step(Struct, frozen=True):
    """A function on a stack."""

    function: int
    """The ID of its frame without a line."""
    line: int
    role: _Role
    in_application: bool


class _Steps(Struct, frozen=True):
    """A stack, reduced to the functions that can be on a hot path."""

    calls: tuple[_Step, ...]
    """Outermost first. Never empty."""
    distinct: dict[int, _Step]
    """The innermost call of each function, in the order of their outermost calls."""
    innermost_in_application: int | None
    callers_of_application: frozenset[int]
    """The package functions that merely call the application here, as a web framework does."""
    innermost_depth: int
    """The index of the innermost call's frame on the original stack."""


class _Weights(Struct):
    step: _Step
    total: int = 0
    self_weight: int = 0
    direct: int = 0
    """The self weight, plus an application function's time in packages."""
    by_line: dict[int, int] = field(default_factory=dict)

    @property
    def hottest_line(self) -> int:
        lines = sorted(line for line, weight in self.by_line.items() if weight)
        return max(lines, key=self.by_line.__getitem__, default=0)


class HotPathFinder:
    """Finds hot paths in the stacks of one table. It caches the reduced form of each stack."""

    def __init__(self, table: StackTable) -> None:
        self._table = table
        self._table_version = table.generation, table.rename_count
        self._steps_by_stack: dict[int, _Steps | None] = {}
        self._frame_steps: dict[tuple[int, _Role], _Step] = {}
        self._summed_counts: dict[int, int] = {}
        self._sums: dict[int, _Weights] = {}
        """The weights of the functions in ``_summed_counts``."""

    def find(
        self, counts: Mapping[int, int], among: Collection[int] | None = None
    ) -> HotPath | None:
        """Return the hot path of stack counts (stack ID -> weight); None without named functions.

        With ``among``, only those stacks decide where it leads.
        """
        total = sum(counts.values())
        stacks = self._reduce(counts)
        weights = _weigh(stacks)
        candidates = stacks
        if among is not None:
            candidates = self._reduce({stack: counts[stack] for stack in among if stack in counts})
        if not candidates:
            return None
        end, score = _choose_end(
            candidates, weights if among is None else _weigh(candidates), total
        )
        return self._path_to(end, stacks, weights, total, is_flat=score < MIN_SELF_SHARE * total)

    def functions(self, counts: Mapping[int, int]) -> list[AppFunction]:
        """Return all functions that can be on a hot path, in descending order of self share.

        Their weights are running sums, so a moving window costs only as much as has changed.
        """
        total = sum(counts.values())
        weights = self._update_sums(counts).values()
        by_self_weight = sorted(weights, key=lambda function: function.self_weight, reverse=True)
        return [self._function(function, total) for function in by_self_weight]

    def innermost_depth(self, stack: int) -> int | None:
        """Return the index of the frame that a stack's self time counts for."""
        self._drop_stale_ids()
        steps = self._steps(stack)
        return None if steps is None else steps.innermost_depth

    def function_ids(self, stack: int) -> list[int]:
        """Return a stack's functions that can be on a hot path, as IDs of frames without lines.

        An entry point is left out unless it is the innermost one.
        """
        self._drop_stale_ids()
        steps = self._steps(stack)
        if steps is None:
            return []
        *callers, innermost = steps.calls
        named = [step.function for step in callers if step.role is not _Role.ENTRY_POINT]
        return [*named, innermost.function]

    def without_functions(self, counts: Mapping[int, int]) -> dict[int, int]:
        """Return the stacks that have only the code of the runtime and the system."""
        self._drop_stale_ids()
        return {stack: weight for stack, weight in counts.items() if self._steps(stack) is None}

    def _update_sums(self, counts: Mapping[int, int]) -> dict[int, _Weights]:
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

    def _path_to(
        self,
        end: int,
        stacks: Sequence[tuple[_Steps, int]],
        weights: Mapping[int, _Weights],
        total: int,
        is_flat: bool,
    ) -> HotPath:
        through_end = [(steps, weight) for steps, weight in stacks if end in steps.distinct]
        steps = [*_usual_calls(end, through_end), weights[end].step]
        functions = [self._function(weights[step.function], total, step.line) for step in steps]
        functions[-1] = _with_owner(self._function(weights[end], total), functions[:-1])

        pairs = list(zip(steps, functions, strict=True))
        imports = [function for step, function in pairs if step.role is _Role.IMPORT]
        in_application = [index for index, step in enumerate(steps) if step.in_application]
        last_in_application = max(in_application, default=-1)
        callee = _hottest_callee(weights[end], through_end)
        recursive_weight = sum(weight for stack, weight in through_end if _recurses(stack, end))
        return HotPath(
            # A framework that calls the application says nothing about where the time goes.
            functions=tuple(
                function
                for index, (step, function) in enumerate(pairs)
                if step.in_application or index > last_in_application
            ),
            imported=imports[-1] if imports else None,
            hottest_callee=None if callee is None else self._function(callee, total),
            is_flat=is_flat,
            is_recursive=recursive_weight > weights[end].total / 2,
        )

    def _function(self, weights: _Weights, total: int, line: int | None = None) -> AppFunction:
        frame = self._table.frame(weights.step.function)
        if line is None:
            line = weights.hottest_line
        return AppFunction(
            frame,
            frame.file,
            line,
            self_share=weights.self_weight / total,
            total_share=weights.total / total,
            samples=weights.self_weight,
        )

    def _reduce(self, counts: Mapping[int, int]) -> list[tuple[_Steps, int]]:
        self._drop_stale_ids()
        reduced = ((self._steps(stack), weight) for stack, weight in counts.items() if weight > 0)
        return [(steps, weight) for steps, weight in reduced if steps is not None]

    def _drop_stale_ids(self) -> None:
        version = self._table.generation, self._table.rename_count
        if version != self._table_version:
            self._table_version = version
            self._steps_by_stack.clear()
            self._frame_steps.clear()
            self._summed_counts, self._sums = {}, {}

    def _steps(self, stack: int) -> _Steps | None:
        if stack not in self._steps_by_stack:
            self._steps_by_stack[stack] = self._reduce_stack(self._table.frames(stack))
        return self._steps_by_stack[stack]

    def _reduce_stack(self, frame_ids: Sequence[int]) -> _Steps | None:
        frames = [self._table.frame(frame_id) for frame_id in frame_ids]
        calls: list[_Step] = []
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
        in_application = [index for index, step in enumerate(calls) if step.in_application]
        above = calls[: max(in_application, default=0)]
        return _Steps(
            tuple(calls),
            {step.function: step for step in calls},
            calls[in_application[-1]].function if in_application else None,
            frozenset(step.function for step in above if not step.in_application),
            depth,
        )

    def _step(self, frame_id: int, role: _Role) -> _Step:
        if (frame_id, role) not in self._frame_steps:
            frame = self._table.frame(frame_id)
            in_application = code_origin(frame) >= CodeOrigin.ENTRY_POINT
            function_id = self._table.intern(frame.function)
            self._frame_steps[frame_id, role] = _Step(function_id, frame.line, role, in_application)
        return self._frame_steps[frame_id, role]


@lru_cache(maxsize=2)
def hot_paths_for(table: StackTable) -> HotPathFinder:
    """Return the finder that all views of a table share. Use it from the main thread only."""
    return HotPathFinder(table)


class _FrameInfo(Struct, frozen=True):
    is_dispatcher: bool
    is_library: bool
    role: _Role | None
    """None for the standard library, the runtime and the system."""
    may_be_import: bool


@lru_cache(maxsize=16384)
def _inspect(frame: Frame) -> _FrameInfo:
    origin = CodeOrigin.SYSTEM if is_placeholder(frame) else code_origin(frame)
    role = None
    if origin >= CodeOrigin.ENTRY_POINT or is_package_code(frame):
        is_main = origin is CodeOrigin.ENTRY_POINT and not is_anonymous(frame)
        role = _Role.ENTRY_POINT if is_main or frame.symbol == _MODULE_BODY else _Role.FUNCTION
    is_module = strip_arguments(frame.symbol).endswith(_MODULE_BODY)
    may_be_import = origin >= CodeOrigin.LIBRARY and (is_module or is_anonymous(frame))
    return _FrameInfo(is_dispatcher(frame), origin is CodeOrigin.LIBRARY, role, may_be_import)


def _select_frames(frames: Sequence[Frame]) -> list[tuple[int, _Role]]:
    """Return the depth and role of each frame that can be on a hot path.

    Frames above an event loop only started it. The standard library counts only on a stack that
    has nothing else.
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
    return [(depth, _Role.FUNCTION) for depth in library]


def _module_role(frames: Sequence[Frame], depth: int) -> _Role | None:
    """Return the role of a frame that a module loader called, and None for any other."""
    frame = frames[depth]
    if is_compiled_python(frame):
        return None if is_anonymous(frame) else _Role.IMPORT
    callers = (caller for caller in reversed(frames[:depth]) if caller.file)
    caller = next(callers, None)
    if caller is None:
        return None
    if frame.symbol == _MODULE_BODY:
        return _Role.IMPORT if caller in IMPORT_MACHINERY else None
    if caller not in MODULE_LOADER:
        return None
    # Node.js loads the main script in the same way as the modules that it requires.
    is_required = any(_inspect(outer).role is not None for outer in callers)
    return _Role.IMPORT if is_required else _Role.ENTRY_POINT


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


def _weigh(stacks: Sequence[tuple[_Steps, int]]) -> dict[int, _Weights]:
    functions: dict[int, _Weights] = {}
    _add_weights(functions, stacks)
    return functions


def _add_weights(functions: dict[int, _Weights], stacks: Sequence[tuple[_Steps, int]]) -> None:
    for steps, weight in stacks:
        innermost = steps.calls[-1].function
        for function_id, step in steps.distinct.items():
            weights = functions.get(function_id)
            if weights is None:
                weights = functions[function_id] = _Weights(step)
            weights.total += weight
            # An entry point is blamed only for its self time, so its line must be one of that.
            if step.line and (step.role is not _Role.ENTRY_POINT or function_id == innermost):
                weights.by_line[step.line] = weights.by_line.get(step.line, 0) + weight
        functions[innermost].self_weight += weight
        functions[innermost].direct += weight
        if steps.innermost_in_application not in (None, innermost):
            functions[steps.innermost_in_application].direct += weight


def _choose_end(
    stacks: Sequence[tuple[_Steps, int]], functions: Mapping[int, _Weights], total: int
) -> tuple[int, int]:
    """Return the function that ends the hot path, and the weight that it is blamed for."""
    hot = {function_id for function_id, weights in functions.items() if _is_hot(weights, total)}
    as_innermost_hot = Counter[int]()
    for steps, weight in stacks:
        for function_id in reversed(steps.distinct):
            if function_id in hot and function_id not in steps.callers_of_application:
                as_innermost_hot[function_id] += weight
                break

    def score(function_id: int) -> int:
        weights, without_hot_callees = functions[function_id], as_innermost_hot[function_id]
        is_end = without_hot_callees >= (1 - MAX_SHARE_IN_HOT_CALLEES) * weights.total
        works_itself = weights.self_weight >= MAX_SELF_SHARE_OF_DISPATCHER * total
        if is_end or works_itself:
            return max(weights.self_weight, without_hot_callees)
        return weights.self_weight

    end = max(functions, key=score)
    return end, score(end)


def _is_hot(weights: _Weights, total: int) -> bool:
    if weights.self_weight >= MIN_SELF_SHARE * total:
        return True
    if weights.step.role is _Role.ENTRY_POINT or weights.total < MIN_DOMINANT_SHARE * total:
        return False
    if weights.step.role is _Role.IMPORT:
        return True
    # A function that is on nearly every stack but does little itself only hands out the work.
    is_everywhere = weights.total > MIN_TOTAL_SHARE_OF_DISPATCHER * total
    return not is_everywhere or weights.direct >= MAX_SELF_SHARE_OF_DISPATCHER * total


def _usual_calls(end: int, stacks: Sequence[tuple[_Steps, int]]) -> list[_Step]:
    """Return the most common call of each of the end's usual callers, outermost first."""
    above_end = [(list(_callers_on_stack(steps, end)), weight) for steps, weight in stacks]
    calls = defaultdict[int, Counter[_Step]](Counter)
    for steps, weight in above_end:
        for step in steps:
            calls[step.function][step] += weight
    usual = usual_callers(
        ([step.function for step in steps], weight) for steps, weight in above_end
    )
    return [calls[function_id].most_common(1)[0][0] for function_id in usual]


def _callers_on_stack(steps: _Steps, function_id: int) -> Iterator[_Step]:
    """Yield the callers of a function's outermost call, the nearest first and each only once."""
    depth = next(index for index, step in enumerate(steps.calls) if step.function == function_id)
    seen = set()
    for step in reversed(steps.calls[:depth]):
        if step.function not in seen:
            seen.add(step.function)
            yield step


def _recurses(steps: _Steps, function_id: int) -> bool:
    return sum(step.function == function_id for step in steps.calls) > 1


def _hottest_callee(end: _Weights, stacks: Sequence[tuple[_Steps, int]]) -> _Weights | None:
    """Return the function with the most self time below the end, with only its weights there."""
    if end.self_weight >= MAX_SELF_SHARE_TO_NAME_CALLEE * end.total:
        return None
    if end.step.role is _Role.ENTRY_POINT:
        return None  # It is blamed for its self time alone.
    callees = (weights for weights in _weigh(stacks).values() if weights.self_weight)
    others = (weights for weights in callees if weights.step.function != end.step.function)
    return max(others, key=lambda weights: weights.self_weight, default=None)


def _with_owner(end: AppFunction, callers: Sequence[AppFunction]) -> AppFunction:
    """Give an anonymous function the name of its nearest named caller in the same file."""
    if not is_anonymous(end.frame):
        return end
    for caller in reversed(callers):
        if caller.file == end.file and not is_anonymous(caller.frame):
            return end._replace(within=caller.symbol)
    return end
