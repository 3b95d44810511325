"""Follows the frames of an interpreter in which each frame points to its caller."""

from __future__ import annotations

from collections.abc import Callable

from kvtop.linux.procfs import Memory
from kvtop.runtimes.interface import InconsistentReadError
from kvtop.runtimes.structs import Members, read_exactly

MAX_DEPTH = 2048  # twice Python's default recursion limit
PAGE_BYTES = 4096
"""Callers lie just below their callees, so one read of this size yields up to 40 frames."""


def follow_frames(
    memory: Memory,
    frame: Members,
    address: int,
    pages: dict[int, bytes],
    find_caller: Callable[[int, tuple[int, ...]], int] | None = None,
) -> tuple[dict[int, tuple[int, ...]], bool]:
    """Return each frame's members by its address, innermost first, and whether some are left out.

    Args:
        memory: The process.
        frame: The members to read. The first one points to the caller.
        address: The innermost frame, or 0.
        pages: The memory that has been copied, by the address of each page. It is added to.
        find_caller: Gets the address and the members of a frame that points to no caller, and
            returns 0 if it is the root.

    Raises:
        InconsistentReadError: The chain is a loop, or leaves the process's memory.
    """
    unpack, size = frame.unpack, frame.size
    frames: dict[int, tuple[int, ...]] = {}
    for _ in range(MAX_DEPTH):
        if not address:
            break
        if address in frames:
            raise InconsistentReadError
        offset = address % PAGE_BYTES
        page = pages.get(address - offset, b"")
        if len(page) < offset + size:
            page = pages[address - offset] = read_exactly(memory, address - offset, offset + size)
        members = frames[address] = unpack(page, offset)
        address = members[0] or (find_caller(address, members) if find_caller else 0)
    return frames, bool(address)
