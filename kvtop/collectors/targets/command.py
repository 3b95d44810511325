"""``kvtop -- COMMAND``: a program that kvtop starts, profiles from its first instruction, and ends.

A process is made first and waits; once perf is attached to it, it becomes the program. What waits
is an interpreter of its own, not a fork of kvtop: that would keep pipes of kvtop's open.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
import shutil
import signal
import sys
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from kvtop.collectors.cluster.etcd_log import to_trace
from kvtop.collectors.perf.unwinding import has_unwind_tables
from kvtop.collectors.targets.attach import AttachError, program_names
from kvtop.events import Emit, LogLine, Role, Target
from kvtop.linux import gateway
from kvtop.linux.output_files import open_for_append
from kvtop.linux.scheduling import restore_priority
from kvtop.linux.subprocesses import big_pipe, read_to_end, wait_readable
from kvtop.symbols.runtimes import is_runtime
from kvtop.util import redact
from kvtop.util.async_tasks import set_within
from kvtop.util.sanitize import DEFAULT_LIMIT, safe_text
from kvtop.workload.etcd.traces import parse_trace
from kvtop.workload.process import die_with_parent, signal_name

_SECONDS_FROM_TERM_TO_KILL = 3.0
_LINES_AT_ONCE = 50
_LINES_KEPT = 1000
_CHUNK = 1 << 16
_PYTHON = re.compile(r"(^|/)(python|pypy)[\d.]*[a-z]*$")
_PERF_OPTION = re.compile(r" -X ?perf(_jit)?( |$)")
_WAIT_AND_EXEC = """
import os, signal, sys
ready, gate, failed = map(int, sys.argv[1:4])
for number in signal.SIGPIPE, signal.SIGXFSZ:
    signal.signal(number, signal.SIG_DFL)
os.write(ready, b"r")
os.close(ready)
if os.read(gate, 1) != b"g":
    os._exit(127)
for fd in gate, failed:
    os.set_inheritable(fd, False)
try:
    os.execv(sys.argv[4], sys.argv[5:])
except OSError as error:
    os.write(failed, str(error.errno).encode())
    os._exit(127)
