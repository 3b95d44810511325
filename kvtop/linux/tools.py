"""Finds the programs that kvtop runs for itself, such as perf and objdump.

The portable build brings its own. They are not in PATH, which a profiled command would inherit.
"""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

_BUNDLED_TOOLS = Path(sys.executable).with_name("kvtop-tools")
"""Only the portable build has this directory: see scripts/build-portable.sh."""


def tool_search_path() -> str:
    """Return the PATH for kvtop's own children."""
    path = os.environ.get("PATH", os.defpath)
    return f"{_BUNDLED_TOOLS}{os.pathsep}{path}" if _BUNDLED_TOOLS.is_dir() else path


def portable_launcher() -> Path | None:
    """Return the program that starts the portable build, or None for any other installation."""
    return _BUNDLED_TOOLS.parents[1] / "kvtop" if _BUNDLED_TOOLS.is_dir() else None


def find_tool(name: str) -> str | None:
    """Return the path of a program, or None if it is not installed."""
    return shutil.which(name, path=tool_search_path())
