"""Runs the test scenarios of Scenes.java on real JVMs, and reads their stacks."""

from __future__ import annotations

import os
import re
import select
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from io import FileIO
from pathlib import Path

from kvtop.linux.blocked_call import BlockedCall, read_blocked_call
from kvtop.linux.procfs import Memory, proc_bytes, proc_text, threads_of
from kvtop.linux.stack_sampler import StackBuffer, StackCopy, open_event
from kvtop.runtimes.hotspot.unwinder import attach
from kvtop.runtimes.hotspot.vm import SUPPORTED_VERSIONS
from kvtop.runtimes.interface import InconsistentReadError, LoadedProgram, Stack
from tests.collectors.helpers import processes, read_line

SOURCE = Path(__file__).with_name("Scenes.java")
_LINES = SOURCE.read_text().splitlines()
_PERIOD_SECONDS = 0.001
_TIMEOUT_SECONDS = 120


def _installed_jdks() -> dict[int, Path]:
    """Return the JDKs in /usr/lib/jvm and in KVTOP_TEST_JDKS (separated by colons), by version."""
    listed = filter(None, os.environ.get("KVTOP_TEST_JDKS", "").split(":"))
    jdks = {}
    for home in [*Path("/usr/lib/jvm").glob("*"), *map(Path, listed)]:
        with suppress(OSError):
            version = re.search(r'JAVA_VERSION="(\d+)', (home / "release").read_text())
            if version and int(version[1]) in SUPPORTED_VERSIONS and (home / "bin/javac").exists():
                jdks[int(version[1])] = home
    return dict(sorted(jdks.items()))


JDKS = _installed_jdks()


def source_lines(stack: Stack) -> list[tuple[str, str]]:
    """Return the function and the text of the line, for each frame that is in Scenes.java."""
    return [
        (frame.function, _LINES[frame.line - 1].strip() if frame.line else "")
        for frame in stack
        if frame.file == "com/acme/Scenes.java"
    ]


def functions(stack: Stack) -> list[str]:
    return [frame.function for frame in stack]


def first[T](results: Iterator[T], condition: Callable[[T], object]) -> T:
    return next(filter(condition, results))


class Jvm:
    """A JVM that runs one scenario of Scenes.java. Its iterators end with TimeoutError."""

    def __init__(self, process: subprocess.Popen[bytes], memory: Memory) -> None:
        self.process = process
        self.maps = proc_bytes(f"{process.pid}/maps")
        unwinder = attach(LoadedProgram(memory, self.maps))
        assert unwinder is not None
        self.unwinder = unwinder
        self._deadline = time.monotonic() + _TIMEOUT_SECONDS

    def tid(self, name: str = "java") -> int:
        """Return the TID of the thread whose name starts with ``name``, by default Java's main."""
        pid = self.process.pid
        others = (tid for tid in threads_of(pid) if tid != pid)
        return first(others, lambda tid: proc_text(f"{pid}/task/{tid}/comm").startswith(name))

    def copies(self, tid: int) -> Iterator[StackCopy]:
        with (
            FileIO(open_event(tid, _PERIOD_SECONDS)) as event,
            closing(StackBuffer(event.fileno(), 1 << 20)) as buffer,
        ):
            while time.monotonic() < self._deadline:
                select.select([event], [], [], 1)
                yield from buffer.read()
        raise TimeoutError

    def calls(self, tid: int) -> Iterator[BlockedCall]:
        while time.monotonic() < self._deadline:
            if call := read_blocked_call(self.process.pid, tid):
                yield call
            time.sleep(0.01)
        raise TimeoutError

    def running_stacks(self, name: str = "java") -> Iterator[Stack]:
        tid = self.tid(name)
        for copy in self.copies(tid):
            with suppress(InconsistentReadError):
                yield self.unwinder.running_stack(tid, copy)

    def blocked_stacks(self, name: str = "java") -> Iterator[Stack]:
        tid = self.tid(name)
        for call in self.calls(tid):
            with suppress(InconsistentReadError):
                yield self.unwinder.blocked_stack(tid, call)


def command(jdk: Path, classes: Path, scene: str, *options: str) -> list[str]:
    """Return the command that runs one scenario of Scenes.java.

    It uses -Xbatch, so that a method is compiled by the time its warm-up calls return.
    """
    always = "-Xbatch", "-XX:-UsePerfData", "-XX:CompileCommand=quiet", "-cp", str(classes)
    return [str(jdk / "bin/java"), *always, *options, "com.acme.Scenes", scene]


@contextmanager
def started(arguments: list[str]) -> Iterator[Jvm]:
    with ExitStack() as stack:
        (process,) = stack.enter_context(processes(arguments))
        assert read_line(process) == b"ready\n"
        yield Jvm(process, stack.enter_context(Memory(process.pid)))
