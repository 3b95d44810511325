"""perf mem: sampled loads and stores, where the processor can sample them.

Whether it can is asked of perf itself. Then a few seconds at a time are recorded and reported.
"""

from __future__ import annotations

import asyncio
import re
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar

from kvtop.collectors.base import RestartingCollector
from kvtop.collectors.perf.errors import explain, perf_missing
from kvtop.events import CollectorStatus, Emit, Health
from kvtop.events.trace import MemoryRow, TraceCoverage, TraceReading, TraceView
from kvtop.linux.procfs import process_exists
from kvtop.linux.subprocesses import Child, output_of
from kvtop.util.sanitize import safe_text

_SECONDS = 2
SORT_KEYS = "mem,sym,dso"
_ROW = re.compile(r"\s*(\d{1,3}(?:\.\d{1,6})?)%\s+(?:(\d{1,12})\s+)?(\S.*?)\s*", re.ASCII)
_LEVEL = re.compile(r"[\[(][.kguHx!][\])]\s")
"""perf writes [.] before a program's function and [k] before one of the kernel."""


class MemoryAccesses(RestartingCollector):
    """Emits TraceReading every few seconds and CollectorStatus; ends where it cannot go on."""

    TOOL: ClassVar[TraceView] = TraceView.MEMORY

    def __init__(self, pids: Sequence[int]) -> None:
        super().__init__(pids)
        self.name = str(self.TOOL)
        self._children: tuple[int, ...] = ()

    @property
    def child_pids(self) -> tuple[int, ...]:
        return self._children

    async def run(self, emit: Emit) -> None:
        reason = await check_support()
        with tempfile.TemporaryDirectory("", "kvtop-mem-", ignore_cleanup_errors=True) as directory:
            while not reason:
                reason = await self._record_once(Path(directory, "perf.data"), emit)
        emit(CollectorStatus(time.monotonic(), self.name, Health.UNAVAILABLE, reason))

    async def _record_once(self, data: Path, emit: Emit) -> str:
        alive = [str(pid) for pid in self._pids if process_exists(pid)]
        if not alive:
            return "Every profiled process has exited."
        began = time.monotonic()
        args = ["perf", "mem", "record", "-o", str(data), "-F", "997"]
        async with await Child.spawn(
            [*args, "-p", ",".join(alive), "--", "sleep", str(_SECONDS)]
        ) as child:
            self._children = (child.pid,)
            try:
                code = await child.wait()
            finally:
                self._children = ()
        seconds = time.monotonic() - began
        if code:
            return explain(child.stderr, code)
        report = ["perf", "mem", "-i", str(data), "report", "--stdio", "-n", f"--sort={SORT_KEYS}"]
        try:
            code, text, error = await output_of(report, 30.0)
        except TimeoutError:
            return "perf mem report did not come to an end."
        if code:
            return explain(error)
        rows = parse_report(text)
        samples = sum(row.samples for row in rows)
        now = time.monotonic()
        emit(CollectorStatus(now, self.name, Health.OK))
        recording = TraceCoverage(now, seconds, 1.0, samples / seconds, 0)
        emit(TraceReading(self.TOOL, recording, rows))
        await asyncio.sleep(0.1)
        return ""


async def check_support() -> str:
    """Return one sentence, from perf's list of memory events; '' if it has one."""
    try:
        code, output, error = await output_of(["perf", "mem", "record", "-e", "list"])
    except FileNotFoundError:
        return perf_missing()
    except (OSError, TimeoutError) as failed:
        return f"perf mem does not run: {safe_text(str(failed), 120)}."
    return explain_list(code, output + error)


def explain_list(code: int, output: str) -> str:
    """What ``perf mem record -e list`` said, as one sentence; empty if an event is there."""
    if re.search(r"not supported", output):
        return (
            "This machine cannot sample memory accesses, as perf mem says: that takes a processor "
            "with PEBS, IBS or SPE, and no virtual machine that hides it."
        )
    if code == 0 or re.search(r":\s*available", output):
        return ""
    return explain(output)


def parse_report(text: str) -> tuple[MemoryRow, ...]:
    """Read rows such as ``61.20%  120  L1 or L1 hit  [.] std::map<int, long>::find  kvd``."""
    rows = []
    for line in text.split("\n"):
        match = _ROW.fullmatch(line[:2000])
        if match is None or not 0 <= float(match[1]) <= 100:
            continue
        access, symbol, object_name = _columns(match[3])
        access, symbol = safe_text(access, 60) or "unknown", safe_text(symbol, 200) or "[unknown]"
        share, samples = float(match[1]), int(match[2] or 0)
        rows.append(MemoryRow(share, samples, access, symbol, safe_text(object_name, 100)))
        if len(rows) >= 5000:
            break
    return tuple(rows)


def _columns(rest: str) -> tuple[str, str, str]:
    """Access, symbol, object: separated by two blanks or more, the symbol by its level's mark."""
    mark = _LEVEL.search(rest)
    if mark is None:
        parts = re.split(r"\s{2,}", rest, maxsplit=2)
        parts += [""] * (3 - len(parts))
        return parts[0], parts[1], parts[2]
    behind = re.split(r"\s{2,}", rest[mark.end() :].strip(), maxsplit=2)
    return rest[: mark.start()].strip(), behind[0], behind[1] if len(behind) > 1 else ""
