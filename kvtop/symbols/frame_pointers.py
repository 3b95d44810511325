"""Guesses from an object's machine code whether it was compiled with frame pointers."""

from __future__ import annotations

import platform
import re
from functools import lru_cache

from kvtop.symbols.elf import ElfFile, read_object
from kvtop.symbols.gopclntab import GO_TABLE_SECTIONS

_PROLOGUE_BY_MACHINE = {
    "x86_64": re.compile(rb"\x55\x48\x89\xe5"),  # push %rbp; mov %rsp, %rbp
    "aarch64": re.compile(rb"\xfd[\x03\x43\x83\xc3][\0-\x07]\x91"),  # add x29, sp, #N
}
_MAX_BYTES_PER_PROLOGUE = 4096
"""Threshold for guessing whether a binary keeps frame pointers: it must have more than one frame
pointer prologue per this many bytes of code. Binaries that keep them have about one per KiB, and
others about one per 20 KiB (from hand-written assembly).
"""


@lru_cache(maxsize=1024)
def keeps_frame_pointers(pid: int, path: str) -> bool:
    """Return whether an object's functions keep frame pointers. True if that is unknown."""
    return read_object(pid, path, _has_frame_pointer_prologues) is not False


def _has_frame_pointer_prologues(elf: ElfFile) -> bool | None:
    code = elf.section(".text")
    prologue = _PROLOGUE_BY_MACHINE.get(platform.machine())
    if prologue is None or code is None or elf.section(*GO_TABLE_SECTIONS) is not None:
        return None
    return len(prologue.findall(elf.read(code))) * _MAX_BYTES_PER_PROLOGUE > code.size
