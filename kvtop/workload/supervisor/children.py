"""The child processes of the supervisor: to start and end them, read their lines, remove files."""

from __future__ import annotations

import os
import select
import shutil
import signal
import subprocess
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import IO

from kvtop.workload.supervisor.plan import PYTHON_WITH_JIT, PYTHON_WITHOUT_JIT
from kvtop.workload.supervisor.protocol import Command, to_json

MAX_LINE = 1 << 20
MAX_DEAD_WITH_FILES = 20
"""So many dead processes keep their perf files: perf may still look for names in them."""
UNKNOWN_EXIT_CODE = 256
"""For a process whose exit code another process has taken."""


def _start(arguments: list[str], directory: Path | None, stdin: int) -> subprocess.Popen[bytes]:
    """Start a child. One that cannot have a jitdump file of its own runs without one."""
    if arguments[: len(PYTHON_WITH_JIT)] != PYTHON_WITH_JIT:
        return _spawn(arguments, directory, stdin)
    try:
        return _spawn(arguments, directory, stdin, before_exec=claim_jit_dump)
    except subprocess.SubprocessError:
        return _spawn([*PYTHON_WITHOUT_JIT, *arguments[len(PYTHON_WITH_JIT) :]], directory, stdin)


def _spawn(
    arguments: list[str],
    directory: Path | None,
    stdin: int,
    before_exec: Callable[[], None] | None = None,
) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        arguments,
        stdin=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        process_group=0,
        cwd=directory,
        bufsize=0,
        preexec_fn=before_exec,
    )


def claim_jit_dump() -> None:
    """Create /tmp/jit-PID.dump for this process, before Python opens it. Raises OSError.

    Under -X perf_jit, CPython truncates whatever that predictable name leads to, even through a
    symlink. Once the file is ours, the sticky bit of /tmp keeps other users from replacing it.
    """
    path = Path(f"/tmp/jit-{os.getpid()}.dump")
    path.unlink(missing_ok=True)
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))


class SupervisedChild:
    def __init__(
        self,
        name: str,
        kind: str,
        arguments: list[str],
        directory: Path | None = None,
        takes_commands: bool = False,
    ) -> None:
        """With ``takes_commands``, the child's standard input is a pipe that `send` writes to."""
        self.name = name
        self.kind = kind
        stdin = subprocess.PIPE if takes_commands else subprocess.DEVNULL
        self.process = _start(arguments, directory, stdin)
        self.pid = self.process.pid
        if self.process.stdin is not None:
            # A paused child reads nothing, and must not block the supervisor.
            os.set_blocking(self.process.stdin.fileno(), False)

    def send(self, command: Command) -> None:
        """Pass a command to the child. Raises OSError if it has ended or its pipe is full."""
        assert self.process.stdin is not None
        # The line is shorter than PIPE_BUF, so it is written whole or not at all.
        os.write(self.process.stdin.fileno(), to_json(command).encode() + b"\n")

    @property
    def pipes(self) -> tuple[IO[bytes], ...]:
        return tuple(pipe for pipe in (self.process.stdout, self.process.stderr) if pipe)

    def poll(self) -> int | None:
        """Return the exit code, minus the number of the signal that killed it, or None."""
        return self.process.poll()

    def signal(self, number: int) -> None:
        if self.poll() is None:
            # To the whole group: the program may be a script that runs the real one.
            with suppress(ProcessLookupError):
                os.killpg(self.pid, number)

    def kill(self) -> None:
        self.signal(signal.SIGKILL)
        self.process.wait()


class ForkedNode:
    """A node that the user's launcher started. Only that can wait for it: /proc tells its end."""

    kind = "node"
    pipes: tuple[IO[bytes], ...] = ()

    def __init__(self, name: str, pid: int) -> None:
        self.name = name
        self.pid = pid
        _, self._started_at, _ = _read_stat(pid)
        self._killed = False

    def poll(self) -> int | None:
        state, started_at, status = _read_stat(self.pid)
        if started_at != self._started_at:  # it is gone, and its PID may be another's
            return -signal.SIGKILL if self._killed else UNKNOWN_EXIT_CODE
        return os.waitstatus_to_exitcode(status) if state in "ZX" else None

    def signal(self, number: int) -> None:
        if self.poll() is None:
            self._killed = number == signal.SIGKILL
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        self.signal(signal.SIGKILL)


