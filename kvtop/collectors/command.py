"""Runs ``kvtop -- COMMAND``: starts a program, profiles it from the beginning, and stops it.

A launcher process is created first, and execs the program once perf has attached to it. The
launcher is a separate interpreter, because a fork of kvtop would keep kvtop's pipes open. Its
parent is a `kvtop.linux.reaper`.

Under the UI, the program's output is captured. Without the UI it runs in the foreground, as under
time(1): it inherits kvtop's descriptors, and is part of the same job of the terminal.
"""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
import time
from collections import deque
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from math import inf
from pathlib import Path

from msgspec.structs import replace

import kvtop
from kvtop.collectors.perf.script.unwinding import has_unwind_tables
from kvtop.linux import gateway
from kvtop.linux.output_files import open_for_append
from kvtop.linux.procfs import MachineWrites
from kvtop.linux.reaper import Ending, Reaper, Usage
from kvtop.linux.scheduling import restore_priority
from kvtop.linux.stop_guard import stop_guard
from kvtop.linux.subprocesses import big_pipe, read_to_end, wait_readable
from kvtop.linux.terminal import has_controlling_terminal
from kvtop.model.events import CommandExit, CounterReading, Emit, LogLine, Role, StackSample, Target
from kvtop.symbols.gopclntab import is_go_program
from kvtop.symbols.jit_detection import is_runtime
from kvtop.targets.attach import AttachError, program_names
from kvtop.targets.launching import (
    exec_error,
    find_program,
    original_lc_ctype,
    restore_inherited_state,
)
from kvtop.targets.public_arguments import public_command
from kvtop.util import redact
from kvtop.util.async_tasks import set_within
from kvtop.util.process import signal_name
from kvtop.util.resources import raise_if_shortage
from kvtop.util.sanitize import DEFAULT_LIMIT, safe_text

_EXIT_REPORT_SECONDS = 3.0
"""How long to wait for the reaper to report the exit of a terminated program."""
_STDERR = 2
_MAX_LINES_PER_READ = 50
_BLOCK_BYTES = 512
"""The unit of disk I/O in getrusage(2)."""
_MAX_GROWTH_OF_LAUNCHER = 1.25
"""The factor by which the launcher's peak RSS can exceed its last reading. The kernel counts pages
in batches."""
_LINES_KEPT = 1000
_CHUNK_BYTES = 1 << 16
_MAX_CHUNKS_PER_READ = 16
_PYTHON = re.compile(r"(^|/)(python|pypy)[\d.]*[a-z]*$")
_PERF_OPTION = re.compile(r" -X ?perf( |$)")
_LAUNCHER_COMM = "kvtop-launcher"
_LAUNCHER = f"""
import os, signal, sys
sys.path.append({str(Path(kvtop.__file__).parents[1])!r})
from kvtop.linux.reaper import Usage, fork_from_reaper
ready, gate, status, reports, kvtop_pid = map(int, sys.argv[1:6])
fork_from_reaper(kvtop_pid, reports)
leads, lc_ctype, program, *argv = sys.argv[6:]
if leads == "session":
    os.setsid()
elif leads == "group":
    os.setpgid(0, 0)
try:
    with open("/proc/self/comm", "wb") as comm:
        comm.write(b"{_LAUNCHER_COMM}")
except OSError:
    pass
for number in signal.SIGPIPE, signal.SIGXFSZ:
    signal.signal(number, signal.SIG_DFL)
if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
os.environ.pop("LC_CTYPE", None)
if lc_ctype:
    os.environ["LC_CTYPE"] = lc_ctype
os.write(ready, b"r")
os.close(ready)
if os.read(gate, 1) != b"g":
    os._exit(127)
for fd in gate, status:
    os.set_inheritable(fd, False)
os.write(status, Usage.read().encode() + b";")
try:
    os.execv(program, argv)
except OSError as error:
    os.write(status, str(error.errno).encode())
    os._exit(127)
"""
"""The launcher's source. It reports that it is ready, waits for a byte, reports its `Usage`, and
execs.

It first undoes Python's own setup, which the program must not inherit: ignoring SIGPIPE and
SIGXFSZ, handling Ctrl-C, and setting LC_CTYPE in the C locale (PEP 538).
"""


