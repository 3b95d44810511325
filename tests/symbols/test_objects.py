"""Symbolization of stripped files, checked against the symbols that they had before."""

from __future__ import annotations

import ctypes
import lzma
import os
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.linux.procfs import shares_mount_namespace
from kvtop.model.profile.frames import FrameKind, make_frame
from kvtop.model.profile.stacks import StackTable
from kvtop.symbols.elf import ElfFile, ElfSection
from kvtop.symbols.objects import ObjectSymbols
from kvtop.symbols.stripped import function_starts
from tests.collectors.helpers import compiled, processes, until
from tests.environment import MOUNTS, needs, needs_tool, tool

FUNCTIONS = "leaf", "by_three", "by_one", "main"

pytestmark = [pytest.mark.live, needs_tool("objcopy")]


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return compiled(tmp_path_factory.mktemp("program"), "spin.c")


def addresses(program: Path, names: tuple[str, ...] = FUNCTIONS) -> dict[str, int]:
    """Return the addresses of functions according to nm. Here they equal the file offsets."""
    text = subprocess.run(["nm", program], check=True, capture_output=True, text=True).stdout
    lines = [line.split() for line in text.splitlines() if line[0] != " "]
    all_addresses = {name: int(address, 16) for address, _, name in lines}
    return {name: all_addresses[name] for name in names}


def strip(program: Path, output: Path, *options: str | Path) -> str:
    subprocess.run(["objcopy", "--strip-all", *options, program, output], check=True)
    return str(output)


def test_unsymbolized_functions_are_told_apart_by_their_start(
    program: Path, tmp_path: Path
) -> None:
    path, symbols = strip(program, tmp_path / "stripped"), ObjectSymbols()
    for start in addresses(program).values():
        assert symbols.name(os.getpid(), path, start + 9) == f"[unknown 0x{start:x}]"
    assert symbols.name(os.getpid(), path, 1 << 40) is None


@needs(MOUNTS)
async def test_a_program_in_another_mount_namespace_is_symbolized(program: Path) -> None:
    """perf prints [unknown] if it is not allowed to enter the namespace."""
    start = addresses(program)["leaf"]
    with processes(["unshare", "--mount", "--propagation", "unchanged", program]) as (process,):
        await until(lambda: not shares_mount_namespace(process.pid))
        assert ObjectSymbols().name(process.pid, str(program), start + 9) == "leaf"


def test_a_placeholder_does_not_mention_a_neighboring_function(tmp_path: Path) -> None:
    program = compiled(tmp_path, "spin.c", "-Wl,--export-dynamic-symbol=by_one")
    path, symbols = strip(program, tmp_path / "stripped"), ObjectSymbols()
    start = addresses(program)["leaf"]
    name = symbols.name(os.getpid(), path, start + 9) or ""
    assert name == f"[unknown 0x{start:x}]"
    assert make_frame(name, path).kind is FrameKind.UNKNOWN


THREAD = """
#ifdef __x86_64__
#define RETURN_ADDRESS "rip"
#else
#define RETURN_ADDRESS "x30"
#endif
asm(".text\\n.type clone, %function\\nclone:\\n.cfi_startproc\\nret\\n.cfi_endproc\\n"
    ".type begin, %function\\nbegin:\\n.cfi_startproc\\n.cfi_undefined " RETURN_ADDRESS "\\n"
    "nop\\nret\\n.cfi_endproc");
int main(void) { return 0; }
"""
"""Imitates glibc's clone3, whose second half is the entry point of the new thread."""


def test_a_function_without_a_return_address_is_a_thread_entry(tmp_path: Path) -> None:
    compiler = "gcc"
    tool(compiler).require()
    program = tmp_path / "program"
    subprocess.run([compiler, "-xc", "-o", program, "-"], input=THREAD, text=True, check=True)
    path, symbols = strip(program, tmp_path / "stripped"), ObjectSymbols()
    code_addresses = addresses(program, ("begin", "main")).values()
    entry, main = (symbols.name(os.getpid(), path, address + 1) or "" for address in code_addresses)
    assert main.startswith("[unknown")
    table = StackTable()
    stack = table.stack_id([table.frame_id(name, path) for name in (entry, main)])
    assert not table.is_truncated(stack)


def callers() -> list[int]:
    """Return the return addresses on the current thread's stack, innermost first."""
    buffer = (ctypes.c_void_p * 500)()
    return [address or 0 for address in buffer[: ctypes.CDLL(None).backtrace(buffer, len(buffer))]]


def test_thread_entries_of_a_stripped_glibc_are_named() -> None:
    with ThreadPoolExecutor(1) as executor:
        code_addresses = [*callers()[-3:-2], *executor.submit(callers).result()[-2:]]
    assert names_in_glibc(code_addresses) == [
        "__libc_start_call_main",
        "start_thread",
        "thread_start",
    ]


def test_string_functions_of_a_stripped_glibc_are_named() -> None:
    """glibc has a variant of each for every kind of CPU, and exports none of them."""
    functions = ["memmove", "memcmp", "strlen"]
    libraries = ctypes.CDLL(None)
    code_addresses = [
        ctypes.cast(libraries[name], ctypes.c_void_p).value or 0 for name in functions
    ]
    assert names_in_glibc([address + 9 for address in code_addresses]) == functions


def names_in_glibc(code_addresses: list[int]) -> list[str | None]:
    """Symbolize addresses in this process's glibc."""
    maps = Path("/proc/self/maps").read_text()
    libc = re.search(r"/\S*/libc\.so\.6$", maps, re.MULTILINE)
    if libc is None:
        pytest.skip("needs glibc")
    symbols = ObjectSymbols()
    symbols.set_perf_version("7.2")
    return [symbols.name(os.getpid(), libc[0], address) for address in code_addresses]


def test_symbols_are_read_from_mini_debug_info(program: Path, tmp_path: Path) -> None:
    debug = tmp_path / "debug.xz"
    debug.write_bytes(lzma.compress(program.read_bytes()))
    path = strip(program, tmp_path / "fedora", "--add-section", f".gnu_debugdata={debug}")
    symbols = ObjectSymbols()
    for name, start in addresses(program).items():
        assert symbols.name(os.getpid(), path, start + 9) == name


def test_damaged_mini_debug_info_is_ignored(program: Path, tmp_path: Path) -> None:
    debug = tmp_path / "debug.xz"
    debug.write_bytes(lzma.compress(program.read_bytes())[:-100])
    path = strip(program, tmp_path / "damaged", "--add-section", f".gnu_debugdata={debug}")
    start = addresses(program)["leaf"]
    assert ObjectSymbols().name(os.getpid(), path, start) == f"[unknown 0x{start:x}]"


class FakeElfFile(ElfFile):
    def __init__(self, content: bytes) -> None:
        self.sections = [ElfSection(".eh_frame_hdr", 1, 0x2000, 0, len(content))]
        self._content = content

    def read(self, section: ElfSection) -> bytes:
        return self._content


@given(st.binary(max_size=80))
def test_an_arbitrary_unwind_table_never_raises(content: bytes) -> None:
    for head in (b"", b"\x01\x1b\x03\x3b"):
        table = function_starts(FakeElfFile(head + content))
        assert table is None or table.name(0x1000) is None or table.starts
