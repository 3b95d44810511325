"""Finds out what the kernel lets this process do with perf, and how large its buffers may be.

With 40 KiB of stack per sample, a ring buffer of the default size holds only 12 samples. The kernel
(perf_mmap() in kernel/events/core.c) lets each user lock perf_event_mlock_kb per CPU, shared by all
of that user's perf processes, and lets each process lock RLIMIT_MEMLOCK on top. There is no limit
with CAP_IPC_LOCK, or when perf_event_paranoid is -1.
"""

from __future__ import annotations

import ctypes
import os
import platform
import re
import resource
import struct
from pathlib import Path
from typing import NamedTuple

from kvtop.linux.procfs import live_task, proc_text

PREFERRED_BUFFER_BYTES = 4 << 20
_DEFAULT_BUFFER_BYTES = 512 << 10
_PROFILING_CAPABILITIES = frozenset({"PERFMON", "SYS_ADMIN"})
_CAPABILITIES = {
    "BPF": 39,
    "PERFMON": 38,
    "SYS_ADMIN": 21,
    "SYS_PTRACE": 19,
    "IPC_LOCK": 14,
    "SYS_NICE": 23,
}
_PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}.get(platform.machine())
_PERF_FLAG_FD_CLOEXEC = 1 << 3
_ATTR_BYTES = 112
_DISABLED, _EXCLUDE_KERNEL, _EXCLUDE_HV = 1 << 0, 1 << 5, 1 << 6
_TASK_CLOCK = 1, 1  # PERF_TYPE_SOFTWARE, PERF_COUNT_SW_TASK_CLOCK
_CYCLES = 0, 0  # PERF_TYPE_HARDWARE, PERF_COUNT_HW_CPU_CYCLES
_INITIAL_UID_MAP = ["0", "0", "4294967295"]


def buffer_options() -> list[str]:
    """Return the ``perf record`` options for larger ring buffers, if this user may have them."""
    size = buffer_size()
    return ["-m", f"{size >> 10}K"] if size > _DEFAULT_BUFFER_BYTES else []


def call_graph_options(mode: str) -> list[str]:
    """Return the ``perf record`` options for stacks, without kernel frames if those are forbidden.

    Older kernels omit forbidden frames silently, but Linux 7.3 refuses an event that asks for them.
    """
    return ["--call-graph", mode, *([] if may_sample_kernel() else ["--user-callchains"])]


def buffer_size() -> int:
    """Return the size of the ring buffer per CPU that perf can get, in bytes."""
    if has_unlimited_mlock():
        return PREFERRED_BUFFER_BYTES
    soft, _ = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    page_size = resource.getpagesize()
    max_kb = proc_text("sys/kernel/perf_event_mlock_kb")
    allowed = int(max_kb) << 10 if max_kb else _DEFAULT_BUFFER_BYTES + page_size
    per_user = min(_DEFAULT_BUFFER_BYTES, largest_buffer(allowed, 1, page_size))
    return max(per_user, largest_buffer(soft, os.cpu_count() or 1, page_size))


def largest_buffer(limit: int, cpus: int, page_size: int) -> int:
    """Return the largest power-of-two size at which all CPUs' buffers fit in ``limit`` bytes.

    The size is at most `PREFERRED_BUFFER_BYTES`. Each buffer also needs one header page. The
    per-user allowance (perf_event_mlock_kb) is not added, because the user's other perf processes
    may need it.
    """
    available = limit // cpus - page_size
    if available <= 0:
        return 0
    return min(PREFERRED_BUFFER_BYTES, 1 << (available.bit_length() - 1))


def has_unlimited_mlock() -> bool:
    """Return whether perf may lock ring buffers of any size."""
    if read_paranoid() == -1:
        return True
    return "IPC_LOCK" in read_permissions().capabilities


def read_paranoid() -> int | None:
    """Return kernel.perf_event_paranoid, or None if the kernel has no perf events."""
    text = proc_text("sys/kernel/perf_event_paranoid")
    return int(text) if text else None


def has_cycle_counter() -> bool | None:
    """Return whether cycles can be counted, or None if this process cannot open any event."""
    if _PERF_EVENT_OPEN is None or perf_errno():
        return None
    return not perf_errno(_CYCLES)


