"""Checks of perf and the kernel: version, permissions, limits, events and stack unwinding."""

from __future__ import annotations

import os
import platform
import re
import resource
import shlex
import shutil
import sys
from collections.abc import Sequence
from errno import ENOSYS, EPERM
from itertools import islice
from pathlib import Path

from msgspec.structs import replace

from kvtop.collectors.perf import errors as perf_errors
from kvtop.collectors.perf.script.stack_quality import max_stack_depth
from kvtop.commands.doctor.check import Area, Check, CheckState, ok
from kvtop.linux import tracefs
from kvtop.linux.cgroups import most_limited_cpu_cgroup, read_cpu_limit
from kvtop.linux.permission_hints import ON_HOST, container_options
from kvtop.linux.permissions import (
    PREFERRED_BUFFER_BYTES,
    Permissions,
    buffer_size,
    perf_errno,
    read_paranoid,
)
from kvtop.linux.procfs import proc_text
from kvtop.linux.subprocesses import output_of
from kvtop.linux.tools import portable_launcher

_NO_PERF = "no samples and no counters"
_HARDWARE_EVENTS = "cycles", "cache-misses", "branch-misses"
_LOWER_PARANOID = "sudo sysctl kernel.perf_event_paranoid=1"
_MIN_OPEN_FILES = 4096
"""Open-file limit below which doctor warns. perf opens a descriptor per thread and counter, so
1,024 covers only about 100 threads."""
_SUGGESTED_OPEN_FILES = 65536
_CONTROL_PAGE_KIB = resource.getpagesize() // 1024
"""Size of the extra control page that the kernel locks for each perf ring buffer."""
_SUDO_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
_UNWINDERS = "libunwind", "libdw-dwarf-unwind", "libdw"
_CONTAINER_BY_CGROUP_NAME = {"kubepods": "kubernetes", "docker": "docker", "lxc": "lxc"}


async def perf_checks(permissions: Permissions) -> list[Check]:
    """Run the checks, skipping those that an earlier failure makes meaningless."""
    probe = await perf_errors.probe()
    if not probe.version:
        return [_missing_perf(probe.problem)]
    version = check_version(probe.version, platform.release())
    if version.state is CheckState.MISSING:
        return [version]
    checks = [
        version,
        check_own_processes(probe.problem, permissions),
        check_seccomp(permissions, perf_errno()),
    ]
    if not probe.problem:
        checks += [
            check_paranoid(read_paranoid(), permissions),
            check_capabilities(permissions),
            *_check_limits(),
            check_kernel_symbols(),
            check_hardware(await _unsupported_hardware_events()),
            check_tracepoints(permissions),
        ]
    build_options = await _build_options()
    return [*checks, check_libtraceevent(build_options), check_unwinding(build_options)]


def adapt_fix(check: Check, permissions: Permissions) -> Check:
    """Return the check with its fix adapted to this user and environment.

    Root needs no sudo, and a container's kernel settings must be changed on the host.
    """
    fix = check.fix
    if fix.startswith(("sudo sysctl", "sudo mount")) and not permissions.on_host:
        fix = f"on the host: {fix}"
    elif permissions.uid == 0:
        fix = fix.replace("sudo ", "")
    can_gain_root = permissions.uid != 0 and permissions.sudo_helps
    return replace(check, fix=fix, needs_root=check.needs_root and can_gain_root)


def _missing_perf(message: str) -> Check:
    install_command = re.search(r"sudo [^.;]*(?:\.[^\s.;]+)*", message)
    fix = install_command[0].rstrip(".") if install_command else ""
    return ok(Area.PERF, "perf", "", required=True).missing(message, _NO_PERF, fix)


def check_version(perf_version: str, kernel_release: str) -> Check:
    """Check that perf's version is supported. perf may be older than the kernel."""
    detail = f"version {perf_version} on Linux {kernel_release}"
    if _major_minor(perf_version) < _major_minor(kernel_release):
        detail += "; perf is older than the kernel, which is fine"
    check = ok(Area.PERF, "perf", detail, required=True)
    if _major_minor(perf_version) >= perf_errors.OLDEST_PERF:
        return check
    oldest = ".".join(map(str, perf_errors.OLDEST_PERF))
    return check.missing(
        f"version {perf_version} is older than {oldest}",
        impact="it lacks options that kvtop needs",
        fix="update perf with the system's package manager",
    )


