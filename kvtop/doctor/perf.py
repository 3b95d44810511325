"""What ``kvtop doctor`` checks of perf and of the kernel; `environment` has the other checks."""

from __future__ import annotations

import os
import platform
import re
import resource
import shlex
import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from errno import ENOSYS, EPERM
from itertools import islice
from pathlib import Path

from kvtop.collectors.perf import errors as perf_errors
from kvtop.collectors.perf.stack_quality import max_stack_depth
from kvtop.linux import tracefs
from kvtop.linux.cgroups import most_limited_cpu_cgroup, read_cpu_limit
from kvtop.linux.permissions import (
    PREFERRED_BUFFER_BYTES,
    Permissions,
    buffer_size,
    perf_errno,
    read_paranoid,
)
from kvtop.linux.procfs import proc_text
from kvtop.linux.subprocesses import output_of

_NO_PERF = "no samples and no counters by perf"
_HARDWARE = "cycles", "cache-misses", "branch-misses"
_PARANOID_1 = "sudo sysctl kernel.perf_event_paranoid=1"


class CheckState(StrEnum):
    OK = "ok"
    DEGRADED = "degraded"
    MISSING = "missing"


@dataclass(frozen=True, slots=True)
class Check:
    """The result of one check.

    ``found`` says what is there; if that is not ok, ``cost`` says what kvtop cannot do, and
    ``remedy`` is the exact command, or empty. Without the ``needed`` ones kvtop does not work.
    """

    area: str
    name: str
    state: CheckState
    found: str
    cost: str = ""
    remedy: str = ""
    needed: bool = False

    def degraded(self, found: str, cost: str, remedy: str = "") -> Check:
        return replace(self, state=CheckState.DEGRADED, found=found, cost=cost, remedy=remedy)

    def missing(self, found: str, cost: str, remedy: str = "") -> Check:
        return replace(self, state=CheckState.MISSING, found=found, cost=cost, remedy=remedy)


def ok(area: str, name: str, found: str, needed: bool = False) -> Check:
    return Check(area, name, CheckState.OK, found, needed=needed)


async def perf_checks(rights: Permissions) -> list[Check]:
    facts = await perf_errors.probe()
    if not facts.version:
        return [_missing_perf(facts.problem)]
    checks = [check_version(facts.version, platform.release())]
    if checks[0].state is CheckState.MISSING:
        return checks
    checks += [check_permission(facts.problem, rights), check_seccomp(rights, perf_errno())]
    if not facts.problem:
        checks += [check_paranoid(read_paranoid(), rights), check_capabilities(rights)]
        checks += [*_check_limits(), check_kernel_names(), check_hardware(await _lacking_events())]
        checks += [check_tracepoints(rights)]
    try:
        _, options, _ = await output_of(["perf", "version", "--build-options"])
    except (OSError, TimeoutError):
        options = ""
    return checks + check_features(options)


def as_typed(check: Check, rights: Permissions) -> Check:
    """Change the remedy so that it works here: root needs no sudo, containers need their host."""
    remedy = check.remedy
    if remedy.startswith(("sudo sysctl", "sudo mount")) and not rights.on_host:
        remedy = f"on the host: {remedy}"
    elif rights.uid == 0:
        remedy = remedy.replace("sudo ", "")
    return replace(check, remedy=remedy)


def _missing_perf(sentence: str) -> Check:
    remedy = re.search(r"sudo [^.;]*(?:\.[^\s.;]+)*", sentence)
    command = remedy[0].rstrip(".") if remedy else ""
    return ok("perf", "perf", "", needed=True).missing(sentence, _NO_PERF, command)


def check_version(version: str, kernel: str) -> Check:
    perf_numbers, kernel_numbers = _numbers(version), _numbers(kernel)
    text = f"version {version} on Linux {kernel}"
    if perf_numbers < kernel_numbers:
        text += "; the older perf reads the newer kernel's events"
    check = ok("perf", "perf", text, needed=True)
    if perf_numbers >= perf_errors.OLDEST_PERF:
        return check
    return check.missing(
        f"version {version} is older than 5.12",
        cost="it lacks options that kvtop needs",
        remedy="update perf with the system's package manager",
    )


def _numbers(text: str) -> tuple[int, int]:
    match = re.match(r"(\d+)\.(\d+)", text)
    return (int(match[1]), int(match[2])) if match else (0, 0)


