"""The messages between kvtop and its sampler process, both as JSON.

kvtop sends commands, ``[NAME, ARGUMENT...]``, over a socket that is the sampler's standard input.
The sampler writes one `SamplerReport` per line to its standard output.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from enum import StrEnum
from itertools import chain
from typing import Any, NamedTuple

from kvtop.runtimes.interface import ParsedCode

CPU_SHARE = 0.035
"""Of one core, for the sampler and its helper. Searches and CPU rounds have their own budgets."""
MAX_SAMPLED_PROCESSES = 128
MAX_COMMAND_BYTES = 1 << 16
MAX_REPORT_BYTES = 64 << 20
TARGET_FILES = "maps", "mem"
"""The files in /proc/PID that the sampler may ask kvtop to open."""


class SamplerCommand(StrEnum):
    """A command from kvtop to the sampler process."""

    START = "start"
    """The first command. Its arguments are the `Credentials` under which the sampler runs.

    It carries the socket of the `HelperClient`.
    """
    FOLLOW = "follow"
    """Sample these PIDs and their descendants, and no others."""
    AWAIT_EXEC = "await-exec"
    """This PID is kvtop's launcher. Sample nothing until its execve(2), or the next `FOLLOW`."""
    OPENED = "opened"
    """A PID and a file name, with the descriptor attached unless kvtop cannot open it either."""
    PARSE_CODE = "parse-code"
    """It carries a file with the kernel's copies of one or more Python code objects."""
    COUNT_OBJECTS = "count-objects"
    """This PID grows. It carries the descriptors of its maps and its page map."""
    IGNORE = "ignore"
    """Do not sample this PID until it runs another program."""
    SET_QUIET = "set-quiet"
    """The seconds between two reports of a quiet thread's wait, and then the TIDs of those."""
    SET_CPU_SHARE = "set-cpu-share"
    REFILL_BUDGET = "refill-budget"
    FINISH = "finish"
    """Report the remaining samples, and exit."""


class Question(StrEnum):
    """What the sampler asks its helper about some threads of a process; see `HelperClient`."""

    WAIT = "wait"
    CALL = "call"
    EVENT = "event"
    FORK = "fork"


class WaitRow(NamedTuple):
    """A `PolledWait` as plain values (`wait_rows`). The sampler starts sooner without events."""

    state: str
    is_certain: bool = True
    kind: str = ""
    """The type of the object that the thread waits on, and its only field."""
    value: float | str = 0


class LocationRow(NamedTuple):
    """A `Location`, and where it is from."""

    runtime: str
    pid: int
    """The process in which to look for a source map; 0 if the location has no column."""
    function: str
    file: str
    line: int
    column: int


class Problem(NamedTuple):
    """Why a process with a runtime is not sampled."""

    runtime: str
    pid: int
    reason: str
    """Empty if nobody, not even kvtop, may read its memory."""


SampleRow = tuple[float, int, int, float, str, bool, bool, int, WaitRow | None]


class SamplerReport(NamedTuple):
    """What has happened since the previous report."""

    locations: Sequence[LocationRow] = ()
    stacks: Sequence[Sequence[int]] = ()
    """Indices into ``locations``, the root first."""
    samples: Sequence[SampleRow] = ()
    """The fields of a `Sample`, with an index into ``stacks`` for the stack."""
    processes: Sequence[tuple[int, str]] = ()
    """The PID and the runtime of each process that is being sampled."""
    open_requests: Sequence[tuple[int, str]] = ()
    """PID and name of the files that the sampler is not permitted to open."""
    problems: Sequence[Problem] = ()
    skipped_processes: int = 0
    interval: float = 0.0
    """The current seconds between the samples of a running thread."""
    reads: int = 0
    discarded: int = 0
    """How many of the ``reads`` of a stack were inconsistent."""
    interpreter_locks: Sequence[tuple[int, int]] = ()
    """A PID, and the address of a futex that belongs to its interpreter lock."""
    lock_owners: Sequence[tuple[int, int, int]] = ()
    """A PID, the TID of a thread that stays in a wait for a lock, and that of the lock's owner."""
    caveats: Sequence[tuple[str, str]] = ()
    """A runtime, and what one of its readers says with `Caveats`."""
    censuses: Sequence[tuple[int, dict[str, Any]]] = ()
    """A PID, and the result of its `Census`."""
    kernel_layouts: Sequence[tuple[int, Sequence[int]]] = ()
    """The PID of each new process that is `KernelReadable`, and its layout."""
    parsed_code: Sequence[ParsedCode] = ()
    """The answer to a `PARSE_CODE`. Such a report has nothing else."""

    def encode(self) -> bytes:
        """Return the report as one line."""
        return json.dumps(self, separators=(",", ":")).encode() + b"\n"

    @classmethod
    def decode(cls, line: bytes) -> SamplerReport:
        """Parse a line that `encode` returned. Raises ValueError."""
        report = cls(*json.loads(line))
        report = report._replace(
            locations=[LocationRow(*row) for row in report.locations],
            problems=[Problem(*row) for row in report.problems],
            parsed_code=[ParsedCode(*row) for row in report.parsed_code],
        )
        # IDs become parts of paths in /proc, and lines are shown without being sanitized.
        integers = chain(
            (row[0] for row in (*report.processes, *report.interpreter_locks)),
            (pid for pid, _ in report.censuses),
            (pid for pid, _ in report.kernel_layouts),
            *report.lock_owners,
            (problem.pid for problem in report.problems),
            *(sample[1:3] for sample in report.samples),
            *((at.pid, at.line, at.column) for at in report.locations),
            (code.supplier for code in report.parsed_code),
        )
        if any(type(number) is not int for number in integers):
            raise ValueError("the sampler's report is malformed")
        return report
