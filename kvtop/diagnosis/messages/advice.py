"""Recommendations that depend on the language of the code, or on whose code it is.

If nothing specific is known, there is no recommendation: the finding names the function and line.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import PurePosixPath

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.hot_path import HotPath
from kvtop.diagnosis.messages.phrases import function_location
from kvtop.diagnosis.rules import busy_loop, cpu
from kvtop.diagnosis.rules.base import Rule
from kvtop.profile.code_origin import CodeOrigin, code_origin
from kvtop.profile.modules import installed_package

_C = ".c", ".h"
_CPP = ".cc", ".cpp", ".cxx", ".hpp"
_GO = (".go",)
_JAVASCRIPT = ".js", ".mjs", ".cjs", ".ts"
_PYTHON = (".py",)
_RUST = (".rs",)

_BY_FILE_SUFFIX: Mapping[type[Rule], Mapping[tuple[str, ...], str]] = {
    cpu.MemoryCopying: {
        _C: "reuse buffers, and pass pointers instead of copying the data",
        _CPP: "pass references instead of copies, call reserve(), and reuse buffers",
        _GO: "give slices their capacity in advance, and reuse buffers",
        _PYTHON: "avoid copies in loops: use join() for +, memoryview for slices, deque for pop(0)",
        _RUST: "borrow instead of cloning, use with_capacity(), and reuse buffers",
    },
    busy_loop.BusyPolling: {
        _GO: "block on a channel or a timer",
        _JAVASCRIPT: "await the event, or use a timer instead of setImmediate",
        _PYTHON: "wait on an Event or a Queue, or use a timeout above zero",
    },
}


def advice_for(evidence: Rule, function: AppFunction | None, path: HotPath | None) -> str:
    """Return what to do about a rule's finding in this function, or "" to use its template's."""
    if function is None:
        return ""
    if code_origin(function.frame) < CodeOrigin.ENTRY_POINT:
        is_own_cost = isinstance(evidence, cpu.CpuHotspot | cpu.MemoryCopying)
        return _package_advice(function, path) if is_own_cost else ""
    suffix = PurePosixPath(function.file).suffix
    choices = _BY_FILE_SUFFIX.get(type(evidence), {})
    return next((advice for suffixes, advice in choices.items() if suffix in suffixes), "")


def _package_advice(function: AppFunction, path: HotPath | None) -> str:
    """Users do not edit a package, but they choose its release and what they ask of it."""
    package = installed_package(function.frame)
    if not package:
        return ""
    upgrade = f"compare with another release of {package} (kvtop diff)"
    caller = path.application_caller if path else None
    if caller is None:
        return upgrade
    return f"check what {function_location(caller)} passes to it, or {upgrade}"
