"""What ``kvtop stat`` measures, and its results."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct


class StatOptions(Struct, frozen=True):
    """What to count, and for how long."""

    events: tuple[str, ...]
    """The events and groups of events, as for ``perf stat -e``."""
    command: tuple[str, ...]
    """The command to run, if any. A run ends when the command does."""
    pids: tuple[int, ...]
    """The running processes to count, or only `EVERY_PID` for the whole machine. If this is empty,
    the command is counted."""
    delay_seconds: float
    max_seconds: float
    """The time limit of a run, which may be infinite."""
    stdout_to_stderr: bool
    """Whether the command's standard output is redirected, to keep it apart from JSON."""


class Count(Struct, frozen=True):
    """How often an event occurred."""

    value: float | None
    """The count, in milliseconds for a clock. None if the event was not counted."""
    unit: str = ""
    is_supported: bool = True
    running: float = 1.0
    """The share of the time in which perf counted the event. perf has scaled ``value`` up."""
    is_lower_bound: bool = False


class Measurement(Struct, frozen=True):
    """The result of one run."""

    counts: Mapping[str, Count]
    """The counts, by the names of their events."""
    seconds: float
    user_seconds: float | None
    """The command's CPU time in user space. None unless a command was counted from its start."""
    system_seconds: float | None
    exit_status: int
    """The exit status for kvtop: that of the command, or 128 plus the number of a signal."""
    is_interrupted: bool
    note: str
    """Why perf counted nothing, or ""."""
