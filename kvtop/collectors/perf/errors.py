"""Explains why perf does not work, each time in one plain sentence with the remedy.

All words about perf that does not work are here, so that screen, batch and doctor say the same.
"""

from __future__ import annotations

import asyncio
import os
import platform
import re
import shutil
from contextlib import suppress
from dataclasses import dataclass
from errno import ENOSYS, EPERM
from pathlib import Path

from kvtop.linux import tracefs
from kvtop.linux.permissions import Permissions, perf_errno, read_paranoid, read_permissions
from kvtop.linux.subprocesses import output_of
from kvtop.util.sanitize import safe_text

OLDEST_PERF = (5, 12)  # the first that answers "ping" on its control pipe
CONTAINER_OPTIONS = "--cap-add PERFMON --cap-add SYS_PTRACE --security-opt seccomp=unconfined"
ON_HOST = "run kvtop on the host"
_CONTAINER = f"start the container with {CONTAINER_OPTIONS}, or {ON_HOST}"


@dataclass(frozen=True, slots=True)
class PerfSupport:
    """What perf can do here. ``problem`` is empty, or one sentence with the remedy."""

    version: str
    """As in "6.1.187"; empty if perf is missing."""
    problem: str = ""
    hardware: bool = False
    """Whether the processor's own counters (cycles, ...) can be read."""

    @property
    def works(self) -> bool:
        return not self.problem


def as_root(command: str) -> str:
    """Put sudo before a command, unless kvtop runs as root: small systems have no sudo."""
    return f"sudo {command}" if os.geteuid() else command


def permission_hint(paranoid: int | None = None) -> str:
    """How to get the rights to profile, such as "start kvtop with sudo"; ``paranoid`` is the value
    of kernel.perf_event_paranoid that is enough, if one is."""
    rights = read_permissions()
    if not rights.sudo_helps:
        return ON_HOST if rights.in_user_namespace else _CONTAINER
    setting = f"run sudo sysctl kernel.perf_event_paranoid={paranoid}, or "
    return f"{setting if paranoid is not None and rights.on_host else ''}start kvtop with sudo"


def ptrace_permission_hint() -> str:
    """How to read a program's memory, as ptrace(2) does."""
    setting = (
        ", or run sudo sysctl kernel.yama.ptrace_scope=0" if read_permissions().on_host else ""
    )
    return f"{permission_hint()}{setting}"


def perf_missing() -> str:
    release: dict[str, str] = {}
    with suppress(OSError):
        release = platform.freedesktop_os_release()
    for name in [release.get("ID", ""), *release.get("ID_LIKE", "").split()]:
        command = _install_commands().get(name)
        if command is not None:
            return f"perf is not installed: {as_root(command)}."
    return (
        "perf is not installed: install the package linux-perf (Debian), linux-tools-generic "
        "(Ubuntu) or perf (Fedora, Arch, openSUSE, Alpine)."
    )


def _install_commands() -> dict[str, str]:
    ubuntu = f"apt-get install linux-tools-generic linux-tools-{platform.release()}"
    return {
        "debian": "apt-get install linux-perf",
        "ubuntu": ubuntu,
        "fedora": "dnf install perf",
        "rhel": "dnf install perf",
        "arch": "pacman -S perf",
        "suse": "zypper install perf",
        "alpine": "apk add perf",
    }


def not_permitted() -> str:
    """Why the kernel refuses perf: kvtop tries to open an event itself to find out."""
    return explain_refusal(perf_errno(), read_paranoid(), read_permissions())


def explain_refusal(error: int, paranoid: int | None, rights: Permissions) -> str:
    """``error`` is the errno that kvtop gets when it measures itself. It is 0 if that works, and
    only the target or the event is forbidden."""
    if error in (EPERM, ENOSYS) and rights.seccomp:
        return f"A seccomp filter forbids perf, as usual in containers: {_CONTAINER}."
    if error == ENOSYS:
        return "This kernel has no perf events, or a sandbox hides them: run kvtop on the host."
    if not (rights.perfmon or rights.sudo_helps or rights.in_user_namespace):
        return f"Containers without CAP_PERFMON may not use perf: {_CONTAINER}."
    if error:
        return (
            f"The kernel lets only root use perf (kernel.perf_event_paranoid is {paranoid}): "
            f"{permission_hint(1)}."
        )
    if paranoid is not None and paranoid > 1 and not rights.perfmon:
        return (
            f"Not permitted (kernel.perf_event_paranoid is {paranoid}): profile a process of your "
            f"own, or {permission_hint(1)}."
        )
    return (
        "Not permitted: the process belongs to another user or runs with more rights; "
        f"{permission_hint()}."
    )


def perf_too_old(version: str = "") -> str:
    which = f"perf {version}" if version else "perf"
    oldest = ".".join(map(str, OLDEST_PERF))
    return (
        f"{which} is too old for kvtop, which needs {oldest} or newer: update it with the system."
    )


def kernel_profiling_denied() -> str:
    return (
        f"Only the kernel tells that, and it is closed to you (kernel.perf_event_paranoid is "
        f"{read_paranoid()}): {permission_hint(1)}."
    )


