"""A sandbox in which the commands of a documentation page can run as written.

It provides what a page assumes that the reader has: a terminal, a home directory, the recordings
and profiles that the page mentions, and running processes for its example PIDs and names. Long
runs are shortened, and example PIDs and ports are replaced by real ones. Nothing else is changed.
"""

from __future__ import annotations

import fcntl
import os
import pty
import re
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from msgspec.structs import replace

from kvtop.formats.recording.reader import Recording
from kvtop.formats.recording.writer import RecordingWriter
from kvtop.model.events import CommandExit, SampleBatch
from tests.docs.pages import ROOT

DEFAULT_DURATION_SECONDS = 2
"""How long kvtop runs if a command would otherwise run until the reader quits."""
TIMEOUT_EXIT_CODE = 124  # as in timeout(1)

_TERMINAL_LINES, _TERMINAL_COLUMNS = 40, 120
_POLL_SECONDS = 0.2
_START_TIMEOUT_SECONDS = 60.0
_STOP_TIMEOUT_SECONDS = 10.0
_SECONDS_FOR_NODES_TO_CONNECT = 2.0
_SECONDS_BEFORE_QUITTING = 2.0
_ENTER_ALTERNATE_SCREEN = b"\x1b[?1049h"
_LEAVE_ALTERNATE_SCREEN = b"\x1b[?1049l"
_ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-?]*[ -/]*[@-~]")

_BUSY_PROGRAM = """import os, time
parent = os.getppid()
while os.getppid() == parent:
    sum(range(20000))
    time.sleep(0.002)
"""
_DEFAULT_SERVER = "my-server"
_OPTIONAL_SERVERS = ("nginx", "redis-server")
"""Process names that are started only for the pages that mention them."""
_HOME_DIRECTORIES = (
    ".config/kvtop",
    ".config/fish/completions",
    ".local/share/bash-completion/completions",
    ".local/share/man/man1",
    ".zfunc",
)
_SHORTER_RUNS = (
    (re.compile(r"--duration[ =]\d+"), "--duration 4"),
    (re.compile(r"--operations[ =]\d+"), "--operations 200"),
    (re.compile(r"--skip[ =]\d+"), "--skip 1"),
    (re.compile(r"-n 10\b"), "-n 2"),
    (re.compile(r"\bsleep \d+"), "sleep 1"),
    (re.compile(r"--start 0:20 --end 0:40"), "--start 0:01 --end 0:03"),
)
_GATE_COMMAND = re.compile(
    r"^(kvtop [^#|\n]*--fail-on (?:'[^']*'|[^#|\s])+[^#|\n]*?)(?=\s*(?:#|$))", re.MULTILINE
)