def _major_minor(version: str) -> tuple[int, int]:
    match = re.match(r"(\d+)\.(\d+)", version)
    return (int(match[1]), int(match[2])) if match else (0, 0)


def check_own_processes(problem: str, permissions: Permissions) -> Check:
    """Check that perf can profile the user's own processes.

    ``problem`` is the error from a test run of perf, if any.
    """
    check = ok(Area.PERMISSIONS, "own processes", "can be profiled", required=True)
    if not problem:
        return check
    sysctl_helps = permissions.sudo_helps and not permissions.seccomp
    fix = _LOWER_PARANOID if sysctl_helps else _container_fix(permissions)
    return check.missing(problem.partition(": ")[0], _NO_PERF, fix)


def check_paranoid(paranoid: int | None, permissions: Permissions) -> Check:
    """Check whether kernel.perf_event_paranoid allows profiling the kernel."""
    setting = f"kernel.perf_event_paranoid is {paranoid}"
    check = ok(Area.PERMISSIONS, "kernel", setting)
    if permissions.perfmon:
        privilege = "are root" if permissions.uid == 0 else "have CAP_PERFMON"
        return replace(check, detail=f"{setting}, but you {privilege}")
    if paranoid is None or paranoid < 1:
        return check
    if paranoid == 1:
        return replace(check, detail=f"{setting}: kernel frames of your own processes")
    return check.degraded(
        f"{setting}: user space only",
        impact="no kernel frames",
        fix=_LOWER_PARANOID,
        needs_root=True,
    )


def check_capabilities(permissions: Permissions) -> Check:
    """Check whether other users' processes can be profiled."""
    check = ok(Area.PERMISSIONS, "other users", "can be profiled (CAP_PERFMON, CAP_SYS_PTRACE)")
    if permissions.perfmon and "SYS_PTRACE" in permissions.capabilities:
        return check
    held = ", ".join(f"CAP_{name}" for name in sorted(permissions.capabilities))
    return check.degraded(
        f"cannot be profiled ({held or 'no capabilities'})",
        impact="--attach works only for your own processes; no per-core counters",
        fix=sudo_kvtop() if permissions.sudo_helps else _container_fix(permissions),
        needs_root=True,
    )


def _container_fix(permissions: Permissions) -> str:
    if permissions.in_user_namespace:
        return ON_HOST
    return _container_run_command(container_options(permissions, read_paranoid()))


def _container_run_command(options: str) -> str:
    runtime = "podman" if container_kind() == "podman" else "docker"
    return f"{runtime} run {options} ..."


def sudo_kvtop() -> str:
    """Return the command that starts this kvtop as root, even if it is not on sudo's PATH."""
    if launcher := portable_launcher():
        return f"sudo {shlex.quote(str(launcher))}"
    if shutil.which("kvtop", path=_SUDO_PATH):
        return "sudo kvtop"
    return f"sudo {shlex.quote(sys.executable)} -P -m kvtop"


def check_seccomp(permissions: Permissions, errno: int) -> Check:
    """Describe the container and its seccomp filter. ``errno`` is from perf_event_open(2)."""
    kind = container_kind()
    container = f"in a {kind} container" if kind else "no container"
    if not permissions.seccomp:
        seccomp = "no seccomp filter"
    elif errno in (EPERM, ENOSYS):
        seccomp = "a seccomp filter blocks perf"
    else:
        seccomp = "the seccomp filter allows perf"
    return ok(Area.PERMISSIONS, "container", f"{container}, {seccomp}")


