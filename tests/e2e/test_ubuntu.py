"""kvtop with imitations of Ubuntu's perf and libbpf."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from kvtop.collectors.perf import errors
from kvtop.linux import tools
from kvtop.linux.libbpf import _PROTOTYPES
from tests.collectors.helpers import installed
from tests.environment import needs_bpf, needs_perf, needs_tool
from tests.scripted_programs import UBUNTU_PERF_WRAPPER, write_script

pytestmark = [pytest.mark.live, needs_perf]

WORKING_PERF = "echo perf version 6.8"
REAL_PERF = shutil.which("perf")
PERF_WITHOUT_LIBTRACEEVENT = f"""case "$*" in
*--build-options*) {REAL_PERF} "$@" | grep -v libtraceevent
    echo '         libtraceevent: [ OFF ]  # HAVE_LIBTRACEEVENT';;
*sched:*) cat >&2 <<EOF
event syntax error: 'sched:sched_switch'
                     \\\\___ unsupported tracepoint

libtraceevent is necessary for tracepoint support
Run 'perf list' for a list of valid events
EOF
    exit 129;;
*) exec {REAL_PERF} "$@";;
esac"""
"""The texts are those of a real perf 6.3 that was built without the library."""


def put_first_in_path(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", f"{directory}{os.pathsep}{os.environ['PATH']}")


def doctor_check(name: str) -> dict[str, str]:
    result = subprocess.run([installed("kvtop"), "doctor", "--json"], capture_output=True)
    (check,) = (check for check in json.loads(result.stdout)["checks"] if check["name"] == name)
    return dict(check)


@pytest.fixture
def linux_tools(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty stand-in for /usr/lib/linux-tools. The perf in PATH is a wrapper that fails."""
    put_first_in_path(write_script(tmp_path / "bin/perf", UBUNTU_PERF_WRAPPER).parent, monkeypatch)
    monkeypatch.setattr(tools, "UBUNTU_TOOLS", tmp_path / "linux-tools")
    return tools.UBUNTU_TOOLS


def test_the_perf_of_another_kernel_is_used_if_the_wrapper_fails(linux_tools: Path) -> None:
    write_script(linux_tools / "5.15.0-130-generic/perf", f'exec {REAL_PERF} "$@"')

    assert asyncio.run(errors.probe()).works


def test_the_newest_perf_that_runs_is_chosen(linux_tools: Path) -> None:
    write_script(linux_tools / "6.8.0-51-generic/perf", WORKING_PERF)
    newest = write_script(linux_tools / "6.11.0-9-generic/perf", WORKING_PERF)
    write_script(linux_tools / "6.14.0-1-generic/perf", "exit 127")

    assert tools.find_tool("perf") == str(newest)


def test_a_working_perf_in_path_is_kept(linux_tools: Path, tmp_path: Path) -> None:
    write_script(linux_tools / "6.8.0-51-generic/perf", WORKING_PERF)
    in_path = write_script(tmp_path / "bin/perf", WORKING_PERF)

    assert tools.find_tool("perf") == str(in_path)


@pytest.mark.usefixtures("linux_tools")
def test_the_wrapper_alone_counts_as_a_missing_perf() -> None:
    assert asyncio.run(errors.probe()).problem == errors.perf_missing()


@pytest.fixture
def no_libtraceevent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    perf = write_script(tmp_path / "bin/perf", PERF_WITHOUT_LIBTRACEEVENT)
    put_first_in_path(perf.parent, monkeypatch)


@pytest.mark.slow
@pytest.mark.usefixtures("no_libtraceevent")
def test_the_doctor_names_a_missing_libtraceevent() -> None:
    check = doctor_check("libtraceevent")

    assert check["state"] == "degraded"
    assert "first in PATH" in check["fix"]


@pytest.mark.usefixtures("no_libtraceevent")
@pytest.mark.parametrize("command", ["--once", "stat"])
def test_a_refused_tracepoint_is_blamed_on_libtraceevent(command: str) -> None:
    result = subprocess.run(
        [installed("kvtop"), command, "-e", "sched:sched_switch", "--", "true"],
        capture_output=True,
        text=True,
    )

    assert result.returncode == 2
    assert "built without libtraceevent" in result.stderr
    assert "first in PATH" in result.stderr


@pytest.fixture
def old_libbpf(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A libbpf that behaves like version 0.5 on Linux 6: loading any program fails with ESRCH."""
    results = {"bpf_object__load": -3, "libbpf_get_error": 0}
    source = "".join(f"long {name}() {{ return {results.get(name, 1)}; }}" for name in _PROTOTYPES)
    compiler = "gcc", "-shared", "-fPIC", "-x", "c", "-"
    subprocess.run([*compiler, "-o", tmp_path / "libbpf.so.1"], input=source.encode(), check=True)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))


@needs_bpf
@needs_tool("gcc")
@pytest.mark.usefixtures("old_libbpf")
@pytest.mark.parametrize("name", ["requests", "frames"])
def test_the_doctor_names_an_old_libbpf(name: str) -> None:
    check = doctor_check(name)

    assert "needs libbpf 1.0 or newer" in check["detail"]
    assert "docs/install.md" in check["fix"]
