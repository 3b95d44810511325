"""Reads slow-request traces from the log files of any etcd processes among the targets."""

from __future__ import annotations

import asyncio
import os
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from io import FileIO
from pathlib import Path
from typing import BinaryIO

from kvtop.events import Emit, RequestTrace, Step, Target, TimedRequest
from kvtop.linux import gateway
from kvtop.linux.procfs import proc_link
from kvtop.util import redact
from kvtop.util.async_tasks import aligned_delay
from kvtop.util.sanitize import safe_text
from kvtop.workload.etcd.traces import LoggedRequest, parse_trace

_READ_INTERVAL, _SEARCH_INTERVAL = 0.5, 2.0
_MAX_BYTES_READ_AT_ONCE = 1 << 20
"""If a log grows by more than this between two reads, the older part is skipped."""
_MAX_NAME = 200


def to_trace(label: str, *requests: LoggedRequest) -> RequestTrace:
    """Convert requests from an etcd log into an event, with redacted and sanitized names."""
    timed = []
    for name, began, ended, steps in requests:
        parts = tuple(Step(_sanitize(step), start, end) for step, start, end in steps)
        timed.append(TimedRequest(_sanitize(name), began, ended, parts))
    return RequestTrace(time.monotonic(), label, timed=tuple(timed))


def _sanitize(name: str) -> str:
    return safe_text(redact.text(name, _MAX_NAME), _MAX_NAME)


class EtcdLogs:
    """Tails the files to which etcd processes write their standard error."""

    name = "etcd_log"

    def __init__(self) -> None:
        self._labels: dict[int, str] = {}
        self._logs: dict[int, BinaryIO] = {}
        """The open logs by PID. Processes that write to the same file share one."""

    def retarget(self, targets: Sequence[Target]) -> None:
        """Watch these processes from now on, and close the logs of all others."""
        self._labels = {target.pid: target.label for target in targets}
        ended = [self._logs.pop(pid) for pid in self._logs.keys() - self._labels.keys()]
        for log in set(ended).difference(self._logs.values()):
            log.close()

    async def run(self, emit: Emit) -> None:
        """Emit a RequestTrace for new log entries until cancelled."""
        while True:
            for trace in self.read():
                emit(trace)
            await asyncio.sleep(aligned_delay(_READ_INTERVAL if self._logs else _SEARCH_INTERVAL))

    def read(self) -> Iterator[RequestTrace]:
        """Yield the requests that were logged since the last call."""
        writers = defaultdict[BinaryIO, list[str]](list)
        for pid, label in self._labels.items():
            # Check every time: a command becomes a target before it execs etcd.
            if pid not in self._logs and (log := _open_log(pid, self._logs.values())) is not None:
                self._logs[pid] = log
            if pid in self._logs:
                writers[self._logs[pid]].append(label)
        for log, labels in writers.items():
            if requests := _read(log):
                yield to_trace(" or ".join(labels), *requests)


def _open_log(pid: int, opened: Iterable[BinaryIO]) -> BinaryIO | None:
    """Open a process's standard error at its end, or return the same file from ``opened``.

    The result is None if the process is not etcd or does not log to a file.
    """
    if Path(proc_link(f"{pid}/exe")).name != "etcd":
        return None
    if not proc_link(f"{pid}/fd/2").startswith("/"):  # a pipe or a socket
        return None
    try:
        # A copy would never grow, so a log on a network file system is not followed.
        file = FileIO(gateway.open_proc_link(pid, "fd/2", max_bytes=-1))
    except OSError:
        return None
    for other in opened:
        if os.path.sameopenfile(file.fileno(), other.fileno()):
            file.close()
            return other
    file.seek(0, os.SEEK_END)
    return file


def _read(log: BinaryIO) -> list[LoggedRequest]:
    """Return the requests in the new complete lines, and move the file position past them."""
    start, size = log.tell(), os.fstat(log.fileno()).st_size
    if size < start:  # the log was truncated
        start = log.seek(0)
    elif size > start + _MAX_BYTES_READ_AT_ONCE:
        start = log.seek(size - _MAX_BYTES_READ_AT_ONCE)
    complete_lines, newline, _ = log.read(_MAX_BYTES_READ_AT_ONCE).rpartition(b"\n")
    log.seek(start + len(complete_lines) + len(newline))
    requests = (parse_trace(line.decode(errors="replace")) for line in complete_lines.split(b"\n"))
    return [request for request in requests if request is not None]