def container_kind(root: Path = Path("/")) -> str:
    """Guess the container runtime from the traces that it leaves; return '' on a host."""
    if (root / ".dockerenv").exists():
        return "docker"
    if (root / "run/.containerenv").exists():
        return "podman"
    try:
        cgroups = (root / "proc/1/cgroup").read_text(errors="replace")
    except OSError:
        return ""
    return next((kind for name, kind in _CONTAINER_BY_CGROUP_NAME.items() if name in cgroups), "")


def _check_limits() -> list[Check]:
    depth = f"{max_stack_depth()} frames with frame pointers (kernel.perf_event_max_stack)"
    cgroup = most_limited_cpu_cgroup(os.getpid())
    limit = read_cpu_limit(cgroup) if cgroup is not None else None
    return [
        _check_ring_buffer(),
        check_open_files(),
        ok(Area.LIMITS, "stack depth", depth),
        check_cpu_limit(limit.cpus if limit is not None else None),
    ]


def _check_ring_buffer() -> Check:
    # In KiB, because that is the unit of the sysctl.
    allowed_kib, preferred_kib = buffer_size() // 1024, PREFERRED_BUFFER_BYTES // 1024
    check = ok(Area.LIMITS, "perf ring buffer", f"{allowed_kib:,} KiB per CPU")
    if allowed_kib >= preferred_kib:
        return check
    return check.degraded(
        f"limited to {allowed_kib:,} KiB per CPU; {preferred_kib:,} KiB is recommended",
        impact="samples with DWARF stacks can be lost under load",
        fix=f"sudo sysctl kernel.perf_event_mlock_kb={preferred_kib + _CONTROL_PAGE_KIB}",
        needs_root=True,
    )


def check_open_files() -> Check:
    """Check the hard limit on open files. kvtop raises the soft limit itself."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard == resource.RLIM_INFINITY:
        return ok(Area.LIMITS, "open files", "no limit")
    check = ok(Area.LIMITS, "open files", f"{hard:,}")
    if hard >= _MIN_OPEN_FILES:
        return check
    return check.degraded(
        check.detail,
        impact="perf needs a descriptor per thread and counter, so large targets fail",
        fix=f"sudo prlimit --pid $$ --nofile={_SUGGESTED_OPEN_FILES}",
    )


def check_cpu_limit(cpus: float | None) -> Check:
    """Check kvtop's own cgroup CPU quota, which the programs that it starts inherit."""
    check = ok(Area.LIMITS, "CPU quota", f"none ({os.cpu_count()} CPUs)")
    if cpus is None:
        return check
    return check.degraded(
        f"the cgroup is limited to {cpus:g} CPUs",
        impact="throttling can look like slow code",
        fix="start kvtop outside the limited cgroup",
    )


def check_kernel_symbols(
    kptr_restrict: str | None = None, first_symbol: str | None = None
) -> Check:
    """Check whether kernel frames can be symbolized.

    ``first_symbol`` is a function's line in /proc/kallsyms, whose address is 0 if it is hidden.
    Both arguments default to this system's values.
    """
    if kptr_restrict is None:
        kptr_restrict = proc_text("sys/kernel/kptr_restrict").strip()
    if first_symbol is None:
        first_symbol = first_kernel_function()
    check = ok(Area.SYMBOLS, "kernel", "symbols are available")
    if first_symbol and int(first_symbol.split()[0], 16):
        return check
    impact = "kernel frames have no names"
    if kptr_restrict == "0":
        detail = "/proc/kallsyms hides kernel addresses"
        return check.degraded(detail, impact, _LOWER_PARANOID, needs_root=True)
    setting = f"kernel.kptr_restrict is {kptr_restrict or 'unknown'}"
    # At 2, the addresses are hidden even from root.
    return check.degraded(
        setting, impact, "sudo sysctl kernel.kptr_restrict=0", needs_root=kptr_restrict == "1"
    )


def first_kernel_function(symbols: Path = Path("/proc/kallsyms")) -> str:
    """Return the first function's line in kallsyms, or "" if the file cannot be read."""
    try:
        with symbols.open() as file:
            # Per-CPU variables may come first. Their addresses are offsets, which start at 0.
            return next((line for line in file if line.split()[1] in "Tt"), "")
    except OSError:
        return ""


