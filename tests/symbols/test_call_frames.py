"""Reading unwind tables from the memory of a process, which may have forged them."""

import os
import platform
import re
import struct
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.linux.memfd import memfd_create
from kvtop.linux.procfs import Memory
from kvtop.symbols.call_frames import CallFrames, FrameRule
from tests.collectors.helpers import compiled, processes, read_line
from tests.environment import tool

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


@pytest.mark.live
@pytest.mark.parametrize("linker", ["bfd", "gold"])
def test_a_large_static_program_has_rules_without_an_index(tmp_path: Path, linker: str) -> None:
    tool(f"ld.{linker}").require()
    filler = tmp_path / "filler.s"
    filler.write_text(".rept 50000\n.cfi_startproc\nret\n.cfi_endproc\n.endr\n")
    flags = "-static", "-pthread", f"-fuse-ld={linker}", "-Wa,--noexecstack", str(filler)
    program = compiled(tmp_path, "static_server.cc", *flags)
    symbols = subprocess.check_output(["nm", program], text=True)
    main = int(re.findall(r"(\w+) T main\n", symbols)[0], 16)

    with processes((str(program), "nap")) as (process,):
        assert read_line(process)
        start = int(Path(f"/proc/{process.pid}/maps").read_text().partition("-")[0], 16)
        with Memory(process.pid) as memory:
            rule = CallFrames(memory, start).rule_at(memory, main)

    assert rule is not None and rule.function == main
