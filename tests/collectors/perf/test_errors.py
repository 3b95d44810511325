"""Tests the error messages for perf's failures, and the probe of the real perf."""

from __future__ import annotations

import subprocess
import sys
from errno import EACCES, ENOSYS, EPERM
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.perf.errors import FailureKind, explain, explain_refusal, perf_missing, probe
from kvtop.linux.permissions import Permissions
from tests.collectors.helpers import compiled
from tests.environment import OTHER_USER, needs, needs_perf
from tests.machine import on_machine


@pytest.mark.parametrize(
    ("stderr", "expected"),
    [
        ("Couldn't create thread/CPU maps: No such process\n", "has exited"),
        ("Couldn't create thread/CPU maps: Too many open files\n", "ulimit -n"),
        ("The sys_perf_event_open() syscall returned with 3 (No such process)", "A thread exited"),
        ("event syntax error: 'nosuch'\n   \\___ parser error", "nosuch"),
        ("The sys_perf_event_open() syscall returned with 24 (Too many open files)", "ulimit"),
        ("Permission error mapping pages.\n perf_event_mlock_kb ... mlock", "perf_event_mlock_kb"),
        ("Error: unknown option `no-buffering'\n", "too old"),
        ("Problems finding threads of monitor\n\n Usage: perf stat [<options>]", "has exited"),
        ("WARNING: perf not found for kernel 6.8.0-31", "perf is not installed"),
        ("The cycles event is not supported.", "perf list"),
        ("failed to write: No space left on device", "space"),
        ("surprise \x1b[31m", "surprise"),
    ],
)
def test_perf_errors_become_one_printable_line(stderr: str, expected: str) -> None:
    message = explain(stderr).message
    assert expected in message
    assert "\n" not in message and message.isprintable() and message.endswith(".")


@pytest.mark.live
@pytest.mark.parametrize(
    ("system", "package"),
    [
        ("ID=debian", "apt-get install linux-perf"),
        ("ID=ubuntu\nID_LIKE=debian", "apt-get install linux-tools-generic."),
        ("ID=ubuntu\nVERSION_ID=22.04", "apt-get install linux-tools-generic."),
        ("ID=ubuntu\nVERSION_ID=26.04", "apt-get install linux-perf."),
        ("ID=zorin\nID_LIKE='ubuntu debian'\nVERSION_ID=30", "install linux-tools-generic."),
        ("ID=fedora", "dnf install perf"),
        ("ID=arch", "pacman -S perf"),
        ("ID=unheard-of", "linux-perf (Debian)"),
    ],
)
def test_missing_perf_names_the_package_of_the_distribution(
    system: str, package: str, tmp_path: Path
) -> None:
    (tmp_path / "release").write_text(system)
    script = "from kvtop.collectors.perf import errors; print(errors.perf_missing())"
    command = [sys.executable, "-c", script]
    files = {"/etc/os-release": tmp_path / "release"}
    assert package in on_machine(files, lambda: subprocess.check_output(command, text=True))


UNKNOWN_TRACEPOINT = "event syntax error: 'sched:sched_switch'\n \\___ unknown tracepoint"


@pytest.mark.live
def test_an_unknown_tracepoint_without_tracefs_is_blamed_on_tracefs(tmp_path: Path) -> None:
    message = on_machine({"/sys/kernel": tmp_path}, lambda: explain(UNKNOWN_TRACEPOINT).message)

    assert "racepoints" in message
    assert "does not know" not in message


@pytest.mark.live
def test_an_unknown_tracepoint_with_tracefs_is_blamed_on_its_name(tmp_path: Path) -> None:
    (tmp_path / "tracing" / "events").mkdir(parents=True)

    message = on_machine({"/sys/kernel": tmp_path}, lambda: explain(UNKNOWN_TRACEPOINT).message)

    assert "does not know the event sched:sched_switch" in message


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (255, "a thread exits while perf is attaching"),
        (-9, "killed by signal 9"),
        (None, "an error message."),
    ],
)
def test_a_silent_failure_is_explained_by_the_exit_code(code: int | None, expected: str) -> None:
    assert expected in explain("", code).message
    assert "surprise" in explain("surprise", code).message


