"""perf's samples get the Python frames that BPF reads, on real interpreters."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from kvtop.collectors.bpf.python_stacks import PythonStacks
from kvtop.collectors.perf.command import Sampling
from kvtop.collectors.perf.record import PerfRecord
from kvtop.collectors.runtime_sampler.collector import RuntimeDriver
from kvtop.collectors.runtime_sampler.protocol import SamplerReport
from kvtop.collectors.runtime_sampler.sampler import (
    _MIN_WALL_CLOCK_INTERVAL_SECONDS,
    _STEADY_WALL_CLOCK_INTERVAL_SECONDS,
)
from kvtop.linux.procfs import descendants
from kvtop.model.events import Event, SampleBatch
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.stacks import StackTable
from tests.collectors.helpers import processes, read_line, running, send_line, until
from tests.environment import needs_bpf, needs_linux
from tests.runtimes.python.interpreters import installed_pythons, is_free_threaded, version_of

pytestmark = [
    pytest.mark.live,
    needs_bpf,
    needs_linux(5, 17),
]

Stack = list[Frame]
PRELUDE = """import os, sys, time, zlib
def burn(seconds):
    end = time.thread_time() + seconds
    while time.thread_time() < end: pass
input("ready\\n")
"""
FIRST_LINE = PRELUDE.count("\n") + 1


class Profiler:
    """perf, the runtime sampler and BPF, on some processes."""

    def __init__(self, pids: list[int], all_cpus: bool, frequency: int) -> None:
        table = self._table = StackTable()
        self.stacks: list[Stack] = []
        self.python = PythonStacks(table)
        self.record = PerfRecord(
            table,
            Sampling(tuple(pids), frequency, "auto"),
            prefers_all_cpus=all_cpus,
            python_stacks=self.python,
        )
        self.driver = RuntimeDriver(table, pids, python_stacks=self.python)

    def emit(self, event: Event) -> None:
        if isinstance(event, SampleBatch):
            table = self._table
            self.stacks += (list(map(table.frame, table.frames(s.stack))) for s in event.samples)

    async def stacks_with(self, is_wanted: Callable[[Stack], bool], count: int = 20) -> list[Stack]:
        await until(lambda: sum(map(is_wanted, self.stacks)) >= count)
        return list(filter(is_wanted, self.stacks))


@asynccontextmanager
async def profiling(
    code: str, *python: str, all_cpus: bool = False, frequency: int = 199
) -> AsyncIterator[Profiler]:
    """Run some code once everything is attached. It has ``burn``, and begins at `FIRST_LINE`."""
    with processes([*(python or [sys.executable]), "-c", PRELUDE + code]) as [process]:
        read_line(process)
        profiler = Profiler([process.pid, *descendants(process.pid)], all_cpus, frequency)
        try:
            async with (
                running(profiler.record, profiler.emit),
                running(profiler.driver, profiler.emit),
            ):
                await until(lambda: bool(profiler.driver.sampled_pids))
                await profiler.python.wait_until_loaded()
                await profiler.record.attached.wait()
                await asyncio.sleep(0)  # `PerfRecord` waits for the same event.
                send_line(process, b"")
                yield profiler
        finally:
            await profiler.python.close()


def functions(stack: Stack) -> list[str]:
    return [frame.symbol for frame in stack if frame.kind is FrameKind.MANAGED]


def lines(stack: Stack) -> list[int]:
    return [frame.line for frame in stack if frame.kind is FrameKind.MANAGED]


def is_in(function: str) -> Callable[[Stack], bool]:
    return lambda stack: function in functions(stack)


def is_in_zlib(stack: Stack) -> bool:
    return any(frame.symbol == "deflate" for frame in stack)


SQUEEZE = """def squeeze(data):
    size = len(data)
    zlib.compress(data)
data = os.urandom(100_000)
while True:
    burn(0.005)
    squeeze(data)
