"""The messages between kvtop and its Python sampler process, both as JSON.

kvtop sends commands, ``[NAME, ARGUMENT...]``, over a socket that is the sampler's standard input.
The sampler writes one `Report` per line to its standard output.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple

MAX_COMMAND_BYTES = 1 << 16
MAX_REPORT_BYTES = 64 << 20
TARGET_FILES = "maps", "mem"
"""The files in /proc/PID that the sampler may ask kvtop to open."""


class Command(StrEnum):
    """A command from kvtop to the sampler process."""

    START = "start"
    """The first command. Its arguments are the `Credentials` under which the sampler runs.

    It carries the socket of the `WaitReader`.
    """
    FOLLOW = "follow"
    """Sample these PIDs and their descendants, and no others."""
    AWAIT_EXEC = "await-exec"
    """This PID is kvtop's launcher. Sample nothing until its execve(2), or the next `FOLLOW`."""
    OPENED = "opened"
    """A PID and a file name, with the descriptor attached unless kvtop cannot open it either."""
    SET_CPU_SHARE = "set-cpu-share"
    REFILL_BUDGET = "refill-budget"
    FINISH = "finish"
    """Report the remaining samples, and exit."""


class WaitRow(NamedTuple):
    """A `Wait` as plain values (`wait_rows`). The sampler starts sooner without kvtop's events."""

    state: str
    is_certain: bool = True
    kind: str = ""
    """The type of the object that the thread waits on, and its only field."""
    value: float | str = 0


SampleRow = tuple[float, int, int, bool, float, int, WaitRow | None]


class Report(NamedTuple):
    """What has happened since the previous report."""

    locations: Sequence[tuple[str, str, int]] = ()
    """Function, file and line."""
    stacks: Sequence[Sequence[int]] = ()
    """Indices into ``locations``, the root first."""
    samples: Sequence[SampleRow] = ()
    """The fields of a `Sample`, with an index into ``stacks`` for the stack."""
    pids: Sequence[int] = ()
    """The Python processes that are being sampled."""
    open_requests: Sequence[tuple[int, str]] = ()
    """PID and name of the files that the sampler is not permitted to open."""
    unsupported: str = ""
    """Why one of the Python processes cannot be read."""
    is_denied: bool = False
    """Whether nobody, not even kvtop, may read the memory of one of the Python processes."""
    skipped_processes: int = 0
    interval: float = 0.0
    """The current seconds between samples."""
    reads: int = 0
    discarded: int = 0
    """How many of the ``reads`` of a stack were inconsistent."""
    gils: Sequence[tuple[int, int, int]] = ()
    """A PID, and the start and end of the addresses whose futexes belong to its GIL."""

    def encode(self) -> bytes:
        """Return the report as one line."""
        return json.dumps(self, separators=(",", ":")).encode() + b"\n"

    @classmethod
    def decode(cls, line: bytes) -> Report:
        """Parse a line that `encode` returned."""
        return cls(*json.loads(line))
