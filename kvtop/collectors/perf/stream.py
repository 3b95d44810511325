"""Runs ``perf record`` and what reads its output: the processes and the pipes between them.

The stream is passed on in batches, 60 ms apart, instead of at every write of perf: a tenth of the
wake-ups, and a sample is delayed by less than a refresh of the screen.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from io import FileIO
from mmap import mmap
from typing import ClassVar

from kvtop.collectors.perf.control import Control
from kvtop.collectors.perf.errors import explain, perf_missing
from kvtop.collectors.perf.pipe import PIPE_HEADER, PipeFormatError, PipeReader, Record
from kvtop.collectors.perf.rewriter import BYTES_HELD_BY_PERF_SCRIPT, Rewriter
from kvtop.collectors.perf.script import FIELDS, ScriptParser
from kvtop.events import StackSample
from kvtop.linux.output_files import OutputDirectory, invoking_user
from kvtop.linux.subprocesses import Child, big_pipe, wait_readable, write_all
from kvtop.util.async_tasks import cancel, result_within

_CHUNK = 1 << 20
SCRIPT_OPTIONS = ("--ns", "--no-inline", "--max-stack", "1024", "-F", FIELDS)


class RecordStream:
    """A ``perf record`` under `Control`, whose records a subclass takes. Runs once."""

    PAUSE: ClassVar[float]
    """Seconds to wait before reading: perf writes each of its buffers separately."""

    def __init__(self, command: Sequence[str], control: Control) -> None:
        self.pids: tuple[int, ...] = ()
        self._command = command
        self._control = control
        self._record: Child | None = None

    async def take(self, records: list[Record]) -> None:
        """Handle records; called with an empty list after each `timeout`."""
        raise NotImplementedError

    def timeout(self) -> float | None:
        raise NotImplementedError

    async def begin(self, stack: AsyncExitStack) -> tuple[Child, ...]:
        """Start the processes that read the stream; FileNotFoundError without perf."""
        return ()

    async def until_end(self, pump: asyncio.Task[None]) -> None:
        await asyncio.wait((pump,))

    async def run(self) -> str:
        """Stream until perf ends; return a sentence on why."""
        async with AsyncExitStack() as stack:
            # Called last: as long as there are `pids`, its owner waits for this stream's end.
            stack.callback(self._forget_children)
            stack.callback(self._control.close)
            source, sink = open_pipe(stack)
            try:
                readers = await self.begin(stack)
                record = await stack.enter_async_context(
                    await self._control.spawn(self._command, sink.fileno())
                )
            except FileNotFoundError:
                return perf_missing()
            sink.close()
            self._record, children = record, (record, *readers)
            self.pids = tuple(child.pid for child in children)
            pump_task = asyncio.create_task(self._pump(source.fileno()))
            control_task = asyncio.create_task(self._control.run())
            try:
                await self.until_end(pump_task)
            finally:
                await cancel(pump_task, control_task)
                source.close()
            return await _explain_end(children, pump_task)

    def _forget_children(self) -> None:
        self.pids = ()

    def finish(self) -> None:
        if self._record is not None:
            self._record.send(signal.SIGINT)

    async def _pump(self, source: int) -> None:
        os.set_blocking(source, False)
        reader = PipeReader()
        # One for all: as large ones come and go, small things between them would keep their room.
        # It begins with a page: the kernel takes 2.5 times as long to copy to where malloc puts it.
        buffer = memoryview(mmap(-1, _CHUNK))
        while (size := await self._read_or_time_out(source, buffer)) != 0:
            await self.take(reader.feed(buffer[:size]) if size else [])
            # Neither of the pipes may ever have kept it waiting.
            await asyncio.sleep(0)

    async def _read_or_time_out(self, source: int, buffer: memoryview) -> int | None:
        """Fill the buffer; return the number of bytes, 0 at the end, None after a timeout."""
        try:
            return os.readv(source, (buffer,))
        except BlockingIOError:
            if not await wait_readable(source, self.timeout()):
                return None
            await asyncio.sleep(self.PAUSE)
            return os.readv(source, (buffer,))


class Stream(RecordStream):
    """A ``perf record`` whose records go through the rewriter to ``perf script`` and the parser.

    ``deliver`` is called with the samples as they come.
    """

    PAUSE = 0.005

    def __init__(
        self,
        command: Sequence[str],
        pids: tuple[int, ...],
        rewriter: Rewriter,
        control: Control,
        parser: ScriptParser,
        deliver: Callable[[list[StackSample]], None],
    ) -> None:
        super().__init__(command, control)
        self.rewriter = rewriter
        self._targets = pids
        self._parser = parser
        self._deliver = deliver

    async def begin(self, stack: AsyncExitStack) -> tuple[Child, ...]:
        stack.callback(self.rewriter.dumps.close)
        source, self._script_in = open_pipe(stack)
        self._text, sink = open_pipe(stack)
        # 4096 is what glibc takes for a pipe anyway, except where memory pages are larger.
        buffered = ["stdbuf", f"-o{BYTES_HELD_BY_PERF_SCRIPT}"] if shutil.which("stdbuf") else []
        command = [*buffered, "perf", "script", "-i", "-", "--show-cgroup-events", *SCRIPT_OPTIONS]
        script = await stack.enter_async_context(
            await Child.spawn(command, stdin=source.fileno(), stdout=sink.fileno())
        )
        source.close()
        sink.close()
        os.set_blocking(self._script_in.fileno(), False)
        await write_all(self._script_in.fileno(), PIPE_HEADER)
        return (script,)

    async def until_end(self, pump: asyncio.Task[None]) -> None:
        reading = asyncio.create_task(self._read(self._text.fileno()))
        finding = asyncio.create_task(self._find_dumps())
        try:
            await asyncio.wait((pump, reading), return_when=asyncio.FIRST_COMPLETED)
            # Without readers or writers on the other side both perfs come to an end.
            await cancel(pump)
            self._script_in.close()
            await asyncio.wait((reading,), timeout=5.0)
        finally:
            await cancel(pump, reading, finding)
            # With all its pipes closed nothing keeps perf script from tidying up.
            self._script_in.close()
            self._text.close()

    def timeout(self) -> float | None:
        return self.rewriter.timeout(time.monotonic())

    async def take(self, records: list[Record]) -> None:
        if out := self.rewriter.feed(records, time.monotonic()):
            await write_all(self._script_in.fileno(), out)

    async def _find_dumps(self) -> None:
        """Look for JIT dumps that perf missed between reading mappings and recording new ones."""
        await self._control.attached.wait()
        self.rewriter.dumps.look(self._targets)
        await asyncio.sleep(1.0)
        self.rewriter.dumps.look(self._targets)

    async def _read(self, source: int) -> None:
        while True:
            await wait_readable(source)
            await asyncio.sleep(0.03)  # until the answer is whole
            data = os.read(source, _CHUNK)
            if not data:
                return
            self._parser.frames.set_perf_version(self.rewriter.perf_version)
            await self._parser.frames.update_names()
            mark = self.rewriter.sample_mark
            samples = await self._parser.feed_live(data, time.monotonic(), mark)
            self._deliver(self.rewriter.downsampler.weigh(samples))


async def write_script_text(directory: OutputDirectory) -> None:
    """Save ``perf script``'s text of the directory's perf.data as perf.unfold. Raises OSError."""
    command = ["perf", "script", "-i", str(directory.stable_path / "perf.data"), *SCRIPT_OPTIONS]
    if invoking_user() is not None:
        command.append("--force")  # root's perf refuses a file that belongs to another user
    with directory.new_file("perf.unfold") as file:
        async with await Child.spawn(command, stdout=file.fileno(), graceful=True) as child:
            if await child.wait():
                raise OSError(explain(child.stderr))


def open_pipe(stack: AsyncExitStack) -> tuple[FileIO, FileIO]:
    source, sink = big_pipe()
    return stack.enter_context(FileIO(source)), stack.enter_context(FileIO(sink, "w"))


ENDED = "perf ended."
_NO_FAULT = 0, None, -signal.SIGPIPE, -signal.SIGINT


async def _explain_end(children: Sequence[Child], pump: asyncio.Task[None]) -> str:
    for child in children:
        with suppress(TimeoutError):
            await result_within(child.wait(), 1.0)
    error = None if pump.cancelled() else pump.exception()
    if isinstance(error, PipeFormatError):
        return f"perf record sent what kvtop cannot read: {error}."
    if error is not None and not isinstance(error, BrokenPipeError):
        raise error
    failed = [child for child in children if child.returncode not in _NO_FAULT]
    if not failed:
        return ENDED
    # perf record also fails where perf script did, without a word or for want of a reader.
    informative = [c for c in failed if c.stderr.strip() and "Broken pipe" not in c.stderr]
    child = (informative or failed)[0]
    return explain(child.stderr, child.returncode)
