"""Chooses how stacks are unwound: by frame pointers, or by DWARF from a copy of the stack.

With frame pointers (fp), each function saves a pointer to its caller's frame, and the kernel
follows that chain when it takes a sample. If the compiler omits them, the DWARF tables in the
binary describe how to find the caller. The kernel then copies the stack, and perf script unwinds it
later.
"""

from __future__ import annotations

import platform
from collections.abc import Sequence

from kvtop.collectors.perf.rewriter.sample_unwinder import find_obstacle
from kvtop.collectors.perf.script.stack_quality import (
    COPY_MORE,
    LARGEST_COPY,
    LINK_INDEX,
    MORE_FRAMES,
    TRY_DWARF,
    TRY_FP,
    TRY_FP_IF_KEPT,
)
from kvtop.linux.permissions import buffer_size
from kvtop.linux.procfs import EVERY_PID, live_task, proc_link, started_since
from kvtop.symbols.elf import ElfFile, read_object
from kvtop.symbols.gopclntab import GO_TABLE_SECTIONS
from kvtop.symbols.jit_detection import runtime_of
from kvtop.symbols.machine_code import IS_X86
from kvtop.targets.attach import python_support

_MODE_BY_FIX = {
    TRY_DWARF: "dwarf",
    TRY_FP: "fp",
    COPY_MORE: "fp",
    TRY_FP_IF_KEPT: "fp",
    LINK_INDEX: "fp",
}
_SWITCH_NOTES = {
    ("dwarf", 2): "switched to DWARF unwinding: frame pointers are missing",
    ("dwarf", 3): "switched back to DWARF unwinding: frame pointers were no better",
    ("fp", 2): "switched to frame pointers: DWARF stacks are truncated",
    ("fp", 3): "switched back to frame pointers: DWARF was no better",
}
"""Timeline notes, keyed by (new unwinding mode, number of modes used so far)."""
COPIES_MORE_NOTE = "switched to larger stack copies: callers were cut off"
_MAX_MODES = 3
"""Cap on a run's sequence of unwinding modes: the initial mode, one switch, and one switch back."""
MAX_DWARF_STARTS_PER_SECOND = 100
"""Process starts per second above which DWARF unwinding is too costly. With DWARF, perf also
reports data mappings, so each new process causes about 40 records.
"""
MAX_DWARF_SAMPLES_PER_SECOND = 1000.0
"""The highest total samples per second for DWARF unwinding. At this rate, perf copies 41 MB of
stacks per second, and perf script needs a whole core.
"""
_MAX_LARGEST_COPIES_PER_SECOND = 250.0
"""kvtop switches to `LARGEST_COPY` only up to this many samples per second in total. At twice this
rate, perf loses samples of deep stacks.
"""
_MIN_DWARF_BUFFER_BYTES = 128 << 10
"""The smallest ring buffer for DWARF unwinding. A smaller buffer loses every sample."""
_MIN_BUFFER_BYTES_FOR_LARGEST_COPY = 256 << 10
"""The smallest ring buffer for enlarged stack copies. It fits four samples."""
_ACCEPTABLE_TRUNCATED_SHARE = 0.1
_MOSTLY_TRUNCATED_SHARE = 0.5
_MIN_IMPROVEMENT = 0.1
"""A new unwinding mode is kept only if it lowers the share of truncated stacks by this much."""


def choose_call_graph(pids: Sequence[int], requested: str = "auto") -> str:
    """Return ``requested``, or if that is "auto", choose "dwarf" or "fp" for these processes.

    DWARF is the default, because frame pointer unwinding skips the callers of functions that omit
    the pointer, such as libc's. That would hide which function copies memory or waits. Frame
    pointers are used for code without unwind tables (Go, JIT compilers, Python under -X perf).

    On AArch64, frame pointers are the default. Compilers keep them there, perf finds a leaf's
    caller in the link register, and perf's DWARF unwinder stops at a signed return address.
    """
    if requested != "auto":
        return requested
    if platform.machine() == "aarch64":
        return "fp"
    supports = [python_support(pid) for pid in pids]
    if any(s.is_python and not s.perf_map for s in supports):
        return "dwarf"
    lacks_tables = any(s.perf_map for s in supports) or any(
        runtime_of(pid) is not None
        or not has_unwind_tables(pid, proc_link(f"{live_task(pid)}/exe"))
        for pid in pids
    )
    return "fp" if lacks_tables else "dwarf"


def has_unwind_tables(pid: int, program: str) -> bool:
    """Return whether perf can unwind a process's program by DWARF. True if that is unknown."""

    def read(elf: ElfFile) -> bool:
        # A Go binary has unwind tables only for its C parts, if at all.
        if elf.section(*GO_TABLE_SECTIONS) is not None:
            return False
        if elf.section(".eh_frame_hdr") is not None:
            return True
        # `SampleUnwinder` unwinds it instead of perf.
        return IS_X86 and find_obstacle(elf) is not None

    return not program or read_object(pid, program, read) is not False


