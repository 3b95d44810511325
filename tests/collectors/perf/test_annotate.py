"""Tests the annotation of functions: parsing tool output, and finding a real program's hot line."""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import tempfile
import time
from collections import Counter
from pathlib import Path

import psutil
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.analysis.functions.details import function_in
from kvtop.collectors.perf.annotate.disassembly import InstructionBlock, annotate, parse_annotate
from kvtop.collectors.perf.annotate.perf_data import AnnotateError, SampleRange, run_tool
from kvtop.collectors.perf.command import Sampling
from kvtop.collectors.perf.pipe import EventAttr
from kvtop.collectors.perf.record import PerfRecord
from kvtop.collectors.perf.rewriter.raw_buffer import RawSampleBuffer
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.listing import Instruction, Listing
from tests.collectors.helpers import FIXTURES, CollectedEvents, processes, running, until
from tests.environment import PERF, tool
from tests.machine import on_machine

ANNOTATE_OUTPUT = """\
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


def test_perf_annotate_output_is_parsed_into_one_block_per_object() -> None:
    assert parse_annotate(ANNOTATE_OUTPUT) == [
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


def test_the_instructions_have_the_samples_of_all_kinds_of_core_but_of_one_event() -> None:
    samples = {"cpu_atom/cycles/": 2, "cpu_core/cycles/": 5, "cpu_core/cache-misses/": 1}
    text = "".join(
        f"Samples | Source code & Disassembly of /hot for {event} ({count} samples)\n"
        f"{count} : 22: ret\n"
        for event, count in samples.items()
    )
    assert parse_annotate(text) == [
        InstructionBlock("/hot", count, (Instruction(0x22, count, "ret"),)) for count in (7, 1)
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
def test_arbitrary_annotate_output_parses_to_printable_instructions(
    noise: str, lines: list[tuple[int, int, str]]
) -> None:
    head = ANNOTATE_OUTPUT.partition("\n")[0]
    body = "\n".join(f"{n:8} :   {address:x}:   {code}" for n, address, code in lines)
    parse_annotate(noise)
    *_, block = parse_annotate(f"{noise}\n{head}\n{body}\n")
    assert block.samples == 15
    assert [(i.samples, i.address) for i in block.instructions] == [x[:2] for x in lines]
    assert all(i.text.isprintable() and len(i.text) <= 200 for i in block.instructions)


# A real program under real perf


def build(directory: Path, *flags: str) -> Path:
    PERF.require()
    tool("gcc").require()
    source = directory / "hot_line.c"
    shutil.copy(FIXTURES / "hot_line.c", source)
    flags = "-O1", "-g", "-fno-omit-frame-pointer", *flags
    subprocess.run(["gcc", *flags, "-o", directory / "hot_line", source], check=True)
    return directory / "hot_line"


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(tmp_path_factory.mktemp("hot"))


def temporary_recordings() -> set[Path]:
    return set(Path(tempfile.gettempdir()).glob("kvtop-annotate-*"))


HOT_LINE = 1 + next(
    n
    for n, line in enumerate((FIXTURES / "hot_line.c").read_text().splitlines())
    if "the hot line */" in line
)


def function_of(program: Path, symbol: str) -> Frame:
    return Frame(symbol, program.name, FrameKind.NATIVE, str(program.with_suffix(".c")))


@pytest.mark.slow
@pytest.mark.live
async def test_the_hot_line_of_a_real_program_is_found(program: Path) -> None:
    before_all = temporary_recordings()
    spin, output = function_of(program, "spin"), CollectedEvents()
    with processes([program, "30"], [program, "30"]) as (process, other):
        record = PerfRecord(output.table, Sampling((process.pid, other.pid), 199, "fp"))
        async with running(record, output.emit):
            await until(lambda: record.forwarded >= 200 and record.code_address(spin))
            now = time.monotonic()
            before = record.forwarded  # samples taken until now are still in the pipeline
            await until(lambda: record.forwarded >= before + 50)
            await until(lambda: output.samples[-1].time > now and not record.sources.is_waiting)
            listing = await record.annotate(spin, SampleRange(0, now))
            one_process = await record.annotate(
                spin, SampleRange(0, now, frozenset((process.pid,)))
            )
            recent = await record.annotate(spin, SampleRange(now - 0.4, now))
            expired = await record.annotate(spin, SampleRange(0, 0.001))
            with pytest.raises(AnnotateError, match="no samples in this function"):
                await record.annotate(
                    Frame("idle", "hot_line", FrameKind.NATIVE), SampleRange(0, now)
                )
            with pytest.raises(AnnotateError, match="function without a symbol"):
                await record.annotate(
                    Frame("[unknown]", "", FrameKind.UNKNOWN), SampleRange(0, now)
                )
    source = listing.files[0]
    assert source.name == str(program.with_suffix(".c")) and not listing.remark
    assert source.lines[HOT_LINE - 1].strip().startswith("sink += sink / (i | 3)")
    assert max(source.samples, key=source.samples.__getitem__) == HOT_LINE
    assert source.samples[HOT_LINE] >= 0.9 * listing.samples >= 0.9 * 150
    assert source.weight == sum(i.samples for i in listing.instructions) == listing.samples
    assert source.first == 8
    # A listing has only the function's own samples, and none of an interrupt handler above it.
    stacks = Counter(
        sample.stack
        for sample in output.samples
        if sample.time <= now
        if all(frame.kind is not FrameKind.KERNEL for frame in output.table.resolved(sample.stack))
    )
    assert listing.samples <= function_in(output.table, stacks, spin).total <= 1.1 * listing.samples
    assert max(listing.instructions, key=lambda i: i.samples).line == HOT_LINE
    assert recent.seconds == pytest.approx(0.4) and listing.seconds is not None
    assert 0.4 < listing.seconds < 30
    assert expired.samples >= 150 and expired.remark.startswith("Showing the newest samples: ")
    assert 0 < one_process.samples < listing.samples and 0 < recent.samples < listing.samples
    left = temporary_recordings() - before_all
    await until(lambda: not left & temporary_recordings())  # other tests' directories disappear too


async def annotated(program: Path, symbol: str, call_graph: str) -> Listing:
    """Profile the program for 100 samples, and annotate one of its functions."""
    output = CollectedEvents()
    with processes([program, "30"]) as (process,):
        record = PerfRecord(output.table, Sampling((process.pid,), 199, call_graph))
        async with running(record, output.emit):
            await until(lambda: record.forwarded >= 100)
            frame = function_of(program, symbol)
            await until(lambda: record.code_address(frame) is not None)  # perf script lags behind.
            return await record.annotate(frame, SampleRange(0, time.monotonic()))


@pytest.mark.live
async def test_samples_in_callees_count_for_the_calling_line(program: Path) -> None:
    output = CollectedEvents()
    with processes([program, "30"]) as (process,):
        # A leaf function may have no frame pointer, whatever gcc is told.
        record = PerfRecord(output.table, Sampling((process.pid,), 199, "dwarf,4096"))
        async with running(record, output.emit):
            await until(lambda: len(output.samples) >= 100 and not record.sources.is_waiting)
    stacks = Counter(sample.stack for sample in output.samples)
    main = function_in(output.table, stacks, function_of(program, "main"))
    call = 1 + program.with_suffix(".c").read_text().splitlines().index("        spin(100000);")
    assert main.lines[call] >= 0.9 * main.total >= 45
    assert sum(output.symbols(sample)[-1] == "main" for sample in output.samples) < 0.1 * main.total


@pytest.mark.live
async def test_a_function_is_annotated_by_its_raw_symbol_not_its_display_name(
    tmp_path: Path,
) -> None:
    cython_program = build(tmp_path, "-Dspin=__pyx_f_8hot_line_spin")
    listing = await annotated(cython_program, "hot_line.spin [cdef]", "fp")
    samples = listing.files[0].samples
    assert max(samples, key=samples.__getitem__) == HOT_LINE


@pytest.mark.live
async def test_a_tool_that_times_out_is_killed(tmp_path: Path) -> None:
    with pytest.raises(AnnotateError, match=r"sleep took longer than 0\.1 s"):
        await run_tool(["sleep", "60"], timeout=0.1)
    assert "sleep" not in [child.name() for child in psutil.Process().children()]


@pytest.mark.live
@pytest.mark.parametrize("turns", range(1, 4))
def test_cancelling_an_annotation_leaves_no_temporary_file(turns: int, tmp_path: Path) -> None:
    """The task is cancelled twice: by the screen, and again when the event loop closes."""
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
