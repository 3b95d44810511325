"""Asks a running Python program for its tasks, or lets it name its functions for perf.

Python 3.14 and newer run a script for another process of the same version (sys.remote_exec).
"""

from __future__ import annotations

import asyncio
import inspect
import os
import re
import stat
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from enum import StrEnum
from pathlib import Path

from kvtop.collectors.perf_errors import rights_to_look_inside
from kvtop.collectors.python import announce
from kvtop.collectors.task_stacks import look, reader_of
from kvtop.formatting import plural
from kvtop.linux.procfs import proc_text, process_exists
from kvtop.linux.subprocesses import output_of
from kvtop.profile.owners import Owner, owner
from kvtop.profile.text import safe_text

_FIRST_WITH_REMOTE_EXEC = (3, 14)
_OLDEST_SAFE_PYTHON = (3, 14, 9)
"""Before that children crash that are forked while names are on (python/cpython#149156), and
builds that BOLT optimised crash at once (python/cpython#128883)."""
_VERSION = re.compile(r"Python (\d+)\.(\d+)\.(\d+)")
_MAX_BYTES = 1 << 16
_SHARED = stat.S_ISVTX | stat.S_IRWXU | stat.S_IRWXG | stat.S_IRWXO
_TMP = Path("/tmp")


class InterpreterError(Exception):
    """The program cannot do what it was asked for: one sentence with the reason."""


class InterpreterRequest(StrEnum):
    """What to ask a program for; only `TASKS` has an answer, others return ''."""

    CHECK = "check"
    """Whether it can name its functions: InterpreterError if not."""
    NAME = "name"
    """Tell perf its functions from now on."""
    END_NAMES = "end names"
    TASKS = "tasks"
    """Where its tasks wait, in lines that are safe to show."""


async def ask(pid: int, request: InterpreterRequest, timeout: float = 10.0) -> str:
    """Return the answer, which comes when the program's main thread runs Python code.

    Raises InterpreterError.
    """
    try:
        if request is InterpreterRequest.TASKS:
            return await asyncio.to_thread(_tasks, pid)
        if request in (InterpreterRequest.CHECK, InterpreterRequest.NAME):
            await _check(pid)
        if request in (InterpreterRequest.NAME, InterpreterRequest.END_NAMES):
            await _switch(pid, request is InterpreterRequest.NAME, timeout)
    except InterpreterError:
        if not process_exists(pid):
            raise InterpreterError("The program has exited.") from None
        raise
    return ""


def remove_dumps(pids: Iterable[int]) -> None:
    """Delete the files with function names of programs that have exited."""
    for pid in pids:
        if not process_exists(pid):
            (_TMP / f"jit-{pid}.dump").unlink(missing_ok=True)


async def _check(pid: int) -> None:
    version_text = await _run(pid, "-VV")
    version = _version(version_text)
    shown = ".".join(map(str, version))
    if version < _FIRST_WITH_REMOTE_EXEC:
        raise InterpreterError(
            f"Python {shown} can name its functions only from its start: "
            "restart it with python -X perf_jit (3.13 and newer)."
        )
    if version < _OLDEST_SAFE_PYTHON:
        raise InterpreterError(
            f"Python {shown} may crash when it names its functions: update it to 3.14.9 or newer."
        )
    if "free-threading" in version_text:
        raise InterpreterError("A free-threaded Python may crash when it names its functions.")


async def _switch(pid: int, on: bool, timeout: float) -> None:
    with _script(pid, on) as (path, fd):
        script = os.pread(fd, _MAX_BYTES, 0)
        try:
            await _execute(pid, path)
            deadline = time.monotonic() + timeout
            # The program writes its answer over the script.
            while (answer := os.pread(fd, _MAX_BYTES, 0)) in (b"", script):
                if not process_exists(pid) or time.monotonic() > deadline:
                    raise InterpreterError(
                        f"Nothing was changed: the program's main thread has run no Python code "
                        f"for {timeout:g} s. It waits, or is inside a C function."
                    )
                await asyncio.sleep(0.05)
        except (InterpreterError, asyncio.CancelledError):
            # Give it an empty script: it would look for ours later, and write that there is none.
            with suppress(InterpreterError):
                await _execute(pid, os.devnull)
            raise
    if answer != b"done":
        raise InterpreterError(_explain(answer.decode(errors="replace")))


def _tasks(pid: int) -> str:
    reader = reader_of(pid)
    tasks = Counter(look(pid, reader)[0] if reader is not None else ())
    if not tasks:
        raise InterpreterError("No waiting task of Python 3.11+ or Go was found in the program.")
    lines = []
    for task, count in tasks.most_common():
        lines.append(plural(count, "task"))
        # What calls the program's first function is the same for all of a server's requests.
        first = next((at for at, one in enumerate(task) if owner(one) >= Owner.ENTRY), 0)
        lines += (
            f"  {one.symbol}" + (f" ({Path(one.file).name}:{one.line})" if one.line else "")
            for one in task[first:]
        )
    return "\n".join(lines)


