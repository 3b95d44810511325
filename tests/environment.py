"""Detects what works on this machine, to decide which live tests are skipped.

Each feature is tried once, when a test first asks for it. It is not enough to check for root,
because root in a container may be unable to mount or to use perf. Nor is it enough to find a
program on the PATH: Ubuntu's ``perf`` is a script that fails without the running kernel's package.

kvtop's own checks are deliberately not used here. If one of them broke, it would skip the very
tests that should catch it.
"""

from __future__ import annotations

import ctypes.util
import os
import platform
import re
import struct
import subprocess
import sys
import sysconfig
from collections.abc import Callable
from functools import cache, cached_property
from pathlib import Path

import pytest

NOBODY = 65534
_KERNEL_VERSION = tuple(int(number) for number in re.findall(r"\d+", platform.release())[:2])
IN_NEW_PID_NAMESPACE = "unshare", "--pid", "--fork", "--kill-child", "--mount-proc"
"""A command prefix that makes a command the first process of a new PID namespace."""


class Feature:
    """Something that a machine may lack or forbid. Its skip reason is "needs ``name``"."""

    def __init__(self, name: str, trial: Callable[[], bool]) -> None:
        self.skip_reason = f"needs {name}"
        self._trial = trial

    @cached_property
    def works(self) -> bool:
        return self._trial()

    def require(self) -> None:
        """Skip the running test unless the feature works. For fixtures and helpers."""
        if not self.works:
            pytest.skip(self.skip_reason)


class _IsMissing:
    """A condition for ``skipif`` that tries its feature only if the test is about to run."""

    def __init__(self, feature: Feature) -> None:
        self._feature = feature

    def __bool__(self) -> bool:
        return not self._feature.works


def needs(feature: Feature) -> pytest.MarkDecorator:
    """Return a mark that skips a test unless the feature works."""
    return pytest.mark.skipif(_IsMissing(feature), reason=feature.skip_reason)


# A trial's result is kept, so it must not see the PATH or the preloaded library of one test.
_ENVIRONMENT = dict(os.environ)


def succeeds(*command: str, user: int | None = None) -> bool:
    """Return whether a command can be started, and exits with 0."""
    try:
        result = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, env=_ENVIRONMENT, user=user
        )
    except OSError:
        return False
    return result.returncode == 0


_VERSION_ARGUMENTS = {
    "go": "version",
    "nginx": "-v",
    "openssl": "version",
    "tc": "-V",
    "tmux": "-V",
}
"""The argument that prints the version, for programs that do not accept ``--version``."""


@cache
def tool(name: str) -> Feature:
    """Return a `Feature` that works if the named program can be run."""
    argument = _VERSION_ARGUMENTS.get(Path(name).name, "--version")
    return Feature(name, lambda: succeeds(name, argument))


def needs_tool(name: str) -> pytest.MarkDecorator:
    """Return a mark that skips a test unless a program runs."""
    return needs(tool(name))


def _python_runs(code: str) -> bool:
    return succeeds(sys.executable, "-Ic", code)


def _perf_records(*options: str, user: int | None = None) -> bool:
    return succeeds("perf", "record", "--no-bpf-event", "-o", "-", *options, "true", user=user)


def _loads_bpf_program() -> bool:
    """Load the shortest program for a raw tracepoint. The layouts are those of <linux/bpf.h>."""
    sys_bpf = {"x86_64": 321, "aarch64": 280}[platform.machine()]
    prog_load, raw_tracepoint = 5, 17
    set_r0_to_zero, exit_program = 0xB7, 0x95
    code = ctypes.create_string_buffer(struct.pack("QQ", set_r0_to_zero, exit_program))
    license_name = ctypes.create_string_buffer(b"Apache-2.0")
    attributes = struct.pack(
        "IIQQ", raw_tracepoint, 2, ctypes.addressof(code), ctypes.addressof(license_name)
    )
    descriptor = ctypes.CDLL(None).syscall(sys_bpf, prog_load, attributes, len(attributes))
    if descriptor < 0:
        return False
    os.close(descriptor)
    return True


