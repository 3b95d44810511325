"""The source of Python functions with samples per line, which py-spy knows and perf does not.

Programs that py-spy does not record anyway are recorded for as long as a source is on the screen.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable
from math import inf

from kvtop.collectors.perf.annotate.source_lines import AnnotateError, SampleRange
from kvtop.collectors.runtimes.python import py_spy
from kvtop.collectors.runtimes.python.collector import PySpy
from kvtop.collectors.runtimes.python.history import FunctionLines, LineHistory
from kvtop.collectors.runtimes.python.py_spy import Spies, SpyError, SpyMissingError
from kvtop.collectors.targets.attach import python_support
from kvtop.linux.procfs import process_exists, read_stat
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.listing import Listing, SourceFile
from kvtop.symbols.source_text import SourceError, read_source
from kvtop.util.async_tasks import cancel
from kvtop.util.sanitize import safe_text

SAMPLER = f"py-spy, up to {py_spy.LOOKS_A_SECOND} Hz"
SECONDS_AFTER_LAST_QUESTION = 4.0
OFF = (
    "perf does not know the lines of Python, and --python-frames off leaves py-spy out, which does."
)


class PythonLines(Spies):
    """Finds samples per line; ``spy`` is the collector that records some processes all the time."""

    def __init__(self, spy: PySpy | None = None, max_processes: int = py_spy.MAX_PROCESSES) -> None:
        super().__init__()
        self._max_processes = max_processes
        self._spy = spy
        self._history = LineHistory() if spy is None else spy.history
        self._running: dict[int, asyncio.Task[None]] = {}
        self._record_until: dict[int, float] = {}
        self._problems: dict[int, str] = {}

    async def listing(
        self, frame: Frame, span: SampleRange, readers: Iterable[int] = ()
    ) -> Listing:
        """Return the source of a function with py-spy's samples of ``span.pids``; AnnotateError.

        Recordings count whose middle is in the span. If there is none of a past span, later ones
        count, and the remark says so. The source is read with the permissions of one of
        ``readers``, or else of ``span.pids``.
        """
        source = await function_source(frame, readers or span.pids)
        pids = span.pids or frozenset()
        lines = self._history.lines(frame, span.start, span.end, pids)
        # A view that follows the run ends later than that.
        is_past = span.end < time.monotonic() - 2.0
        if is_past and lines.seconds:
            return _add_samples(source, lines, "" if lines.total else _explain_unseen(lines))
        left_out = await self._follow(pids)
        remark = ""
        if is_past:
            lines = self._history.lines(frame, span.end, inf, pids)
            remark = "py-spy was not there at the time of the view: its samples are later ones."
        if not lines.total:
            remark = self._explain_no_samples(lines, pids)
        if left_out:
            room = len(self._running)
            remark += f" py-spy looks at {room} processes, at {left_out} more it does not."
        may_come = any(self._looks_at(pid) for pid in pids)
        return _add_samples(source, lines, remark, may_come)

    async def stop(self) -> None:
        await cancel(*self._running.values())
        self._running.clear()

    def _looks_at(self, pid: int) -> bool:
        task = self._running.get(pid)
        spied = self._spy is not None and self._spy.looks_at(pid)
        return spied or (task is not None and not task.done())

    async def _follow(self, pids: Iterable[int]) -> int:
        """Record these Python programs for a while; return how many there is no room for."""
        left_out = 0
        now = time.monotonic()
        self._running = {pid: task for pid, task in self._running.items() if not task.done()}
        self._record_until = {pid: end for pid, end in self._record_until.items() if end > now}
        for pid in sorted(pids):
            self._record_until[pid] = now + SECONDS_AFTER_LAST_QUESTION
            if self._looks_at(pid):
                continue
            if not (await asyncio.to_thread(python_support, pid)).is_python:
                continue
            if len(self._running) < self._max_processes:
                self._running[pid] = asyncio.create_task(self._keep_recording(pid))
            else:
                left_out += 1
        return left_out

    async def _keep_recording(self, pid: int) -> None:
        seconds = 1
        stat = read_stat(pid)
        rate = py_spy.rate_for(stat.threads if stat is not None else 1)
        while time.monotonic() < self._record_until.get(pid, 0.0) and process_exists(pid):
            try:
                self._history.add(await py_spy.record(pid, seconds, self, rate))
                self._problems.pop(pid, None)
            except SpyMissingError as error:
                self._problems[pid] = str(error)
                return
            except SpyError as error:
                if process_exists(pid):
                    self._problems[pid] = str(error)
                    await asyncio.sleep(py_spy.SECONDS_UNTIL_RETRY)
            seconds = py_spy.SECONDS_OF_RECORDING

    def _explain_no_samples(self, lines: FunctionLines, pids: frozenset[int]) -> str:
        problems = [self._problems[pid] for pid in sorted(pids) if pid in self._problems]
        if lines.seconds:
            return _explain_unseen(lines)
        if problems:
            return problems[0]
        if any(self._looks_at(pid) for pid in pids):
            return "perf does not know the lines of Python: py-spy is recording them …"
        return (
            "perf does not know the lines of Python, and no process is left that py-spy could ask."
        )


async def function_source(frame: Frame, pids: Iterable[int] | None, remark: str = "") -> Listing:
    """Return the source of an interpreted function, without samples per line.

    ``pids`` are the processes that ran the function. Raises AnnotateError.
    """
    # Of several workers, prefer one that is still running.
    pid = max(sorted(pids or ()), key=process_exists, default=0)
    try:
        source = await asyncio.to_thread(read_source, pid, frame.file)
    except SourceError as error:
        raise AnnotateError(str(error)) from None
    first = (
        source.python_function(frame.symbol).first
        if frame.kind is FrameKind.MANAGED
        else frame.line
    )
    if not first:
        remark = f"{safe_text(frame.symbol, 80)} is not in the file as it is now. {remark}".rstrip()
    return Listing(0, (SourceFile(frame.file, source.lines, first),), (), remark)


def _explain_unseen(lines: FunctionLines) -> str:
    return f"py-spy looked for {lines.seconds:.0f} s and did not see the function run."


def _add_samples(source: Listing, lines: FunctionLines, remark: str, more: bool = False) -> Listing:
    """Add samples per line to a source; py-spy's line 0 stands for an unknown line."""
    (file,) = source.files
    own = {line: count for line, count in lines.own.items() if line}
    return Listing(
        samples=sum(lines.own.values()),
        files=(SourceFile(file.name, file.lines, file.first, own, lines.totals),),
        remark=f"{source.remark} {remark}".strip(),
        seconds=lines.seconds if lines.total else None,
        sampler=SAMPLER,
        total=lines.total,
        more=more,
    )
