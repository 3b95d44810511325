"""Inspects a command's executable to decide whether the runtime sampler must start before it."""

from __future__ import annotations

import shutil
from contextlib import closing
from functools import cache
from pathlib import Path

from kvtop.symbols.elf import ElfError, ElfFile

_C_LIBRARY = b"libc."
_STANDARD_LIBRARIES = (
    *(_C_LIBRARY, b"ld-", b"libm.", b"libpthread.", b"librt."),
    *(b"libgcc_s.", b"libstdc++.", b"libc++.", b"libc++abi."),
)
"""Name prefixes of the standard C and C++ libraries, which do not run other code on their own."""
_FUNCTIONS_THAT_RUN_OTHER_CODE = (
    *(b"execl", b"execle", b"execlp", b"execv", b"execve", b"execveat", b"execvp", b"execvpe"),
    *(b"posix_spawn", b"posix_spawnp", b"system", b"popen", b"dlopen", b"dlmopen"),
)


@cache
def may_run_runtime(command: str) -> bool:
    """Return whether a command may run an interpreter or another language runtime.

    If so, the runtime sampler must be ready beforehand, because an interpreter may exit before a
    sampler could start. The result is False for a dynamically linked program that starts no other
    program and uses only standard libraries.
    """
    path = shutil.which(command)
    if path is None:
        return False
    names = _dynamic_names(Path(path))
    # Match suffixes, because the linker merges a name with a longer one that ends with it.
    if any(function + b"\0" in names for function in _FUNCTIONS_THAT_RUN_OTHER_CODE):
        return True
    libraries = [name for name in names.split(b"\0") if b".so" in name]
    if not any(library.startswith(_C_LIBRARY) for library in libraries):
        return True  # It is a script, or linked statically.
    return not all(library.startswith(_STANDARD_LIBRARIES) for library in libraries)


def _dynamic_names(program: Path) -> bytes:
    try:
        with closing(ElfFile(program)) as elf:
            section = elf.section(".dynstr")
            return b"" if section is None else elf.read(section)
    except OSError, ElfError:
        return b""
