"""Tests finding the first source line of a compiled function."""

from __future__ import annotations

import asyncio
import logging
import os
import subprocess
from pathlib import Path

import pytest

from kvtop.collectors.perf.annotate.resolver import NativeLines, first_lines
from kvtop.collectors.perf.annotate.source_lines import SampleRange
from kvtop.collectors.perf.script import ScriptParser
from kvtop.model.events import FunctionLocation, Health
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.stacks import StackTable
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
    directory = tmp_path_factory.mktemp("lines")
    (directory / "twice.cc").write_text(SOURCE)
    build = ["g++", "-g", "-O0", "-fno-inline", "twice.cc", "-o", "twice"]
    subprocess.run(build, cwd=directory, check=True)
    return directory / "twice"


def address_in(program: Path, name: str) -> int:
    """Return an address in a function, after its first instruction."""
    listing = subprocess.run(
        ["nm", "-C", program], check=True, capture_output=True, text=True
    ).stdout
    (line,) = [line for line in listing.splitlines() if name in line]
    return int(line.split()[0], 16) + 5


def strip(program: Path, stripped: Path, option: str) -> None:
    subprocess.run(["strip", option, "-o", stripped, program], check=True)


@pytest.mark.live
async def test_the_first_lines_match_the_source(program: Path) -> None:
    twice, main = (
        CodeAddress(os.getpid(), str(program), address_in(program, name), False)
        for name in ("twice<", " main")
    )
    outside = main._replace(address=0)
    source = str(program.parent / "twice.cc")

    assert await first_lines([twice, outside, main]) == {twice: (source, 3), main: (source, 7)}


@pytest.mark.live
@pytest.mark.parametrize("option", ["-g", "-s"])
async def test_no_tool_looks_for_the_lines_of_a_stripped_program(
    program: Path, tmp_path: Path, option: str, caplog: pytest.LogCaptureFixture
) -> None:
    stripped = tmp_path / "stripped"
    strip(program, stripped, option)
    code = CodeAddress(os.getpid(), str(stripped), address_in(program, " main"), False)

    with caplog.at_level(logging.INFO):
        assert await first_lines([code]) == {}

    assert "started: addr2line" not in caplog.text


@pytest.mark.live
@pytest.mark.parametrize("path", ["/none", "twice.cc", "/dev/zero"])
async def test_a_path_that_is_not_an_elf_file_has_no_lines(program: Path, path: str) -> None:
    code = CodeAddress(os.getpid(), str(program.parent / path), address_in(program, " main"), False)

    assert await first_lines([code]) == {}


async def no_samples(frame: Frame, span: SampleRange) -> None:
    """Stand in for the lookup of hottest lines, which these tests do not use."""


@pytest.mark.live
async def test_a_location_is_emitted_and_cached_once_it_is_resolved(program: Path) -> None:
    main = Frame("main", program.name, FrameKind.NATIVE)
    code = CodeAddress(os.getpid(), str(program), address_in(program, " main"), False)
    known = asyncio.Queue[FunctionLocation]()
    lines = NativeLines({main: code}.get, no_samples, known.put_nowait)
    assert lines.location(main) == ("", 0)
    location = await asyncio.wait_for(known.get(), 30)
    assert (
        lines.location(main)
        == (location.file, location.line)
        == (str(program.parent / "twice.cc"), 7)
    )
    assert lines.location(Frame("other", "x", FrameKind.NATIVE)) == ("", 0)


@pytest.mark.live
async def test_functions_of_one_object_are_looked_up_together(
    program: Path, caplog: pytest.LogCaptureFixture
) -> None:
    # As in Textual, from Python 3.12 on.
    asyncio.get_running_loop().set_task_factory(getattr(asyncio, "eager_task_factory", None))
    codes = {
        Frame(name, program.name, FrameKind.NATIVE): CodeAddress(
            os.getpid(), str(program), address_in(program, name), False
        )
        for name in ("twice<", " main")
    }
    lines = NativeLines(codes.get, no_samples, lambda location: None)

    with caplog.at_level(logging.INFO):
        for frame in codes:
            lines.location(frame)
        await lines.wait_until_idle()

    assert [lines.location(frame)[1] for frame in codes] == [3, 7]
    assert caplog.text.count("started: addr2line") == 1


def test_the_parser_remembers_where_functions_were_sampled() -> None:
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
        return parser.frames.code_address(Frame(symbol, object, kind))

    assert known("one", "app", FrameKind.NATIVE) == CodeAddress(7, "/opt/app", 0x1238, True, "one")
    assert known("do_it", "[kernel.kallsyms]", FrameKind.KERNEL) is None
    assert known("[unknown]", "app", FrameKind.UNKNOWN) is None
    # The same function is an interpreter frame in Python stacks, and a native frame elsewhere.
    for kind in (FrameKind.INTERPRETER, FrameKind.NATIVE):
        name = "_PyEval_EvalFrameDefault"
        assert known(name, "python3", kind) == CodeAddress(7, "/opt/python3", 0x3000, True, name)


async def test_a_missing_addr2line_is_reported_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def no_lines(frames: object, span: SampleRange) -> list[FunctionLocation]:
        return []

    monkeypatch.setenv("PATH", "/nonexistent")
    events = []
    lines = NativeLines(lambda frame: CodeAddress(1, "/app", 16, False), no_lines, events.append)

    for name in ("parse", "render"):
        lines.request_hottest_line(Frame(name, "app", FrameKind.NATIVE))
    await lines.wait_until_idle()

    [status] = events
    assert status.health is Health.UNAVAILABLE
    assert "install binutils" in status.reason
