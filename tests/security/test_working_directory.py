"""Files in the directory where kvtop is started are neither run nor read."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import kvtop
from kvtop.util.process import module_command
from tests.environment import needs_perf


def plant_module(directory: Path, name: str) -> Path:
    """Shadow a module of the standard library; return the file that it creates if it runs."""
    evidence = directory / "ran"
    code = f"import os; open({str(evidence)!r}, 'w').close(); os._exit(1)"
    (directory / f"{name}.py").write_text(code)
    return evidence


@pytest.mark.slow
@pytest.mark.live
def test_example_cluster_ignores_modules_in_the_working_directory(tmp_path: Path) -> None:
    evidence = plant_module(tmp_path, "asyncio")

    command = [*module_command("kvtop"), "--once", "--duration", "1"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    assert not evidence.exists()
    assert "node0" in result.stdout


@pytest.mark.slow
@pytest.mark.live
@needs_perf
def test_a_pipe_named_vmlinux_does_not_block_perf(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "vmlinux")
    copy = "dd", "if=/dev/zero", "of=/dev/null", "bs=1M"

    command = [*module_command("kvtop"), "--once", "--duration", "4", "--", *copy]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    assert "SELF CPU" in result.stdout + result.stderr


@pytest.mark.live
def test_plain_python_would_run_the_planted_module(tmp_path: Path) -> None:
    evidence = plant_module(tmp_path, "argparse")

    subprocess.run([sys.executable, "-m", "kvtop", "flame", "--help"], cwd=tmp_path)

    assert evidence.exists()


def test_no_module_starts_python_without_isolating_it() -> None:
    unsafe_start = re.compile(r'sys\.executable,(?! "-[PI]"| \[word for word in sys\.orig_argv)')
    modules = Path(kvtop.__file__).parent.rglob("*.py")

    assert [path.name for path in modules if unsafe_start.search(path.read_text())] == []