def check_permission(problem: str, rights: Permissions) -> Check:
    """``problem`` is a sentence if perf may not even count events of its own process."""
    profile = ok("rights", "own processes", "may be profiled", needed=True)
    if not problem:
        return profile
    by_setting = rights.sudo_helps and not rights.seccomp
    remedy = _PARANOID_1 if by_setting else _remedy_in_container(rights)
    return profile.missing(problem.partition(": ")[0], _NO_PERF, remedy)


def check_paranoid(paranoid: int | None, rights: Permissions) -> Check:
    setting = f"kernel.perf_event_paranoid is {paranoid}"
    check = ok("rights", "kernel", setting)
    if rights.perfmon:
        who = "are root" if rights.uid == 0 else "have CAP_PERFMON"
        return replace(check, found=f"{setting}, but you {who}")
    if paranoid is not None and paranoid > 1:
        return check.degraded(
            f"{setting}: programs only, no kernel",
            cost="no kernel frames, no context-switches counter, no off-CPU view",
            remedy=_PARANOID_1,
        )
    if paranoid is not None and paranoid > 0:
        return replace(check, found=f"{setting}: kernel frames of your own processes")
    return check


def check_capabilities(rights: Permissions) -> Check:
    text = "may be profiled (CAP_PERFMON, CAP_SYS_PTRACE)"
    check = ok("rights", "others' processes", text)
    if rights.perfmon and "SYS_PTRACE" in rights.capabilities:
        return check
    held = ", ".join(f"CAP_{c}" for c in sorted(rights.capabilities)) or "no capability"
    return check.degraded(
        f"may not be profiled ({held})",
        cost="--attach takes processes of your own only; no counters per core",
        remedy=sudo_kvtop() if rights.sudo_helps else _remedy_in_container(rights),
    )


def _remedy_in_container(rights: Permissions) -> str:
    """Return what gives rights where even root has none."""
    if rights.in_user_namespace:
        return perf_errors.ON_HOST
    return run_container(perf_errors.CONTAINER_OPTIONS)


def run_container(options: str) -> str:
    return f"{'podman' if container_kind() == 'podman' else 'docker'} run {options} ..."


def sudo_kvtop() -> str:
    """Return the command that starts this kvtop as root; sudo has a PATH of its own."""
    path = shutil.which("kvtop", path="/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin")
    return "sudo kvtop" if path else f"sudo {shlex.quote(sys.executable)} -P -m kvtop"


def check_seccomp(rights: Permissions, error: int) -> Check:
    """``error`` is the error number of kvtop's own perf_event_open(2)."""
    kind = container_kind()
    where = f"in a {kind} container" if kind else "no container"
    how = "system calls are not filtered"
    if rights.seccomp:
        passes = "forbids perf" if error in (EPERM, ENOSYS) else "lets perf pass"
        how = f"a seccomp filter {passes}"
    return ok("rights", "container", f"{where}, {how}")


def container_kind(root: Path = Path("/")) -> str:
    if (root / ".dockerenv").exists():
        return "docker"
    if (root / "run/.containerenv").exists():
        return "podman"
    try:
        groups = (root / "proc/1/cgroup").read_text(errors="replace")
    except OSError:
        return ""
    for word, name in (("kubepods", "kubernetes"), ("docker", "docker"), ("lxc", "lxc")):
        if word in groups:
            return name
    return ""


def _check_limits() -> list[Check]:
    size = buffer_size()
    memory = ok("limits", "perf's buffers", f"{size >> 10:,} KiB per CPU")
    if size < PREFERRED_BUFFER_BYTES:
        memory = memory.degraded(
            f"{size >> 10:,} KiB per CPU may be locked, "
            f"{PREFERRED_BUFFER_BYTES >> 10:,} are wanted",
            cost="samples with DWARF stacks can be lost under load",
            remedy=f"sudo sysctl kernel.perf_event_mlock_kb={(PREFERRED_BUFFER_BYTES >> 10) + 4}",
        )
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    files = ok("limits", "open files", _format_limit(soft))
    if soft != resource.RLIM_INFINITY and soft < 4096:
        files = files.degraded(
            _format_limit(soft),
            cost="each thread takes a file per counter: large targets are refused",
            remedy=f"ulimit -n {min(65536, hard) if hard > 0 else 65536}",
        )
    depth = f"{max_stack_depth()} frames by frame pointers (kernel.perf_event_max_stack)"
    stacks = ok("limits", "depth of stacks", depth)
    group = most_limited_cpu_cgroup(os.getpid())
    limit = read_cpu_limit(group) if group is not None else None
    return [memory, files, stacks, check_cpu_limit(limit.cpus if limit is not None else None)]