def perf_errno(event: tuple[int, int] = _TASK_CLOCK) -> int:
    """Try perf_event_open(2) on this process, and return its errno, or 0 if it works.

    The event counts only in user space, which needs the fewest privileges.
    """
    if _PERF_EVENT_OPEN is None:
        return 0
    kind, config = event
    flags = _DISABLED | _EXCLUDE_KERNEL | _EXCLUDE_HV
    attr = struct.pack("=IIQ24xQ", kind, _ATTR_BYTES, config, flags).ljust(_ATTR_BYTES, b"\0")
    libc = ctypes.CDLL(None, use_errno=True)
    this_process, any_cpu, no_group = 0, -1, -1
    descriptor = libc.syscall(
        _PERF_EVENT_OPEN, attr, this_process, any_cpu, no_group, _PERF_FLAG_FD_CLOEXEC
    )
    if descriptor < 0:
        return ctypes.get_errno()
    os.close(descriptor)
    return 0


class Permissions(NamedTuple):
    """What this process may do, from /proc/self/status."""

    capabilities: frozenset[str]
    """The effective capabilities that matter to kvtop, without the CAP_ prefix."""
    seccomp: int
    """The seccomp mode: 0 for none, 1 for strict, 2 for filter."""
    uid: int
    root_capabilities: frozenset[str] = frozenset(_CAPABILITIES)
    """The capabilities that sudo could grant. Most containers have fewer than the host."""
    in_user_namespace: bool = False
    """Whether this process is in a user namespace, as in a rootless container. No container option
    can then grant access to perf.
    """

    @property
    def perfmon(self) -> bool:
        """Whether CAP_PERFMON or CAP_SYS_ADMIN exempts this process from perf_event_paranoid.

        See perf-security in the kernel documentation.
        """
        return bool(self.capabilities & _PROFILING_CAPABILITIES)

    @property
    def sudo_helps(self) -> bool:
        """Whether root would be exempt from perf_event_paranoid."""
        return bool(self.root_capabilities & _PROFILING_CAPABILITIES)

    @property
    def container_lacks_ptrace(self) -> bool:
        """Whether kvtop is root and may use perf, but its container denies CAP_SYS_PTRACE."""
        return self.uid == 0 and self.perfmon and "SYS_PTRACE" not in self.root_capabilities

    @property
    def on_host(self) -> bool:
        """Whether root has CAP_SYS_ADMIN, as it does on a host but not in most containers."""
        return "SYS_ADMIN" in self.root_capabilities


def may_sample_kernel() -> bool:
    """Return whether this user may see what a process does in the kernel (perf_event_open(2))."""
    return read_permissions().perfmon or (read_paranoid() or 0) <= 1


def may_sample_machine() -> bool:
    """Return whether this user may profile all processes at once (perf_event_open(2))."""
    return read_permissions().perfmon or (read_paranoid() or 0) <= 0


def may_load_bpf(capabilities: frozenset[str] | None = None) -> bool:
    """Return whether ``capabilities``, by default kvtop's own, allow BPF tracing (bpf(2))."""
    if capabilities is None:
        capabilities = read_permissions().capabilities
    return "SYS_ADMIN" in capabilities or capabilities >= {"BPF", "PERFMON"}


def may_profile(pid: int) -> bool:
    """Return whether perf_event_open(2) lets us profile a process.

    That takes CAP_PERFMON or PTRACE_MODE_READ access. The latter is tested by reading
    /proc/PID/maps, which needs it too.
    """
    try:
        with Path(f"/proc/{live_task(pid)}/maps").open("rb") as file:
            file.read(1)
        return True
    except PermissionError:
        return read_permissions().perfmon
    except OSError:
        # The process has just exited, which the caller will notice next.
        return True


def read_permissions() -> Permissions:
    """Read this process's capabilities, seccomp mode and user namespace from /proc."""
    status = proc_text("self/status")
    fields = dict(re.findall(r"^(\w+):\s*(\w+)$", status, re.MULTILINE))
    effective, root_capabilities = (
        _capability_names(fields.get(name, "0")) for name in ("CapEff", "CapBnd")
    )
    in_user_namespace = proc_text("self/uid_map").split() != _INITIAL_UID_MAP
    if in_user_namespace:
        # perf_event_open(2) checks capabilities in the initial user namespace.
        effective, root_capabilities = effective & {"SYS_PTRACE"}, frozenset()
    if fields.get("NoNewPrivs") == "1":
        root_capabilities = effective
    return Permissions(
        effective,
        seccomp=int(fields.get("Seccomp", "0")),
        uid=os.geteuid(),
        root_capabilities=root_capabilities,
        in_user_namespace=in_user_namespace,
    )


def _capability_names(mask: str) -> frozenset[str]:
    return frozenset(name for name, bit in _CAPABILITIES.items() if int(mask, 16) >> bit & 1)
