"""Somebody else's profile cannot make kvtop open files, hang, or run perf with root's rights."""

from __future__ import annotations

import gzip
import os
from pathlib import Path

import pytest

from kvtop.formats import perf_process
from kvtop.formats.model import ProfileError
from kvtop.formats.read import open_profile
from tests.environment import needs_tool
from tests.factories.perf_data import perf_data
from tests.security.attacker import ATTACKER, Sandbox
from tests.security.measured import run_kvtop

pytestmark = pytest.mark.live

# kvtop opens files in a signal handler too, and sys.stderr is not reentrant.
PRINT_OPENED_PATHS = """
import os

def print_opened_path(event, arguments):
    if event == "open":
        os.write(2, os.fsencode(f"{arguments[0]}\\n"))

sys.addaudithook(print_opened_path)
"""


def perf_text(symbol: str, path: Path) -> str:
    """Return a sample that claims to have been recorded on this machine, in the future."""
    return (
        "# ========\n# captured on : Fri Jan  1 00:00:00 2100\n"
        f"# hostname : {os.uname().nodename}\n# ========\n#\n"
        f"app 7/7 1.0: 1 cycles: \n\t{1:16x} {symbol} ({path})\n\t{2:16x} main (/app)\n\n"
    )


def install_fake_perf(directory: Path, script: str, monkeypatch: pytest.MonkeyPatch) -> None:
    (directory / "perf").write_text(f"#!/bin/sh\n{script}\n")
    (directory / "perf").chmod(0o755)
    monkeypatch.setenv("PATH", str(directory), prepend=os.pathsep)


@pytest.mark.parametrize(
    "symbol", ["github.com/lib/pq.Query", "__pyx_gb_3mod_2generator", "[unknown]"]
)
def test_paths_in_perf_script_text_are_never_opened(symbol: str, tmp_path: Path) -> None:
    named = tmp_path / "named"
    named.touch()

    result = run_kvtop("flame", stdin=perf_text(symbol, named).encode(), setup=PRINT_OPENED_PATHS)

    assert result.code == 0
    assert str(named) not in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize("hang", ["exec sleep 600", "while :; do :; done"])
def test_perf_is_killed_when_it_makes_no_progress(
    hang: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(perf_process, "MAX_BLOCKED_SECONDS", 1.0 if "sleep" in hang else 600.0)
    monkeypatch.setattr(perf_process, "MAX_SPINNING_CPU_SECONDS", 0.2)
    install_fake_perf(tmp_path, f'echo $$ > "{tmp_path}/pid"; {hang}', monkeypatch)
    (tmp_path / "perf.data").write_bytes(perf_data())

    with pytest.raises(ProfileError, match="stopped making progress"):
        open_profile(str(tmp_path / "perf.data"))

    assert not Path("/proc", (tmp_path / "pid").read_text().strip()).exists()


def attackers_file(sandbox: Sandbox, data: bytes) -> Path:
    path = sandbox.attacker_home / "perf.data"
    path.write_bytes(data)
    path.chmod(0o600)
    os.chown(path, ATTACKER, ATTACKER)
    return path


@pytest.mark.parametrize("data", [perf_data(), gzip.compress(perf_data())], ids=["plain", "gzip"])
def test_root_runs_perf_as_the_owner_and_without_its_environment(
    data: bytes, sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SECRET", sandbox.secret)
    script = r'printf "app 7/7 1.0: 1 cycles: \n\t1 uid$(id -u)$SECRET (/app)\n\n"'
    install_fake_perf(sandbox.directory, script, monkeypatch)

    result = run_kvtop("flame", attackers_file(sandbox, data), "--format", "folded")

    assert result.stdout == f"app;uid{ATTACKER} 1\n"


def test_root_opens_no_object_that_a_foreign_perf_data_names(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret = sandbox.write_secret_file()
    install_fake_perf(sandbox.directory, f"echo '{perf_text('[unknown]', secret)}'", monkeypatch)

    result = run_kvtop("flame", attackers_file(sandbox, perf_data()), setup=PRINT_OPENED_PATHS)

    assert result.code == 0
    assert str(secret) not in result.stderr


@needs_tool("perf")
@pytest.mark.parametrize("data", [perf_data(), gzip.compress(perf_data())], ids=["plain", "gzip"])
def test_the_real_perf_reads_a_foreign_file(data: bytes, sandbox: Sandbox) -> None:
    result = run_kvtop("flame", attackers_file(sandbox, data), "--format", "folded")

    assert result.stdout.endswith(" 3\n")
    assert f"UID {ATTACKER}" in result.stderr
