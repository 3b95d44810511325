"""Trim stacks for display in a flamegraph.

A raw stack starts with frames that every sample shares, and has interpreter frames between any two
Python functions. Trimming removes those and keeps what the application's code led to::

    _start, Py_RunMain, run_forever, _run_once, handle, slot_tp_init, Reply.__init__, send,
    entry_SYSCALL_64, do_syscall_64, __x64_sys_sendto, tcp_sendmsg

becomes ``handle, Reply.__init__, send, __x64_sys_sendto, tcp_sendmsg``.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from kvtop.profile.frames import Frame, Kind, make_frame
from kvtop.profile.owners import Owner, calls_back, owner
from kvtop.profile.runtime_frames import is_runtime_frame
from kvtop.profile.stacks import StackTable, pack

_KERNEL_ENTRY = re.compile(
    r"entry_SYSCALL_\w+|do_syscall_64|x64_sys_call|asm_(exc|sysvec|common)_\w+"
    r"|el0t?_(64_sync(_handler)?|svc(_common.*)?)|do_el0_svc|invoke_syscall.*"
)
"""The frames that every system call, fault or interrupt passes through on x86-64 and arm64."""


class _FrameInfo(NamedTuple):
    function_id: int
    """The ID of the same frame without its line number."""
    kind: Kind
    owner: Owner
    is_dispatcher: bool
    """Whether it is an event loop or the entry point of a thread."""
    is_startup: bool
    """Whether it only starts the program or dispatches callbacks."""
    is_interpreter_call: bool
    is_kernel_entry: bool


class StackTrimmer:
    """Converts stack counts to the stacks that a flamegraph draws, and caches each conversion."""

    def __init__(self, table: StackTable) -> None:
        self._table = table
        self._table_version = table.generation, table.renamed
        self._frame_infos: dict[int, _FrameInfo] = {}
        self._trimmed: dict[int, int] = {}
        self._untrimmed: dict[int, int] = {}

    def trim(self, counts: Mapping[int, int], all_frames: bool = False) -> dict[int, int]:
        """Return the same weights on trimmed stacks (stack ID -> weight).

        Line numbers are always removed, so that each function is one frame. With ``all_frames``,
        nothing else is.
        """
        self._drop_stale_ids()
        converted = self._untrimmed if all_frames else self._trimmed
        result: dict[int, int] = {}
        for stack, weight in counts.items():
            new_stack = converted.get(stack)
            if new_stack is None:
                new_stack = converted[stack] = self._convert(stack, all_frames)
            result[new_stack] = result.get(new_stack, 0) + weight
        return result

    def _drop_stale_ids(self) -> None:
        version = self._table.generation, self._table.renamed
        if version != self._table_version:
            self._table_version = version
            self._frame_infos.clear()
            self._trimmed.clear()
            self._untrimmed.clear()

    def _convert(self, stack: int, all_frames: bool) -> int:
        known = self._frame_infos
        frames = [known.get(frame) or self._describe(frame) for frame in self._table.frames(stack)]
        if not all_frames:
            frames = _trim(frames)
        return self._table.packed_id(pack([frame.function_id for frame in frames]))

    def _describe(self, frame_id: int) -> _FrameInfo:
        frame = self._table.frame(frame_id)
        frame_owner = owner(frame)
        is_dispatcher = calls_back(frame)
        is_python_runtime = frame.kind is Kind.PYTHON and frame_owner is Owner.RUNTIME
        info = self._frame_infos[frame_id] = _FrameInfo(
            function_id=self._table.intern(frame.function),
            kind=frame.kind,
            owner=frame_owner,
            is_dispatcher=is_dispatcher,
            is_startup=is_dispatcher or is_python_runtime or is_runtime_frame(frame),
            is_interpreter_call=_is_interpreter_call(frame),
            is_kernel_entry=frame.kind is Kind.KERNEL
            and bool(_KERNEL_ENTRY.fullmatch(frame.symbol)),
        )
        return info


@lru_cache(maxsize=2)
def trimmer_for(table: StackTable) -> StackTrimmer:
    """Return the trimmer that all views of a table share. Use it from the main thread only."""
    return StackTrimmer(table)


@lru_cache(maxsize=16384)
def _is_interpreter_call(frame: Frame) -> bool:
    """Return whether a frame is CPython's call machinery.

    The table stores such frames as native code in stacks that have no Python frames.
    """
    if frame.kind is Kind.NATIVE:
        return make_frame(frame.symbol, frame.object).kind is Kind.GLUE
    return frame.kind is Kind.GLUE


def _trim(frames: Sequence[_FrameInfo]) -> list[_FrameInfo]:
    if not frames:
        return []
    first = _first_shown_index(frames)
    last_caller = first
    for index in range(first, len(frames)):
        if frames[index].kind is Kind.PYTHON or frames[index].owner >= Owner.LIBRARY:
            last_caller = index
    callers = [frame for frame in frames[first + 1 : last_caller + 1] if not _is_plumbing(frame)]
    callees = [frame for frame in frames[last_caller + 1 :] if not frame.is_interpreter_call]
    # The leaf stays, so that the self time of each kernel function is the same as in perf report.
    callees[:-1] = [frame for frame in callees[:-1] if not frame.is_kernel_entry]
    return [frames[first], *callers, *callees]


def _is_plumbing(frame: _FrameInfo) -> bool:
    """Return whether a frame between two application or library frames only passes the call on."""
    if frame.kind is Kind.PYTHON:
        return False
    if frame.is_dispatcher:
        return False
    return frame.owner is Owner.RUNTIME or frame.is_startup


def _first_shown_index(frames: Sequence[_FrameInfo]) -> int:
    """Return the index of the outermost frame that is not start-up code or an event loop."""
    dispatchers = [index for index, frame in enumerate(frames) if frame.is_dispatcher]
    callback_start = dispatchers[-1] if dispatchers else 0
    for min_owner in (Owner.ENTRY, Owner.LIBRARY):
        for index in range(callback_start, len(frames)):
            if frames[index].owner >= min_owner:
                return index
    # Only the runtime is at work. Its innermost frame says on whose behalf.
    for index in reversed(range(len(frames))):
        if frames[index].is_startup and not frames[index].is_interpreter_call:
            return index
    return 0


MIN_TRUNK_SHARE = 0.9
"""A frame with this share of all samples says nothing about where the time splits."""
_MIN_SHARE_TO_STAY_IN_TRUNK = 0.8
"""Lower than MIN_TRUNK_SHARE, so that a live view does not flip between two layouts."""
_MIN_VISIBLE_SHARE = 0.05
"""The deepest stacks, up to this share of the samples, may be cut off at the bottom."""


def collapse_trunk(
    table: StackTable, counts: Mapping[int, int], rows: int, previous: Collection[Frame] = ()
) -> tuple[list[Frame], dict[int, int]]:
    """Remove the outermost frames that nearly all samples share, until the stacks fit in ``rows``.

    Return the removed frames, outermost first, and the counts of the shortened stacks.
    ``previous`` holds the frames that the last call removed.
    """
    total = sum(counts.values())
    stacks = [(table.frames(stack), weight) for stack, weight in counts.items()]
    trunk: list[int] = []
    on_trunk = stacks
    for depth in range(_typical_depth(stacks, total) - rows):
        weights = Counter[int]()
        for frames, weight in on_trunk:
            if len(frames) > depth + 1:  # A leaf is where time is spent, so it is never removed.
                weights[frames[depth]] += weight
        if not weights:
            break
        frame, weight = weights.most_common(1)[0]
        was_in_trunk = table.frame(frame) in previous
        if weight < total * (_MIN_SHARE_TO_STAY_IN_TRUNK if was_in_trunk else MIN_TRUNK_SHARE):
            break
        trunk.append(frame)
        on_trunk = [stack for stack in on_trunk if stack[0][depth : depth + 1] == (frame,)]
    if not trunk:
        return [], dict(counts)
    shortened = Counter[int]()
    for frames, weight in stacks:
        shortened[table.packed_id(pack(_without_prefix(frames, trunk)))] += weight
    return [table.frame(frame) for frame in trunk], dict(shortened)


def _typical_depth(stacks: Sequence[tuple[Sequence[int], int]], total: int) -> int:
    """Return the number of rows that holds all stacks but the deepest few."""
    deeper = 0
    for frames, weight in sorted(stacks, key=lambda stack: -len(stack[0])):
        deeper += weight
        if deeper > _MIN_VISIBLE_SHARE * total:
            return len(frames)
    return 0


def _without_prefix(frames: Sequence[int], trunk: Sequence[int]) -> Sequence[int]:
    """Remove as much of the trunk as the stack starts with, but never its leaf."""
    shared = 0
    for frame, trunk_frame in zip(frames[:-1], trunk, strict=False):
        if frame != trunk_frame:
            break
        shared += 1
    return frames[shared:]