class Command:
    """Runs a program. Call `prepare`, then `start_program`, and finally always `stop`."""

    reaper: Reaper
    """The program's parent. It exists once `prepare` has returned."""

    def __init__(
        self,
        argv: Sequence[str],
        log: Path | None = None,
        *,
        foreground: bool = False,
        stdout_to_stderr: bool = False,
    ) -> None:
        """Find the program and open its log. Raises AttachError if either fails.

        A ``foreground`` program inherits kvtop's file descriptors. If ``log`` is given, the
        program's output goes to that file instead. ``stdout_to_stderr`` redirects its standard
        output to standard error.
        """
        self.argv = tuple(argv)
        self.name = safe_text(argv[0].rpartition("/")[2], 40)
        self.ended = asyncio.Event()
        self.returncode: int | None = None
        self.pid = 0
        self._program = find_program(argv[0])
        self._stopped = False
        self._has_exec_failed = False
        self._foreground = foreground
        self._stdout_to_stderr = stdout_to_stderr
        self._process: subprocess.Popen[bytes] | None = None
        self._output_guard = AsyncExitStack()
        self._times_at_exec: Usage | None = None
        self._ending: Ending | None = None
        self._machine_writes = MachineWrites.read()
        self._disk_written_bytes = 0
        self._released_at = self._exec_seen_at = inf
        self._output = self._writer = -1
        self._partial_line = b""
        self._secrets = redact.secret_values(argv)
        self._redacted_lines: deque[str] = deque(maxlen=_LINES_KEPT)
        self._new_lines: deque[str] = deque(maxlen=_LINES_KEPT)
        """Output lines that are not redacted yet. Redaction is lazy, because most lines are dropped
        unread."""
        self._log = log
        try:
            if log is not None:
                self._writer = open_for_append(log)
            elif not foreground:
                self._output, self._writer = big_pipe()
                os.set_blocking(self._output, False)
        except OSError as error:
            raise AttachError(f"cannot write {log}: {error.strerror}") from error
        self._ready = self._start_pipe = self._status = self._reports = -1

    @property
    def label(self) -> str:
        """The program's name and PID, as in "python3(123)"."""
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
        """The program as a target, with its command line redacted."""
        program = Path(self._program)
        executable, started_as = program_names(program.resolve().name, program.name)
        return Target(
            self.label,
            self.pid,
            Role.OTHER,
            public_command(self.argv, 200),
            python_frames=self._has_perf_option and _is_python(self._program),
            executable=executable,
            started_as=started_as,
        )

    @property
    def is_plain_python(self) -> bool:
        """Whether the program is Python without ``-X perf``."""
        return _is_python(self._program) and not self._has_perf_option

    @property
    def _has_perf_option(self) -> bool:
        return _PERF_OPTION.search(" ".join(self.argv)) is not None

    @property
    def is_go(self) -> bool:
        """Whether the program is written in Go."""
        return is_go_program(os.getpid(), str(Path(self._program).absolute()))

    @property
    def call_graph(self) -> str:
        """The value of --call-graph that suits the program."""
        # The trampolines of -X perf have no unwind tables.
        is_under_perf = _is_python(self._program) and self._has_perf_option
        program = Path(self._program)
        if is_under_perf or is_runtime(program):
            return "fp"
        return "dwarf" if has_unwind_tables(os.getpid(), str(program.absolute())) else "fp"

    async def prepare(self) -> None:
        """Start the launcher process, which execs the program after `start_program` is called.

        Raises AttachError.
        """
        self._ready, ready = os.pipe()
        gate, self._start_pipe = os.pipe()
        self._status, status = os.pipe()
        self._reports, reports = os.pipe()
        child_fds = ready, gate, status, reports
        try:
            try:
                self._process = self._spawn_launcher(child_fds)
            finally:
                _close(*child_fds, self._writer)
                self._writer = -1
            await wait_readable(self._reports)
            self.reaper = Reaper(self._process.pid, self._reports)
        except BlockingIOError:
            raise  # `explain_shortage` knows the remedy for a failed fork.
        except OSError as error:
            raise_if_shortage(error)
            raise AttachError(f"cannot start {self.name}: {error.strerror}") from error
        self.pid = self.reaper.command_pid
        asyncio.get_running_loop().add_reader(self._reports, self._note_exit)
        if self._output >= 0:
            await self._output_guard.enter_async_context(stop_guard(drained_pipe=self._output))
        # Once the launcher is ready it only waits, so none of its own work gets sampled.
        await wait_readable(self._ready)
        # Capture its credentials now: a short command may be gone when its files are read.
        gateway.context_of(self.pid)

    def _spawn_launcher(self, child_fds: tuple[int, ...]) -> subprocess.Popen[bytes]:
        launcher = [sys.executable, "-I", "-S", "-c", _LAUNCHER]
        launcher += map(str, (*child_fds, os.getpid()))
        stdout = stderr = self._writer if self._writer >= 0 else None
        if stdout is None and self._stdout_to_stderr:
            stdout = _STDERR
        # Only the terminal's foreground process group may read from it, and gets Ctrl-C and Ctrl-Z.
        shares_job = self._foreground and has_controlling_terminal()
        leads = "nothing" if shares_job else "group"
        if not self._foreground:
            # With autogroups, kvtop's low priority favors only programs in its own session.
            leads = "session"
        return subprocess.Popen(
            [*launcher, leads, original_lc_ctype(), self._program, *self.argv],
            stdin=None if self._foreground else subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            pass_fds=(*child_fds, *_inherited_descriptors()) if self._foreground else child_fds,
            preexec_fn=_prepare_launcher,
        )

    def _note_exit(self) -> None:
        asyncio.get_running_loop().remove_reader(self._reports)
        self._ending = self.reaper.wait()
        self.returncode = os.waitstatus_to_exitcode(self._ending.wait_status)
        written = round(_BLOCK_BYTES * self._ending.usage.blocks_written)
        self._disk_written_bytes = MachineWrites.read().limit(written, self._machine_writes)
        self.ended.set()

    async def start_program(self) -> None:
        """Let the launcher exec the program. Raises AttachError if that fails."""
        self._released_at = time.monotonic()
        with suppress(BrokenPipeError):
            os.write(self._start_pipe, b"g")
        # The pipe is close-on-exec, so end of file without an error number means success.
        times, _, failure = (await read_to_end(self._status)).partition(b";")
        self._exec_seen_at = time.monotonic()
        if not times:
            raise AttachError(f"cannot start {self.name}: its process was killed before it began")
        self._times_at_exec = Usage.decode(times)
        if not failure:
            return
        self._has_exec_failed = True
        raise exec_error(self.argv[0], int(failure))

    def within_run(self, reading: CounterReading) -> CounterReading | None:
        """Clip a counter reading's interval to the time between the program's exec and its exit.

        Including time in which the program was not running would lower the rates. Returns None for
        a reading from before the exec.
        """
        start, end = reading.time - reading.interval, reading.time
        if end <= self._released_at:
            return None
        if self._times_at_exec is not None and start < self._times_at_exec.clock < end:
            start = self._times_at_exec.clock
        if self._ending is not None and start < self._ending.usage.clock < end:
            end = self._ending.usage.clock
        return replace(reading, time=end, interval=end - start)

    def counter_totals(self) -> dict[str, float]:
        """Return what the exited program and its descendants have used, by perf's event names."""
        assert self._times_at_exec is not None and self._ending is not None
        return self._ending.usage.events_since(self._times_at_exec)

    def is_lower_bound(self, event: str) -> bool:
        """Return whether one of `counter_totals` may be too low."""
        return self._ending is None or self._ending.is_lower_bound(event)

    def is_of_launcher(self, sample: StackSample) -> bool:
        """Return whether a sample is from the launcher process, before it exec'd the program."""
        if sample.pid != self.pid or sample.time > self._exec_seen_at:
            return False
        return sample.comm == _LAUNCHER_COMM

    async def run(self, emit: Emit) -> None:
        """Emit the program's output as log lines, and report when the program exits."""
        await asyncio.gather(self.follow(emit), self._report_exit(emit))

    async def _report_exit(self, emit: Emit) -> None:
        await self.ended.wait()
        level = "warning" if self.returncode else "info"
        emit(LogLine(time.monotonic(), self.label, level, self.describe_exit()))
        if not self._stopped:
            emit(self._exit_event())

    def _exit_event(self) -> CommandExit:
        start, code = self._times_at_exec, self.returncode
        assert start is not None and self._ending is not None and code is not None
        end = self._ending.usage
        has_own_peak = end.max_rss_kib > _MAX_GROWTH_OF_LAUNCHER * start.max_rss_kib
        return CommandExit(
            end.clock,
            started_at=start.clock,
            exit_status=code if code >= 0 else 128 - code,
            # The launcher's own CPU time is not the program's.
            user_seconds=max(0.0, end.user_seconds - start.user_seconds),
            system_seconds=max(0.0, end.system_seconds - start.system_seconds),
            signal="" if code >= 0 else signal_name(-code),
            peak_rss=round(end.max_rss_kib) * 1024 if has_own_peak else None,
            disk_read_bytes=round(_BLOCK_BYTES * end.blocks_read),
            disk_written_bytes=self._disk_written_bytes,
            cpus=len(os.sched_getaffinity(0)),
        )

    async def follow(self, emit: Emit) -> None:
        """Emit the program's output as log lines, fast enough that it never blocks on the pipe."""
        if self._output < 0:
            text = f"its output goes to {self._log or 'the standard streams of kvtop'}"
            emit(LogLine(time.monotonic(), self.name, "info", safe_text(text)))
            return
        while await wait_readable(self._output):
            if (data := _drain(self._output)) is None:
                continue  # The stop guard has read the data.
            texts = self._lines(data)
            now = time.monotonic()
            for text in texts[-_MAX_LINES_PER_READ:]:
                shown = safe_text(self._redact(text))
                emit(LogLine(now, self.name, "info", shown, is_output=True))
            if len(texts) > _MAX_LINES_PER_READ:
                text = f"{len(texts) - _MAX_LINES_PER_READ:,} more lines omitted"
                emit(LogLine(now, self.name, "debug", text))
            if not data:
                return
            await asyncio.sleep(0.1)

    def _lines(self, data: bytes) -> list[str]:
        *lines, rest = (self._partial_line + data).split(b"\n")
        if not data and rest:
            lines, rest = [rest], b""
        self._partial_line = rest[-_CHUNK_BYTES:]
        texts = [os.fsdecode(line) for line in lines]
        self._new_lines.extend(texts)
        return texts

    def describe_exit(self) -> str:
        """Say how the program exited, or return "" if it is running or could not be started."""
        code = self.returncode
        if code is None or self._has_exec_failed:
            return ""
        if self._stopped and code < 0:
            return f"{self.label} was terminated when kvtop exited"
        if code >= 0:
            return f"{self.label} exited with code {code}"
        return f"{self.label} was killed by {signal_name(-code)}"

    async def stop(self) -> None:
        """Terminate the program and its descendants, kill them if necessary, and close the pipes.

        If a foreground program has exited by itself, its descendants go on, as under time(1).
        """
        self._stopped = self._stopped or not self.ended.is_set()
        has_exited = self._ending is not None and not self._ending.is_interrupted
        if self._process is not None:
            if self.pid and not (has_exited and self._foreground):
                await self._terminate()
            asyncio.get_running_loop().remove_reader(self._reports)
            if self.pid:
                self.reaper.release()
            else:
                self._process.kill()
            self._process.wait()
            self._process = None
        await self._output_guard.aclose()
        if self._output >= 0:
            # Keep what the program wrote while it was shutting down.
            self._lines(_drain(self._output) or b"")
            self._lines(b"")
        # A launcher that is still waiting exits when these are closed.
        _close(
            self._start_pipe, self._ready, self._status, self._reports, self._writer, self._output
        )
        self._start_pipe = self._ready = self._status = self._reports = -1
        self._writer = self._output = -1

    async def _terminate(self) -> None:
        for seconds in self.reaper.terminate():
            await asyncio.sleep(seconds)
        await set_within(self.ended, _EXIT_REPORT_SECONDS)