"""


@pytest.mark.parametrize("python", installed_pythons())
async def test_a_native_leaf_is_below_the_line_that_calls_it(python: str) -> None:
    if version_of(python) < (3, 11) or (is_free_threaded(python) and version_of(python) > (3, 13)):
        pytest.skip("the polling sampler reads this version")

    async with profiling(SQUEEZE, python) as profiler:
        stacks = await profiler.stacks_with(is_in_zlib)

    for stack in stacks:
        assert functions(stack) == ["<module>", "squeeze"]
        assert lines(stack) == [FIRST_LINE + 6, FIRST_LINE + 2]
        symbols = [frame.symbol for frame in stack]
        assert symbols.index("squeeze") < symbols.index("deflate")


async def test_the_events_of_all_cpus_serve_as_well() -> None:
    async with profiling(SQUEEZE, all_cpus=True) as profiler:
        stacks = await profiler.stacks_with(is_in_zlib)

    assert all(map(is_in("squeeze"), stacks))


async def test_one_sample_has_python_native_and_kernel_frames() -> None:
    code = "def draw(): os.urandom(1 << 20)\nwhile True: draw()"

    async with profiling(code) as profiler:
        stacks = await profiler.stacks_with(
            lambda stack: is_in("draw")(stack) and stack[-1].kind is FrameKind.KERNEL
        )

    def kinds_below_python(stack: Stack) -> set[FrameKind]:
        return {frame.kind for frame in stack[[f.symbol for f in stack].index("draw") + 1 :]}

    assert any({FrameKind.NATIVE, FrameKind.KERNEL} <= kinds_below_python(s) for s in stacks)


async def test_a_callback_is_below_the_library_that_calls_it() -> None:
    code = """import ctypes
def compare(left, right):
    burn(0.01)
    return 0
callback = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p)(compare)
def order(): ctypes.CDLL(None).qsort((ctypes.c_int * 9)(), 9, 4, callback)
while True: order()
"""
    async with profiling(code) as profiler:
        stacks = await profiler.stacks_with(
            lambda stack: is_in("burn")(stack) and any("qsort" in frame.symbol for frame in stack)
        )

    for stack in stacks:
        symbols = [frame.symbol for frame in stack]
        in_library = next(index for index, symbol in enumerate(symbols) if "qsort" in symbol)
        assert symbols.index("order") < in_library < symbols.index("compare")


async def test_the_sampler_polls_less_often_once_the_kernel_reads_frames(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    intervals: set[float] = set()

    def decode(line: bytes, original: Any = SamplerReport.decode) -> SamplerReport:
        report: SamplerReport = original(line)
        intervals.add(report.interval)
        return report

    monkeypatch.setattr(SamplerReport, "decode", decode)
    for_waits = {_MIN_WALL_CLOCK_INTERVAL_SECONDS, _STEADY_WALL_CLOCK_INTERVAL_SECONDS}

    async with profiling("burn(1000)"):
        await until(lambda: intervals & for_waits)


async def test_each_thread_has_its_own_frames() -> None:
    code = """import threading
def squeeze():
    while True: zlib.compress(os.urandom(100_000))
threading.Thread(target=squeeze).start()
burn(1000)
"""
    async with profiling(code) as profiler:
        await profiler.stacks_with(is_in("burn"))
        stacks = await profiler.stacks_with(is_in_zlib)

    assert {functions(stack)[-1] for stack in stacks} == {"squeeze"}


async def test_a_brief_fork_has_the_functions_that_only_it_has_defined() -> None:
    code = """while True:
    if os.fork() == 0:
        exec("def in_child(): zlib.compress(os.urandom(500_000))")
        in_child()
        os._exit(0)
    os.wait()
"""
    async with profiling(code) as profiler:
        stacks = await profiler.stacks_with(is_in_zlib)

    assert all(map(is_in("in_child"), stacks))


async def test_the_program_after_an_exec_is_read() -> None:
    successor = "def successor():\n while True: pass\nsuccessor()"
    code = f"burn(0.1)\nos.execv(sys.executable, [sys.executable, '-c', {successor!r}])"

    async with profiling(code) as profiler:
        stacks = await profiler.stacks_with(is_in("successor"))

    assert {tuple(functions(stack)) for stack in stacks} == {("<module>", "successor")}


async def test_a_function_at_a_freed_ones_address_has_its_own_name() -> None:
    code = """import gc, itertools
data = os.urandom(300_000)
def work(name): zlib.compress(data) if "zip" in name else burn(0.01)
for name in itertools.cycle(["does_zip", "does_not"]):
    space = {"work": work}
    exec(f"def {name.upper()}(name): work(name)", space)
    space[name.upper()](name)
    space.clear()
