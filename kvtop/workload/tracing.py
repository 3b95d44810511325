"""Records slow requests, and what held up this process meanwhile, for
`analysis/requests/tail_latency.py`.

Clients, leader and followers call it from their hot paths, where it costs a clock and a comparison.
Code that may hold up the event loop says so itself (`Tracer.hold`). Anything else is noticed by a
timer that comes too late (`Tracer.tick`), and its cause follows from the CPU time used meanwhile.

Every two seconds the rows are reported and forgotten. They are tuples of plain values: the fields
of ``ClientRequest``, ``LeaderTurn`` and ``Hold`` in ``kvtop/events.py``, in their order. Times are
CLOCK_MONOTONIC seconds.
"""

from __future__ import annotations

import gc
import json
import os
import select
import signal
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from heapq import heappush, heappushpop
from pathlib import Path
from typing import Any

from kvtop.workload.rpc.frames import FrameReader

REPORT_SECONDS = 2.0
SLOW_SECONDS = 0.01
"""A request that takes this or more is reported even if several others took longer."""
_MAX_THRESHOLD_SECONDS = 0.03
"""What takes longer is recorded in any case, however slow the requests before it were."""
MIN_STALL_SECONDS = 0.002
"""What held up a thread for less is not reported."""
_MAX_HOLDS_OF_REPORT = 20
_LARGE_VALUE_SECONDS = 0.25
"""For so long after its arrival, a large value is sent on, written and applied."""
_SLOW_FOR_LARGE_VALUES = "apply", "fdatasync", "other code", "a blocking call", "no CPU"
"""What takes long because a value is large: all nodes of a machine handle it at once."""

Row = tuple[Any, ...]


class SlowestRows:
    """The slowest rows since the last `take`; only what exceeds ``threshold`` need be added."""

    def __init__(self, max_rows: int) -> None:
        self.threshold = 0.0
        self._max_rows = max_rows
        self._rows: list[tuple[float, Row]] = []

    def add(self, seconds: float, row: Row) -> None:
        if len(self._rows) < self._max_rows:
            heappush(self._rows, (seconds, row))
        else:
            heappushpop(self._rows, (seconds, row))
            self.threshold = self._rows[0][0]

    def take(self, min_rows: int) -> list[Row]:
        """Return the slowest ``min_rows``, then all others that took `SLOW_SECONDS` or more."""
        rows, self._rows = self._rows, []
        # Starting from 0 would make many rows only to throw them away, if all requests are slow.
        self.threshold = min(0.9 * self.threshold, _MAX_THRESHOLD_SECONDS)
        rows.sort(reverse=True)
        other_slow_rows = [row for seconds, row in rows[min_rows:] if seconds >= SLOW_SECONDS]
        return [row for _, row in rows[:min_rows]] + other_slow_rows


class Tracer:
    """Call ``tick`` from a timer of the event loop, in the main thread."""

    def __init__(
        self,
        report: Callable[[Mapping[str, list[Row]]], None],
        max_rows: int = 10,
        min_rows: int = 3,
    ) -> None:
        """Report the ``min_rows`` slowest requests of each interval, and more if they are slow."""
        self.slowest = SlowestRows(max_rows)
        self._min_rows = min_rows
        self.held_since = self.held_until = 0.0
        """When the event loop was held up last."""
        self._explained_seconds = 0.0
        """For so long since the last tick, the loop was held up for a known reason."""
        self._report = report
        self._holds = SlowestRows(_MAX_HOLDS_OF_REPORT)
        self._report_due_at = 0.0
        self._collection_began = 0.0
        self._last_tick = self._last_report = time.monotonic()
        self._thread_cpu, self._process_cpu = time.thread_time(), time.process_time()
        """CPU seconds used until the last tick."""
        self._resent_packets = _count_resent_packets()
        self._measure_waits_at = 0.0
        self._cpu_waits = {"loop": _CpuWaits(os.getpid())}
        """Of the event loop's thread, and of the one that writes to the disk."""
        gc.callbacks.append(self._collected)
        signal.signal(signal.SIGCONT, self._continued)

    def follow_disk_thread(self, thread: threading.Thread) -> None:
        assert thread.native_id is not None
        self._cpu_waits["disk"] = _CpuWaits(thread.native_id)

    def record_stall(self, kind: str, began: float, ended: float, loop: bool = True) -> None:
        """Record what held up a thread (``loop``: the event loop's), unless that was short."""
        seconds = ended - began
        if seconds < MIN_STALL_SECONDS:
            return
        if loop:
            # Two holds may overlap, as a garbage collection while entries are applied.
            overlap = max(0.0, self.held_until - max(began, self.held_since))
            self._explained_seconds += seconds - overlap
            is_new = began > self.held_until
            self.held_since = began if is_new else min(began, self.held_since)
            self.held_until = ended
        if (
            kind in _SLOW_FOR_LARGE_VALUES
            and began - FrameReader.last_large_frame_at < _LARGE_VALUE_SECONDS
        ):
            kind = "a large value"
        if seconds > self._holds.threshold:
            self._holds.add(seconds, (kind, began, ended, loop))

    def slow_sync(self, began: float, ended: float) -> None:
        """Record an fdatasync of `MIN_STALL_SECONDS` or more. Any thread may call this."""
        in_loop = threading.current_thread() is threading.main_thread()
        waits = self._cpu_waits["loop" if in_loop else "disk"]
        seconds = ended - began
        starved = seconds >= SLOW_SECONDS and waits.seconds_since(began) > seconds / 2
        self.record_stall("no CPU" if starved else "fdatasync", began, ended, in_loop)

    def tick(self, due: float, now: float) -> None:
        """Look why the loop is late, if it is: the timer that calls this was due at ``due``."""
        if now - due - self._explained_seconds >= SLOW_SECONDS:
            self._find_cause(due, now)
        self._explained_seconds = 0.0
        self._last_tick = now
        self._thread_cpu, self._process_cpu = time.thread_time(), time.process_time()
        if now >= self._measure_waits_at:
            self._measure_waits_at = now + 0.5
            for waits in self._cpu_waits.values():
                waits.measure()
            if now >= self._report_due_at:
                self._report_due_at = now + REPORT_SECONDS - now % REPORT_SECONDS
                self._report_rows(now)

    def _find_cause(self, due: float, now: float) -> None:
        """Record what held up the loop: a call that slept, code that ran, or other programs.

        Causes that were recorded for a part of that time count before this one.
        """
        late = now - due
        waits = self._cpu_waits["loop"]
        if late < self._holds.threshold or (late < _MAX_THRESHOLD_SECONDS and waits.starves):
            # On a full machine this is so often that measuring would cost too much.
            self.record_stall("no CPU", due, now)
            return
        own_cpu = time.thread_time() - self._thread_cpu
        cpu_of_other_threads = time.process_time() - self._process_cpu - own_cpu
        waited = waits.seconds_since(due)
        if own_cpu < late / 2 and cpu_of_other_threads > (now - self._last_tick) / 4:
            # Checked first: a thread that waits for the GIL wakes up often, and waits for a CPU.
            self.record_stall("the GIL", due, now)
        elif own_cpu + waited < late / 2:
            self.record_stall("a blocking call", due, now)
        elif own_cpu - (due - self._last_tick) >= SLOW_SECONDS:
            # Checked before "no CPU": code that runs for long also waits on a full machine.
            self.record_stall("other code", due, now)
        else:
            self.record_stall("no CPU", max(due, now - waited), now)

    def _continued(self, number: int, frame: object) -> None:
        self.record_stall("paused", self._last_tick, time.monotonic())

    def _report_rows(self, now: float) -> None:
        before, self._resent_packets = self._resent_packets, _count_resent_packets()
        if any(count > before.get(file, 0) for file, count in self._resent_packets.items()):
            self.record_stall("the network", self._last_report, now, loop=False)
        self._last_report = now
        rows = {
            "rows": self.slowest.take(self._min_rows),
            "holds": self._holds.take(_MAX_HOLDS_OF_REPORT),
        }
        if any(rows.values()):
            self._report(rows)

    def _collected(self, phase: str, info: Mapping[str, int]) -> None:
        now = time.monotonic()
        if phase == "start":
            self._collection_began = now
        else:
            self.record_stall("garbage collection", self._collection_began, now)


