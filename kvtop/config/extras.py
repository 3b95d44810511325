"""Explains how to install the optional dependencies of a feature."""

from __future__ import annotations

import os
import shlex
import sys
from importlib.util import find_spec
from pathlib import Path

from kvtop.config.settings import UsageError


def missing_extra(feature: str, extra: str) -> UsageError:
    """Return the error for a feature whose extra, as named in pyproject.toml, is not installed."""
    return UsageError(
        f"{feature} needs the optional {extra} extra. In the kvtop source directory, run: "
        + _install_command(f"'.[{extra}]'")
    )


def _install_command(requirement: str) -> str:
    """Return the command of the tool that made this environment. pipx's and uv's have no pip."""
    sudo = "" if os.access(sys.prefix, os.W_OK) else "sudo "
    prefix = Path(sys.prefix)
    if (prefix / "pipx_metadata.json").exists():
        return f"{sudo}pipx install --force {requirement}"
    if (prefix / "uv-receipt.toml").exists():
        return f"{sudo}uv tool install --force {requirement}"
    if find_spec("pip") is None:
        return f"uvx --from {requirement} kvtop ..."
    return f"{sudo}{shlex.quote(sys.executable)} -P -m pip install {requirement}"
