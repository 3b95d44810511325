"""Samples per line and instruction: perf's text, hostile text, and a real program's hot line."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Collection
from pathlib import Path

import psutil
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.perf.annotate.disassembly import InstructionBlock, annotate, parse_annotate
from kvtop.collectors.perf.annotate.resolver import NativeLines
from kvtop.collectors.perf.annotate.source_lines import (
    AnnotateError,
    Calls,
    CallSite,
    Inlined,
    SampleRange,
    parse_chains,
    parse_inlined,
    parse_locations,
    run_tool,
)
from kvtop.collectors.perf.pipe import EventAttr
from kvtop.collectors.perf.raw_buffer import RawSampleBuffer
from kvtop.collectors.perf.record import PerfRecord
from kvtop.events import FunctionLocation, InlinedPath
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.listing import Instruction, Listing
from kvtop.profile.stacks import StackTable
from kvtop.symbols.objects import CodeAddress
from tests.collectors.helpers import FIXTURES, processes, running, until
from tests.machine import on_machine

ANSWER = """\
 Samples |	Source code & Disassembly of /tmp/d/hot for cpu-clock:pppH (15 samples, percent: local period)
---------------------------------------------------------------------------------------------------------------
         :
         : 3    Disassembly of section .text:
         : 5    0000000000001149 <spin>:
       0 :   1149:   test   %rdi,%rdi
      13 :   1164:   mov    0x2ebd(%rip),%r9        # 4028 <sink>
       2 :   11ba:   jne    115d <spin+0x14>
 Samples |	Source code & Disassembly of /usr/lib/libx.so for cpu-clock:pppH (1 samples, percent: local period)
       1 :   22:     ret
