"""Tests kvtop with a full /tmp, in a private mount namespace so that others are not affected."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.collectors.helpers import SPIN, processes
from tests.environment import MOUNTS, needs, needs_perf

pytestmark = [
    pytest.mark.live,
    needs(MOUNTS),
]
PROJECT = Path(__file__).parents[2]
UNSHARE = ["unshare", "--mount", "--propagation", "private"]
# If the project itself is under /tmp, it is mounted back on top of the empty file system.
FULL = """
set -e
aside=$1 project=$2; shift 2
mount --bind "$project" "$aside"
mount -t tmpfs -o size=64k none /tmp
test -d "$project" || { mkdir -p "$project"; mount --bind "$aside" "$project"; }
cat /dev/zero > /tmp/full 2> /dev/null || true
cd "$project"
exec "$@"
"""


def kvtop_without_space(*argv: str) -> subprocess.CompletedProcess[str]:
    """Run kvtop with no space left in /tmp."""
    with TemporaryDirectory(dir="/var/tmp") as aside:
        command = [*UNSHARE, "sh", "-c", FULL, "sh", aside, str(PROJECT)]
        command += [sys.executable, "-m", "kvtop", *argv]
        return subprocess.run(command, capture_output=True, text=True, timeout=100)


@needs_perf
@pytest.mark.alone
def test_a_process_can_still_be_profiled() -> None:
    with processes(SPIN) as (program,):
        argv = ("--attach", str(program.pid), "--json", "--full", "-n", "4", "--refresh", "1")
        result = kvtop_without_space(*argv)
    assert result.returncode == 0, result.stderr
    last = json.loads(result.stdout.splitlines()[-1])
    assert last["profile"]["samples"] > 0 and last["profile"]["hot_symbols"]


@pytest.mark.alone
def test_a_cluster_uses_another_directory_and_cleans_it_up() -> None:
    before = fallback_directories()
    result = kvtop_without_space("--json", "--full", "-n", "6", "--clients", "1")
    assert result.returncode == 0, result.stderr
    last = json.loads(result.stdout.splitlines()[-1])
    assert {node["state"] for node in last["nodes"]} == {"up"}
    assert last["stress"]["total_operations"] > 0
    assert fallback_directories() <= before


def fallback_directories() -> set[Path]:
    """Return the cluster directories in the places that tempfile falls back to."""
    parents = Path("/var/tmp"), PROJECT
    return {path for parent in parents for path in parent.glob("kvtop-*")}


def test_a_full_data_directory_gives_one_error_message() -> None:
    result = kvtop_without_space("--json", "-n", "2", "--clients", "1", "--dir", "/tmp/data")
    assert result.returncode == 1
    assert "No space left on device" in result.stderr
    assert result.stderr.count("\n") == 1 and "Traceback" not in result.stderr
