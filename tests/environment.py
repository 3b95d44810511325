"""What this machine has and allows, which decides the tests that are skipped.

kvtop has checks of its own for most of this. They are deliberately not used here: if one of them
broke, it would skip the very tests that should catch it.
"""

from __future__ import annotations

import ctypes.util
import os
import platform
import re
import sys
import sysconfig
from enum import IntEnum
from pathlib import Path

import pytest


class Capability(IntEnum):
    """Bit numbers from <linux/capability.h>."""

    IPC_LOCK = 14
    SYS_ADMIN = 21
    SYS_NICE = 23
    PERFMON = 38
    BPF = 39


def has_capability(capability: Capability) -> bool:
    """Return whether the tests have a capability in the initial user namespace."""
    if Path("/proc/self/uid_map").read_text().split() != ["0", "0", "4294967295"]:
        return False
    [mask] = re.findall(r"CapEff:\s*(\w+)", Path("/proc/self/status").read_text())
    return bool(int(mask, 16) >> capability & 1)


def needs_capability(capability: Capability) -> pytest.MarkDecorator:
    return pytest.mark.skipif(not has_capability(capability), reason=f"needs CAP_{capability.name}")


KERNEL_VERSION = tuple(int(number) for number in re.findall(r"\d+", platform.release())[:2])
PERF_EVENT_PARANOID = int(Path("/proc/sys/kernel/perf_event_paranoid").read_text())

_PROC_PID_INIT_INO = 0xEFFFFFFC  # <linux/proc_ns.h>
IN_PID_NAMESPACE = Path("/proc/self/ns/pid").stat().st_ino != _PROC_PID_INIT_INO

_IS_ADMIN = has_capability(Capability.SYS_ADMIN)
_MAY_MONITOR = _IS_ADMIN or has_capability(Capability.PERFMON)
MAY_SAMPLE_KERNEL = _MAY_MONITOR or PERF_EVENT_PARANOID <= 1
MAY_SAMPLE_ALL_CPUS = _MAY_MONITOR or PERF_EVENT_PARANOID <= 0
MAY_LOAD_BPF = _IS_ADMIN or (_MAY_MONITOR and has_capability(Capability.BPF))

KERNEL_SUPPORTS_BPF = (
    platform.machine() in ("x86_64", "aarch64")
    and KERNEL_VERSION >= (5, 15)
    and Path("/sys/kernel/btf/vmlinux").exists()
)
HAS_BPF = KERNEL_SUPPORTS_BPF and MAY_LOAD_BPF and ctypes.util.find_library("bpf") is not None

_MAY_MOUNT_TRACEFS = _IS_ADMIN and "tracefs" in Path("/proc/filesystems").read_text()
HAS_TRACEFS = _MAY_MOUNT_TRACEFS or os.access("/sys/kernel/tracing/events", os.R_OK)

_HAS_PERF_TRAMPOLINE = bool(sysconfig.get_config_var("PY_HAVE_PERF_TRAMPOLINE"))
HAS_PERF_JIT = sys.version_info >= (3, 13) and _HAS_PERF_TRAMPOLINE

needs_bpf = pytest.mark.skipif(not HAS_BPF, reason="needs root, libbpf, and Linux 5.15 with BTF")
needs_kernel_samples = pytest.mark.skipif(
    not MAY_SAMPLE_KERNEL, reason="needs permission to sample the kernel"
)
needs_all_cpus = pytest.mark.skipif(
    not MAY_SAMPLE_ALL_CPUS, reason="needs permission to sample all CPUs"
)
needs_perf_jit = pytest.mark.skipif(not HAS_PERF_JIT, reason="needs Python 3.13 with -X perf_jit")
