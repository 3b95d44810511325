"""Where functions begin, of a program whose source is known."""

from __future__ import annotations

import asyncio
import os
import subprocess
from pathlib import Path

import pytest

from kvtop.collectors.perf.annotate.resolver import NativeLines, first_line
from kvtop.collectors.perf.annotate.source_lines import SampleRange
from kvtop.collectors.perf.script import ScriptParser
from kvtop.events import FunctionLocation
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.stacks import StackTable
from kvtop.symbols.objects import CodeAddress

SOURCE = """\
#include <string>

template <class T> T twice(T value) {
    return value + value;
}

int main(int, char **argv) {
    return twice(std::string(argv[0])).size() == 0;
}
"""


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("lines")
    (folder / "twice.cc").write_text(SOURCE)
    build = ["g++", "-g", "-O0", "-fno-inline", "twice.cc", "-o", "twice"]
    subprocess.run(build, cwd=folder, check=True)
    return folder / "twice"


def inside(program: Path, name: str) -> int:
    """An address in a function, behind its first instruction."""
    told = subprocess.run(["nm", "-C", program], check=True, capture_output=True, text=True).stdout
    (line,) = [line for line in told.splitlines() if name in line]
    return int(line.split()[0], 16) + 5


def strip(program: Path, bare: Path, option: str) -> None:
    subprocess.run(["strip", option, "-o", bare, program], check=True)


async def test_a_function_begins_where_its_source_says(program: Path) -> None:
    for name, line in (("twice<", 3), (" main", 7)):
        place = CodeAddress(os.getpid(), str(program), inside(program, name), False)
        assert await first_line(place) == (str(program.parent / "twice.cc"), line)


async def test_without_a_line_table_nothing_is_said(program: Path, tmp_path: Path) -> None:
    address = inside(program, " main")
    for option in ("-g", "-s"):
        bare = tmp_path / f"bare{option}"
        strip(program, bare, option)
        assert await first_line(CodeAddress(os.getpid(), str(bare), address, False)) == ("", 0)
    for path in ("/none", str(tmp_path / "twice.cc"), "/dev/zero"):
        assert await first_line(CodeAddress(os.getpid(), path, address, False)) == ("", 0)


async def nothing(frame: Frame, span: SampleRange) -> None:
    """No sample is left to look into."""


async def test_it_is_told_once_it_is_known(program: Path) -> None:
    main = Frame("main", program.name, FrameKind.NATIVE)
    place = CodeAddress(os.getpid(), str(program), inside(program, " main"), False)
    known = asyncio.Queue[FunctionLocation]()
    lines = NativeLines({main: place}.get, nothing, known.put_nowait)
    assert lines.place(main) == ("", 0)
    told = await asyncio.wait_for(known.get(), 30)
    assert lines.place(main) == (told.file, told.line) == (str(program.parent / "twice.cc"), 7)
    assert lines.place(Frame("other", "x", FrameKind.NATIVE)) == ("", 0)


def test_the_parser_remembers_where_functions_of_files_were_sampled() -> None:
    table = StackTable()
    parser = ScriptParser(table)
    parser.feed(
        b"app 7/8 1.5: 1 cpu-clock: \n"
        b"\tffffffff81000010 do_it ([kernel.kallsyms])\n"
        b"\t            1234 one (/opt/app)\n"
        b"\t            1238 one (/opt/app)\n"
        b"\t            2000 [unknown] (/opt/app)\n\n"
        b"app 7/8 1.6: 1 cpu-clock: \n"
        b"\t            3000 _PyEval_EvalFrameDefault (/opt/python3)\n\n"
    )

    def known(symbol: str, object: str, kind: FrameKind) -> CodeAddress | None:
        return parser.frames.code_place(Frame(symbol, object, kind))

    assert known("one", "app", FrameKind.NATIVE) == CodeAddress(7, "/opt/app", 0x1238, True, "one")
    assert known("do_it", "[kernel.kallsyms]", FrameKind.KERNEL) is None
    assert known("[unknown]", "app", FrameKind.UNKNOWN) is None
    # It is glue between Python's functions, and native code where there are none.
    for kind in (FrameKind.INTERPRETER, FrameKind.NATIVE):
        name = "_PyEval_EvalFrameDefault"
        assert known(name, "python3", kind) == CodeAddress(7, "/opt/python3", 0x3000, True, name)