"""
"""Reports that it runs, waits for a byte, and becomes the program. Python ignores two signals,
which the program must not inherit."""


class Command:
    """Runs a program: call ``prepare``, then ``start_program``, and always ``stop``."""

    def __init__(self, argv: Sequence[str], log: Path | None = None) -> None:
        """Raises AttachError if there is no such program, or the log cannot be written."""
        self.argv = tuple(argv)
        self.name = safe_text(argv[0].rpartition("/")[2], 40)
        self.ended = asyncio.Event()
        self.returncode: int | None = None
        self.pid = 0
        self._program = _find_program(argv[0])
        self._stopped = False
        self._reaping: asyncio.Task[None] | None = None
        self._output = -1
        self._cut_line = b""
        self._secrets = redact.secret_values(argv)
        self._redacted_lines: deque[str] = deque(maxlen=_LINES_KEPT)
        self._new_lines: deque[str] = deque(maxlen=_LINES_KEPT)
        """Not redacted yet: most lines of a chatty program are dropped before anyone reads them."""
        self._log = log
        try:
            if log is None:
                self._output, self._writer = big_pipe()
                os.set_blocking(self._output, False)
            else:
                self._writer = open_for_append(log)
        except OSError as error:
            raise AttachError(f"cannot write {log}: {error.strerror}") from error
        self._ready = self._start_pipe = self._failed = -1

    @property
    def label(self) -> str:
        return f"{self.name}({self.pid})"

    @property
    def output(self) -> Sequence[str]:
        """The last lines of standard output and error, without secrets."""
        self._redacted_lines.extend(map(self._redact, self._new_lines))
        self._new_lines.clear()
        return self._redacted_lines

    def _redact(self, line: str) -> str:
        return redact.text(line, DEFAULT_LIMIT, self._secrets)

    @property
    def target(self) -> Target:
        program = Path(self._program)
        executable, started_as = program_names(program.resolve().name, program.name)
        return Target(
            self.label,
            self.pid,
            Role.OTHER,
            safe_text(redact.command_line(self.argv, 200), 200),
            executable=executable,
            started_as=started_as,
        )

    @property
    def python_frames(self) -> str:
        """Where Python's functions come from, as in `RunInfo`."""
        if not _is_python(self._program):
            return "off"
        return "on" if _PERF_OPTION.search(" ".join(self.argv)) else "sampled"

    @property
    def call_graph(self) -> str:
        """The value of --call-graph that fits the program."""
        match = _PERF_OPTION.search(" ".join(self.argv))
        # What Python compiles under -X perf has no unwind tables.
        is_under_perf = _is_python(self._program) and match is not None and not match[1]
        program = Path(self._program)
        if is_under_perf or is_runtime(program):
            return "fp"
        return "dwarf" if has_unwind_tables(os.getpid(), str(program.absolute())) else "fp"

    async def prepare(self) -> None:
        """Make the process, which waits for `start_program`."""
        self._ready, ready = os.pipe()
        gate, self._start_pipe = os.pipe()
        self._failed, failed = os.pipe()
        child_fds = ready, gate, failed
        command = [sys.executable, "-I", "-S", "-c", _WAIT_AND_EXEC, *map(str, child_fds)]
        try:
            process = await asyncio.create_subprocess_exec(
                *command,
                self._program,
                *self.argv,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=self._writer,
                stderr=self._writer,
                pass_fds=child_fds,
                start_new_session=True,
                preexec_fn=partial(_become_target, os.getpid()),
            )
        except OSError as error:
            raise AttachError(f"cannot start {self.name}: {error.strerror}") from error
        finally:
            for fd in (*child_fds, self._writer):
                os.close(fd)
            self._writer = -1
        self.pid = process.pid
        self._reaping = asyncio.create_task(self._reap(process))
        # From then on it only waits, and has nothing left to be sampled.
        await wait_readable(self._ready)
        # A short command may have exited by the time that its files are read.
        gateway.context_of(self.pid)

    async def _reap(self, process: asyncio.subprocess.Process) -> None:
        self.returncode = await process.wait()
        self.ended.set()

    async def start_program(self) -> None:
        with suppress(BrokenPipeError):
            os.write(self._start_pipe, b"g")
        # Closed by the kernel when it runs the program.
        if not (failure := await read_to_end(self._failed)):
            return
        number = int(failure)
        reason = os.strerror(number)
        if number == errno.ENOEXEC:
            reason = "it is neither a program nor a script with a #! line"
        raise AttachError(f"cannot start {safe_text(self.argv[0], 80)}: {reason}")

    async def run(self, emit: Emit) -> None:
        await asyncio.gather(self.follow(emit), self._report_end(emit))

    async def _report_end(self, emit: Emit) -> None:
        await self.ended.wait()
        level = "warning" if self.returncode else "info"
        emit(LogLine(time.monotonic(), self.label, level, self.describe_exit()))

    async def follow(self, emit: Emit) -> None:
        """Emit the program's output as log lines; it never has to wait for kvtop."""
        if self._output < 0:
            text = f"its output goes to {self._log}"
            emit(LogLine(time.monotonic(), self.name, "info", safe_text(text)))
            return
        while await wait_readable(self._output):
            data = _drain(self._output)
            texts = self._lines(data)
            now = time.monotonic()
            if requests := [request for request in map(parse_trace, texts) if request is not None]:
                emit(to_trace(self.label, *requests))
            for text in texts[-_LINES_AT_ONCE:]:
                emit(LogLine(now, self.name, "info", safe_text(self._redact(text))))
            if len(texts) > _LINES_AT_ONCE:
                text = f"{len(texts) - _LINES_AT_ONCE:,} more lines at once are left out"
                emit(LogLine(now, self.name, "debug", text))
            if not data:
                return
            await asyncio.sleep(0.1)

    def _lines(self, data: bytes) -> list[str]:
        """Return the complete lines; without ``data``, at the end, also the last incomplete one."""
        *lines, rest = (self._cut_line + data).split(b"\n")
        if not data and rest:
            lines, rest = [rest], b""
        self._cut_line = rest[-_CHUNK:]
        texts = [line.decode(errors="replace") for line in lines]
        self._new_lines.extend(texts)
        return texts

    def describe_exit(self) -> str:
        code = self.returncode
        if code is None:
            return ""
        if self._stopped and code < 0:
            return f"{self.label} was ended with kvtop"
        if code >= 0:
            return f"{self.label} exited with code {code}"
        return f"{self.label} was ended by {signal_name(-code)}"

    async def stop(self) -> None:
        self._stopped = self._stopped or not self.ended.is_set()
        if self.pid and self._signal(signal.SIGTERM):
            deadline = time.monotonic() + _SECONDS_FROM_TERM_TO_KILL
            # The group may outlive the program, and its end is not signalled.
            while self._signal(0) and time.monotonic() < deadline:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
            self._signal(signal.SIGKILL)
            await set_within(self.ended, _SECONDS_FROM_TERM_TO_KILL)
        if self._reaping is not None:
            self._reaping.cancel()
        if self._output >= 0:
            # What it wrote when it was ended.
            self._lines(_drain(self._output))
            self._lines(b"")
        # A process that still waits for its start ends when these are closed.
        for fd in (self._start_pipe, self._ready, self._failed, self._writer, self._output):
            if fd >= 0:
                os.close(fd)
        self._start_pipe = self._ready = self._failed = self._writer = self._output = -1

    def _signal(self, number: int) -> bool:
        """Send a signal to the process group; return False if that is empty."""
        try:
            os.killpg(self.pid, number)
        except ProcessLookupError:
            return False
        except PermissionError:
            pass
        return True


def _become_target(parent: int) -> None:
    restore_priority()
    die_with_parent(parent)


def _drain(fd: int) -> bytes:
    """Read what is there now, up to 1 MiB; b'' at the end."""
    parts: list[bytes] = []
    with suppress(BlockingIOError):
        while len(parts) < 16 and (part := os.read(fd, _CHUNK)):
            parts.append(part)
    return b"".join(parts)


def _find_program(name: str) -> str:
    path = shutil.which(name)
    if path is not None:
        return path
    shown = safe_text(name, 80) or "''"
    file = Path(name)
    if "/" not in name:
        raise AttachError(f"cannot start {shown}: there is no such command in PATH")
    if not file.exists():
        raise AttachError(f"cannot start {shown}: there is no such file")
    if file.is_dir():
        raise AttachError(f"cannot start {shown}: it is a directory")
    raise AttachError(f"cannot start {shown}: it is not executable; see chmod +x")


def _is_python(program: str) -> bool:
    if _PYTHON.search(os.path.realpath(program)) or _PYTHON.search(program):
        return True
    try:
        with Path(program).open("rb") as file:
            first = file.readline(256)
    except OSError:
        return False
    return first.startswith(b"#!") and any(map(_PYTHON.search, os.fsdecode(first[2:]).split()))