class Unwinding:
    """Chooses between DWARF and frame pointer unwinding. ``mode`` is a ``--call-graph`` value.

    Only the stacks themselves show whether a program keeps frame pointers or has unwind tables. So
    if most stacks are truncated, the other method is tried once, and is kept only if it is clearly
    better. If DWARF fails only because too little of the stack is copied, the copy is enlarged for
    the rest of the run.

    If ``requested`` is "auto", ``first`` overrides the initial choice.
    """

    def __init__(self, requested: str, first: str = "") -> None:
        self.mode = requested
        self._is_auto = requested == "auto"
        self._first_override = first
        self._modes: list[str] = []
        self._first_truncated_share = 0.0
        self._may_change = False
        self._copies_more = False
        self._is_dwarf_too_costly = False
        self._pids: tuple[int, ...] = ()

    def begin(self, pids: Sequence[int]) -> str:
        """Return the ``--call-graph`` mode with which to start perf on these processes."""
        self._pids = tuple(pids)
        if self._is_auto:
            if len(self._modes) < 2:
                override = self._first_override if EVERY_PID not in pids else ""
                self._modes = [override or choose_call_graph(pids)]
            has_room = buffer_size() >= _MIN_DWARF_BUFFER_BYTES
            self.mode = self._modes[-1] if has_room and not self._is_dwarf_too_costly else "fp"
            if self.mode == "dwarf" and self._copies_more:
                self.mode = LARGEST_COPY
            # System-wide, most truncated stacks belong to programs that do not matter.
            self._may_change = has_room and self._pids != (EVERY_PID,)
        return self.mode

    def should_copy_more(self, cut_off_share: float, rate: float) -> bool:
        """Return whether to restart perf with the largest stack copy, and if so select that size.

        ``cut_off_share`` is the share of stacks that are truncated because the copy was too small.
        """
        if not self._may_change or self.mode != "dwarf":
            return False
        if cut_off_share <= _ACCEPTABLE_TRUNCATED_SHARE or rate > _MAX_LARGEST_COPIES_PER_SECOND:
            return False
        if buffer_size() < _MIN_BUFFER_BYTES_FOR_LARGEST_COPY or self._needs_frame_pointers():
            return False
        self._copies_more, self._may_change = True, False
        return True

    def leave_dwarf(self) -> bool:
        """Give up DWARF for good as too costly, and return whether perf must be restarted.

        This has no effect unless the mode is chosen automatically.
        """
        if not self._is_auto or self.mode == "fp":
            return False
        self._is_dwarf_too_costly = True
        return True

    def _needs_frame_pointers(self) -> bool:
        return choose_call_graph((*self._pids, *started_since(self._pids, 0.0))) == "fp"

    def should_change(self, truncated_share: float, rate: float, hint: str) -> bool:
        """Return whether to restart perf in another unwinding mode, and if so select that mode.

        ``truncated_share`` is the share of truncated stacks, and ``rate`` is in samples per second.
        ``hint`` is the suggested fix for the most common cause of truncation.
        """
        if not self._may_change or len(self._modes) == _MAX_MODES:
            return False
        if len(self._modes) == 1:
            new_mode = self._other_mode(truncated_share, rate, hint)
        else:
            is_better = truncated_share <= self._first_truncated_share - _MIN_IMPROVEMENT
            # MORE_FRAMES means that stacks hit the kernel's depth limit, so going back is no help.
            new_mode = "" if is_better or hint == MORE_FRAMES else self._modes[0]
        if new_mode:
            self._modes.append(new_mode)
            self._may_change = False  # ignore the remaining samples of the old stream
        return bool(new_mode)

    def should_return_to_dwarf(self, damaged_share: float) -> bool:
        """Return whether to restart perf with DWARF, because frame pointers skip too many callers.

        ``damaged_share`` is the share of stacks that are truncated or lack a caller. A run that
        began with frame pointers keeps them, because its code has no unwind tables.
        """
        if self._modes != ["dwarf", "fp"]:
            return False
        return self.should_change(damaged_share, 0.0, TRY_DWARF)

    def _other_mode(self, truncated_share: float, rate: float, hint: str) -> str:
        if truncated_share <= _ACCEPTABLE_TRUNCATED_SHARE:
            return ""
        other = _MODE_BY_FIX.get(hint, "")
        if other in ("", self._modes[-1]):
            return ""
        if other == "dwarf" and rate > MAX_DWARF_SAMPLES_PER_SECOND:
            return ""
        self._first_truncated_share = truncated_share
        if truncated_share <= _MOSTLY_TRUNCATED_SHARE:
            # Only some stacks are truncated so far. But if the targets or their new children now
            # run code without unwind tables, soon all of them will be.
            if other == "dwarf" or not self._needs_frame_pointers():
                return ""
            self._first_truncated_share = 1.0
        return other

    @property
    def dwarf_fails(self) -> bool:
        """Whether DWARF was tried and was no better than frame pointers."""
        return self._modes == ["fp", "dwarf", "fp"]

    @property
    def lacks_unwind_tables(self) -> bool:
        """Whether the run began with frame pointers because DWARF cannot unwind its program.

        Always False on AArch64, where every run begins with frame pointers.
        """
        return self._is_auto and IS_X86 and self._modes == ["fp"]

    @property
    def change(self) -> str:
        """A note for the timeline that describes the latest switch."""
        return _SWITCH_NOTES[self._modes[-1], len(self._modes)]
