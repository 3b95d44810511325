"""Services: the processes that a user thinks of as one program."""

from __future__ import annotations

from dataclasses import dataclass

from kvtop.events.field_types import ProcessId


@dataclass(frozen=True, slots=True)
class Service:
    """A main process with its workers and helpers. Every process belongs to exactly one service.

    Strings are sanitized and redacted.
    """

    name: str
    """The program, and the script or module that it runs: "postgres", "python3 export.py"."""
    pid: ProcessId
    """The main process. It identifies the service."""
    pids: tuple[ProcessId, ...]
    """All of its processes, the main one first."""
    command: str = ""
    """The command line of the main process."""
    user: str = ""
    ports: tuple[int, ...] = ()
    """The TCP ports on which it listens, as far as this user may see them."""
    unit: str = ""
    """Its systemd unit."""
    container: str = ""
    """The name of its container, or else the short ID."""