@dataclass
class Sandbox:
    """Runs the shell blocks of one page, and stops whatever they leave running."""

    directory: Path
    environment: dict[str, str]
    port_prefix: str
    """Three digits that replace the "700" in the example ports 7000 to 7009."""
    pids: dict[str, int] = field(default_factory=dict)
    """The real PID for each example PID."""
    children: list[subprocess.Popen[bytes]] = field(default_factory=list)
    gates_may_fail: bool = True
    """Whether a command with ``--fail-on`` may exit with 1 (failed) or 2 (inconclusive), as is
    likely on such short runs."""

    def adapt(self, script: str) -> str:
        """Return a script with real PIDs, free ports and short runs."""
        for pattern, shorter in _SHORTER_RUNS:
            script = pattern.sub(shorter, script)
        if self.gates_may_fail:
            script = _GATE_COMMAND.sub(r"\1 || test $? -le 2", script)
        # Ports first, because a real PID may look like an example port.
        script = re.sub(r"\b700(\d)\b", rf"{self.port_prefix}\1", script)
        return re.sub(r"\b421[12]\b", lambda match: str(self.pids[match[0]]), script)

    def start(self, script: str) -> None:
        """Start a script in the background, and wait for its first output as a reader would."""
        log_path = self.directory / f"background{len(self.children)}.log"
        with log_path.open("wb") as log:
            child = subprocess.Popen(
                ["bash", "-e", "-c", self.adapt(script)],
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.children.append(child)
        deadline = time.monotonic() + _START_TIMEOUT_SECONDS
        while child.poll() is None and time.monotonic() < deadline:
            if log_path.stat().st_size:
                break
            time.sleep(_POLL_SECONDS)
        time.sleep(_SECONDS_FOR_NODES_TO_CONNECT)

    def run(
        self, script: str, timeout: float = 90.0, quit_on: tuple[str, str] | None = None
    ) -> tuple[int, str]:
        """Run a script in a terminal, and return its exit code and its output without styles.

        ``quit_on`` is a regex, and the key to press once the output matches it.
        """
        terminal, child_end = pty.openpty()
        size = struct.pack("HHHH", _TERMINAL_LINES, _TERMINAL_COLUMNS, 0, 0)
        fcntl.ioctl(child_end, termios.TIOCSWINSZ, size)
        child = subprocess.Popen(
            ["bash", "-e", "-o", "pipefail", "-c", self.adapt(script)],
            cwd=self.directory,
            env=self.environment,
            stdin=child_end,
            stdout=child_end,
            stderr=child_end,
            start_new_session=True,
            preexec_fn=_make_stdin_the_controlling_terminal,
        )
        os.close(child_end)
        self.children.append(child)
        deadline = time.monotonic() + timeout
        try:
            output = _read_until_closed(terminal, deadline, quit_on)
            with suppress(subprocess.TimeoutExpired):
                child.wait(max(1.0, deadline - time.monotonic()))
        finally:
            os.close(terminal)
        if (exit_code := child.poll()) is None:
            return TIMEOUT_EXIT_CODE, output
        return 128 - exit_code if exit_code < 0 else exit_code, output  # as a shell reports it

    def start_server(self, executable: Path) -> int:
        """Start a busy process with the name of ``executable``, and return its PID."""
        if not executable.exists():
            shutil.copy(sys.executable, executable)
        prefix = sys.base_prefix
        child = subprocess.Popen(
            [executable.name, "-c", _BUSY_PROGRAM],
            executable=executable,
            env={**self.environment, "PYTHONHOME": prefix, "LD_LIBRARY_PATH": f"{prefix}/lib"},
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        self.children.append(child)
        return child.pid

    def close(self) -> None:
        """Interrupt every child that is still running, and kill those that do not exit."""
        for signal_number in (signal.SIGINT, signal.SIGKILL):
            for child in self.children:
                if child.poll() is not None:
                    continue
                with suppress(ProcessLookupError):
                    os.killpg(child.pid, signal_number)
                with suppress(subprocess.TimeoutExpired):
                    child.wait(_STOP_TIMEOUT_SECONDS)


@contextmanager
def open_sandbox(
    directory: Path, script: str, get_fixture: Callable[[str], Path]
) -> Iterator[Sandbox]:
    """Set up a sandbox for one page, and stop its processes afterwards.

    Args:
        directory: An empty directory.
        script: All shell blocks of the page, which determine the files and processes it needs.
        get_fixture: Returns the sample file "recording" or "perf_data". Both are slow to create,
            so they are requested only if the page needs them.
    """
    home, work, programs = directory / "home", directory / "work", directory / "bin"
    for path in (work, programs, *(home / name for name in _HOME_DIRECTORIES)):
        path.mkdir(parents=True)
    _create_input_files(work, script, get_fixture)
    sandbox = Sandbox(work, _environment(home, programs), _free_port_prefix())
    try:
        for example_pid in ("4211", "4212"):
            sandbox.pids[example_pid] = sandbox.start_server(programs / _DEFAULT_SERVER)
        for name in _OPTIONAL_SERVERS:
            if name in script:
                sandbox.start_server(programs / name)
        yield sandbox
    finally:
        sandbox.close()


def _create_input_files(work: Path, script: str, get_fixture: Callable[[str], Path]) -> None:
    """Create the files that a script reads but does not create itself."""
    (work / "examples").symlink_to(ROOT / "examples")
    (work / "corpus").symlink_to(ROOT / "corpus")
    (work / "Makefile").write_text("all:\n\t@seq 300000 | sort -R > /dev/null\n")
    for directory in work, work / "old", work / "new":
        directory.mkdir(exist_ok=True)
        (directory / "app.py").write_text("print(sum(i * i for i in range(3_000_000)))\n")
    mentioned_recordings = set(re.findall(r"[\w-]+\.kvtop\b", script))
    created_recordings = set(re.findall(r"--record ([\w-]+\.kvtop)\b", script))
    for name in mentioned_recordings - created_recordings:
        # A gate refuses a copy of its baseline.
        create = (
            _write_similar_run if "--fail-on" in script and name == "after.kvtop" else shutil.copy
        )
        create(get_fixture("recording"), work / name)
    profiles = set(re.findall(r"[\w-]+\.data\b", script))
    if "perf script" in script:
        profiles.add("perf.data")
    for name in profiles:
        shutil.copy(get_fixture("perf_data"), work / name)


def _write_similar_run(source: Path, path: Path) -> None:
    """Write a recording that lacks one of perf's samples, and whose command takes 1 µs longer."""
    recording = Recording.open(source)
    events = list(recording.events())
    batches = [event for event in events if isinstance(event, SampleBatch) and event.samples]
    writer = RecordingWriter(path, recording.meta, recording.table)
    for event in events:
        if event is batches[len(batches) // 2]:
            writer.write(replace(event, samples=event.samples[1:]))
        elif isinstance(event, CommandExit):
            writer.write(replace(event, time=event.time + 1e-6))
        else:
            writer.write(event)
    writer.close(recording.span[1])


def _environment(home: Path, programs: Path) -> dict[str, str]:
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("KVTOP_", "XDG_", "PYTHON"))
    }
    return inherited | {
        "HOME": str(home),
        "TERM": "xterm-256color",
        "PATH": f"{Path(sys.executable).parent}:{programs}:{os.environ['PATH']}",
        "KVTOP_DURATION": str(DEFAULT_DURATION_SECONDS),
        "PYTHONUNBUFFERED": "1",
    }


def _make_stdin_the_controlling_terminal() -> None:
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)