def kill_group(pid: int) -> None:
    """Kill a process, and its group if it leads one."""
    for kill in (os.killpg, os.kill):
        with suppress(ProcessLookupError, PermissionError):
            kill(pid, signal.SIGKILL)


def _read_stat(pid: int) -> tuple[str, str, int]:
    """Return state, start and exit status of a process (proc_pid_stat(5)); '' if it is gone."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return "", "", 0
    return fields[0], fields[19], int(fields[49])


def living_children(pid: int) -> list[int]:
    """Return the living children of a process, the oldest first."""
    return [child for child in _children_of(pid) if _read_stat(child)[0] not in ("", "Z", "X")]


def _children_of(pid: int) -> list[int]:
    children: list[int] = []
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):
            children += map(int, path.read_text().split())
    return children


def reap_orphans(known: Collection[int]) -> None:
    """Take the exit codes of children that have ended, but not of ``known`` ones."""
    for pid in _children_of(os.getpid()):
        if pid not in known:
            with suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)


def kill_orphans() -> None:
    """Kill what dead children have started (`adopt_orphans`). Processes of other users run on."""
    foreign: set[int] = set()
    while pids := set(_children_of(os.getpid())) - foreign:
        for pid in pids:
            try:
                os.kill(pid, signal.SIGKILL)
            except PermissionError:
                foreign.add(pid)
        for pid in pids - foreign:
            os.waitpid(pid, 0)


class LineReader:
    """Reads lines from a pipe without blocking; one of more than `MAX_LINE` bytes is dropped."""

    def __init__(self, descriptor: int, on_line: Callable[[bytes], None]) -> None:
        os.set_blocking(descriptor, False)
        self.descriptor = descriptor
        self._on_line = on_line
        self._rest = b""

    def read(self) -> bool:
        """Read what is there. Return False at the end of the pipe."""
        try:
            data = os.read(self.descriptor, 1 << 16)
        except BlockingIOError:
            return True
        except OSError:
            return False
        *lines, rest = (self._rest + data).split(b"\n")
        for line in lines:
            if len(line) <= MAX_LINE:
                self._on_line(line)
        self._rest = rest[: MAX_LINE + 1]  # enough to know that it is too long
        return bool(data)

    def drain(self) -> None:
        while select.select([self.descriptor], [], [], 0)[0] and self.read():
            pass


class TemporaryFiles:
    """Files to remove: what perf support writes for each PID, and what the user names."""

    def __init__(self) -> None:
        self._dead: list[int] = []
        self._paths: list[Path] = []

    def add_path(self, path: Path) -> None:
        self._paths.append(path)

    def add_dead(self, pid: int) -> None:
        """Remove the perf files of this process later: at the end, or when many have piled up."""
        self._dead.append(pid)
        while len(self._dead) > MAX_DEAD_WITH_FILES:
            remove_perf_files(self._dead.pop(0))

    def remove_all(self) -> None:
        for pid in self._dead:
            remove_perf_files(pid)
        self._dead.clear()
        for path in self._paths:
            if path.is_dir() and not path.is_symlink():
                shutil.rmtree(path, ignore_errors=True)
            else:
                path.unlink(missing_ok=True)
        self._paths.clear()


def remove_perf_files(pid: int, directory: Path = Path("/tmp")) -> None:
    """Remove what -X perf, -X perf_jit and ``perf inject --jit`` write for one process."""
    paths = [directory / f"jit-{pid}.dump", directory / f"perf-{pid}.map"]
    for path in [*paths, *directory.glob(f"jitted-{pid}-*.so")]:
        with suppress(OSError):
            # The PID is free again, so the name may be another user's by now.
            if path.lstat().st_uid == os.geteuid():
                path.unlink()
