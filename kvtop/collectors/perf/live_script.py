"""Starts the ``perf script`` that symbolizes a stream of running processes."""

from __future__ import annotations

import os
import shutil
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack, suppress

from kvtop.collectors.perf.rewriter.core import BYTES_HELD_BY_PERF_SCRIPT
from kvtop.collectors.perf.rewriter.substitute_files import SubstituteFiles
from kvtop.linux.open_broker import OpenBroker, can_broker_opens
from kvtop.linux.subprocesses import Child

_COMMAND = "perf", "--buildid-dir", os.devnull, "script", "-i", "-"
"""It does not use the cache in ~/.debug, which perf prefers to the mapped file. Any file can be
there under any build ID."""


async def start_live_script(
    stack: AsyncExitStack, options: Sequence[str], files: SubstituteFiles, stdin: int, stdout: int
) -> tuple[Child, OpenBroker | None]:
    """Start a perf script that ends with ``stack``. Raises OSError.

    If a broker is returned, perf can read only the files that it gets under `OpenBroker.tagged`.
    Without one, root must not use perf's names for user code: see `SubstituteFiles.trusts_perf`.
    """
    # Pin the size of the stdout buffer: glibc uses the page size, which may be larger.
    buffered = ["stdbuf", f"-o{BYTES_HELD_BY_PERF_SCRIPT}"] if shutil.which("stdbuf") else []
    command = [*buffered, *_COMMAND, *options]
    if can_broker_opens():
        # Linux allows one listener for system calls, and some containers have one already.
        with suppress(PermissionError), ExitStack() as resources:
            broker = OpenBroker(files.open_for_perf)
            confine = broker.start(resources)
            script = await Child.spawn(command, stdin=stdin, stdout=stdout, before_exec=confine)
            stack.enter_context(resources.pop_all())
            return await stack.enter_async_context(script), broker
    files.trusts_perf = os.geteuid() != 0
    script = await Child.spawn(command, stdin=stdin, stdout=stdout)
    return await stack.enter_async_context(script), None
