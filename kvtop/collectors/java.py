"""Java's functions and lines, from thread dumps such as jstack prints.

perf has no names of what the JVM compiles, and no callers without an option at its start. A thread
in a dump looks like this; it has run if its ``cpu`` has grown since the dump before:

    "main" #1 prio=5 cpu=1413.84ms elapsed=7.20s tid=0x07 nid=0x5b2d runnable  [0x0]
       java.lang.Thread.State: RUNNABLE
            at java.util.ArrayList.add(java.base@21/ArrayList.java:454)
            at Letters.statement(Letters.java:32)
"""

from __future__ import annotations

import asyncio
import re
import shutil
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from kvtop.collectors.runtime_stacks import RuntimeStacks
from kvtop.collectors.symbols.runtimes import RUNTIMES
from kvtop.events import Emit, SpiedBatch, StackSample
from kvtop.linux.procfs import threads_by_number_inside
from kvtop.linux.subprocesses import output_of
from kvtop.profile.frames import Frame, python_frame
from kvtop.profile.text import safe_text

_TIMEOUT = 5.0
_THREAD = re.compile(r'^"(.*)" .*?\bcpu=([\d.]+)ms .*?\bnid=(0x[0-9a-f]+|\d+) ')
_CALL = re.compile(r"\tat ([^(]+)\((?:([^/()]+)/)?([^:()]+)(?::(\d+))?\)$")
_BLOCKED = "Thread.State: BLOCKED"
_LIBRARIES = re.compile(
    r"(org\.(apache|springframework|eclipse|hibernate|postgresql|jboss|slf4j)|com\.(google|mysql"
    r"|fasterxml|zaxxer)|io\.(netty|micrometer|vertx|undertow)|ch\.qos|reactor|kotlin|scala)\."
)


class JavaThread(NamedTuple):
    name: str
    tid: int
    cpu_ms: float
    """Milliseconds that it has run so far."""
    frames: tuple[Frame, ...]
    """Root first."""

    def runs(self, cpu_ms_before: float) -> bool:
        """Whether the program runs there, or has the JVM's own threads collect its garbage."""
        innermost = self.frames[-1]
        if innermost.symbol == "Runtime.gc":
            return True
        # The JVM's threads for references, and idle ones of pools, run a moment between two looks.
        rests = innermost.file.endswith("/Native Method") and all(
            frame.file.startswith("java/") for frame in self.frames
        )
        # Who waits at a monitor has run where its holder is now.
        return self.cpu_ms > cpu_ms_before and not rests and innermost.symbol != "synchronized"


def parse_dump(text: str) -> Iterator[JavaThread]:
    """Yield the threads that run Java code; none for JVMs before 11, which do not say CPU times."""
    for block in text.split("\n\n"):
        head, *lines = block.strip("\n").split("\n")
        thread = _THREAD.match(head)
        frames = tuple(_frame(*call.groups()) for line in lines if (call := _CALL.match(line)))
        if frames and _BLOCKED in block:
            frames = (_frame("synchronized", "java.base", "Native Method", None), *frames)
        if thread is not None and frames:
            yield JavaThread(
                safe_text(thread[1], 40), int(thread[3], 0), float(thread[2]), frames[::-1]
            )


def _frame(name: str, module: str | None, file: str, line: str | None) -> Frame:
    """Mark library code in the file name: the JDK's has a module, others a known package."""
    if module or _LIBRARIES.match(name):
        file = f"java/{module or 'lib'}/{file}"
    # As of Python: what only looks from outside can name is treated alike everywhere.
    return python_frame(".".join(name.split(".")[-2:]), file, int(line or 0))


class JavaStacks(RuntimeStacks):
    name = "java"
    RUNTIME = RUNTIMES["libjvm.so"]

    async def _follow(self, pid: int, emit: Emit) -> None:
        """Look until a JVM does not answer; if it ever did, `run` begins anew."""
        tids = threads_by_number_inside(pid)  # ours by those in the JVM's container
        pid_inside = next(iter(tids), pid)
        path = Path(f"/proc/{pid}/root/tmp/.java_pid{pid_inside}")
        jcmd = shutil.which("jcmd")
        before = dict[int, float]()
        with suppress(OSError, TimeoutError):
            if jcmd is not None:
                # It begins to listen when it is asked for the first time.
                await output_of([jcmd, str(pid), "VM.uptime"], _TIMEOUT)
            while True:
                began = time.monotonic()
                threads = list(parse_dump(await asyncio.to_thread(_dump, path)))
                seconds = time.monotonic() - began
                if any(thread.tid not in tids for thread in threads):
                    tids = threads_by_number_inside(pid)
                samples = list[StackSample]()
                for one in threads:
                    runs = one.runs(before.get(one.tid, one.cpu_ms))
                    who = pid, tids.get(one.tid, one.tid), one.name
                    samples += self._samples(began, *who, one.frames, runs)
                before = {thread.tid: thread.cpu_ms for thread in threads}
                emit(SpiedBatch(tuple(samples)))
                await self._pause(pid, seconds)
        if before:
            self._followed.discard(pid)


def _dump(path: Path) -> str:
    """Ask a JVM for a thread dump at its socket: protocol 1, a command and three arguments."""
    with socket.socket(socket.AF_UNIX) as jvm:
        jvm.settimeout(_TIMEOUT)
        jvm.connect(str(path))
        jvm.sendall(b"1\0threaddump\0\0\0\0")
        parts = iter(lambda: jvm.recv(1 << 16), b"")
        return b"".join(parts).decode(errors="replace")
