"""Caches thread names, which come from /proc and from perf's records."""

from __future__ import annotations

import os
import struct
import time
from math import inf

from kvtop.collectors.perf.pipe import COMM, FORK, Record
from kvtop.linux.procfs import arguments, proc_text
from kvtop.model.events.proc_stats import MAX_AGE_OF_THREAD_NAME
from kvtop.targets.public_arguments import public_command
from kvtop.util.process_names import safe_name

_NAME_OFFSET_IN_COMM = 16
_MAX_THREADS = 20_000
_SECONDS_TO_KEEP_NAME = 30.0
"""How long a thread's name stays cached: long enough for an exited thread's last records to be
read."""
_MAX_COMMAND_LENGTH = 1000
"""Maximum length of a command line, in characters. It is generous because a compiler's source file
often comes after many options.
"""
_FORK_RECORD = struct.Struct("=8xIIII")
"""The layout of perf's FORK record: PID, parent PID, TID, parent TID."""


def read_command(pid: int) -> str:
    """Return a process's command line, redacted and sanitized; "" once it has exited."""
    return public_command(arguments(pid), _MAX_COMMAND_LENGTH)


class ThreadNames:
    """Thread names by thread ID. A name is read from /proc again after ``seconds``."""

    def __init__(self, seconds: float = MAX_AGE_OF_THREAD_NAME) -> None:
        self._seconds = seconds
        self._known: dict[int, tuple[str, float]] = {}
        self._expired_at = -inf

    def name(self, pid: int, tid: int) -> str:
        """Return a thread's sanitized name.

        For an exited thread, this is the last known name or "".
        """
        known_name, learned_at = self._known.get(tid, ("", -inf))
        if time.monotonic() - learned_at <= self._seconds:
            return known_name
        text = proc_text(f"{pid}/task/{tid}/comm")
        name = safe_name(text.removesuffix("\n")) if text else known_name
        self.learn(tid, name)
        return name

    def learn(self, tid: int, name: str) -> None:
        """Cache a thread name that is already sanitized."""
        now = time.monotonic()
        if (oldest := now - _SECONDS_TO_KEEP_NAME) > self._expired_at:
            self._known = {key: known for key, known in self._known.items() if known[1] >= oldest}
            self._expired_at = now
        if len(self._known) >= _MAX_THREADS and tid not in self._known:
            self._known.clear()
        self._known[tid] = name, now

    def take(self, record: Record) -> None:
        """Learn from a COMM or FORK record. This covers threads that exit before /proc is read."""
        data = record.data
        if record.type == COMM and len(data) > _NAME_OFFSET_IN_COMM:
            name = os.fsdecode(data[_NAME_OFFSET_IN_COMM:].partition(b"\0")[0])
            self.learn(int.from_bytes(data[12:16], "little"), safe_name(name))
        elif record.type == FORK and len(data) >= _FORK_RECORD.size:
            _, parent_pid, tid, parent_tid = _FORK_RECORD.unpack_from(data)
            _, learned_at = self._known.get(tid, ("", -inf))
            # A thread inherits its parent's name, unless its COMM came first from another CPU.
            if time.monotonic() - learned_at > self._seconds:
                self.learn(tid, self.name(parent_pid, parent_tid))