def _count_resent_packets() -> dict[int, int]:
    """Count by TCP socket of this process, without packets that had arrived the first time."""
    counts = {}
    for file in (int(path.name) for path in Path("/proc/self/fd").iterdir()):
        try:
            connection = socket.socket(socket.AF_INET, socket.SOCK_STREAM, fileno=file)
        except OSError:
            continue  # no socket
        with suppress(OSError, struct.error):  # not of TCP, or an old kernel
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            resent, duplicates = _TCP_INFO.unpack(info)
            counts[file] = resent - duplicates
        connection.detach()
    return counts


_TCP_INFO = struct.Struct("100xI112xI")
"""total_retrans and dsack_dups of struct tcp_info in linux/tcp.h."""


class _CpuWaits:
    """How long a thread was ready to run but had no CPU: the second field of its schedstat."""

    def __init__(self, tid: int) -> None:
        try:
            self._file = os.open(f"/proc/self/task/{tid}/schedstat", os.O_RDONLY)
        except OSError:
            self._file = -1  # a kernel without it
        self._measured_at, self._waited = self._read()
        self._usual_share = 0.0
        """Of the thread's time."""

    @property
    def starves(self) -> bool:
        """Whether the thread waits for a CPU for more than a fifth of its time."""
        return self._usual_share > 0.2

    def measure(self) -> None:
        """Learn how much the thread usually waits; call it now and then."""
        measured_at, waited = self._measured_at, self._waited
        self._measured_at, self._waited = self._read()
        if self._measured_at > measured_at:
            self._usual_share = (self._waited - waited) / (self._measured_at - measured_at)

    def seconds_since(self, began: float) -> float:
        """Estimate the wait since ``began``: until then the thread waited as much as usual."""
        _, waited = self._read()
        waited_before = max(0.0, began - self._measured_at) * self._usual_share
        return waited - self._waited - waited_before

    def _read(self) -> tuple[float, float]:
        """Return the time now, and how long the thread has waited in its life."""
        now = time.monotonic()
        try:
            return now, int(os.pread(self._file, 80, 0).split()[1]) / 1e9
        except OSError:
            return now, 0.0  # the thread has ended, or there is no such file


_encode = json.JSONEncoder(separators=(",", ":")).encode


def write_trace(rows_by_kind: Mapping[str, list[Row]]) -> None:
    """Write rows as JSON to standard output, unless its reader is behind: this must not block.

    A pipe that is ready takes PIPE_BUF bytes at once, so the fastest rows of more are left out.
    """
    while True:
        line = _encode({"event": "trace", **rows_by_kind}) + "\n"
        if len(line) <= select.PIPE_BUF:
            break
        rows_by_kind = {kind: rows[: len(rows) * 3 // 4] for kind, rows in rows_by_kind.items()}
    if select.select([], [sys.stdout], [], 0)[1]:
        sys.stdout.write(line)
        sys.stdout.flush()
