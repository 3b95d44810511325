"""Samples memory loads and stores with ``perf mem``, on CPUs that support it.

The collector checks perf's event list for support, and then alternates between recording for a few
seconds and running ``perf mem report``.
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
from kvtop.linux.procfs import process_exists
from kvtop.linux.subprocesses import Child, output_of
from kvtop.model.events import ALL_EXITED, CollectorStatus, Emit, Health
from kvtop.model.events.trace import MemoryRow, TraceCoverage, TraceReading, TraceView
from kvtop.util.async_tasks import set_within
from kvtop.util.sanitize import safe_text

_RECORDING_SECONDS = 2
_MAX_ROWS = 5000
_MAX_LINE_LENGTH = 2000
SORT_KEYS = "mem,sym,dso"
_ROW = re.compile(r"\s*(\d{1,3}(?:\.\d{1,6})?)%\s+(?:(\d{1,12})\s+)?(\S.*?)\s*", re.ASCII)
_LEVEL = re.compile(r"[\[(][.kguHx!][\])]\s")
"""Matches perf's privilege-level mark, such as [.] for user code or [k] for the kernel."""


class MemoryAccesses(RestartingCollector):
    """Emits a table of memory accesses every few seconds, and CollectorStatus."""

    TOOL: ClassVar[TraceView] = TraceView.MEMORY

    def __init__(self, pids: Sequence[int]) -> None:
        super().__init__(pids)
        self.name = str(self.TOOL)
        self.settled = asyncio.Event()
        """Set once it is known whether this machine can sample memory accesses."""
        self._has_result = asyncio.Event()

    def start_window(self) -> None:
        """Do nothing. A table of shares does not depend on the time without samples."""

    def keep_whole_run(self) -> None:
        """Do nothing. Each table has the shares of one recording, and says how long that was."""

    async def finish(self, within: float) -> None:
        """Wait up to ``within`` seconds for the first table, or for the reason that none comes."""
        await set_within(self._has_result, within)

    async def run(self, emit: Emit) -> None:
        """Record until cancelled, or until perf fails."""
        reason = await check_support()
        self.settled.set()
        with tempfile.TemporaryDirectory("", "kvtop-mem-", ignore_cleanup_errors=True) as directory:
            while not reason:
                reason = await self._record_once(Path(directory, "perf.data"), emit)
                self._has_result.set()
        emit(CollectorStatus(time.monotonic(), self.name, Health.UNAVAILABLE, reason))
        self._has_result.set()

    async def _record_once(self, data: Path, emit: Emit) -> str:
        """Record and emit one table. Return an error message, or "" on success."""
        alive = [str(pid) for pid in self._pids if process_exists(pid)]
        if not alive:
            return ALL_EXITED
        began = time.monotonic()
        targets = f"--pid={','.join(alive)}"  # To perf mem, -p means --phys-data.
        record = ["perf", "mem", "record", "-o", str(data), "-F", "997", targets]
        async with await Child.spawn([*record, "--", "sleep", str(_RECORDING_SECONDS)]) as child:
            code = await child.wait()
        seconds = time.monotonic() - began
        if code:
            return explain(child.stderr, code).message
        report = ["perf", "mem", "report", "-i", str(data), "--stdio", "-n", f"--sort={SORT_KEYS}"]
        # perf also samples new children, which may belong to other users.
        report += targets, "--percentage=relative"
        try:
            code, text, error = await output_of(report, 30.0)
        except TimeoutError:
            return "perf mem report timed out."
        if code:
            return explain(error).message
        rows = parse_report(text)
        samples = sum(row.samples for row in rows)
        now = time.monotonic()
        emit(CollectorStatus(now, self.name, Health.OK))
        recording = TraceCoverage(now, seconds, 1.0, samples / seconds, 0)
        emit(TraceReading(self.TOOL, recording, rows))
        await asyncio.sleep(0.1)
        return ""


async def check_support() -> str:
    """Return why ``perf mem`` cannot work on this machine, or "" if it can."""
    try:
        code, output, error = await output_of(["perf", "mem", "record", "-e", "list"])
    except FileNotFoundError:
        return perf_missing()
    except (OSError, TimeoutError) as failure:
        return f"Cannot run perf mem: {safe_text(str(failure), 120)}."
    return explain_list(code, output + error)


def explain_list(code: int, output: str) -> str:
    """Turn the result of ``perf mem record -e list`` into an error message, or "" if it works."""
    if re.search(r"not supported|no PMU supports", output):
        return (
            "This machine cannot sample memory accesses: perf mem needs a CPU with PEBS, IBS or "
            "SPE, which virtual machines usually hide."
        )
    if code == 0 or re.search(r":\s*available", output):
        return ""
    return explain(output).message


def parse_report(text: str) -> tuple[MemoryRow, ...]:
    """Parse rows such as ``61.20%  120  L1 or L1 hit  [.] std::map<int, long>::find  kvd``."""
    rows = []
    for line in text.split("\n"):
        match = _ROW.fullmatch(line[:_MAX_LINE_LENGTH])
        if match is None or not 0 <= float(match[1]) <= 100:
            continue
        access, symbol, object_name = _columns(match[3])
        access, symbol = safe_text(access, 60) or "unknown", safe_text(symbol, 200) or "[unknown]"
        share, samples = float(match[1]), int(match[2] or 0)
        rows.append(MemoryRow(share, samples, access, symbol, safe_text(object_name, 100)))
        if len(rows) >= _MAX_ROWS:
            break
    return tuple(rows)


def _columns(rest: str) -> tuple[str, str, str]:
    """Split a row into (access type, symbol, object), at a mark like [.] and at double spaces."""
    mark = _LEVEL.search(rest)
    if mark is None:
        parts = re.split(r"\s{2,}", rest, maxsplit=2)
        parts += [""] * (3 - len(parts))
        return parts[0], parts[1], parts[2]
    after_mark = re.split(r"\s{2,}", rest[mark.end() :].strip(), maxsplit=2)
    return rest[: mark.start()].strip(), after_mark[0], after_mark[1] if len(after_mark) > 1 else ""