"""
    async with profiling(code) as profiler:
        burning = await profiler.stacks_with(is_in("burn"))
        zipping = await profiler.stacks_with(is_in_zlib)

    assert {functions(stack)[1] for stack in burning} == {"DOES_NOT"}
    assert {functions(stack)[1] for stack in zipping} == {"DOES_ZIP"}


def recursion(depth: int) -> str:
    return f"""sys.setrecursionlimit(10_000)
def down(levels): down(levels - 1) if levels else burn(1000)
down({depth - 3})
"""


async def test_a_deep_stack_is_complete() -> None:
    async with profiling(recursion(1000)) as profiler:
        stacks = await profiler.stacks_with(is_in("burn"))

    assert {(functions(stack)[0], len(functions(stack))) for stack in stacks} == {
        ("<module>", 1000)
    }


async def test_a_stack_that_is_too_deep_says_so() -> None:
    async with profiling(recursion(3000)) as profiler:
        stacks = await profiler.stacks_with(is_in("burn"))

    assert {functions(stack)[0] for stack in stacks} == {"[truncated]"}


async def test_samples_are_skipped_if_reading_all_would_hold_the_program_up() -> None:
    async with profiling(recursion(1000), frequency=4999) as profiler:
        await profiler.stacks_with(is_in("burn"), 1)
        profiler.stacks.clear()

        await profiler.stacks_with(lambda stack: not functions(stack))


async def test_frames_are_read_again_after_perf_has_restarted() -> None:
    async with profiling(SQUEEZE) as profiler:
        await profiler.stacks_with(is_in("squeeze"))
        first_perf = profiler.record.child_pids
        profiler.record.retarget(profiler.record.options.pids)
        await until(lambda: profiler.record.child_pids not in (first_perf, ()))
        profiler.stacks.clear()

        await profiler.stacks_with(is_in("squeeze"))


async def test_names_in_any_script_are_decoded() -> None:
    source = "def größe():\n 大小()\ndef 大小():\n burn(1000)"
    code = f"exec(compile({source!r}, '🐍.py', 'exec'))\ngröße()"

    async with profiling(code) as profiler:
        [stack, *_] = await profiler.stacks_with(is_in("burn"), 1)

    assert functions(stack) == ["<module>", "größe", "大小", "burn"]
    assert "🐍.py" in {frame.file for frame in stack}


async def test_a_process_in_a_pid_namespace_of_its_own_is_read() -> None:
    python = "unshare", "--pid", "--fork", "--kill-child", sys.executable

    async with profiling(SQUEEZE, *python, all_cpus=True) as profiler:
        await profiler.stacks_with(is_in("squeeze"))


async def test_a_cycle_of_frames_ends_and_leaves_the_program_running() -> None:
    code = """import ctypes
from kvtop.runtimes.python.layout_table import LAYOUT_TABLE
def forge():
    # PyFrameObject has a pointer to the interpreter's frame after that to its caller.
    frame = ctypes.c_uint64.from_address(id(sys._getframe()) + object.__basicsize__ + 8).value
    previous = LAYOUT_TABLE["%d.%d" % sys.version_info[:2]]["frame_previous"]
    ctypes.c_uint64.from_address(frame + previous).value = frame
    while True: pass
forge()
"""
    async with profiling(code) as profiler:
        stacks = await profiler.stacks_with(lambda stack: functions(stack).count("forge") > 1)

    assert {functions(stack)[0] for stack in stacks} == {"[truncated]"}


async def test_forks_that_load_files_with_the_same_ending_keep_their_own_paths() -> None:
    paths = [f"/srv/{name}/venv/lib/site-packages/application/views.py" for name in ("one", "two")]
    code = f"""import ctypes
is_fork = os.fork() == 0
ctypes.CDLL(None).prctl(1, 9)  # PR_SET_PDEATHSIG
exec(compile("def handle():\\n while True: pass", {paths}[is_fork], "exec"))
handle()
"""
    async with profiling(code) as profiler:
        stacks = await profiler.stacks_with(is_in("handle"), count=200)

    assert {frame.file for stack in stacks for frame in stack if frame.symbol == "handle"} == {
        *paths
    }
