"""Finds out whether this Python can tell perf the names of its functions."""

from __future__ import annotations

import sys
import sysconfig

FIRST_PYTHON_WITH_PERF_JIT = (3, 13)


def has_perf_jit() -> bool:
    """Return whether this interpreter supports ``-X perf_jit``."""
    has_trampoline = bool(sysconfig.get_config_var("PY_HAVE_PERF_TRAMPOLINE"))
    return sys.version_info >= FIRST_PYTHON_WITH_PERF_JIT and has_trampoline
