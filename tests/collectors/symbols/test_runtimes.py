"""Advice on code that is compiled at run time names the process's own compiler."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest

from kvtop.events import StackIssue, StackIssueKind
from kvtop.symbols.runtimes import runtime_of
from tests.collectors.helpers import compiled, processes, until
from tests.collectors.perf.test_stack_quality import issues_of
from tests.collectors.symbols.test_perf_map import tell

PLAIN = ["2 _start (/bin/x)"]


def flaw_of(pid: int, kind: StackIssueKind, call_graph: str = "fp") -> StackIssue:
    """Of a stack that begins in compiled code without a name, and of one that ends there."""
    lines = [f"7f2a [unknown] (/tmp/perf-{pid}.map)"]
    whole = kind is StackIssueKind.UNSYMBOLIZED_LEAF
    return next(f for f in issues_of(lines + PLAIN * whole, call_graph) if f.kind is kind)


@pytest.mark.parametrize(
    ("file", "name", "remedy"),
    [
        ("libjvm.so", "Java", "jcmd {pid} Compiler.perfmap"),
        ("node", "Node.js", "node --perf-basic-prof"),
        ("libcoreclr.so", ".NET", "DOTNET_PerfMapEnabled=1"),
        ("beam.smp", "Erlang", "erl +JPperf true"),
    ],
)
async def test_the_compiler_is_named_with_its_own_remedy(
    tmp_path: Path, file: str, name: str, remedy: str
) -> None:
    with processes([str(compiled(tmp_path, "spin.c", name=file))]) as (program,):
        await until(lambda: runtime_of(program.pid))  # instead of what started it
        flaw = flaw_of(program.pid, StackIssueKind.UNSYMBOLIZED_LEAF)
        cut_off = flaw_of(program.pid, StackIssueKind.TRUNCATED)
        unwound = flaw_of(program.pid, StackIssueKind.TRUNCATED, "dwarf,32768")
    assert flaw.cause == f"compiled by {name} without a map"
    assert flaw.runtime == cut_off.runtime == name
    assert remedy.format(pid=program.pid) in flaw.hint
    # The last report comes when the program has ended.
    assert flaw_of(program.pid, StackIssueKind.TRUNCATED, "fp") == cut_off
    assert cut_off.cause == f"{name} keeps no frame pointers"
    assert unwound.cause == f"{name} has no unwind tables"
    # dwarf cannot help: such code has no tables to unwind by.
    assert "dwarf" not in cut_off.hint and "--call-graph fp" in unwound.hint
    assert ("PreserveFramePointer" in cut_off.hint) == (name == "Java")
    assert ("PreserveFramePointer" in unwound.hint) == (name == "Java")


async def test_java_that_has_written_its_map_writes_it_again(tmp_path: Path) -> None:
    with processes([str(compiled(tmp_path, "spin.c", name="libjvm.so"))]) as (program,):
        await until(lambda: runtime_of(program.pid))  # instead of what started it
        tell(program.pid, "")
        flaw = flaw_of(program.pid, StackIssueKind.UNSYMBOLIZED_LEAF)
    assert flaw.cause == "compiled by Java since it wrote its map"
    assert flaw.hint == f"run jcmd {program.pid} Compiler.perfmap again"


def test_a_map_is_not_missed_where_there_is_one() -> None:
    with processes([sys.executable, "-c", "import time; time.sleep(100)"]) as (program,):
        tell(program.pid, "")
        flaw = flaw_of(program.pid, StackIssueKind.UNSYMBOLIZED_LEAF)
    assert flaw.cause == f"JIT code that is missing from /tmp/perf-{program.pid}.map"


def test_of_no_process_nothing_is_known() -> None:
    assert runtime_of(2**22 + 1) is None
    assert re.search(
        r"node.*python.*Java", flaw_of(2**22 + 1, StackIssueKind.UNSYMBOLIZED_LEAF).hint
    )
