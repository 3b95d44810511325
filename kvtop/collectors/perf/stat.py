"""Counts events per target: runs a ``perf stat -I`` for each, and emits its lines as readings.

What /proc counts as well is read there where the machine has no other events: ``perf stat`` slows
down every context switch of a process that runs already.

The separated-values output is read, not ``-j``: perf has had it since 3.x, JSON only since 6.0.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
import time
from collections.abc import Iterable, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from kvtop.collectors.base import StatusReporter
from kvtop.collectors.perf.errors import explain, perf_missing
from kvtop.collectors.perf.events import split_events
from kvtop.collectors.perf.pipe import HARDWARE
from kvtop.collectors.perf.stream import open_pipe
from kvtop.collectors.proc.counters import EVENTS as PROC_EVENTS
from kvtop.collectors.proc.counters import read_counts
from kvtop.events import EVENT_MODIFIERS, CounterReading, Emit, Health, Target
from kvtop.linux.procfs import EVERY_PID, process_exists, started_since
from kvtop.linux.subprocesses import Child, wait_readable
from kvtop.util.async_tasks import aligned_delay, cancel
from kvtop.util.sanitize import safe_text

EVENTS = "task-clock", "context-switches", "cpu-migrations", "page-faults", *HARDWARE[:6]
TOPDOWN = ("slots", "topdown-retiring", "topdown-bad-spec", "topdown-fe-bound", "topdown-be-bound")
"""Intel's level 1 from Ice Lake on: one group, slots first (perf-stat(1), --topdown)."""
_EVENTS_OF_CPU = Path("/sys/bus/event_source/devices/cpu/events")
SEPARATOR = ";"
_TIME = re.compile(r"[0-9]{1,10}\.[0-9]{1,9}")
_NUMBER = re.compile(r"[0-9]{1,20}(\.[0-9]{1,9})?")
# cpu_core/cycles/ and cpu_atom/cycles/ of a hybrid processor are one event to the reader.
_HYBRID = re.compile(r"cpu_(?:core|atom|lowpower)/([^/]+)/[a-zA-Z]*")


def default_events() -> tuple[str, ...]:
    """Return `EVENTS`, and the top-down group if this processor has it."""
    if all((_EVENTS_OF_CPU / name).exists() for name in TOPDOWN[:2]):
        return (*EVENTS, f"{{{','.join(TOPDOWN)}}}")
    return EVENTS


def with_sampled(events: Sequence[str], sampled: Sequence[str]) -> tuple[str, ...]:
    """The events to count, with those that are sampled; each once, whatever its modifier."""
    known = {_plain_name(part) for event in events for part in _group_members(event)}
    added = []
    for name in (part for event in sampled for part in _group_members(event)):
        if _plain_name(name) not in known:
            known.add(_plain_name(name))
            added.append(name)
    return (*events, *added)


def _group_members(event: str) -> list[str]:
    inner = re.fullmatch(r"\{(.*)\}(:\w+)?", event)
    return split_events(inner[1]) if inner else [event]


def _plain_name(event: str) -> str:
    name = EVENT_MODIFIERS.sub("", event)
    aliases = {"cs": "context-switches", "faults": "page-faults", "migrations": "cpu-migrations"}
    return aliases.get(name, name)


@dataclass(frozen=True, slots=True)
class StatLine:
    """One line of ``perf stat -I MS -x ';'``; ``time`` is seconds since its start."""

    time: float
    event: str
    value: float | None
    unit: str
    supported: bool
    running: float
    """Share of the interval that the event was on the hardware; the value is scaled by it."""


def parse_line(line: str) -> StatLine | None:
    """Read a line such as ``0.5006;475.50;msec;task-clock;475499204;100.00``; None for others."""
    parts = line.strip().split(SEPARATOR)
    if len(parts) < 4 or not _TIME.fullmatch(parts[0].strip()):
        return None
    raw, unit, name = parts[1].strip(), parts[2].strip(), parts[3].strip()
    if not name:
        return None
    if hybrid := _HYBRID.fullmatch(name):
        name = hybrid[1]
    plain_name = EVENT_MODIFIERS.sub("", name)
    event, modifiers = safe_text(plain_name, 80), name[len(plain_name) :]
    value: float | None = None
    if _NUMBER.fullmatch(raw):
        value = float(raw)
    elif raw not in ("<not counted>", "<not supported>"):
        return None
    share = parts[5].strip() if len(parts) > 5 else ""
    running = min(float(share) / 100, 1.0) if _NUMBER.fullmatch(share) else 1.0
    supported = raw != "<not supported>"
    is_user_only = "u" in modifiers and "k" not in modifiers
    if is_user_only and event in ("context-switches", "cpu-migrations"):
        # Only the kernel does this: counted for programs alone, as for ordinary users, it is 0.
        value, supported = None, False
    return StatLine(float(parts[0]), event, value, safe_text(unit, 20), supported, running)


