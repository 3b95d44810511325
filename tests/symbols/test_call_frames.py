"""Reading unwind tables from the memory of a process, which may have forged them."""

import os
import platform
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.linux.memfd import memfd_create
from kvtop.linux.procfs import Memory
from kvtop.symbols.call_frames import CallFrames, FrameRule

INDEX, CIE, FDE, FUNCTION, FUNCTION_SIZE = 0x100, 0x200, 0x300, 0x1000, 0x40
PROLOGUE = bytes.fromhex("41 0e10 8602 43 0d06")  # push %rbp; mov %rsp, %rbp


def rule_at(offset: int, instructions: bytes) -> FrameRule | None:
    """Read an object that has one function, with these call frame instructions."""
    cie = bytes(4) + b"\x01zR\0" + bytes.fromhex("01 78 10 011b 0c0708 9001")
    fde = struct.pack("<IiIB", FDE + 4 - CIE, 0, FUNCTION_SIZE, 0) + instructions
    parts = {
        0: struct.pack("<6s26xQ16xH", b"\x7fELF\x02\x01", 64, 1),
        64: struct.pack("<I4xQQ32x", 0x6474E550, INDEX, INDEX),
        INDEX: struct.pack("<4s4xIii", b"\x01\x1b\x03\x3b", 1, FUNCTION - INDEX, FDE - INDEX),
        CIE: struct.pack("<I", len(cie)) + cie,
        FDE: struct.pack("<I", len(fde)) + fde,
    }
    with Memory(0, memfd_create("object")) as memory:
        for address, data in parts.items():
            os.pwrite(memory.fileno(), data, address)
        return CallFrames(memory, 0).rule_at(memory, FUNCTION + offset)


@pytest.mark.live
@pytest.mark.skipif(platform.machine() != "x86_64", reason="needs x86-64")
@pytest.mark.parametrize(
    ("offset", "expected"),
    [
        (-1, None),
        (0, FrameRule(FUNCTION, 7, 8, return_address_at=-8)),
        (1, FrameRule(FUNCTION, 7, 16, return_address_at=-8, frame_pointer_at=-16)),
        (4, FrameRule(FUNCTION, 6, 16, return_address_at=-8, frame_pointer_at=-16)),
        (FUNCTION_SIZE, None),
    ],
)
def test_the_rule_follows_the_prologue(offset: int, expected: FrameRule | None) -> None:
    assert rule_at(offset, PROLOGUE) == expected


@given(st.lists(st.integers(0, 0x10) | st.integers(0, 0xFF)).map(bytes))
def test_forged_instructions_raise_nothing(instructions: bytes) -> None:
    rule_at(FUNCTION_SIZE - 1, instructions)