async def _execute(pid: int, script: str) -> None:
    code = "import sys; sys.remote_exec(int(sys.argv[1]), sys.argv[2])"
    await _run(pid, "-c", code, str(pid), script)


async def _run(pid: int, *args: str) -> str:
    """Run a program's interpreter, without any setting of ours; return what it prints."""
    program = _program(pid)
    try:
        code, output, errors = await output_of(
            [program, "-I", "-S", *args], within=10.0, user=_user_to_run_as(pid, program)
        )
    except OSError as error:
        raise InterpreterError(f"{safe_text(program)} cannot be run: {error.strerror}.") from None
    except TimeoutError:
        raise InterpreterError(f"{safe_text(program)} gave no answer in time.") from None
    if code:
        raise InterpreterError(_explain(errors or output))
    return output


def _program(pid: int) -> str:
    try:
        # The file may have been replaced by an update since.
        path = str(Path(f"/proc/{pid}/exe").readlink()).removesuffix(" (deleted)")
        elsewhere = not Path(f"/proc/{pid}/root").samefile("/")
    except OSError as error:
        raise InterpreterError(f"Process {pid} cannot be read: {error.strerror}.") from None
    if not re.fullmatch(r"python[\d.]*t?", Path(path).name):
        name = safe_text(Path(path).name)
        raise InterpreterError(f"{name} is no Python interpreter that could be run again.")
    if elsewhere:
        raise InterpreterError("The program runs in a container: start kvtop inside it for that.")
    return path


def _user_to_run_as(pid: int, program: str) -> tuple[int, int] | None:
    """Return the user and group to run the interpreter as; None for our own.

    Root must not run a file that somebody else can change.
    """
    uid, gid = _owner(pid)
    path = Path(program)
    if uid == os.geteuid() or all(map(_only_root_can_write, (path, *path.parents))):
        return None
    return uid, gid


def _owner(pid: int) -> tuple[int, int]:
    """Return a process's effective user and group; the owner of /proc/PID may be another."""
    ids = re.findall(r"^[UG]id:\t\d+\t(\d+)", proc_text(f"{pid}/status"), re.MULTILINE)
    if len(ids) != 2:
        raise InterpreterError("The program has exited.")
    return int(ids[0]), int(ids[1])


def _only_root_can_write(path: Path) -> bool:
    with suppress(OSError):
        status = path.stat()
        return status.st_uid == 0 and not status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return False


def _version(version_text: str) -> tuple[int, ...]:
    match = _VERSION.match(version_text)
    if match is None:
        raise InterpreterError("Only CPython can do that.")
    return tuple(map(int, match.groups()))


_REASONS = {
    "JIT is active": "Python's JIT is on, and then it cannot name its functions for perf: "
    "restart it with PYTHON_JIT=0.",
    "trampoline not available": "This Python was built without support for perf.",
    "not enabled in the remote": "The program was started with PYTHON_DISABLE_REMOTE_DEBUG or "
    "-X disable-remote-debug.",
    "ended before": "The program stopped naming its functions before, and Python may crash when "
    "it begins again: restart it with python -X perf_jit.",
}


def _explain(output: str) -> str:
    for part, reason in _REASONS.items():
        if part in output:
            return reason
    if re.search(r"PermissionError|insufficient permissions|not permitted", output):
        return f"The kernel does not let you look into the program: {rights_to_look_inside()}."
    last = output.strip().rpartition("\n")[2]
    return f"Python refused: {safe_text(last, 200).rstrip('.')}."


@contextmanager
def _script(pid: int, on: bool) -> Iterator[tuple[str, int]]:
    """Write the script for a program; yield its path there and a descriptor for the answer.

    The file belongs to the program's owner, who may replace it.
    """
    # Not read from its file: on another machine kvtop's modules come over the connection.
    code = inspect.getsource(announce)
    with ExitStack() as stack:
        try:
            directory = _open_tmp(pid)
            stack.callback(os.close, directory)
            fd, name = tempfile.mkstemp(".py", "kvtop-", f"/proc/self/fd/{directory}")
            stack.callback(os.close, fd)
            stack.callback(Path(name).unlink, missing_ok=True)
            path = _TMP / Path(name).name
            os.write(fd, f"{code}\n\nswitch({str(path)!r}, {on})\n".encode())
            os.fchown(fd, *_owner(pid))
            if not path.exists():
                # A service may have a /tmp of its own: Python looks for the file in ours first.
                path.touch(exist_ok=False)
                stack.callback(path.unlink, missing_ok=True)
        except OSError as error:
            raise InterpreterError(f"No file can be written to {_TMP}: {error.strerror}.") from None
        yield str(path), fd


def _open_tmp(pid: int) -> int:
    """Open the /tmp that a program sees. Raises InterpreterError if not everybody may write there.

    The program's owner may have mounted any directory there.
    """
    fd = os.open(f"/proc/{pid}/root{_TMP}", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    if os.fstat(fd).st_mode & _SHARED == _SHARED:
        return fd
    os.close(fd)
    raise InterpreterError(f"The program's {_TMP} is not open to all users, as it should be.")
