"""What the kernel lets this process do with perf, and how large perf's ring buffers may be.

With 40 KiB of stack per sample, a buffer of the default size holds 12 samples. The kernel
(perf_mmap() in kernel/events/core.c) lets every user lock perf_event_mlock_kb per CPU, shared by
all his perfs, and each process RLIMIT_MEMLOCK beyond that; with CAP_IPC_LOCK or perf_event_paranoid
at -1 there is no limit.
"""

from __future__ import annotations

import ctypes
import os
import platform
import re
import resource
import struct
from dataclasses import dataclass
from pathlib import Path

from kvtop.linux.procfs import proc_text

PREFERRED_BUFFER_BYTES = 4 << 20
_DEFAULT_BUFFER = 512 << 10
_RIGHTS_TO_PROFILE = frozenset({"PERFMON", "SYS_ADMIN"})
_CAPABILITIES = {"PERFMON": 38, "SYS_ADMIN": 21, "SYS_PTRACE": 19, "IPC_LOCK": 14, "SYS_NICE": 23}
_PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}.get(platform.machine())
_OWN_CLOCK = struct.pack("=IIQQQQQ", 1, 112, 1, 0, 0, 0, 1 | 1 << 5 | 1 << 6).ljust(112, b"\0")
"""struct perf_event_attr of task-clock:u; its last bits: disabled, no kernel, no hypervisor."""


def buffer_options() -> list[str]:
    """The ``perf record`` option for larger buffers; none if the default has to do."""
    size = buffer_size()
    return ["-m", f"{size >> 10}K"] if size > _DEFAULT_BUFFER else []


def call_graph_options(mode: str) -> list[str]:
    """The ``perf record`` options for stacks, without the kernel's part for who may not see it.

    Older kernels leave that out by themselves; Linux 7.3 refuses the whole event.
    """
    return ["--call-graph", mode, *([] if may_sample_kernel() else ["--user-callchains"])]


def buffer_size() -> int:
    """Bytes per CPU that perf gets from this user."""
    if has_unlimited_mlock():
        return PREFERRED_BUFFER_BYTES
    soft, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    page = resource.getpagesize()
    max_kb = proc_text("sys/kernel/perf_event_mlock_kb")
    allowed = int(max_kb) << 10 if max_kb else _DEFAULT_BUFFER + page
    usual = min(_DEFAULT_BUFFER, largest_buffer(allowed, 1, page))
    return max(usual, largest_buffer(soft, os.cpu_count() or 1, page))


def largest_buffer(limit: int, cpus: int, page: int) -> int:
    """Return the largest power of two at which the buffers of all CPUs fit within ``limit``.

    What the user may lock besides is left to his other perfs. Each buffer has a page of its own.
    """
    if limit == resource.RLIM_INFINITY:
        return PREFERRED_BUFFER_BYTES
    room = limit // cpus - page
    return min(PREFERRED_BUFFER_BYTES, 1 << room.bit_length() - 1) if room > 0 else 0


def has_unlimited_mlock() -> bool:
    if read_paranoid() == -1:
        return True
    return "IPC_LOCK" in read_permissions().capabilities


def read_paranoid() -> int | None:
    text = proc_text("sys/kernel/perf_event_paranoid")
    return int(text) if text else None


def perf_errno() -> int:
    """The error number of perf_event_open(2) for a clock of this very process; 0 if it works."""
    if _PERF_EVENT_OPEN is None:
        return 0
    libc = ctypes.CDLL(None, use_errno=True)
    descriptor = libc.syscall(_PERF_EVENT_OPEN, _OWN_CLOCK, 0, -1, -1, 8)
    if descriptor < 0:
        return ctypes.get_errno()
    os.close(descriptor)
    return 0


@dataclass(frozen=True, slots=True)
class Permissions:
    """What this process may do, from /proc/self/status."""

    capabilities: frozenset[str]
    """Of those that matter to perf, without their CAP_."""
    seccomp: int
    """0 none, 1 strict, 2 filter."""
    uid: int
    root_capabilities: frozenset[str] = frozenset(_CAPABILITIES)
    """The capabilities that sudo could give: in most containers fewer than on the host."""
    in_user_namespace: bool = False
    """As in rootless containers: no option of theirs gives rights to perf."""

    @property
    def perfmon(self) -> bool:
        """Whether perf_event_paranoid does not apply (perf-security, kernel documentation)."""
        return bool(self.capabilities & _RIGHTS_TO_PROFILE)

    @property
    def sudo_helps(self) -> bool:
        return bool(self.root_capabilities & _RIGHTS_TO_PROFILE)

    @property
    def on_host(self) -> bool:
        """Whether root may mount and set what kernel.* has; containers find it read-only."""
        return "SYS_ADMIN" in self.root_capabilities


def may_sample_kernel() -> bool:
    """Return whether this user may see what a process does in the kernel (perf_event_open(2))."""
    return read_permissions().perfmon or (read_paranoid() or 0) <= 1


def may_sample_machine() -> bool:
    """Whether this user may see all processes at once (perf_event_open(2))."""
    return read_permissions().perfmon or (read_paranoid() or 0) <= 0


def may_profile(pid: int) -> bool:
    """Whether perf_event_open(2) lets us profile the process: it asks for PTRACE_MODE_READ, as
    /proc/PID/maps does, or PERFMON."""
    try:
        with Path(f"/proc/{pid}/maps").open("rb") as file:
            file.read(1)
        return True
    except PermissionError:
        return read_permissions().perfmon
    except OSError:
        # It exited just now; the next look at it says so.
        return True


def read_permissions() -> Permissions:
    status = proc_text("self/status")
    fields = dict(re.findall(r"^(\w+):\s*(\w+)$", status, re.MULTILINE))
    held, root_capabilities = (_names(fields.get(name, "0")) for name in ("CapEff", "CapBnd"))
    users = proc_text("self/uid_map").split()
    in_user_namespace = users != ["0", "0", "4294967295"]
    if in_user_namespace:
        # To perf, capabilities in a user namespace of one's own are none.
        held, root_capabilities = held & {"SYS_PTRACE"}, frozenset()
    if fields.get("NoNewPrivs") == "1":
        root_capabilities = held
    return Permissions(
        held,
        seccomp=int(fields.get("Seccomp", "0")),
        uid=os.geteuid(),
        root_capabilities=root_capabilities,
        in_user_namespace=in_user_namespace,
    )


def _names(mask: str) -> frozenset[str]:
    return frozenset(name for name, bit in _CAPABILITIES.items() if int(mask, 16) >> bit & 1)
