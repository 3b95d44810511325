"""Writes small executable programs that stand in for real ones."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

PYTHON_IN_SHELL = shlex.quote(sys.executable)
"""This interpreter as one word of a shell command. Its path may contain spaces."""


def write_python_program(path: Path, code: str) -> None:
    """Write an executable file that runs ``code`` with this interpreter."""
    # A "#!" line cannot quote a path. The shell runs the second line, and Python sees a string.
    path.write_text(f"#!/bin/sh\n'''exec' {PYTHON_IN_SHELL} \"$0\" \"$@\"\n' '''\n{code}")
    path.chmod(0o755)