"""  # noqa: E501


def test_what_perf_says() -> None:
    assert parse_annotate(ANSWER) == [
        InstructionBlock(
            "/tmp/d/hot",
            15,
            (
                Instruction(0x1149, 0, "test   %rdi,%rdi"),
                Instruction(0x1164, 13, "mov    0x2ebd(%rip),%r9        # 4028 <sink>"),
                Instruction(0x11BA, 2, "jne    115d <spin+0x14>"),
            ),
        ),
        InstructionBlock("/usr/lib/libx.so", 1, (Instruction(0x22, 1, "ret"),)),
    ]


@given(
    st.text(),
    st.lists(
        st.tuples(
            st.integers(0, 10**9),
            st.integers(0, 2**64 - 1),
            st.text(st.characters(exclude_characters="\n")).map(str.strip),
        )
    ),
)
def test_any_text_is_read_and_what_comes_out_is_safe(
    noise: str, lines: list[tuple[int, int, str]]
) -> None:
    head = ANSWER.partition("\n")[0]
    body = "\n".join(f"{n:8} :   {address:x}:   {code}" for n, address, code in lines)
    parse_annotate(noise)
    *_, block = parse_annotate(f"{noise}\n{head}\n{body}\n")
    assert block.samples == 15
    assert [(i.samples, i.address) for i in block.instructions] == [x[:2] for x in lines]
    assert all(i.text.isprintable() and len(i.text) <= 200 for i in block.instructions)


@given(st.lists(st.tuples(st.text(st.characters(exclude_characters="\n")), st.integers(1, 10**6))))
def test_places_have_any_name(places: list[tuple[str, int]]) -> None:
    places = [(name, line) for name, line in places if name != "??"]
    answer = "".join(f"{name}:{line}\n" for name, line in places)
    if places:
        assert parse_locations(answer) == places


def test_places_that_are_not_known() -> None:
    answer = "??:0\n??:?\n/a b/c.c:?\n/a:b/c.c:7 (discriminator 3)\nnonsense\n"
    assert parse_locations(answer) == [("", 0), ("", 0), ("", 0), ("/a:b/c.c", 7), ("", 0)]


# A real program under real perf


def build(directory: Path, *flags: str) -> Path:
    if shutil.which("perf") is None or shutil.which("gcc") is None:
        pytest.skip("needs perf and gcc")
    source = directory / "hot_line.c"
    shutil.copy(FIXTURES / "hot_line.c", source)
    flags = "-O1", "-g", "-fno-omit-frame-pointer", *flags
    subprocess.run(["gcc", *flags, "-o", directory / "hot_line", source], check=True)
    return directory / "hot_line"


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(tmp_path_factory.mktemp("hot"))


def recordings() -> set[Path]:
    return set(Path(tempfile.gettempdir()).glob("kvtop-annotate-*"))


HOT = 1 + next(
    n
    for n, line in enumerate((FIXTURES / "hot_line.c").read_text().splitlines())
    if "the hot line */" in line
)


@pytest.mark.e2e
async def test_the_hot_line_of_a_real_program(program: Path) -> None:
    before_all = recordings()
    spin = Frame("spin", "hot_line", FrameKind.NATIVE)
    with processes([program, "30"], [program, "30"]) as (one, other):
        record = PerfRecord(StackTable(), [one.pid, other.pid], 199, "fp")
        async with running(record, lambda event: None):
            await until(lambda: record.forwarded >= 200)
            now = time.monotonic()
            before = record.forwarded  # what was sampled until now is on its way still
            await until(lambda: record.forwarded >= before + 50)
            every = await record.annotate(spin, SampleRange(0, now))
            mine = await record.annotate(spin, SampleRange(0, now, frozenset((one.pid,))))
            late = await record.annotate(spin, SampleRange(now - 0.4, now))
            past = await record.annotate(spin, SampleRange(0, 0.001))
            with pytest.raises(AnnotateError, match="no samples in this function"):
                await record.annotate(
                    Frame("idle", "hot_line", FrameKind.NATIVE), SampleRange(0, now)
                )
            with pytest.raises(AnnotateError, match="unsymbolized function"):
                await record.annotate(
                    Frame("[unknown]", "", FrameKind.UNKNOWN), SampleRange(0, now)
                )
    own = every.files[0]
    assert own.name == str(program.with_suffix(".c")) and not every.remark
    assert own.lines[HOT - 1].strip().startswith("sink += sink / (i | 3)")
    assert max(own.samples, key=own.samples.__getitem__) == HOT
    assert own.samples[HOT] >= 0.9 * every.samples >= 0.9 * 150
    assert own.weight == sum(one.samples for one in every.instructions) == every.samples
    assert own.first == 8
    assert every.samples <= every.total <= 1.1 * every.samples
    assert max(every.instructions, key=lambda one: one.samples).line == HOT
    assert late.seconds == pytest.approx(0.4) and every.seconds is not None
    assert 0.4 < every.seconds < 30
    assert past.samples >= 150 and past.remark.startswith("Showing the newest samples: ")
    assert 0 < mine.samples < every.samples and 0 < late.samples < every.samples
    left = recordings() - before_all
    await until(lambda: not left & recordings())  # others' may be among them, and go as well


async def annotated(program: Path, symbol: str, call_graph: str) -> Listing:
    """A function of the program, after some hundred samples."""
    with processes([program, "30"]) as (one,):
        record = PerfRecord(StackTable(), [one.pid], 199, call_graph)
        async with running(record, lambda event: None):
            await until(lambda: record.forwarded >= 100)
            frame = Frame(symbol, "hot_line", FrameKind.NATIVE)
            return await record.annotate(frame, SampleRange(0, time.monotonic()))


@pytest.mark.e2e
async def test_what_a_line_calls_counts_for_it(program: Path) -> None:
    # A function that calls none may have no frame pointer, whatever gcc is told.
    found = await annotated(program, "main", "dwarf,4096")
    (file,) = found.files
    call = 1 + next(n for n, line in enumerate(file.lines) if "spin(100000);" in line)
    assert file.totals[call] >= 0.9 * found.total >= 45
    assert found.samples < 0.1 * found.total


@pytest.mark.e2e
async def test_perf_is_asked_by_the_name_that_it_has(tmp_path: Path) -> None:
    cython_program = build(tmp_path, "-Dspin=__pyx_f_8hot_line_spin")
    found = await annotated(cython_program, "hot_line.spin [cdef]", "fp")
    samples = found.files[0].samples
    assert max(samples, key=samples.__getitem__) == HOT


async def test_what_takes_too_long_is_ended(tmp_path: Path) -> None:
    with pytest.raises(AnnotateError, match=r"sleep took longer than 0\.1 s"):
        await run_tool(["sleep", "60"], timeout=0.1)
    assert "sleep" not in [child.name() for child in psutil.Process().children()]


@pytest.mark.parametrize("turns", range(1, 4))
def test_leaving_early_leaves_no_file(turns: int, tmp_path: Path) -> None:
    """The screen ends what it waits for, then the event loop does so again."""
    window = RawSampleBuffer()
    window.attr = EventAttr(1, 0, 1 << 1 | 1 << 2, sample_id_all=True, exclude_kernel=False)
    frame = Frame("spin", "hot_line", FrameKind.NATIVE)

    async def leave() -> None:
        task = asyncio.create_task(annotate(window, frame, None, SampleRange(0, 1)))
        for _ in range(turns):
            await asyncio.sleep(0.001)
        task.cancel()
        await asyncio.sleep(0)

    on_machine({tempfile.gettempdir(): tmp_path}, lambda: asyncio.run(leave()))
    assert not list(tmp_path.iterdir())


CHAINS = """\
 4211 
