"""Writes the HTML report of an incident, in a child process.

The cost of a report depends on the target: one minute of deep, varied stacks can need a gigabyte.
If the child runs out of memory or time, only the report is lost, and recording continues.
"""

from __future__ import annotations

import asyncio
import dataclasses
import os
import pickle
import resource
import sys
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from kvtop.config.fault_isolation import describe_failure
from kvtop.config.settings import UsageError
from kvtop.diagnosis.model import Diagnosis
from kvtop.linux.memfd import memfd_create
from kvtop.linux.output_files import write_new_file
from kvtop.linux.subprocesses import Child, lower_limit
from kvtop.util.process import module_command
lazy from kvtop.cli.report_input import open_input
lazy from kvtop.report.compose import compose
lazy from kvtop.report.html import write_html

MAX_HEAP_MB = 400
"""Heap limit of the process that writes a report. The systemd unit allows 1 GB, shared with the
recorder and perf."""
MAX_SECONDS = 60.0
"""Timeout for writing a report, during which no incident conditions are checked. An ordinary report
takes a few seconds."""
_OUT_OF_MEMORY = 3
"""The child's exit code when it has no memory left. Even printing a message could then fail."""
_FAILED_ALLOCATION = (MemoryError, SystemError)
"""The exceptions that mean out of memory. After some failed allocations, CPython raises SystemError
("error return without exception set")."""
_NO_FLAMEGRAPHS = "The flamegraphs need too much memory. To get them, use kvtop report."


async def write_report(recording: Path, title: str, diagnosis: Diagnosis | None) -> Path:
    """Write the report next to its recording. Raises UsageError with the reason, or OSError."""
    report = recording.with_suffix(".html")
    # The `requests` callback references the whole run, and only the UI calls it.
    if diagnosis is not None:
        diagnosis = dataclasses.replace(diagnosis, requests=tuple)
    with os.fdopen(memfd_create("report"), "w+b") as request:
        pickle.dump((MAX_HEAP_MB, recording, report, title, diagnosis), request)
        request.seek(0)
        request.flush()
        child = await Child.spawn(module_command(__name__), stdin=request.fileno())
    try:
        async with child, asyncio.timeout(MAX_SECONDS):
            exit_code = await child.wait()
    except TimeoutError:
        raise UsageError(f"it takes more than {MAX_SECONDS:g} s; use kvtop report.") from None
    if exit_code == _OUT_OF_MEMORY:
        raise UsageError(f"it needs more than {MAX_HEAP_MB} MB of memory; use kvtop report.")
    if exit_code:
        raise UsageError(child.stderr.strip().rpartition("\n")[2] or "its process was killed.")
    return report


def _main() -> str | None:
    """Write the report described on standard input. Return an error message, or None."""
    heap_mb, recording, report, title, diagnosis = pickle.load(sys.stdin.buffer)
    lower_limit(resource.RLIMIT_DATA, heap_mb << 20)
    try:
        source = open_input(str(recording))
        page = b""
        with suppress(*_FAILED_ALLOCATION):  # A target with huge names can blow up the flamegraphs.
            page = write_html(compose(source, title, diagnosis=diagnosis)).encode()
        if not page:
            plain = compose(source, title, with_flamegraphs=False, diagnosis=diagnosis)
            page = write_html(replace(plain, caveats=[*plain.caveats, _NO_FLAMEGRAPHS])).encode()
        write_new_file(report, page)
    except _FAILED_ALLOCATION:
        os._exit(_OUT_OF_MEMORY)
    except Exception as error:
        return describe_failure(error)
    return None


if __name__ == "__main__":
    try:
        sys.exit(_main())
    except _FAILED_ALLOCATION:
        os._exit(_OUT_OF_MEMORY)
