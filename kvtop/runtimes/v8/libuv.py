"""Erases libuv's epoll event array from stack copies, because it contains stale frames.

uv__io_poll reserves 12 KiB of stack for the array, and rarely fills more than its start. Timer
callbacks run at the same stack depth, so their old frames stay there and would be mistaken for the
callers of each request. The array's address is learned when a thread calls epoll. The array is
present whenever the return address into uv_run above it is unchanged. Until a thread has been seen
in epoll, uv_run's machine code tells which of its calls is the one with so large a frame.

On AArch64 all code keeps frame pointers, so their chain shows the frame that uv_run has called.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

from kvtop.runtimes.interface import ARM_ADDRESS_MASK
from kvtop.runtimes.v8.heap import WORD_BYTES
from kvtop.util.bounded_dict import BoundedDict

MAX_EVENTS = 1024
"""The length of the event array that libuv's uv__io_poll passes to epoll."""
_IS_ARM = os.uname().machine == "aarch64"
_EVENT_BYTES = 16 if _IS_ARM else 12
_MAX_BYTES_OF_UV_RUN = 16 << 10
"""The most bytes of uv_run to search, since its size can be forged. Real builds have 1 to 2 KiB."""
_MAX_BYTES_OF_OTHER_VARIABLES = 4096
"""Bytes above the event array to search for uv__io_poll's return address. This must cover the
function's other local variables, which include a 3 KiB array since libuv 1.45.
"""
_MAX_THREADS = 256
_FRAME_RECORD_BYTES = 2 * WORD_BYTES  # the caller's frame pointer, and the return address
_PROLOGUE_BYTES = 64
_CALL = re.compile(rb"\xe8(?=(.{4}))", re.DOTALL)
_CALL_BYTES = 5
_RESERVATION = re.compile(rb"(?:\x48\x81\xec|\x4c\x8d\x9c\x24)(.{4})", re.DOTALL)
"""Matches ``sub rsp, N``, and the ``lea r11, [rsp - N]`` with which stack probing begins."""


class _PollFrame(NamedTuple):
    events: int
    return_addresses: dict[int, int]
    """The return addresses into uv_run that were found above the event array, keyed by their
    address on the stack. There are two in a nested event loop, as in execSync.
    """


def end_of_events(address: int, count: int) -> int:
    """Return the end address of an array of ``count`` epoll events."""
    return address + _EVENT_BYTES * count


class EventArrays:
    """Tracks libuv's epoll event array on each thread's stack.

    In each method, ``stack`` is a copy that begins at address ``start``.
    """

    def __init__(self, uv_run: range, read: Callable[[int, int], bytes]) -> None:
        """Create a tracker, given the addresses of libuv's ``uv_run`` function (empty if unknown).

        ``read(address, size)`` reads the process's code.
        """
        self._code = uv_run[:_MAX_BYTES_OF_UV_RUN]
        self._poll_sizes = {} if _IS_ARM else dict(_calls_of_poll(self._code, read))
        self._frames = BoundedDict[int, _PollFrame](_MAX_THREADS)

    def note_epoll(self, tid: int, start: int, stack: bytes, events: int) -> None:
        """Remember the address of the event array that a thread is passing to epoll."""
        # AArch64 keeps a return address below the variables, where the next call may not reach it.
        if _IS_ARM or not self._code:
            return
        known = self._frames.get(tid)
        if known is not None and known.events == events and _is_present(known, start, stack):
            return
        end = end_of_events(events, MAX_EVENTS)
        places = range(end, end + _MAX_BYTES_OF_OTHER_VARIABLES, WORD_BYTES)
        words = {place: _word_at(place, start, stack) for place in places}
        if in_uv_run := {place: word for place, word in words.items() if word in self._code}:
            self._frames[tid] = _PollFrame(events, in_uv_run)

    def erased(self, tid: int, start: int, stack: bytes, frame_pointer: int = 0) -> bytes:
        """Return the stack copy with the epoll event array and the variables above it zeroed.

        The copy is returned unchanged if it is not known to contain the array.
        """
        if _IS_ARM:
            return self._without_callee_of_uv_run(start, stack, frame_pointer)
        frame = self._frames.get(tid)
        if frame is None:
            return self._without_outermost_poll(stack)
        if frame.events < start or not _is_present(frame, start, stack):
            return stack
        first, last = frame.events - start, min(frame.return_addresses) - start
        return stack[:first] + bytes(last - first) + stack[last:]

    def _without_callee_of_uv_run(self, start: int, stack: bytes, record: int) -> bytes:
        # Clang puts a function's variables below its frame record, and GCC above it.
        first = 0
        while record < (outer := _word_at(record, start, stack)) < start + len(stack):
            if _word_at(record + WORD_BYTES, start, stack) & ARM_ADDRESS_MASK in self._code:
                return stack[:first].ljust(outer - start, b"\0") + stack[outer - start :]
            first, record = record - start + _FRAME_RECORD_BYTES, outer
        return stack

    def _without_outermost_poll(self, stack: bytes) -> bytes:
        for return_address, size in self._poll_sizes.items():
            last = stack.rfind(return_address.to_bytes(WORD_BYTES, "little"))
            if last < size:
                continue
            # Below another call of uv_run, this may be left over from a nested event loop.
            further_out = range(last + WORD_BYTES, len(stack), WORD_BYTES)
            if not any(_word_at(place, 0, stack) in self._code for place in further_out):
                return stack[: last - size] + bytes(size) + stack[last:]
        return stack


def _calls_of_poll(uv_run: range, read: Callable[[int, int], bytes]) -> Iterator[tuple[int, int]]:
    """Yield (return address, bytes of the callee's frame) for uv_run's calls of uv__io_poll.

    The function has no symbol in a stripped libuv. It is the callee with room for the event array.
    """
    for call in _CALL.finditer(read(uv_run.start, len(uv_run))):
        return_address = uv_run.start + call.start() + _CALL_BYTES
        prologue = read(return_address + _signed(call[1]), _PROLOGUE_BYTES)
        sizes = [_signed(operand) for operand in _RESERVATION.findall(prologue)]
        if sizes and sizes[0] < 0:  # The next one is the step of the probing loop.
            sizes[:2] = [-sizes[0]]
        size = sum(sizes)
        if 0 <= size - end_of_events(0, MAX_EVENTS) <= _MAX_BYTES_OF_OTHER_VARIABLES:
            yield return_address, size


def _signed(operand: bytes) -> int:
    return int.from_bytes(operand, "little", signed=True)


def _is_present(frame: _PollFrame, start: int, stack: bytes) -> bool:
    expected = frame.return_addresses.items()
    return all(_word_at(place, start, stack) == word for place, word in expected)


def _word_at(place: int, start: int, stack: bytes) -> int:
    offset = place - start
    return int.from_bytes(stack[offset : offset + WORD_BYTES], "little") if offset >= 0 else 0
