"""Finds the programs that kvtop runs for itself, such as perf and objdump.

They are not always in PATH: the portable build brings its own, and Ubuntu keeps perf in a directory
for each kernel. kvtop leaves its PATH unchanged, because a profiled command inherits it.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

UBUNTU_TOOLS = Path("/usr/lib/linux-tools")
"""Ubuntu's directory of perf builds, with a subdirectory for each linux-tools version."""
WRAPPER_ERROR = "perf not found for kernel"
"""What Ubuntu's /usr/bin/perf prints if it has no perf to run."""
_BUNDLED_TOOLS = Path(sys.executable).with_name("kvtop-tools")
"""The directory of tools bundled with the portable build (scripts/build-portable.sh)."""
_VERSION_TIMEOUT_SECONDS = 10.0


def tool_search_path() -> str:
    """Return the PATH for kvtop's own children."""
    path = os.environ.get("PATH", os.defpath)
    first = _BUNDLED_TOOLS if _BUNDLED_TOOLS.is_dir() else _fallback_perf_directory(path)
    return path if first is None else f"{first}{os.pathsep}{path}"


@cache
def _fallback_perf_directory(path: str) -> Path | None:
    """Return the directory of Ubuntu's newest working perf, if the wrapper in ``path`` fails.

    Ubuntu's /usr/bin/perf is a wrapper that only runs the perf of exactly the running kernel. WSL2,
    containers and some cloud kernels have no such perf, although any other version works on them.
    """
    installed = sorted(UBUNTU_TOOLS.glob("*/perf"), key=_kernel_version, reverse=True)
    in_path = shutil.which("perf", path=path)
    if not installed or in_path is None or WRAPPER_ERROR not in _version_output(in_path):
        return None
    working = (perf for perf in installed if "perf version" in _version_output(perf))
    return next((perf.parent for perf in working), None)


def _kernel_version(perf: Path) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", perf.parent.name)]


def _version_output(perf: Path | str) -> str:
    try:
        result = subprocess.run(
            [perf, "--version"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=_VERSION_TIMEOUT_SECONDS,
        )
    except OSError, subprocess.TimeoutExpired:
        return ""
    return result.stdout.decode(errors="replace")


def perf_version() -> str:
    """Return the version of the perf that kvtop runs, such as "6.1.187", or "" without one."""
    perf = find_tool("perf")
    return _version_output(perf).partition("perf version ")[2].strip() if perf else ""


def portable_launcher() -> Path | None:
    """Return the launcher of kvtop's portable build, or None if kvtop was installed another way."""
    return _BUNDLED_TOOLS.parents[1] / "kvtop" if _BUNDLED_TOOLS.is_dir() else None


def find_tool(name: str) -> str | None:
    """Return the path of a program, or None if it is not installed."""
    return shutil.which(name, path=tool_search_path())
