"""Finds the processes that have a name or run in a cgroup, a container or a systemd unit.

All of it is read from /proc: neither docker nor systemd has to be there.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from kvtop.collectors.perf.errors import permission_hint
from kvtop.collectors.targets.attach import AttachError, attachable
from kvtop.linux.procfs import all_pids, ancestors, arguments, proc_lines, read_stat
from kvtop.util.sanitize import safe_text
from kvtop.util.timed_regex import SIMPLIFY, search

MAX_TARGETS = 64
"""Processes that are attached to at once: perf holds a descriptor per thread and CPU."""
_PROFILERS = frozenset(("perf", "py-spy"))
_SHELLS = frozenset(("sh", "bash", "dash", "zsh", "ksh", "fish"))
_PROGRAMS_THAT_NAME_OTHERS = _PROFILERS | {
    *("watch", "tail", "less", "more", "grep", "pgrep", "pkill", "vi", "vim", "nano", "emacs"),
    *("man", "journalctl", "systemctl", "service", "strace", "gdb"),
    *("sudo", "su", "ssh", "tmux", "screen", "timeout"),
}
_CONTAINER_ID = re.compile(r"[0-9a-f]{12,64}")
_PODMAN = (
    Path("/var/lib/containers/storage/overlay-containers/containers.json"),
    Path("~/.local/share/containers/storage/overlay-containers/containers.json"),
)


@dataclass(frozen=True, slots=True)
class Selection:
    """What the user asked for on the command line: the processes that fit any of these."""

    pids: tuple[int, ...] = ()
    name: str = ""
    """Regex, searched in the names of processes; in command lines where no name matches."""
    cgroup: str = ""
    container: str = ""
    unit: str = ""

    @property
    def is_rule(self) -> bool:
        return bool(self.name or self.is_group)

    @property
    def is_group(self) -> bool:
        return bool(self.cgroup or self.container or self.unit)


@dataclass(frozen=True, slots=True)
class SelectedProcesses:
    """The processes of a selection, and a sentence on those that were left out ('' for none)."""

    pids: tuple[int, ...]
    remark: str = ""


def find(selection: Selection) -> SelectedProcesses:
    """The processes that are meant now; AttachError if there is none, or none permitted."""
    pids_in_order = dict.fromkeys(selection.pids)
    remarks: list[str] = []
    for rule, matches in _matches(selection):
        permitted = [pid for pid in matches if attachable(pid)]
        if not permitted:
            raise AttachError(
                f"the {len(matches):,} processes of {rule} belong to other users: "
                + permission_hint()
                if len(matches) > 1
                else f"process {matches[0]} of {rule} belongs to another user: {permission_hint()}"
            )
        if len(permitted) < len(matches):
            left_out = len(matches) - len(permitted)
            remarks.append(f"{left_out:,} processes of {rule} belong to other users.")
        pids_in_order |= dict.fromkeys(permitted)
    pids = tuple(pids_in_order)
    if len(pids) > MAX_TARGETS and len(pids) > len(selection.pids):
        room = max(MAX_TARGETS, len(selection.pids))
        remarks.append(f"{len(pids):,} processes match, of which {room} are profiled.")
        pids = pids[:room]
    return SelectedProcesses(pids, " ".join(remarks))


def _matches(selection: Selection) -> Iterator[tuple[str, list[int]]]:
    """Yield each rule as text with its processes; AttachError if there are none."""
    if selection.name:
        yield f"/{safe_text(selection.name, 60)}/", _by_name(selection.name)
    if selection.cgroup:
        yield f"cgroup {safe_text(selection.cgroup, 80)}", _by_cgroup(selection.cgroup)
    if selection.container:
        yield f"container {safe_text(selection.container, 80)}", _by_container(selection.container)
    if selection.unit:
        yield f"unit {safe_text(selection.unit, 80)}", _by_unit(selection.unit)


def _by_name(pattern: str) -> list[int]:
    regex = re.compile(pattern)
    commands = {pid: command for pid in all_pids() if (command := arguments(pid))}
    kvtops = {os.getpid(), *(pid for pid, command in commands.items() if _is_kvtop(command))}
    # What started kvtop has the pattern in its own command line.
    left_out = kvtops.union(ancestors(os.getpid()))
    named, mentioned = [], []
    for pid, command in commands.items():
        stat = read_stat(pid)
        if stat is None or pid in left_out:
            continue
        if stat.parent in kvtops and stat.comm in _PROFILERS:
            continue
        try:
            if search(regex, _whole_name(stat.comm, command)):
                named.append(pid)
            elif (match := search(regex, " ".join(command))) is not None and (
                match.start() < len(command[0]) or not _names_others(command)
            ):
                mentioned.append(pid)
        except TimeoutError:
            text = f"{safe_text(pattern, 60)!r} takes too long: {SIMPLIFY}"
            raise AttachError(text) from None
    # An editor with redis.conf open is not meant while there is a redis.
    pids = named or mentioned
    if not pids:
        raise AttachError(
            f"no process has a name or command line that matches {safe_text(pattern, 60)!r}; "
            "see ps -ef for those that run"
        )
    return pids


def _is_kvtop(command: Sequence[str]) -> bool:
    """Whether it is any kvtop, started as `kvtop`, `python .../kvtop` or `python -m kvtop`."""
    script = next((word for word in command[1:] if not word.startswith("-")), "")
    program = Path(command[0]).name
    is_run = Path(script).name == "kvtop" or ("-m", "kvtop") in pairwise(command)
    return program == "kvtop" or (program.startswith("python") and is_run)


def _names_others(command: Sequence[str]) -> bool:
    """Whether its arguments are about other programs, as those of `tail` and `sh -c`."""
    program = Path(command[0]).name
    runs_text = any(re.fullmatch("-[a-z]*c", word) for word in command[1:3])
    return program in _PROGRAMS_THAT_NAME_OTHERS or (program in _SHELLS and runs_text)


def _whole_name(comm: str, command: Sequence[str]) -> str:
    """The kernel keeps 15 bytes of a name; the program's own has the rest where it begins so.

    A shell that runs a script is named by the kernel as the script: the shell's name is meant.
    """
    program = Path(command[0]).name
    is_whole = program in _SHELLS or (len(comm) >= 15 and program.startswith(comm))
    return program if is_whole else comm


def cgroups_of(pid: int) -> list[str]:
    """Paths of a process in every hierarchy (cgroups(7)), without those at the root."""
    lines = map(os.fsdecode, proc_lines(f"{pid}/cgroup"))
    paths = (line.split(":", 2)[2] for line in lines if line.count(":") >= 2)
    return [path for path in paths if path != "/"]


def _members(is_wanted: Callable[[str], bool]) -> dict[str, list[int]]:
    """The processes of all cgroups whose path is wanted."""
    pids_by_cgroup: dict[str, list[int]] = {}
    for pid in all_pids():
        for path in dict.fromkeys(cgroups_of(pid)):
            if is_wanted(path):
                pids_by_cgroup.setdefault(path, []).append(pid)
    return pids_by_cgroup


def _by_cgroup(text: str) -> list[int]:
    mounts = _cgroup_mounts()
    path = os.path.normpath(text)
    mount = next((m for m in mounts if path == m or path.startswith(f"{m}/")), None)
    inner = "/" + (path[len(mount) :] if mount is not None else path).strip("/")
    if inner == "/":
        raise AttachError("the root cgroup holds every process: -a profiles the whole machine")
    if not any(Path(m + inner).is_dir() for m in ([mount] if mount is not None else mounts)):
        raise AttachError(f"there is no cgroup {safe_text(text, 120)}; see systemd-cgls")
    pids = _flat(_members(lambda p: p == inner or p.startswith(f"{inner}/")))
    if not pids:
        raise AttachError(f"no process runs in the cgroup {safe_text(text, 120)}")
    return pids


def _cgroup_mounts() -> list[str]:
    halves = (line.partition(" - ") for line in map(os.fsdecode, proc_lines("self/mountinfo")))
    mounts = [first.split()[4] for first, _, kind in halves if kind.startswith("cgroup")]
    return sorted(mounts, key=len, reverse=True)


def _by_unit(text: str) -> list[int]:
    unit = text if text.endswith((".service", ".scope", ".slice")) else f"{text}.service"
    pids = _flat(_members(lambda path: unit in path.split("/")))
    if not pids:
        raise AttachError(
            f"no process runs in the systemd unit {safe_text(unit, 80)}; "
            f"see systemctl status {safe_text(unit, 80)}"
        )
    return pids


def _by_container(text: str) -> list[int]:
    groups: dict[str, list[int]] = {}
    if re.fullmatch("[0-9a-f]{4,64}", text):
        groups = _members(lambda path: any(i.startswith(text) for i in _CONTAINER_ID.findall(path)))
    for wanted in () if groups else _ids_of_name(text):
        groups |= _members(lambda path, wanted=wanted: wanted in path)  # type: ignore[misc]
    if not groups:
        named = re.compile(rf"(lxc\.payload\.|machine-|lxc/)?{re.escape(text)}(\.scope|\.service)?")
        groups = _members(lambda path: any(named.fullmatch(part) for part in _parts(path)))
    if not groups:
        raise AttachError(f"no process runs in a container {safe_text(text, 80)}")
    ids = {i for path in groups for i in _CONTAINER_ID.findall(path) if i.startswith(text)}
    if len(ids) > 1:
        raise AttachError(
            f"{len(ids)} containers have an ID that begins with {text}: give more of it"
        )
    return _flat(groups)


def _parts(path: str) -> list[str]:
    """The names in a path, and each two that follow each other, as in ``lxc/web``."""
    parts = path.strip("/").split("/")
    return [*parts, *(f"{a}/{b}" for a, b in pairwise(parts))]


def _ids_of_name(name: str) -> list[str]:
    """IDs of the containers that docker or podman keep under a name, as far as one may look."""
    ids: list[str] = []
    with suppress(OSError, ValueError):
        ids += [
            file.parent.name
            for file in Path("/var/lib/docker/containers").glob("*/config.v2.json")
            if json.loads(file.read_text()).get("Name") == f"/{name}"
        ]
    for listed in _PODMAN:
        with suppress(OSError, ValueError, RuntimeError):
            entries = json.loads(listed.expanduser().read_text())
            ids += [str(entry["id"]) for entry in entries if name in entry.get("names", ())]
    return ids


def _flat(groups: dict[str, list[int]]) -> list[int]:
    return sorted({pid for pids in groups.values() for pid in pids})
