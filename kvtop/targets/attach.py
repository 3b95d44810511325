"""Checks whether a process can be profiled (``--attach``), and describes it as a `Target`."""

from __future__ import annotations

import os
import pwd
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from io import FileIO
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from kvtop.linux import gateway
from kvtop.linux.permission_hints import other_processes_hint, permission_hint
from kvtop.linux.permissions import may_profile
from kvtop.linux.procfs import (
    arguments,
    descendants,
    environment,
    live_task,
    proc_link,
    proc_text,
    read_stat,
)
from kvtop.model.events import Role, Target
from kvtop.symbols.perf_map import has_perf_map
from kvtop.targets.public_arguments import public_command
from kvtop.util import redact
from kvtop.util.process_names import safe_name
from kvtop.util.resources import raise_if_shortage
from kvtop.util.sanitize import safe_text

_PYTHON = re.compile(r"(?:^|/)(?:python|pypy)[\d.]*[a-z]*$")
_LIBPYTHON = re.compile(r"/(?:libpython[\d.]+[a-z]*\.so[\d.]*|python[\d.]*[a-z]*)$", re.MULTILINE)
_MAX_USER_NAME_LENGTH = 60


class AttachError(Exception):
    """A process cannot be profiled. The message includes the fix, and kvtop exits with 2."""


class PythonSupport(Struct, frozen=True):
    """Whether a process is Python, and how it exposes its functions to perf."""

    is_python: bool
    perf_map: bool
    """Whether the process writes a perf map, as with -X perf (Python 3.12+). The map lets perf name
    Python functions, but perf needs frame pointers to unwind through them.
    """


def resolve(pids: Sequence[int]) -> tuple[Target, ...]:
    """Return the targets for these PIDs. Raises AttachError if one cannot be profiled."""
    return tuple(target_of(pid) for pid in dict.fromkeys(pids))


def children(pids: Sequence[int]) -> Iterator[Target]:
    """Yield a target for each running descendant that can be profiled."""
    for pid in descendants(*pids):
        with suppress(AttachError):  # It has exited, or belongs to another user.
            yield target_of(pid)


def member_target(pid: int, name: str) -> Target | None:
    """Describe a member of a cluster as a target, or return None if it cannot be profiled."""
    try:
        return replace(target_of(pid), label=name, role=Role.UNKNOWN)
    except AttachError:
        return None


def attachable(pid: int) -> bool:
    """Return whether a process can be profiled."""
    try:
        target_of(pid)
    except AttachError:
        return False
    return True


def python_support(pid: int) -> PythonSupport:
    """Inspect a process's mappings and command line for Python and its perf support."""
    maps = proc_text(f"{live_task(pid)}/maps")
    command = arguments(pid)
    is_python = _LIBPYTHON.search(maps) is not None
    is_python = is_python or bool(command and _PYTHON.search(command[0]))
    return PythonSupport(is_python, is_python and has_perf_map(pid))


def target_of(pid: int) -> Target:
    """Describe a process as a target. Raises AttachError if it cannot be profiled."""
    try:
        status = Path(f"/proc/{pid}/status").read_text(errors="replace")
        owner = Path(f"/proc/{pid}").stat().st_uid
    except OSError as error:
        raise_if_shortage(error)
        raise AttachError(f"there is no process {pid}{other_processes_hint()}; see ps -e") from None
    fields = dict(re.findall(r"^(\w+):\s*([^\n]*)$", status, re.MULTILINE))
    stat, comm = read_stat(pid), comm_of(pid)
    leader = int(fields.get("Tgid", pid))
    if leader != pid:
        raise AttachError(f"{pid} is a thread of process {leader}: attach to {leader}")
    if stat is None or stat.ended:
        raise AttachError(f"process {pid} ({comm}) has exited")
    if stat.is_kernel_thread:
        raise AttachError(f"{pid} ({comm}) is a kernel thread, which cannot be attached to")
    if not may_profile(pid):
        if str(os.getuid()) in fields.get("Uid", "").split()[:1]:
            why = "has changed its user, or does not allow tracing"
            raise AttachError(f"your process {pid} ({comm}) {why}: {permission_hint()}")
        raise AttachError(
            f"process {pid} ({comm}) belongs to user {user_name(owner)}: "
            f"{permission_hint()}, or attach to a process of your own"
        )
    support = python_support(pid)
    redact.learn(redact.secrets_of_environment(environment(pid)))
    command = public_command(arguments(pid), 200)
    executable, started_as = _executable_and_alias(pid)
    return Target(
        f"{comm}({pid})",
        pid,
        Role.OTHER,
        command,
        python_frames=support.perf_map,
        executable=executable,
        started_as=started_as,
    )


def _executable_and_alias(pid: int) -> tuple[str, str]:
    """Return the executable's name and argv[0]'s name, if the latter is an alias of the executable.

    An alias is a link in the executable's own directory. Both names are "" if there is no such
    link, or if `program_names` ignores it.
    """
    program = Path(proc_link(f"{live_task(pid)}/exe"))
    started_as = Path("".join(arguments(pid)[:1]).partition(" ")[0]).name
    names = program_names(program.name, started_as)
    if not any(names):
        return names
    with (
        suppress(OSError),
        FileIO(gateway.open_file(pid, str(program.parent / started_as), max_bytes=0)) as alias,
        FileIO(gateway.open_proc_link(pid, "exe", max_bytes=0)) as executable,
    ):
        if os.path.sameopenfile(alias.fileno(), executable.fileno()):
            return names
    return "", ""


def program_names(executable: str, started_as: str) -> tuple[str, str]:
    """Return the sanitized names of a process's executable and of the alias that started it.

    Both are "" if ``started_as`` is a prefix of the executable's name, like python3 for python3.13.
    """
    if executable.startswith(started_as):
        return "", ""
    return safe_text(executable), safe_text(started_as)


def comm_of(pid: int) -> str:
    """Return a process's sanitized command name, or "" if it has exited."""
    return safe_name(proc_text(f"{pid}/comm")[:-1])


@lru_cache(maxsize=256)
def user_name(uid: int) -> str:
    """Return the name of a user, or else the ID."""
    try:
        return safe_text(pwd.getpwuid(uid).pw_name, _MAX_USER_NAME_LENGTH)
    except KeyError:
        return str(uid)
