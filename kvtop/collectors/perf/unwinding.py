"""Chooses how stacks are unwound: by frame pointers, or by DWARF from a copy of the stack.

With frame pointers (fp), each function keeps a pointer to the frame of its caller: the kernel
follows them when it takes a sample. Where compilers leave them out, DWARF tables in the program say
how to find the caller: the kernel copies the stack, and perf script searches it later.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Sequence
from functools import lru_cache

from kvtop.collectors.perf.stack_quality import COPY_MORE, MORE_FRAMES, TRY_DWARF, TRY_FP
from kvtop.collectors.targets.attach import python_support
from kvtop.linux.permissions import buffer_size
from kvtop.linux.procfs import EVERY_PID, proc_link, started_since
from kvtop.symbols.elf import ElfFile, read_object
from kvtop.symbols.gopclntab import GO_TABLE_SECTIONS
from kvtop.symbols.runtimes import runtime_of

_MODE_OF_REMEDY = {TRY_DWARF: "dwarf", TRY_FP: "fp", COPY_MORE: "fp"}
_NOTES_OF_CHANGES = {
    ("dwarf", 2): "stacks by DWARF: frame pointers are missing",
    ("dwarf", 3): "stacks by DWARF again: frame pointers tell no more",
    ("fp", 2): "stacks by frame pointers: DWARF does not reach their threads' start",
    ("fp", 3): "stacks by frame pointers again: DWARF tells no more",
}
"""The key is the new mode, and how many modes there were."""


def is_large_machine() -> bool:
    """Whether all CPUs together have more stacks than can be copied and read: 1000 a second."""
    return (os.cpu_count() or 1) > 10


def choose_call_graph(pids: Sequence[int], asked: str = "auto") -> str:
    """Choose dwarf or fp for these processes if ``asked`` is auto.

    The usual choice is dwarf: frame pointers skip the callers of functions that keep none, such as
    libc's, so it would not be seen who copies or waits. The choice is fp for code without unwind
    tables (Go, run-time compilers, Python under -X perf), and for the whole of a large machine,
    which has too many stacks to copy.
    """
    if asked != "auto":
        return asked
    if EVERY_PID in pids and is_large_machine():
        return "fp"
    supports = [python_support(pid) for pid in pids]
    if any(s.is_python and (s.jit_dump or not s.perf_map) for s in supports):
        return "dwarf"
    lacks_tables = any(s.perf_map for s in supports) or any(
        runtime_of(pid) is not None or not has_unwind_tables(pid, proc_link(f"{pid}/exe"))
        for pid in pids
    )
    return "fp" if lacks_tables else "dwarf"


def has_unwind_tables(pid: int, program: str) -> bool:
    """Return whether perf can unwind a process's program by DWARF; True if that is unknown."""

    def read(elf: ElfFile) -> bool:
        # Go has tables for the C parts at most.
        return elf.section(".eh_frame_hdr") is not None and elf.section(*GO_TABLE_SECTIONS) is None

    return not program or read_object(pid, program, read) is not False


@lru_cache(maxsize=1024)
def keeps_frame_pointers(pid: int, path: str) -> bool:
    """Whether the functions of an object keep frame pointers; True if that cannot be seen."""
    return read_object(pid, path, _begins_with_frames) is not False


def _begins_with_frames(elf: ElfFile) -> bool | None:
    code = elf.section(".text")
    if (
        platform.machine() != "x86_64"
        or code is None
        or elf.section(*GO_TABLE_SECTIONS) is not None
    ):
        return None
    # Compilers make about one such beginning per KiB of code, or none; libraries that keep no
    # frame pointers have one in 20 KiB, written by hand.
    push_frame = b"\x55\x48\x89\xe5"  # push %rbp; mov %rsp, %rbp
    return elf.read(code).count(push_frame) * 4096 > code.size


class Unwinding:
    """How the stacks of a stream are unwound: ``mode`` is a ``--call-graph`` of perf record.

    Whether a program keeps frame pointers or brings unwind tables is only seen in its stacks.
    If most are cut off, the other way is tried, once, and given up if it does not unwind clearly
    more of them. ``first`` is what auto begins with, if the processes do not show it.
    """

    def __init__(self, asked: str, first: str = "") -> None:
        self.mode = asked
        self._is_auto = asked == "auto"
        self._given_first = first
        self._modes: list[str] = []
        """The first, then perhaps the other, then perhaps the first again."""
        self._broken_at_first = 0.0
        """Share of the stacks that were cut off in the first mode."""
        self._may_change = False
        self._pids: tuple[int, ...] = ()

    def begin(self, pids: Sequence[int]) -> str:
        """Return the mode of a new stream of these processes."""
        self._pids = tuple(pids)
        if self._is_auto:
            if len(self._modes) < 2:
                given = self._given_first if EVERY_PID not in pids else ""
                self._modes = [given or choose_call_graph(pids)]
            has_room = buffer_size() >= 128 << 10  # Else all samples with DWARF stacks are lost.
            self.mode = self._modes[-1] if has_room else "fp"
            # On a whole machine most cut stacks are of programs that do not matter.
            self._may_change = has_room and self._pids != (EVERY_PID,)
        return self.mode

    def should_change(self, broken: float, rate: float, remedy: str) -> bool:
        """Whether to start again, in another mode that `begin` then returns.

        ``broken`` is the share of stacks that are cut off, ``rate`` is samples a second.
        """
        if not self._may_change or len(self._modes) == 3:
            return False
        if len(self._modes) == 1:
            new_mode = self._other_mode(broken, rate, remedy)
        else:
            is_better = broken <= self._broken_at_first - 0.1
            # With MORE_FRAMES the kernel's limit cuts stacks off: the first mode would not help.
            new_mode = "" if is_better or remedy == MORE_FRAMES else self._modes[0]
        if new_mode:
            self._modes.append(new_mode)
            self._may_change = False  # what the old stream still brings does not count
        return bool(new_mode)

    def _other_mode(self, broken: float, rate: float, remedy: str) -> str:
        """Return the mode to try; '' to stay."""
        other = _MODE_OF_REMEDY.get(remedy, "")
        # More samples would be 32 MB/s, and a core for perf script.
        too_many = other == "dwarf" and rate > 1000.0
        if broken <= 0.1 or other in ("", self.mode) or too_many:
            return ""
        self._broken_at_first = broken
        if broken <= 0.5:
            # Only some so far. But if the processes, or those started since, now run code without
            # unwind tables, soon all stacks are cut off.
            pids = (*self._pids, *started_since(self._pids, 0.0))
            if other == "dwarf" or choose_call_graph(pids) != "fp":
                return ""
            self._broken_at_first = 1.0
        return other

    @property
    def dwarf_fails(self) -> bool:
        """Whether DWARF was tried and was no better than frame pointers."""
        return self._modes == ["fp", "dwarf", "fp"]

    @property
    def change(self) -> str:
        return _NOTES_OF_CHANGES[self._modes[-1], len(self._modes)]