def _format_limit(value: int) -> str:
    return "no limit" if value == resource.RLIM_INFINITY else f"{value:,}"


def check_cpu_limit(cpus: float | None) -> Check:
    check = ok("limits", "CPU quota", f"none on {os.cpu_count()} CPUs")
    if cpus is None:
        return check
    return check.degraded(
        f"the cgroup may use {cpus:g} CPUs",
        cost="what runs into the quota waits without a CPU, which looks like slow code",
        remedy="start kvtop outside of the limited cgroup",
    )


def check_kernel_names(kptr_restrict: str | None = None, first_symbol: str | None = None) -> Check:
    """``first_symbol`` is the first line of /proc/kallsyms, with the address 0 if it is hidden."""
    if kptr_restrict is None:
        kptr_restrict = proc_text("sys/kernel/kptr_restrict").strip()
    if first_symbol is None:
        try:
            with Path("/proc/kallsyms").open() as file:
                first_symbol = file.readline()
        except OSError:
            first_symbol = ""
    check = ok("symbols", "kernel", "functions of the kernel have names")
    cost = "kernel frames have no names"
    if first_symbol and int(first_symbol.split()[0], 16):
        return check
    if kptr_restrict == "0":
        return check.degraded("/proc/kallsyms hides the kernel's addresses", cost, _PARANOID_1)
    setting = f"kernel.kptr_restrict is {kptr_restrict or 'unknown'}"
    return check.degraded(setting, cost, "sudo sysctl kernel.kptr_restrict=0")


async def _lacking_events() -> list[str]:
    events = [f"{name}:u" for name in _HARDWARE]
    try:
        refused, lacking = await perf_errors.count_once(",".join(events))
    except (OSError, TimeoutError):
        return events
    return events if refused else lacking


def check_hardware(lacking: Sequence[str]) -> Check:
    check = ok("events", "hardware", ", ".join(_HARDWARE))
    if not lacking:
        if proc_text("sys/kernel/nmi_watchdog").strip() == "1":
            return check.degraded(
                "the NMI watchdog keeps one counter",
                cost="more counters take turns, which makes their figures estimates (~)",
                remedy="sudo sysctl kernel.nmi_watchdog=0",
            )
        return check
    names = ", ".join(name.removesuffix(":u") for name in lacking)
    return check.degraded(
        f"not supported by this machine: {names}",
        cost="no IPC, no miss rates, no top-down; samples come from the cpu-clock timer",
        remedy="run on the bare machine, or let the virtual machine have a PMU (qemu -cpu host)",
    )


def check_tracepoints(rights: Permissions, directory: Path = tracefs.MOUNT_POINT) -> Check:
    cost = "no tracepoints in -e, no perf trace, no perf lock, no block I/O"
    check = ok("events", "tracepoints", "")
    try:
        number = sum(1 for _ in (directory / "events").iterdir())
        # The directories may be anybody's to list and the files root's to read.
        for file in islice((directory / "events").glob("*/*/format"), 1):
            file.read_bytes()
    except FileNotFoundError:
        if directory == tracefs.MOUNT_POINT and tracefs.is_available():
            return replace(check, found=_describe_other_tracefs())
        remedy = f"sudo mount -t tracefs tracefs {directory}"
        if not rights.on_host:
            remedy = run_container(f"-v {directory}:{directory}")
        return check.degraded(f"{directory} is not mounted", cost, remedy)
    except OSError:
        return check.degraded(
            f"{directory} is not readable", cost, perf_errors.tracefs_access_command(directory)
        )
    return replace(check, found=f"{number:,} subsystems in {directory}")


def _describe_other_tracefs() -> str:
    """Say how kvtop reaches tracefs when it is not at its usual mount point."""
    mounted_at = tracefs.find_mount()
    if mounted_at is not None:
        return f"tracefs is mounted at {mounted_at}"
    return "tracefs is not mounted; kvtop mounts it privately for perf"


def check_features(options: str) -> list[Check]:
    features = set(re.findall(r"^\s*([\w-]+): \[ on\s*\]", options, re.MULTILINE))
    unwinders = [name for name in ("libunwind", "libdw-dwarf-unwind", "libdw") if name in features]
    how = " and ".join(unwinders) or "perf does not tell its build"
    checks = [ok("stacks", "DWARF unwinding", how)]
    if options and not unwinders:
        checks[0] = checks[0].missing(
            "perf was built without libunwind",
            cost="stacks of programs without frame pointers end after one frame",
            remedy="install a perf that was built with libunwind or libdw",
        )
    return checks
