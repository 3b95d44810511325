"""Recommendations that depend on the language of the code, or on whose code it is.

If nothing specific is known, there is no recommendation: the finding names the function and line.
"""

from __future__ import annotations

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.hot_path import HotPath
from kvtop.diagnosis.messages.phrases import function_location
from kvtop.diagnosis.rules import busy_loop, cpu
from kvtop.diagnosis.rules.base import Rule
from kvtop.profile.code_origin import CodeOrigin, code_origin
from kvtop.profile.languages import language_of
from kvtop.profile.modules import installed_package

_COPYING_BY_FILE_SUFFIX = {
    (".c", ".h"): "reuse buffers, and pass pointers instead of copying the data",
    (".cc", ".cpp", ".cxx", ".hpp"): (
        "pass references instead of copies, call reserve(), and reuse buffers"
    ),
    (".rs",): "borrow instead of cloning, use with_capacity(), and reuse buffers",
}
"""The frames of these languages do not say which one they are in."""


def advice_for(evidence: Rule, function: AppFunction | None, path: HotPath | None) -> str:
    """Return what to do about a rule's finding in this function, or "" to use its template's."""
    if function is None:
        return ""
    if code_origin(function.frame) < CodeOrigin.ENTRY_POINT:
        is_own_cost = isinstance(evidence, cpu.CpuHotspot | cpu.MemoryCopying)
        return _package_advice(function, path) if is_own_cost else ""
    advice = language_of(function.frame).advice
    if isinstance(evidence, cpu.MemoryCopying):
        return _copying_advice_for_file(function.file) or advice.copying
    return advice.busy_polling if isinstance(evidence, busy_loop.BusyPolling) else ""


def _copying_advice_for_file(file: str) -> str:
    choices = _COPYING_BY_FILE_SUFFIX.items()
    return next((advice for suffixes, advice in choices if file.endswith(suffixes)), "")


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
