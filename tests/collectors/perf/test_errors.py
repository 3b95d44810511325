"""Sentences about perf that does not work, and the probe of the real one."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from errno import EACCES, ENOSYS, EPERM
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.perf.errors import explain, explain_refusal, perf_missing, probe
from kvtop.linux.permissions import Permissions
from tests.collectors.helpers import compiled
from tests.machine import on_machine


@pytest.mark.parametrize(
    ("stderr", "words"),
    [
        ("Couldn't create thread/CPU maps: No such process\n", "has exited"),
        ("Couldn't create thread/CPU maps: Too many open files\n", "ulimit -n"),
        ("The sys_perf_event_open() syscall returned with 3 (No such process)", "A thread exited"),
        ("event syntax error: 'nosuch'\n   \\___ parser error", "nosuch"),
        ("The sys_perf_event_open() syscall returned with 24 (Too many open files)", "ulimit"),
        ("Permission error mapping pages.\n perf_event_mlock_kb ... mlock", "perf_event_mlock_kb"),
        ("Error: unknown option `no-buffering'\n", "too old"),
        ("Problems finding threads of monitor\n\n Usage: perf stat [<options>]", "has exited"),
        ("WARNING: perf not found for kernel 6.8.0-31", "linux-tools-"),
        ("The cycles event is not supported.", "perf list"),
        ("failed to write: No space left on device", "space"),
        ("surprise \x1b[31m", "surprise"),
    ],
)
def test_what_perf_says_in_one_sentence(stderr: str, words: str) -> None:
    sentence = explain(stderr)
    assert words in sentence
    assert "\n" not in sentence and sentence.isprintable() and sentence.endswith(".")


@pytest.mark.parametrize(
    ("system", "package"),
    [
        ("ID=debian", "apt-get install linux-perf"),
        ("ID=ubuntu\nID_LIKE=debian", "apt-get install linux-tools-"),
        ("ID=fedora", "dnf install perf"),
        ("ID=arch", "pacman -S perf"),
        ("ID=unheard-of", "linux-perf (Debian)"),
    ],
)
def test_without_perf_the_package_of_the_distribution_is_named(
    system: str, package: str, tmp_path: Path
) -> None:
    (tmp_path / "release").write_text(system)
    asked = "from kvtop.collectors.perf import errors; print(errors.perf_missing())"
    command = [sys.executable, "-c", asked]
    files = {"/etc/os-release": tmp_path / "release"}
    assert package in on_machine(files, lambda: subprocess.check_output(command, text=True))


def test_a_tracepoint_is_unknown_only_where_tracepoints_can_be_seen(tmp_path: Path) -> None:
    said = "event syntax error: 'sched:sched_switch'\n \\___ unknown tracepoint"
    files = {"/sys/kernel": tmp_path}
    unseen = on_machine(files, lambda: explain(said))
    assert "racepoints" in unseen and "does not know" not in unseen
    (tmp_path / "tracing" / "events").mkdir(parents=True)
    seen = on_machine(files, lambda: explain(said))
    assert "does not know the event sched:sched_switch" in seen


@pytest.mark.parametrize(
    ("code", "words"),
    [
        (255, "a thread exits while perf is attaching"),
        (-9, "killed by signal 9"),
        (None, "an error message."),
    ],
)
def test_a_perf_that_said_nothing_is_told_by_its_exit_status(code: int | None, words: str) -> None:
    assert words in explain("", code)
    assert "surprise" in explain("surprise", code)


USER = Permissions(frozenset(), 0, 1000)
CONTAINER = Permissions(frozenset(), 0, 0, root_capabilities=frozenset({"SYS_PTRACE"}))


@pytest.mark.parametrize(
    ("error", "paranoid", "rights", "words"),
    [
        (0, 2, USER, "run sudo sysctl kernel.perf_event_paranoid=1"),
        (EACCES, 4, USER, "only root"),
        (0, -1, USER, "start kvtop with sudo"),
        (EACCES, 4, CONTAINER, "--cap-add PERFMON"),
        (0, 2, CONTAINER, "--cap-add PERFMON"),
        (0, 2, replace(CONTAINER, in_user_namespace=True), "of your own, or"),
        (EPERM, 2, replace(CONTAINER, seccomp=2), "A seccomp filter forbids perf"),
        (ENOSYS, None, USER, "no perf events"),
    ],
)
def test_refusals_have_the_remedy_that_works_there(
    error: int, paranoid: int | None, rights: Permissions, words: str
) -> None:
    assert words in explain_refusal(error, paranoid, rights)


PROBE = (
    "import asyncio; from kvtop.collectors.perf.errors import probe; print(asyncio.run(probe()))"
)


@pytest.mark.e2e
def test_behind_a_seccomp_filter_it_is_named(tmp_path: Path) -> None:
    """As Docker's and Podman's: perf itself only says "No permission to enable"."""
    filtered = compiled(tmp_path, "no_perf.c")
    said = subprocess.check_output([filtered, sys.executable, "-c", PROBE], text=True)
    assert "A seccomp filter forbids perf" in said and "--cap-add" in said


@pytest.mark.e2e
@pytest.mark.skipif(os.geteuid() != 0, reason="only root has capabilities to give up")
@pytest.mark.parametrize(
    ("container", "remedy"),
    [
        (["setpriv", "--bounding-set=-perfmon,-sys_admin,-sys_ptrace"], "--cap-add PERFMON"),
        (["unshare", "--user", "--map-root-user"], "run kvtop on the host"),
    ],
    ids=["rootful", "rootless"],
)
def test_root_of_a_container_is_not_told_to_use_sudo(container: list[str], remedy: str) -> None:
    if subprocess.run([*container, "true"], capture_output=True, check=False).returncode:
        pytest.skip("no user namespaces here, as below chroot")
    asked = "from kvtop.collectors.perf import errors; print(errors.permission_hint(1))"
    said = subprocess.check_output([*container, sys.executable, "-c", asked], text=True)
    assert remedy in said and "sudo" not in said


@given(st.text(max_size=200))
def test_any_text_gives_a_sentence(text: str) -> None:
    assert explain(text).isprintable()


@pytest.mark.e2e
async def test_probe_of_the_real_perf() -> None:
    facts = await probe()
    assert facts.works and facts.version[0].isdigit()


@pytest.mark.e2e
async def test_probe_without_perf(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nonexistent")
    facts = await probe()
    assert not facts.works and facts.problem == perf_missing()