@pytest.mark.parametrize(
    ("stderr", "code", "kind"),
    [
        ("", 255, FailureKind.ATTACH_RACE),
        ("WARNING: Ignored open failure for pid 7\n", 255, FailureKind.ATTACH_RACE),
        ("syscall returned with 3 (No such process)", 255, FailureKind.ATTACH_RACE),
        ("Couldn't create thread/CPU maps: No such process", 255, FailureKind.OTHER),
        ("", 1, FailureKind.OTHER),
        ("Permission denied", 255, FailureKind.NOT_PERMITTED),
    ],
)
def test_a_failure_has_a_kind(stderr: str, code: int, kind: FailureKind) -> None:
    assert explain(stderr, code).kind is kind


USER = Permissions(frozenset(), 0, 1000)
CONTAINER = Permissions(frozenset(), 0, 0, root_capabilities=frozenset({"SYS_PTRACE"}))
WITH_PERFMON = Permissions(frozenset({"PERFMON"}), 0, 0, root_capabilities=frozenset({"PERFMON"}))


@pytest.mark.parametrize(
    ("error", "paranoid", "permissions", "expected"),
    [
        (0, 2, USER, "run sudo sysctl kernel.perf_event_paranoid=1"),
        (EACCES, 4, USER, "only root"),
        (0, -1, USER, "start kvtop with sudo"),
        (EACCES, 4, CONTAINER, "--cap-add SYS_ADMIN"),
        (EACCES, 3, WITH_PERFMON, "--cap-add SYS_ADMIN"),
        (EPERM, 3, WITH_PERFMON._replace(seccomp=2), "--cap-add SYS_ADMIN"),
        (EACCES, 3, CONTAINER._replace(in_user_namespace=True), "kernel.perf_event_paranoid=2"),
        (EACCES, 2, WITH_PERFMON, "SELinux"),
        (0, 2, CONTAINER, "--cap-add PERFMON"),
        (0, 2, CONTAINER._replace(in_user_namespace=True), "of your own, or"),
        (EPERM, 2, CONTAINER._replace(seccomp=2), "A seccomp filter forbids perf"),
        (ENOSYS, None, USER, "no perf events"),
    ],
)
def test_a_refusal_suggests_a_fix_that_works_in_this_environment(
    error: int, paranoid: int | None, permissions: Permissions, expected: str
) -> None:
    assert expected in explain_refusal(error, paranoid, permissions)


PROBE = (
    "import asyncio; from kvtop.collectors.perf.errors import probe; print(asyncio.run(probe()))"
)


@pytest.mark.live
def test_a_seccomp_filter_is_named_as_the_cause(tmp_path: Path) -> None:
    """Docker and Podman install such a filter, and perf only says "No permission to enable"."""
    filtered = compiled(tmp_path, "no_perf.c")
    output = subprocess.check_output([filtered, sys.executable, "-c", PROBE], text=True)
    assert "A seccomp filter forbids perf" in output
    assert "--security-opt seccomp=unconfined" in output


@pytest.mark.live
@needs(OTHER_USER)
@pytest.mark.parametrize(
    ("container", "hint"),
    [
        (["setpriv", "--bounding-set=-perfmon,-sys_admin,-sys_ptrace"], "--cap-add SYS_PTRACE"),
        (["unshare", "--user", "--map-root-user"], "run kvtop on the host"),
    ],
    ids=["rootful", "rootless"],
)
def test_root_in_a_container_is_not_told_to_use_sudo(container: list[str], hint: str) -> None:
    if subprocess.run([*container, "true"], capture_output=True, check=False).returncode:
        pytest.skip("no user namespaces here, as below chroot")
    script = "from kvtop.linux.permission_hints import permission_hint; print(permission_hint(1))"
    output = subprocess.check_output([*container, sys.executable, "-c", script], text=True)
    assert hint in output and "sudo" not in output


@given(st.text(max_size=200))
def test_arbitrary_error_output_gives_a_printable_message(text: str) -> None:
    assert explain(text).message.isprintable()


@pytest.mark.live
@needs_perf
async def test_probe_finds_the_real_perf() -> None:
    support = await probe()
    assert support.works and support.version[0].isdigit()


@pytest.mark.live
async def test_probe_reports_a_missing_perf(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nonexistent")
    support = await probe()
    assert not support.works and support.problem == perf_missing()
