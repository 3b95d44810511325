"""Shell scripts that stand in for programs which this machine lacks, such as Ubuntu's."""

from __future__ import annotations

import shutil
from pathlib import Path

UBUNTU_PERF_WRAPPER = 'echo "WARNING: perf not found for kernel 6.6.87.2-microsoft" >&2; exit 2'
"""What Ubuntu's /usr/bin/perf does if there is no perf for exactly the running kernel."""


def write_script(path: Path, body: str) -> Path:
    """Create an executable shell script and its directory, and return its path."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)
    return path


def link_programs(directory: Path, names: str) -> None:
    """Link real programs into a directory that serves as the whole PATH. Spaces separate names."""
    directory.mkdir(parents=True, exist_ok=True)
    for name in names.split():
        (directory / name).symlink_to(shutil.which(name) or name)
