"""Erases libuv's array of events from copies of a stack, because it holds calls that have returned.

uv__io_poll keeps 12 KiB for epoll's events on its stack, and rarely fills more than their start.
Timers run at the same depth, so their frames stay there, and would pass for the callers of each
request. A thread shows where its array is when it calls epoll. The array is there whenever the
return address above it, in uv_run, is the same as then.
"""

from __future__ import annotations

import os
from typing import NamedTuple

from kvtop.runtimes.v8.heap import WORD_BYTES
from kvtop.util.bounded_dict import BoundedDict

MAX_EVENTS = 1024
"""The length of the array, which uv__io_poll passes to epoll."""
_IS_ARM = os.uname().machine == "aarch64"
_EVENT_BYTES = 16 if _IS_ARM else 12
_MAX_BYTES_OF_UV_RUN = 1200
"""Its code has 1,000 in Debian 13, and nearly this many in Node.js 20's own build."""
_MAX_BYTES_OF_OTHER_VARIABLES = 4096
"""Since libuv 1.45, uv__io_poll has a second array, of 3 KiB."""
_MAX_THREADS = 256


class _PollFrame(NamedTuple):
    """Where a thread had the frame of uv__io_poll."""

    events: int
    return_addresses: dict[int, int]
    """By their place on the stack. A loop within the loop, as in execSync, adds a second one."""


def end_of_events(address: int, count: int) -> int:
    """Return the end of the array in a call to epoll."""
    return address + _EVENT_BYTES * count


class EventArrays:
    """Those of one process. In each method, ``stack`` is a copy from the address ``start``."""

    def __init__(self, uv_run: int) -> None:
        """``uv_run`` is the address of that function, or 0 if it is unknown."""
        self._uv_run = uv_run
        self._frames = BoundedDict[int, _PollFrame](_MAX_THREADS)

    def note_epoll(self, tid: int, start: int, stack: bytes, events: int) -> None:
        """Remember the array that a thread is passing to epoll."""
        # AArch64 keeps a return address below the variables, where the next call may not reach it.
        if _IS_ARM or not self._uv_run:
            return
        known = self._frames.get(tid)
        if known is not None and known.events == events and _is_present(known, start, stack):
            return
        end = end_of_events(events, MAX_EVENTS)
        places = range(end, end + _MAX_BYTES_OF_OTHER_VARIABLES, WORD_BYTES)
        words = {place: _word_at(place, start, stack) for place in places}
        code = range(self._uv_run, self._uv_run + _MAX_BYTES_OF_UV_RUN)
        if in_uv_run := {place: word for place, word in words.items() if word in code}:
            self._frames[tid] = _PollFrame(events, in_uv_run)

    def erased(self, tid: int, start: int, stack: bytes) -> bytes:
        """Return a stack with zeros for the variables of uv__io_poll, if it has that frame."""
        frame = self._frames.get(tid)
        if frame is None or frame.events < start or not _is_present(frame, start, stack):
            return stack
        first, last = frame.events - start, min(frame.return_addresses) - start
        return stack[:first] + bytes(last - first) + stack[last:]


def _is_present(frame: _PollFrame, start: int, stack: bytes) -> bool:
    expected = frame.return_addresses.items()
    return all(_word_at(place, start, stack) == word for place, word in expected)


def _word_at(place: int, start: int, stack: bytes) -> int:
    """Return 0 for a place outside of the copy."""
    offset = place - start
    return int.from_bytes(stack[offset : offset + WORD_BYTES], "little") if offset >= 0 else 0
