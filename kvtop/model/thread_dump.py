"""What one look at some processes has shown. ``kvtop dump`` prints it; it is never recorded."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct

from kvtop.model.events import Holder, KernelState, ProcessActivity, WaitObject
from kvtop.model.profile.frames import Frame

SeenStack = tuple[Frame, ...]
"""The root first. It is empty if it could not be read."""


class SeenThread(Struct):
    """A thread at one moment."""

    tid: int
    name: str
    state: KernelState = KernelState.UNOBSERVED
    waits_on: WaitObject | None = None
    stack: SeenStack = ()
    has_run: bool = False
    """At any time during the dump."""
    is_still: bool = False
    """Whether it stayed in its wait while the holders of all threads were read."""
    holder: Holder | None = None


class SeenProcess(Struct, frozen=True):
    """A process, with its counters and connections during the dump."""

    activity: ProcessActivity
    threads: Sequence[SeenThread]
    tasks: Sequence[SeenStack]


class ThreadDump(Struct, frozen=True):
    """All processes."""

    processes: Sequence[SeenProcess]
    seconds: float
    source_lines: Mapping[tuple[str, int], str]
    """By file and line."""
    notes: Sequence[str]
    """What is missing, and how to get it."""
