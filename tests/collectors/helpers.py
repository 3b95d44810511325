"""Helpers to start real processes, run collectors, and wait for their events."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, Protocol

import psutil

from kvtop.model.events import CollectorStatus, Emit, Event, LateFrames, SampleBatch, StackSample
from kvtop.model.profile.stacks import StackTable
from kvtop.util.async_tasks import cancel
from tests.environment import KERNEL_SAMPLES, tool

FIXTURES = Path(__file__).parent.parent / "fixtures"
SPIN = (sys.executable, "-c", "while True: pass")
KVTOP = (sys.executable, "-m", "kvtop")


class Collector(Protocol):
    async def run(self, emit: Emit) -> None: ...


@contextmanager
def processes(
    *commands: Sequence[str], cwd: Path | None = None
) -> Iterator[list[subprocess.Popen[bytes]]]:
    """Start the commands. On exit, kill and reap them, and remove their JIT files."""
    started = [
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=cwd)
        for command in commands
    ]
    try:
        yield started
    finally:
        for process in started:
            process.kill()
            process.communicate()
            for name in (f"jit-{process.pid}.dump", f"perf-{process.pid}.map"):
                Path("/tmp", name).unlink(missing_ok=True)


def kvtop(*argv: str | Path, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run kvtop to completion without a terminal. ``options`` go to `subprocess.run`."""
    defaults: dict[str, Any] = {"stdin": subprocess.DEVNULL, "capture_output": True, "timeout": 120}
    return subprocess.run([*KVTOP, *argv], text=True, **defaults | options)


def installed(program: str) -> str:
    """Return the path of one of kvtop's programs, such as raft_server."""
    return str(Path(sys.executable).with_name(program))


def sampled_name(event: str) -> str:
    """Return perf's name for an event, which ends in ``:u`` if the kernel cannot be sampled."""
    return event if KERNEL_SAMPLES.works else f"{event}:u"


def send_line(process: subprocess.Popen[bytes], line: bytes) -> None:
    """Write a line to the standard input of a process."""
    assert process.stdin is not None
    process.stdin.write(line + b"\n")
    process.stdin.flush()


def read_line(process: subprocess.Popen[bytes]) -> bytes:
    """Read the next line from the standard output of a process."""
    assert process.stdout is not None
    return process.stdout.readline()


def compiled(directory: Path, source: str, *flags: str, name: str | None = None) -> Path:
    """Compile a program from the fixtures, or skip the test if the compiler is missing.

    It is not optimized unless ``flags`` say so. Then even leaf functions have a frame, and the
    frame pointer chain skips no caller.
    """
    compiler = "gcc" if source.endswith(".c") else "g++"
    tool(compiler).require()
    program = directory / (name or Path(source).stem)
    options = ["-O0", "-fno-omit-frame-pointer", *flags]
    subprocess.run([compiler, *options, FIXTURES / source, "-o", program], check=True)
    return program


async def until[T](condition: Callable[[], T], seconds: float = 60) -> T:
    """Poll ``condition`` until it returns a true value, and return that. Raises TimeoutError.

    The default timeout is generous, because the machine may be busy.
    """
    async with asyncio.timeout(seconds):
        while not (result := condition()):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    return result


async def collect(collector: Collector, done: Callable[[list[Event]], bool]) -> list[Event]:
    """Run a collector until ``done`` accepts its events, then cancel it as a session does."""
    events: list[Event] = []
    task = asyncio.create_task(collector.run(events.append))
    try:
        await until(lambda: done(events) or task.done())
    finally:
        await cancel(task)
    return events


def of_kind[T](events: Iterable[object], kind: type[T]) -> list[T]:
    """Return the events of one type."""
    return [event for event in events if isinstance(event, kind)]


class CollectedEvents:
    """The events that a stack collector has emitted so far. ``table`` has their frames."""

    def __init__(self) -> None:
        self.table = StackTable()
        self.events: list[Event] = []

    def emit(self, event: Event) -> None:
        """Store an event. Add source frames that arrive late to `table`, as `RunState` does."""
        self.events.append(event)
        if isinstance(event, LateFrames):
            self.table.fill_in(event.frames)

    @property
    def statuses(self) -> list[CollectorStatus]:
        return of_kind(self.events, CollectorStatus)

    @property
    def samples(self) -> list[StackSample]:
        return [sample for batch in of_kind(self.events, SampleBatch) for sample in batch.samples]

    def symbols(self, sample: StackSample) -> list[str]:
        return [self.table.frame(frame).symbol for frame in self.table.frames(sample.stack)]


@asynccontextmanager
async def running(collector: Collector, emit: Emit) -> AsyncIterator[None]:
    """Run a collector within the block, and check that it leaves no child process behind."""
    task = asyncio.create_task(collector.run(emit))
    try:
        yield
    finally:
        children = getattr(collector, "child_pids", ())
        await cancel(task)
        assert not [pid for pid in children if psutil.pid_exists(pid)]