async def _unsupported_hardware_events() -> list[str]:
    events = [f"{name}:u" for name in _HARDWARE_EVENTS]
    try:
        refused, unsupported = await perf_errors.count_once(",".join(events))
    except OSError, TimeoutError:
        return events
    return events if refused else unsupported


def check_hardware(unsupported: Sequence[str]) -> Check:
    """Check the hardware counters, given the events that perf could not count."""
    check = ok(Area.EVENTS, "hardware", ", ".join(_HARDWARE_EVENTS))
    if unsupported:
        names = ", ".join(name.removesuffix(":u") for name in unsupported)
        return check.degraded(
            f"not supported by this machine: {names}",
            impact="no IPC, miss rates or top-down analysis; sampling uses the cpu-clock timer",
            fix="run on bare metal, or give the virtual machine a PMU (qemu -cpu host)",
        )
    if proc_text("sys/kernel/nmi_watchdog").strip() == "1":
        return check.degraded(
            "the NMI watchdog occupies one counter",
            impact="more counters are multiplexed, which makes their values estimates (~)",
            fix="sudo sysctl kernel.nmi_watchdog=0",
        )
    return check


def check_tracepoints(permissions: Permissions, directory: Path = tracefs.MOUNT_POINT) -> Check:
    """Check that tracefs is available and readable."""
    check = ok(Area.EVENTS, "tracepoints", "")
    impact = "no tracepoints in -e, and no system call, lock or block I/O views"
    try:
        subsystems = list((directory / "events").iterdir())
        # The directories can be world-readable while the files in them are not.
        for file in islice((directory / "events").glob("*/*/format"), 1):
            file.read_bytes()
    except FileNotFoundError:
        if directory == tracefs.MOUNT_POINT and tracefs.is_available():
            return replace(check, detail=_describe_other_tracefs())
        fix = f"sudo mount -t tracefs tracefs {directory}"
        if not permissions.on_host:
            fix = _container_run_command(f"-v {directory}:{directory}")
        return check.degraded(
            f"{directory} is not mounted", impact, fix, needs_root=permissions.on_host
        )
    except OSError:
        fix = perf_errors.tracefs_access_command(directory)
        return check.degraded(f"{directory} is not readable", impact, fix, needs_root=True)
    return replace(check, detail=f"{len(subsystems):,} subsystems in {directory}")


def _describe_other_tracefs() -> str:
    mounted_at = tracefs.find_mount()
    if mounted_at is not None:
        return f"tracefs is mounted at {mounted_at}"
    return "tracefs is not mounted; kvtop mounts it privately for perf"


async def _build_options() -> str:
    try:
        _, stdout, _ = await output_of(["perf", "version", "--build-options"])
    except OSError, TimeoutError:
        return ""
    return stdout


def check_libtraceevent(build_options: str) -> Check:
    """Check for tracepoint support in the output of ``perf version --build-options``.

    Before version 6.2, perf included the library, and did not list it.
    """
    check = ok(Area.EVENTS, "libtraceevent", "perf supports tracepoints")
    if not re.search(r"^\s*libtraceevent: \[ OFF", build_options, re.MULTILINE):
        return check
    return check.degraded(
        perf_errors.NO_LIBTRACEEVENT,
        impact="no tracepoints in -e",
        fix=perf_errors.libtraceevent_fix(),
    )


def check_unwinding(build_options: str) -> Check:
    """Check for a DWARF unwinder in the output of ``perf version --build-options``."""
    features = set(re.findall(r"^\s*([\w-]+): \[ on\s*\]", build_options, re.MULTILINE))
    unwinders = " and ".join(name for name in _UNWINDERS if name in features)
    check = ok(Area.STACKS, "DWARF unwinding", unwinders or "perf does not list its build options")
    if unwinders or not build_options:
        return check
    return check.missing(
        "perf was built without libunwind",
        impact="stacks of programs without frame pointers end after one frame",
        fix="install a perf that was built with libunwind or libdw",
    )
