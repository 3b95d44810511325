"""What a stripped file still tells of its functions, against the symbols that it had."""

from __future__ import annotations

import ctypes
import lzma
import os
import re
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.linux.procfs import shares_mount_namespace
from kvtop.profile.frames import FrameKind, make_frame
from kvtop.profile.labels import shorten
from kvtop.profile.stacks import StackTable
from kvtop.symbols.elf import ElfFile, ElfSection
from kvtop.symbols.objects import ObjectSymbols
from kvtop.symbols.stripped import function_starts
from tests.collectors.helpers import compiled, processes, until

FUNCTIONS = "leaf", "by_three", "by_one", "main"

pytestmark = pytest.mark.skipif(
    not (shutil.which("nm") and shutil.which("objcopy")), reason="needs binutils"
)


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return compiled(tmp_path_factory.mktemp("program"), "spin.c")


def addresses(program: Path, names: tuple[str, ...] = FUNCTIONS) -> dict[str, int]:
    """Where the functions are by nm; text is mapped where it is in the file, as perf prints it."""
    text = subprocess.run(["nm", program], check=True, capture_output=True, text=True).stdout
    lines = [line.split() for line in text.splitlines() if line[0] != " "]
    found = {name: int(address, 16) for address, _, name in lines}
    return {name: found[name] for name in names}


def strip(program: Path, to: Path, *options: str | Path) -> str:
    subprocess.run(["objcopy", "--strip-all", *options, program, to], check=True)
    return str(to)


def test_functions_without_names_are_told_apart(program: Path, tmp_path: Path) -> None:
    path, symbols = strip(program, tmp_path / "stripped"), ObjectSymbols()
    for begin in addresses(program).values():
        assert symbols.name(os.getpid(), path, begin + 9) == f"[unknown 0x{begin:x}]"
    assert symbols.name(os.getpid(), path, 1 << 40) is None


@pytest.mark.skipif(os.geteuid() != 0, reason="needs a mount namespace")
async def test_a_program_in_another_mount_namespace_has_its_names(program: Path) -> None:
    """perf in a container may not enter that, and says [unknown]."""
    begin = addresses(program)["leaf"]
    with processes(["unshare", "--mount", "--propagation", "unchanged", program]) as (running,):
        await until(lambda: not shares_mount_namespace(running.pid))
        assert ObjectSymbols().name(running.pid, str(program), begin + 9) == "leaf"


def test_the_nearest_exported_function_is_a_clue(tmp_path: Path) -> None:
    program = compiled(tmp_path, "spin.c", "-Wl,--export-dynamic-symbol=by_one")
    path, symbols = strip(program, tmp_path / "stripped"), ObjectSymbols()
    begin = addresses(program)["leaf"]
    name = symbols.name(os.getpid(), path, begin + 9) or ""
    assert name == f"[unknown 0x{begin:x} near by_one]"
    assert make_frame(name, path).kind is FrameKind.UNKNOWN
    assert shorten(name, 12) == "near by_one"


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
"""As glibc's clone3 is made, whose second part is where a thread begins."""


def test_a_function_without_a_caller_is_where_threads_begin(tmp_path: Path) -> None:
    compiler = shutil.which("gcc") or pytest.skip("needs gcc")
    program = tmp_path / "program"
    subprocess.run([compiler, "-xc", "-o", program, "-"], input=THREAD, text=True, check=True)
    path, symbols = strip(program, tmp_path / "stripped"), ObjectSymbols()
    places = addresses(program, ("begin", "main")).values()
    begin, main = (symbols.name(os.getpid(), path, place + 1) or "" for place in places)
    assert main.startswith("[unknown")
    table = StackTable()
    stack = table.stack_id([table.frame_id(name, path) for name in (begin, main)])
    assert not table.is_truncated(stack)


def callers() -> list[int]:
    """Return addresses of the present thread, the innermost first (backtrace(3))."""
    room = (ctypes.c_void_p * 500)()
    return [at or 0 for at in room[: ctypes.CDLL(None).backtrace(room, len(room))]]


def test_a_stripped_glibc_names_the_functions_with_which_threads_begin() -> None:
    with ThreadPoolExecutor(1) as executor:
        places = [*callers()[-3:-2], *executor.submit(callers).result()[-2:]]
    assert names_in_glibc(places) == ["__libc_start_call_main", "start_thread", "thread_start"]


def test_a_stripped_glibc_names_what_copies_and_compares() -> None:
    """It has a variant for each kind of CPU, and exports none of them."""
    functions = ["memmove", "memcmp", "strlen"]
    own = ctypes.CDLL(None)
    places = [ctypes.cast(own[name], ctypes.c_void_p).value or 0 for name in functions]
    assert names_in_glibc([place + 9 for place in places]) == functions


def names_in_glibc(places: list[int]) -> list[str | None]:
    """What functions of this process are called."""
    maps = Path("/proc/self/maps").read_text()
    libc = re.search(r"/\S*/libc\.so\.6$", maps, re.MULTILINE)
    if libc is None:
        pytest.skip("needs glibc")
    symbols = ObjectSymbols()
    symbols.set_perf_version("7.2")
    return [symbols.name(os.getpid(), libc[0], place) for place in places]


def test_names_of_mini_debug_info(program: Path, tmp_path: Path) -> None:
    debug = tmp_path / "debug.xz"
    debug.write_bytes(lzma.compress(program.read_bytes()))
    path = strip(program, tmp_path / "fedora", "--add-section", f".gnu_debugdata={debug}")
    symbols = ObjectSymbols()
    for name, begin in addresses(program).items():
        assert symbols.name(os.getpid(), path, begin + 9) == name


def test_damaged_mini_debug_info_is_none(program: Path, tmp_path: Path) -> None:
    debug = tmp_path / "debug.xz"
    debug.write_bytes(lzma.compress(program.read_bytes())[:-100])
    path = strip(program, tmp_path / "damaged", "--add-section", f".gnu_debugdata={debug}")
    begin = addresses(program)["leaf"]
    assert ObjectSymbols().name(os.getpid(), path, begin) == f"[unknown 0x{begin:x}]"


class Damaged(ElfFile):
    def __init__(self, content: bytes) -> None:
        self.sections = [ElfSection(".eh_frame_hdr", 1, 0x2000, 0, len(content))]
        self._content = content

    def read(self, section: ElfSection) -> bytes:
        return self._content


@given(st.binary(max_size=80))
def test_any_table_is_read_without_an_error(content: bytes) -> None:
    for head in (b"", b"\x01\x1b\x03\x3b"):
        table = function_starts(Damaged(head + content))
        assert table is None or table.name(0x1000) is None or table.starts