\t            2c79 hash(int) (/srv/store)
\t            3014 serve (/srv/store)
\t            3050 serve (/srv/store)

 4211 
\t            3020 serve (/srv/store)

 4211 
\t            3020 serve (/srv/other)
\t            3021 serve_all (/srv/store)

"""  # noqa: W291


def test_callers_are_in_the_call_and_leaves_where_they_are() -> None:
    pid, found = parse_chains(CHAINS, "serve", "/srv/store")
    assert pid == 4211
    assert found == {
        frozenset((CallSite(0x3013, "hash(int)"), CallSite(0x304F, "serve"))): 1,
        frozenset((CallSite(0x3020, ""),)): 1,
    }


def test_a_line_counts_a_stack_once() -> None:
    inlined = parse_inlined(
        "0x0000000000003013\nfind\n/a/algo.h:5\nserve\n/a/s.cc:28 (discriminator 2)\n"
        "0x000000000000304f\nserve\n/a/s.cc:28\n0x0000000000003020\n??\n??:0\n"
    )
    find, serve = Inlined("find", "/a/algo.h", 5), Inlined("serve", "/a/s.cc", 28)
    assert inlined == [[find, serve], [serve], [Inlined("??", "", 0)]]
    one, two, three = (frozenset((CallSite(at, ""),)) for at in (1, 2, 3))
    places = dict(enumerate(inlined, 1))
    calls = Calls({one | two: 7, two | three: 2, frozenset((CallSite(9, ""),)): 1}, places)
    assert calls.lines() == Counter({("/a/s.cc", 28): 9, ("/a/algo.h", 5): 7})


def test_of_a_function_it_is_known_what_the_compiler_put_into_it() -> None:
    serve, tax = Inlined("serve", "/a/s.cc", 28), Inlined("_Z3taxi", "/a/tax.cc", 5)
    find = Inlined("std::find", "/usr/include/c++/14/algo.h", 5)
    chains = {frozenset((CallSite(1, ""),)): 7, frozenset((CallSite(2, "free"),)): 2}
    calls = Calls(chains, {1: [find, tax, serve], 2: [serve]})
    own, inner = calls.functions(Frame("serve", "store", FrameKind.NATIVE), 1.0)
    assert own.inlined == (InlinedPath("", ("tax",), 7), InlinedPath("free", (), 2))
    assert (own.file, own.line, own.inlined_into) == ("/a/s.cc", 28, "")
    assert (inner.symbol, inner.line, inner.inlined_into) == ("tax", 5, "serve")


async def test_a_run_goes_on_where_no_lines_can_be_looked_up() -> None:
    async def busiest(frames: Collection[Frame], span: SampleRange) -> list[FunctionLocation]:
        raise OSError("No space left on device")

    code = CodeAddress(1, "/srv/store", 16, False, "serve")
    lines = NativeLines(lambda frame: code, busiest, lambda place: None)
    lines.request_hottest_line(Frame("serve", "store", FrameKind.NATIVE))
    await lines.wait_until_idle()


@given(st.text())
def test_no_text_is_an_error(text: str) -> None:
    parse_chains(text + f"\n\n{text}\n\tx f (/x)\n{text}", "f", "/x")
    parse_inlined(text)
