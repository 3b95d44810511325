"""Stacks of a real JVM that was started without any option, and the parser of its dumps."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.runtimes.java import JavaStacks, parse_dump
from kvtop.events import ON_CPU, WALL_CLOCK
from tests.collectors.helpers import processes, read_line, running, until
from tests.collectors.runtimes.samples import RuntimeSamples

SPIN = """
public class Spin {
    static long turn(long at) {
        for (int n = 0; n < 1000; n++) at = at * 31 + n;
        return at;
    }
    public static void main(String[] arguments) {
        System.out.println();
        long at = arguments.length;
        while (at != 1) at = turn(at) | 2;
        while (true) System.gc();
    }
}
"""


THREAD_HEADER = '"main" #1 prio=5 cpu=1413.84ms elapsed=7.20s tid=0x07 nid=0x5b2d runnable  [0x0]'
CALL = "\tat Shop.sell(Shop.java:32)"


@given(st.text())
def test_any_text_is_parsed_without_an_error(text: str) -> None:
    list(parse_dump(text))


@given(st.text())
def test_a_thread_is_parsed_whatever_follows_it(text: str) -> None:
    thread, *_ = parse_dump(f"{THREAD_HEADER}\n{CALL}\n\n{text}")

    assert (thread.tid, thread.cpu_ms, thread.frames[0].line) == (0x5B2D, 1413.84, 32)


@pytest.mark.parametrize(
    ("state", "innermost", "is_running"),
    [("BLOCKED (on object monitor)", "synchronized", False), ("RUNNABLE", "Shop.sell", True)],
)
def test_only_a_thread_that_is_blocked_on_a_monitor_gets_a_synchronized_frame(
    state: str, innermost: str, is_running: bool
) -> None:
    """The kernel may see a futex in both cases, because garbage collection stops all threads."""
    (thread,) = parse_dump(f"{THREAD_HEADER}\n   java.lang.Thread.State: {state}\n{CALL}")

    assert thread.frames[-1].symbol == innermost
    assert thread.is_running(cpu_ms_before=1.0) is is_running


@pytest.fixture
def class_path(tmp_path: Path) -> Path:
    if shutil.which("jcmd") is None:
        pytest.skip("needs a JDK")
    (tmp_path / "Spin.java").write_text(SPIN)
    subprocess.run(["javac", "Spin.java"], cwd=tmp_path, check=True)
    return tmp_path


@pytest.mark.gate
@pytest.mark.e2e
@pytest.mark.parametrize(
    ("arguments", "line", "innermost"),
    [((), 10, ("Spin.main", "Spin.turn")), (("1",), 11, ("Runtime.gc",))],
    ids=["computing", "collecting garbage"],
)
async def test_a_running_thread_has_its_method_and_line(
    class_path: Path, arguments: tuple[str, ...], line: int, innermost: tuple[str, ...]
) -> None:
    samples = RuntimeSamples()

    with processes(["java", "-cp", str(class_path), "Spin", *arguments]) as (jvm,):
        read_line(jvm)  # Until then, the main thread runs the launcher.
        async with running(JavaStacks(samples.table, lambda: (jvm.pid,)), samples.emit):
            sample, *_ = await until(lambda: samples.of(ON_CPU))

    frames = samples.frames(sample)
    assert (frames[0].symbol, frames[0].file, frames[0].line) == ("Spin.main", "Spin.java", line)
    assert frames[-1].symbol in innermost
    assert (sample.pid, sample.comm) == (jvm.pid, "main")
    assert {sample.comm for sample in samples.of(WALL_CLOCK)} > {"main"}