def _bpf_works() -> bool:
    return BPF_KERNEL.works and _loads_bpf_program() and bool(ctypes.util.find_library("bpf"))


def _kernel_supports_bpf() -> bool:
    return (
        platform.machine() in ("x86_64", "aarch64")
        and _KERNEL_VERSION >= (5, 15)
        and Path("/sys/kernel/btf/vmlinux").exists()
    )


def _reads_another_users_process() -> bool:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, user=NOBODY, env=_ENVIRONMENT) as other:
        return succeeds("readlink", f"/proc/{other.pid}/exe")


def _is_in_initial_pid_namespace() -> bool:
    proc_pid_init_ino = 0xEFFFFFFC  # <linux/proc_ns.h>
    return Path("/proc/self/ns/pid").stat().st_ino == proc_pid_init_ino


def _has_perf_jit() -> bool:
    return bool(sysconfig.get_config_var("PY_HAVE_PERF_TRAMPOLINE"))


_LOCK_MEMORY_BEYOND_LIMIT = """
import ctypes, resource
resource.setrlimit(resource.RLIMIT_MEMLOCK, (0, 0))
raise SystemExit(ctypes.CDLL(None).mlock(b"x", 1))
"""

PERF = Feature("a perf that may record", lambda: _perf_records("-e", "cpu-clock:u"))
PERF_FOR_USERS = Feature(
    "a kernel that lets ordinary users record",
    lambda: _perf_records("-e", "cpu-clock:u", user=NOBODY if OTHER_USER.works else None),
)
KERNEL_SAMPLES = Feature(
    "permission to sample the kernel", lambda: _perf_records("-e", "cpu-clock:k")
)
ALL_CPUS = Feature("permission to sample all CPUs", lambda: _perf_records("-a", "-e", "cpu-clock"))
TRACEPOINTS = Feature(
    "permission to record tracepoints", lambda: _perf_records("-e", "sched:sched_switch")
)
PERF_JIT = Feature("a Python with -X perf_jit", _has_perf_jit)
BPF_KERNEL = Feature("Linux 5.15 with BTF", _kernel_supports_bpf)
BPF = Feature("permission to load BPF, libbpf, and Linux 5.15 with BTF", _bpf_works)

OTHER_USER = Feature("permission to become another user", lambda: succeeds("true", user=NOBODY))
OTHER_USERS_PROCESSES = Feature(
    "permission to read another user's processes",
    lambda: OTHER_USER.works and _reads_another_users_process(),
)
SYS_ADMIN = Feature("CAP_SYS_ADMIN", lambda: succeeds("cat", "/proc/self/stack"))
"""Whether the tests have CAP_SYS_ADMIN, which reveals kernel stacks, physical addresses, and other
processes' BPF programs."""
HIGHER_PRIORITY = Feature(
    "permission to raise a priority", lambda: _python_runs("import os; os.nice(-1)")
)
LOCKED_MEMORY = Feature(
    "permission to lock any amount of memory", lambda: _python_runs(_LOCK_MEMORY_BEYOND_LIMIT)
)

MOUNTS = Feature(
    "permission to mount", lambda: succeeds("unshare", "--mount", "mount", "-ttmpfs", "x", "/tmp")
)
PID_NAMESPACES = Feature(
    "permission to create a PID namespace", lambda: succeeds(*IN_NEW_PID_NAMESPACE, "true")
)
USER_NAMESPACES = Feature(
    "permission to create a user namespace",
    lambda: succeeds("unshare", "--user", "--map-root-user", "true"),
)
HOST_PIDS = Feature("the host's PID namespace", _is_in_initial_pid_namespace)


def needs_linux(major: int, minor: int) -> pytest.MarkDecorator:
    """Return a mark that skips a test on older kernels."""
    return needs(Feature(f"Linux {major}.{minor}", lambda: (major, minor) <= _KERNEL_VERSION))


needs_perf = needs(PERF)
needs_bpf = needs(BPF)
