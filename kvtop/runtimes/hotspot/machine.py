"""Describes HotSpot's stack frames on each CPU architecture.

A complete frame ends in the caller's frame pointer and the return address. A sample can also hit a
prologue, an epilogue or a stub, for which the JVM has no tables. The functions here yield
candidates for the caller's frame in those cases, the likeliest first. Sources: frame_x86.hpp and
frame_aarch64.hpp.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

from kvtop.runtimes.hotspot.code_cache import Site
from kvtop.runtimes.hotspot.vm import WORD
from kvtop.runtimes.interface import ARM_ADDRESS_MASK, InconsistentReadError

INSTRUCTION_BYTES = 24
"""Bytes of machine code to read at the sampled address: enough for the rest of an epilogue."""

_MAX_FRAME_BYTES = 128 << 10
"""Largest plausible frame size; native methods have buffers of up to 64 KiB. An address more than
this far past the copied stack is invalid."""
_MAX_PUSHED_WORDS = 20
"""Number of stack words to search for the return address of a frameless stub. Such a stub pushes no
more than the general-purpose registers.
"""
_X86_ONLY_RBP_IS_PUSHED = re.compile(rb"\x5d|\x48[\x81\x83]\xec|\x48\x8b\xec")
"""Matches ``pop %rbp``, ``sub $N, %rsp`` or ``mov %rsp, %rbp``. Just before these instructions, the
frame holds only the saved %rbp."""
_ARM_FRAME_IS_REMOVED = re.compile(
    rb"(\xff\x23\x03\xd5|\xbf\x23\x03\xd5|\xdf\x23\x03\xd5|\xff[\x00\x03]\x40\xf9)*"  # PAC check
    rb"(((\x88..\xf9)?\xff\x63\x28\xeb)?...\x54)?"  # ldr x8, [x28, #N]; cmp sp, x8; b.hi
    rb"\xc0\x03\x5f\xd6",  # ret
    re.DOTALL,
)


class EndOfCopyError(Exception):
    """Unwinding needs a part of the stack that lies beyond the copied bytes."""


class Registers(NamedTuple):
    """The program counter, stack pointer and frame pointer of one frame."""

    pc: int
    sp: int
    fp: int


class StackWords:
    """A copy of a stack, starting at the stack pointer."""

    def __init__(self, start: int, data: bytes) -> None:
        self._start = start
        self._words = memoryview(data)[: len(data) - len(data) % WORD].cast("Q")

    def at(self, address: int) -> int:
        """Return the word at a stack address.

        Raises `EndOfCopyError` or `InconsistentReadError` outside the copy.
        """
        index = (address - self._start) // WORD
        if 0 <= index < len(self._words):
            return self._words[index]
        if 0 <= index < len(self._words) + _MAX_FRAME_BYTES // WORD:
            raise EndOfCopyError
        raise InconsistentReadError("not on the stack")

    def or_zero(self, address: int) -> int:
        """Return the word at a stack address, or 0 if it was not copied."""
        index = (address - self._start) // WORD
        return self._words[index] if 0 <= index < len(self._words) else 0

    def caller_of_frame(self, end: int) -> Registers:
        """Return the caller's registers, as saved in the frame that ends at ``end``.

        Words outside the stack copy are read as 0.
        """
        return Registers(self.or_zero(end - WORD), end, self.or_zero(end - 2 * WORD))


class Top(NamedTuple):
    """The registers and next instructions of the innermost frame of JVM-generated code."""

    registers: Registers
    instructions: bytes
    """The machine code that starts at the program counter."""
    link_register: int = 0
    bytecode_pointer: int = 0


def _x86_callers(top: Top, site: Site, stack: StackWords) -> Iterator[Registers]:
    _, sp, fp = top.registers
    without_frame = Registers(stack.or_zero(sp), sp + WORD, fp)
    if sp % (2 * WORD):  # Frames are aligned, so only the return address has been pushed.
        yield without_frame
    elif _X86_ONLY_RBP_IS_PUSHED.match(top.instructions):
        yield stack.caller_of_frame(sp + 2 * WORD)
    if site.frame_bytes:
        caller = stack.caller_of_frame(sp + site.frame_bytes)
        if site.is_in_prologue:  # C2 may reserve the frame before it saves the frame pointer.
            yield caller._replace(fp=fp)
        yield caller
    # On the way into the interpreter, its bytecode register holds the caller's stack pointer.
    yield without_frame._replace(sp=top.bytecode_pointer)
    yield stack.caller_of_frame(fp + 2 * WORD)
    for slot in range(sp, sp + _MAX_PUSHED_WORDS * WORD, WORD):
        yield Registers(stack.or_zero(slot), slot + WORD, fp)


def _arm_callers(top: Top, site: Site, stack: StackWords) -> Iterator[Registers]:
    _, sp, fp = top.registers
    # After a call, the link register points into the method itself, so it is not tried first.
    has_frame = not site.is_in_prologue and not _ARM_FRAME_IS_REMOVED.match(top.instructions)
    if site.frame_bytes and has_frame:
        yield stack.caller_of_frame(sp + site.frame_bytes)
    for reserved_bytes in (0, site.frame_bytes, 2 * WORD):
        yield Registers(top.link_register, sp + reserved_bytes, fp)
    yield stack.caller_of_frame(sp + 2 * WORD)
    yield stack.caller_of_frame(fp + 2 * WORD)


class Machine(NamedTuple):
    """HotSpot's frame layout on one CPU architecture.

    A slot is an offset in words from the frame pointer.
    """

    possible_callers: Callable[[Top, Site, StackWords], Iterator[Registers]]
    address_mask: int
    """Mask that strips the pointer authentication signature from a return address."""
    call_wrapper_slot: int
    """Word offset of the ``JavaCallWrapper`` pointer in an entry frame, where native code calls
    Java."""
    bytecode_pointer_slot: int
    """Word offset of the saved bytecode pointer from an interpreted frame's frame pointer."""
    method_slot: int = -3
    sender_sp_slot: int = -1


MACHINES = {
    "x86_64": Machine(_x86_callers, (1 << 64) - 1, call_wrapper_slot=-6, bytecode_pointer_slot=-8),
    "aarch64": Machine(
        _arm_callers, ARM_ADDRESS_MASK, call_wrapper_slot=-8, bytecode_pointer_slot=-9
    ),
}
