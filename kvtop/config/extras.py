"""Explains how to install the optional dependencies of a feature."""

from __future__ import annotations

import os
import shlex
import sys

from kvtop.config.settings import UsageError


def missing_extra(feature: str, extra: str) -> UsageError:
    """Return the error for a feature whose extra, as named in pyproject.toml, is not installed."""
    sudo = "" if os.access(sys.prefix, os.W_OK) else "sudo "
    python = shlex.quote(sys.executable)
    return UsageError(
        f"{feature} needs the optional {extra} extra. In the kvtop source directory, run: "
        f"{sudo}{python} -P -m pip install '.[{extra}]'"
    )