def _inherited_descriptors() -> list[int]:
    """Return the descriptors above 2 that kvtop was given, as by ``<(...)`` or make's jobserver."""
    inherited = []
    for entry in Path("/proc/self/fd").iterdir():
        fd = int(entry.name)
        with suppress(OSError):  # The listing's own descriptor has been closed.
            if fd > _STDERR and os.get_inheritable(fd):
                inherited.append(fd)
    return inherited


def _close(*fds: int) -> None:
    for fd in fds:
        if fd >= 0:
            os.close(fd)


def _prepare_launcher() -> None:
    restore_priority()
    restore_inherited_state()


def _drain(fd: int) -> bytes | None:
    """Read up to 1 MiB. The result is empty at end of file, and None if no data is available."""
    parts: list[bytes] = []
    try:
        while len(parts) < _MAX_CHUNKS_PER_READ and (part := os.read(fd, _CHUNK_BYTES)):
            parts.append(part)
    except BlockingIOError:
        if not parts:
            return None
    return b"".join(parts)


def _is_python(program: str) -> bool:
    if _PYTHON.search(os.path.realpath(program)) or _PYTHON.search(program):
        return True
    try:
        with Path(program).open("rb") as file:
            first = file.readline(256)
    except OSError:
        return False
    return first.startswith(b"#!") and any(map(_PYTHON.search, os.fsdecode(first[2:]).split()))