def system_wide_denied() -> str:
    return (
        f"the kernel lets only root profile the whole machine (kernel.perf_event_paranoid is "
        f"{read_paranoid()}): {permission_hint(0)}"
    )


def tracefs_access_command(directory: Path = tracefs.MOUNT_POINT) -> str:
    """The command that lets an ordinary user read and open tracepoints.

    The mode of a mount is its top directory's alone (kernel documentation, ftrace); files in it
    are their group's to read.
    """
    return (
        f"sudo mount -o remount,mode=750,gid=$(id -g) {directory} && "
        "sudo sysctl kernel.perf_event_paranoid=-1"
    )


def tracepoints_unreadable(mounted: bool) -> str:
    if mounted:
        command = tracefs_access_command()
        return f"Tracepoints can be read by root only: run {command}, or {permission_hint()}."
    if not read_permissions().on_host:
        return (
            "Containers do not see the kernel's tracepoints: start it with "
            "-v /sys/kernel/tracing:/sys/kernel/tracing, or run kvtop on the host."
        )
    if os.geteuid():
        # Root would get a private mount.
        return f"Tracepoints can be read by root only: {permission_hint()}."
    return (
        "Tracepoints need tracefs, which is not mounted: run "
        f"{as_root('mount -t tracefs tracefs /sys/kernel/tracing')}."
    )


THREAD_EXITED = "A thread ended while perf attached to it."


def explain(stderr: str, code: int | None = None) -> str:
    """perf's own error text as one plain sentence with its remedy.

    ``code`` is its exit status, negative for a signal: used if there is no text.
    """
    text = stderr.strip()
    if re.search(r"perf not found for kernel", text):
        return (
            "perf does not match the running kernel: "
            f"{as_root(f'apt-get install linux-tools-{platform.release()}')}."
        )
    if re.search(
        r"perf_event_paranoid|Permission denied|Operation not permitted"
        r"|(not|don't) have permission|No permission to|Access to performance monitoring",
        text,
    ):
        return not_permitted()
    if re.search(r"maps: No such process|^Problems finding threads of monitor", text):
        return "The process has exited."
    if "No such process" in text:
        return THREAD_EXITED
    if re.search(r"can't access trace events|No permissions to read", text):
        return tracepoints_unreadable(mounted=True)
    if "unknown tracepoint" in text and not tracefs.is_available():
        return tracepoints_unreadable(mounted=False)
    if match := re.search(r"event syntax error: '([^'\n]*)'", text):
        return (
            f"perf does not know the event {safe_text(match[1], 60)}: see perf list for those "
            "of this machine."
        )
    if re.search(r"not supported|ENOENT|No supported events", text):
        return "This machine does not have the event: see perf list for those that it has."
    if re.search(r"Too many open files|EMFILE", text):
        return "Too many threads for the limit on open files: raise it with ulimit -n 65536."
    if re.search(r"mlock|Cannot allocate memory|ENOMEM", text):
        return (
            "perf may not lock enough memory: run sudo sysctl kernel.perf_event_mlock_kb=4096, "
            f"or {permission_hint()}."
        )
    if re.search(r"unknown (option|field)|Usage: perf|[Ii]nvalid -F", text):
        return perf_too_old()
    if re.search(r"No space left", text):
        return "No space left on the disk: free some and start again."
    last = text.splitlines()[-1] if text else ""
    return f"perf failed: {safe_text(last, 120).rstrip('.')}." if last else _ended_silently(code)


def _ended_silently(code: int | None) -> str:
    if code is None or code == 0:
        return "perf ended without a word."
    if code < 0:
        return f"perf was ended from outside, by signal {-code}."
    # perf lists the threads, then attaches to each: one that has ended meanwhile ends perf too.
    return (
        f"perf ended without a word (exit status {code}), as perf record does where a thread ends "
        "while it attaches."
    )


async def count_once(events: str, within: float = 5.0) -> tuple[str, list[str]]:
    """Try to count events; return perf's error text and the events that this machine lacks."""
    command = ["perf", "stat", "-x", ";", "--log-fd", "1", "-e", events, "--", "true"]
    code, counts, error = await output_of(command, within)
    lacking = re.findall(r"^<not supported>;[^;]*;([^;\n]+)", counts, re.MULTILINE)
    return error + counts if code else "", lacking


async def probe() -> PerfSupport:
    if shutil.which("perf") is None:
        return PerfSupport("", perf_missing())
    try:
        (_, version_text, version_error), (refused, lacking) = await asyncio.gather(
            output_of(["perf", "--version"]), count_once("task-clock:u,cycles:u")
        )
    except (OSError, TimeoutError) as error:
        return PerfSupport("", f"perf does not run: {safe_text(str(error), 120)}.")
    match = re.search(r"((\d+)\.(\d+)[\w.-]*)", version_text)
    version = match[1] if match else ""
    if not version or refused:
        return PerfSupport(version, explain(version_error + refused))
    if match is not None and (int(match[2]), int(match[3])) < OLDEST_PERF:
        return PerfSupport(version, perf_too_old(version))
    return PerfSupport(version, hardware=not lacking)
