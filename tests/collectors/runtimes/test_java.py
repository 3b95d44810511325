"""Functions of a real JVM, with their lines, without any option at its start."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.runtimes.java import JavaStacks, parse_dump
from kvtop.events import WALL_CLOCK
from kvtop.profile.stacks import StackTable
from tests.collectors.helpers import collect, processes
from tests.collectors.python.test_collector import spied

SPIN = """
public class Spin {
    static long turn(long at) {
        for (int n = 0; n < 1000; n++) at = at * 31 + n;
        return at;
    }
    public static void main(String[] arguments) {
        long at = arguments.length;
        while (at != 1) at = turn(at) | 2;
        while (true) System.gc();
    }
}
"""


@given(st.text())
def test_no_text_is_an_error(text: str) -> None:
    head = '"main" #1 prio=5 cpu=1413.84ms elapsed=7.20s tid=0x07 nid=0x5b2d runnable  [0x0]'
    at = "\tat Letters.statement(Letters.java:32)"
    list(parse_dump(text))
    (thread, *_) = parse_dump(f"{head}\n{at}\n\n{text}")
    assert (thread.tid, thread.cpu_ms, thread.frames[0].line) == (0x5B2D, 1413.84, 32)


def test_who_waits_for_a_monitor_is_told_from_who_was_stopped() -> None:
    """The kernel sees a futex in both cases: the garbage collection stops all threads."""
    head = '"main" #1 prio=5 cpu=13.84ms elapsed=7.20s tid=0x07 nid=0x5b2d waiting  [0x0]'
    at = "\tat Shop.sell(Shop.java:32)"
    for state, innermost in (
        ("BLOCKED (on object monitor)", "synchronized"),
        ("RUNNABLE", "Shop.sell"),
    ):
        (thread,) = parse_dump(f"{head}\n   java.lang.Thread.State: {state}\n{at}")
        assert thread.frames[-1].symbol == innermost
        assert thread.runs(cpu_ms_before=1.0) is (state == "RUNNABLE")


@pytest.fixture
def program(tmp_path: Path) -> Path:
    if shutil.which("jcmd") is None:
        pytest.skip("needs a JDK")
    (tmp_path / "Spin.java").write_text(SPIN)
    subprocess.run(["javac", "Spin.java"], cwd=tmp_path, check=True)
    return tmp_path


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("arguments", "line", "innermost"), [((), 9, ""), (("1",), 10, "Runtime.gc")]
)
async def test_what_runs_is_told_with_its_line(
    program: Path, arguments: tuple[str, ...], line: int, innermost: str
) -> None:
    table = StackTable()

    with processes(["java", "-cp", str(program), "Spin", *arguments]) as (jvm,):
        events = await collect(
            JavaStacks(table, lambda: (jvm.pid,)),
            lambda events: any(one.event != WALL_CLOCK for one in spied(events)),
        )
    told = spied(events)
    sample = next(one for one in told if one.event != WALL_CLOCK)
    assert {one.comm for one in told if one.event == WALL_CLOCK} > {"main"}
    frames = [table.frame(frame) for frame in table.frames(sample.stack)]
    main, last = frames[0], frames[-1]
    assert (main.symbol, main.file, main.line) == ("Spin.main", "Spin.java", line)
    assert last.symbol == innermost or not innermost
    assert sample.pid == jvm.pid and sample.comm == "main"