class StatParser:
    """Lines to readings: knows intervals, and adds up the halves of a hybrid processor."""

    def __init__(self, label: str) -> None:
        self._label = label
        self._began_at: float | None = None
        """When perf's clock was 0, according to the line that arrived with the least delay."""
        self._unfinished = ""
        self._newest_line_time = 0.0
        self._interval = 0.0

    def feed(self, data: bytes, now: float) -> list[CounterReading]:
        """Return the readings of the lines that ``data`` completes; it arrived at ``now``."""
        *texts, self._unfinished = (self._unfinished + data.decode(errors="replace")).split("\n")
        if len(self._unfinished) > 1 << 16:
            self._unfinished = ""
        lines = [line for text in texts if (line := parse_line(text)) is not None]
        merged: dict[tuple[float, str], StatLine] = {}
        for line in lines:
            key = line.time, line.event
            merged[key] = _merge(merged[key], line) if key in merged else line
        readings: list[CounterReading] = []
        if lines:
            began = now - max(line.time for line in lines)
            self._began_at = began if self._began_at is None else min(self._began_at, began)
        for line in merged.values():
            if line.time > self._newest_line_time:
                self._interval = line.time - self._newest_line_time
                self._newest_line_time = line.time
            if line.time == self._newest_line_time and self._interval > 0:
                measured_at = (self._began_at or 0.0) + line.time
                what = line.event, line.value, line.unit, line.supported, line.running
                readings.append(CounterReading(measured_at, self._interval, self._label, *what))
        return readings


def _merge(first: StatLine, second: StatLine) -> StatLine:
    """Add up the counts of one event by the two kinds of cores of a hybrid processor."""
    values = [line.value for line in (first, second) if line.value is not None]
    return replace(
        first,
        value=sum(values) if values else None,
        unit=first.unit or second.unit,
        supported=first.supported or second.supported,
        running=min(first.running, second.running),
    )


class _Job(NamedTuple):
    """What one ``perf stat`` counts."""

    label: str
    pid: int