def _read_until_closed(terminal: int, deadline: float, quit_on: tuple[str, str] | None) -> str:
    """Return a terminal's output, and press q whenever a full-screen UI has been open a while.

    With ``quit_on``, no key is pressed until the output matches its regex.
    """
    output = bytearray()
    quit_at = None
    while time.monotonic() < deadline:
        if select.select([terminal], [], [], _POLL_SECONDS)[0]:
            try:
                data = os.read(terminal, 1 << 16)
            except OSError:  # EIO: the last process has closed the terminal.
                break
            if not data:
                break
            output += data
        is_ui_open = output.rfind(_ENTER_ALTERNATE_SCREEN) > output.rfind(_LEAVE_ALTERNATE_SCREEN)
        if quit_on:
            pattern, key = quit_on
            if re.search(pattern, _plain_text(output)):
                os.write(terminal, key.encode())
                quit_on = None
        elif not is_ui_open:
            quit_at = None
        elif quit_at is None:
            quit_at = time.monotonic() + _SECONDS_BEFORE_QUITTING
        elif time.monotonic() > quit_at:
            os.write(terminal, b"q")
            quit_at = None
    return _plain_text(output)


def _plain_text(output: bytearray) -> str:
    return _ESCAPE_SEQUENCE.sub("", output.decode(errors="replace")).replace("\r", "")


def _free_port_prefix() -> str:
    """Return three digits that form a free port with any fourth digit."""
    for prefix in range(710, 990, 7):
        if all(_is_free(port) for port in range(10 * prefix, 10 * prefix + 10)):
            return str(prefix)
    raise OSError("cannot find ten consecutive free ports")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
