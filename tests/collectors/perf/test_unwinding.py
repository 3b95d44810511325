"""``--call-graph auto``: what is seen decides, and whole stacks come without frame pointers."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from kvtop.collectors.perf.record import PerfRecord
from kvtop.collectors.perf.stack_quality import COPY_MORE, MORE_FRAMES, TRY_DWARF, max_stack_depth
from kvtop.collectors.perf.unwinding import Unwinding
from kvtop.collectors.targets.attach import comm_of
from kvtop.events import Marker, PipelineStats, StackIssue, StackIssueKind
from kvtop.linux.procfs import EVERY_PID, started_since
from tests.collectors.helpers import (
    Heard,
    compiled,
    needs_perf,
    needs_perf_jit,
    of_kind,
    processes,
    running,
    until,
)

SHELL = "sleep", "60"


def begun(asked: str, first: str = "", pid: int | None = None) -> Unwinding:
    unwinding = Unwinding(asked, first)
    unwinding.begin([os.getppid() if pid is None else pid])
    return unwinding


@pytest.mark.parametrize(
    ("first", "other", "remedy"), [("fp", "dwarf", TRY_DWARF), ("dwarf", "fp", COPY_MORE)]
)
def test_the_other_way_where_most_stacks_are_cut_off_and_back_where_it_does_no_better(
    first: str, other: str, remedy: str
) -> None:
    with processes(SHELL) as (shell,):
        unwinding = begun("auto", first, shell.pid)
        assert unwinding.mode == first
        assert not unwinding.should_change(0.4, 99, remedy)
        assert unwinding.should_change(0.9, 99, remedy)
        # What the old stream still tells changes nothing.
        assert not unwinding.should_change(1.0, 99, remedy)
        assert unwinding.begin([shell.pid]) == other
        assert not unwinding.should_change(0.3, 99, "")
        assert not unwinding.should_change(1.0, 99, MORE_FRAMES)
        assert unwinding.should_change(0.85, 99, "")
        assert unwinding.begin([shell.pid]) == first
        assert not unwinding.should_change(1.0, 99, remedy)


def test_a_few_cut_stacks_are_enough_where_the_program_turns_out_to_need_the_other_way(
    tmp_path: Path,
) -> None:
    """A command that is a script or a shell runs what its file does not tell."""
    bare = compiled(tmp_path, "spin.c", "-Wl,--no-eh-frame-hdr")
    family = "sh", "-c", f"setpriv --pdeathsig KILL {bare} & wait"
    with processes(SHELL, family) as (sleeper, shell):
        while "spin" not in map(comm_of, started_since([shell.pid], 0.0)):
            time.sleep(0.01)
        assert not begun("auto", "dwarf", sleeper.pid).should_change(0.2, 99, COPY_MORE)
        unwinding = begun("auto", "dwarf", shell.pid)
        assert not unwinding.should_change(0.1, 99, COPY_MORE)
        assert unwinding.should_change(0.2, 99, COPY_MORE)
        assert unwinding.begin([shell.pid]) == "fp"
        assert not unwinding.should_change(0.3, 99, ""), "their share grew in the meantime"


def test_it_stays_with_what_was_asked_for_or_would_cost_much() -> None:
    assert not begun("fp").should_change(1.0, 99, TRY_DWARF)
    assert not begun("auto", "fp", EVERY_PID).should_change(1.0, 99, TRY_DWARF)
    assert not begun("auto", "fp").should_change(1.0, 20_000, TRY_DWARF)
    assert not begun("auto", "fp").should_change(1.0, 99, "use java -XX:+Preserve")


@pytest.mark.e2e
@needs_perf
async def test_a_program_without_frame_pointers_gets_whole_stacks(tmp_path: Path) -> None:
    program = compiled(tmp_path, "recursive.cc", "-O1", "-fomit-frame-pointer", "-DFOREVER")
    heard = Heard()
    with processes([str(program)]) as (process,):
        record = PerfRecord(heard.table, [process.pid], frequency=499, first_graph="fp")

        def callers() -> int:
            return sum("main" in heard.symbols(s)[1:-1] for s in heard.samples)

        async with running(record, heard.events.append):
            await until(lambda: record.call_graph == "dwarf" and callers() >= 50)
    assert [e.text for e in heard.events if isinstance(e, Marker)] == [
        "switched to DWARF unwinding: frame pointers are missing"
    ]


@pytest.mark.e2e
@needs_perf
async def test_who_calls_libc_is_seen(tmp_path: Path) -> None:
    program = compiled(tmp_path, "library_calls.c", "-O2")
    heard = Heard()
    with processes([str(program)]) as (process,):
        record = PerfRecord(heard.table, [process.pid], frequency=499)

        async with running(record, heard.events.append):
            await until(lambda: len(heard.samples) >= 300)
    stacks = [heard.symbols(sample) for sample in heard.samples]
    callers = sum("copies" in stack or "measures" in stack for stack in stacks)
    assert callers > 0.98 * len(stacks)


@pytest.mark.e2e
@needs_perf
async def test_deep_stacks_are_said_to_be_cut_by_the_kernel(tmp_path: Path) -> None:
    program = compiled(tmp_path, "deep.c")
    heard = Heard()
    with processes([str(program)]) as (process,):
        record = PerfRecord(heard.table, [process.pid], frequency=499)

        def reasons() -> list[str]:
            stats = [e for e in heard.events if isinstance(e, PipelineStats)]
            told = [f for s in stats if s.call_graph == "fp" for f in s.stack_issues]
            return [f"{flaw.cause}: {flaw.hint}" for flaw in told]

        async with running(record, heard.events.append):
            await until(reasons)
    assert reasons()[0].startswith(f"the kernel truncates stacks at {max_stack_depth()} frames")
    assert "sudo sysctl kernel.perf_event_max_stack=" in reasons()[0]


@pytest.mark.e2e
@needs_perf
@needs_perf_jit
@pytest.mark.skipif(sys.version_info >= (3, 14), reason="its stacks end before the trampolines")
async def test_names_that_are_still_in_a_buffer_are_said_to_be_there_at_the_end_too() -> None:
    heard = Heard()
    work = "def work():\n while True: sum(range(999))\nwork()"
    with processes([sys.executable, "-X", "perf_jit", "-c", work]) as (process,):
        record = PerfRecord(heard.table, [process.pid], frequency=499)

        async with running(record, heard.events.append):
            await until(lambda: record.forwarded > 100)
            record.finish()
            await until(lambda: not record.child_pids)
        assert "has not flushed" in of_kind(heard.events, PipelineStats)[-1].stack_issues[0].cause


@pytest.mark.e2e
@needs_perf
async def test_frame_pointers_are_said_to_skip_who_calls_a_library(tmp_path: Path) -> None:
    library, program = tmp_path / "libplain.so", tmp_path / "calls"
    source = "void plain(int); int main(void) { for (;;) plain(1000000); }"
    plain = 'void plain(int n) { while (n--) __asm__ volatile(""); }'
    build("-fomit-frame-pointer", "-shared", "-fPIC", text=plain, to=library)
    build("-fno-omit-frame-pointer", str(library), text=source, to=program)
    heard = Heard()
    with processes([str(program)]) as (process,):
        record = PerfRecord(heard.table, [process.pid], frequency=499, call_graph="fp")

        def skipped() -> list[StackIssue]:
            stats = [e for e in heard.events if isinstance(e, PipelineStats)]
            return [
                f for s in stats for f in s.stack_issues if f.kind is StackIssueKind.MISSING_CALLER
            ]

        async with running(record, heard.events.append):
            await until(skipped)
    assert skipped()[0].object == "libplain.so" and skipped()[0].hint == TRY_DWARF


def build(*flags: str, text: str, to: Path) -> None:
    """Compile a few words of C; skips the test where there is no compiler."""
    if shutil.which("gcc") is None:
        pytest.skip("needs gcc")
    command = ["gcc", "-O2", "-w", "-x", "c", "-", "-x", "none", *flags, "-o", str(to)]
    subprocess.run(command, input=text.encode(), check=True)