class PerfStat(StatusReporter):
    """Emits CounterReading per target, event and interval, and CollectorStatus."""

    name = "perf_stat"

    def __init__(
        self,
        targets: Sequence[Target] = (),
        interval: float = 0.5,
        events: Sequence[str] | None = None,
        delay: int = 0,
    ) -> None:
        self.interval = max(interval, 0.1)
        self.events = default_events() if events is None else tuple(events)
        self._delay_until = time.monotonic() + delay / 1000
        self.uses_proc = False
        """Whether /proc is read as long as it suffices: for machines without hardware events."""
        self._targets = tuple(targets)
        self._changed = asyncio.Event()
        self._finished = False
        self._children: dict[str, int] = {}
        self._parents: frozenset[int | None] = frozenset()
        self._began_at = time.clock_gettime(time.CLOCK_BOOTTIME)

    @property
    def child_pids(self) -> tuple[int, ...]:
        return tuple(self._children.values())

    def retarget(self, targets: Sequence[Target], parents: Iterable[int | None] = ()) -> None:
        """Count these targets from now on; those that were counted before are not interrupted.

        ``parents`` are processes whose children are counted with them.
        """
        self._targets = tuple(targets)
        self._parents = frozenset(parents)
        self._changed.set()

    def finish(self) -> None:
        """Count no more: ``run`` returns once the last interval has come."""
        self._finished = True
        self.retarget(())

    async def run(self, emit: Emit) -> None:
        running: dict[_Job, asyncio.Task[None]] = {}
        try:
            while True:
                self._changed.clear()
                wanted = {_Job(t.label, t.pid) for t in self._targets}
                await cancel(*[running.pop(job) for job in running.keys() - wanted])
                if self._finished:
                    return
                for job in sorted(wanted - running.keys()):
                    running[job] = asyncio.create_task(self._follow(job, emit))
                await self._changed.wait()
        finally:
            await cancel(*running.values())

    async def _follow(self, job: _Job, emit: Emit) -> None:
        pid = job.pid
        proc_has_events = PROC_EVENTS.issuperset(set(self.events).difference(HARDWARE))
        reads_proc = self.uses_proc and proc_has_events and pid != EVERY_PID
        if reads_proc:
            await asyncio.sleep(self._delay_until - time.monotonic())
            await self._count_in_proc(job, emit)
        while process_exists(pid):
            # perf follows new children only: those that came while /proc was read are named.
            pids = pid, *(started_since((pid,), self._began_at) if reads_proc else ())
            try:
                error = await self._count(job, pids, emit)
            except FileNotFoundError:
                self._report(emit, Health.UNAVAILABLE, perf_missing())
                return
            if not all(map(process_exists, pids[1:])):
                # perf refuses all of them if one has ended before it looked.
                await asyncio.sleep(0.2)
            elif process_exists(pid):
                self._report(emit, Health.UNAVAILABLE, error)
                await asyncio.sleep(5.0)

    async def _count_in_proc(self, job: _Job, emit: Emit) -> None:
        """Count by /proc as long as that is complete: until the target starts children, say."""
        label, pid = job
        counted_at, before, threads_ended = time.monotonic(), read_counts(pid), 0
        # /proc forgets the switches of threads that end.
        while before is not None and threads_ended <= 10:
            try:
                await asyncio.sleep(aligned_delay(self.interval))
            finally:
                # If this is cancelled, the interval that had begun is reported, too.
                now, counts = time.monotonic(), read_counts(pid)
                if counts is not None:
                    self._report(emit, Health.OK)
                    increments = counts.since(before)
                    for event in self.events:
                        value, unit = increments.get(event), "msec" if "-clock" in event else ""
                        count = label, event, value, unit, event in increments
                        emit(CounterReading(now, now - counted_at, *count))
            if counts is None or counts.children_faults > before.children_faults:
                return
            # perf counts many threads for less CPU time than reading /proc takes.
            if pid in self._parents or len(counts.threads) > 200:
                return
            threads_ended += len(before.threads.keys() - counts.threads.keys())
            counted_at, before = now, counts

    async def _count(self, job: _Job, pids: tuple[int, ...], emit: Emit) -> str:
        """Run perf until it ends; return a sentence on why. FileNotFoundError without perf."""
        args = ["perf", "stat", "-I", str(round(self.interval * 1000)), "-x", SEPARATOR]
        args += ["--log-fd", "1", "-e", ",".join(self.events)]
        delay = round((self._delay_until - time.monotonic()) * 1000)
        args += ["-D", str(delay)] if delay > 0 else []
        args += ["-a"] if pids == (EVERY_PID,) else ["-p", ",".join(map(str, pids))]

        async with AsyncExitStack() as stack:
            source, sink = open_pipe(stack)
            child = await stack.enter_async_context(await Child.spawn(args, stdout=sink.fileno()))
            sink.close()
            self._children[job.label] = child.pid
            stack.callback(self._children.pop, job.label)
            reading = asyncio.create_task(
                self._deliver(source.fileno(), StatParser(job.label), emit)
            )
            try:
                output = await asyncio.shield(reading)
            except asyncio.CancelledError:
                # perf still prints the interval that had begun.
                child.send(signal.SIGINT)
                await asyncio.wait((reading,), timeout=1.0)
                raise
            finally:
                reading.cancel()
            await child.wait()
            return explain(child.stderr or output, child.returncode)

    async def _deliver(self, source: int, parser: StatParser, emit: Emit) -> str:
        """Emit readings until perf ends; return the end of its output."""
        last_output = b""
        while await wait_readable(source) and (data := os.read(source, 1 << 16)):
            last_output = (last_output + data)[-4096:]
            for reading in parser.feed(data, time.monotonic()):
                self._report(emit, Health.OK)
                emit(reading)
        return last_output.decode(errors="replace")
