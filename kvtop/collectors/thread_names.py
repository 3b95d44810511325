"""Caches the names of threads, from /proc and from perf's stream."""

from __future__ import annotations

import struct
import time
from math import inf

from kvtop.collectors.perf.pipe import COMM, FORK, Record
from kvtop.linux.procfs import proc_text
from kvtop.util.sanitize import safe_text

_NAME_OFFSET_IN_COMM = 16
_FORK_RECORD = struct.Struct("=8xIIII")
"""PID, parent's PID, TID, parent's TID."""


class ThreadNames:
    """Names of threads; they are read again from /proc after so many ``seconds``."""

    def __init__(self, seconds: float = 5.0) -> None:
        self._seconds = seconds
        self._known: dict[int, tuple[str, float]] = {}
        """By thread: its name, and when that was learned."""

    def name(self, pid: int, tid: int) -> str:
        """Return a thread's name, safe to show; the last known one if it has ended, or ''."""
        known_name, learned_at = self._known.get(tid, ("", -inf))
        if time.monotonic() - learned_at <= self._seconds:
            return known_name
        text = proc_text(f"{pid}/task/{tid}/comm")
        name = safe_text(text.removesuffix("\n"), 40) if text else known_name
        self.learn(tid, name)
        return name

    def learn(self, tid: int, name: str) -> None:
        if len(self._known) >= 20_000 and tid not in self._known:
            self._known.clear()
        self._known[tid] = name, time.monotonic()

    def take(self, record: Record) -> None:
        """Learn names from perf's stream, also of threads that end before /proc is read."""
        data = record.data
        if record.type == COMM and len(data) > _NAME_OFFSET_IN_COMM:
            name = data[_NAME_OFFSET_IN_COMM:].partition(b"\0")[0].decode(errors="replace")
            self.learn(int.from_bytes(data[12:16], "little"), safe_text(name, 40))
        elif record.type == FORK and len(data) >= _FORK_RECORD.size:
            _, parent_pid, tid, parent_tid = _FORK_RECORD.unpack_from(data)
            _, learned_at = self._known.get(tid, ("", -inf))
            # Its own name may have been read before, from another CPU's buffer.
            if time.monotonic() - learned_at > self._seconds:
                self.learn(tid, self.name(parent_pid, parent_tid))
