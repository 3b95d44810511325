"""The recommendations that several rules share, which kvtop prints after "Try: "."""

from __future__ import annotations

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.diagnosis.metrics import ProgramMetrics
from kvtop.model.profile.code_origin import CodeOrigin, code_origin

RAISE_CPU_LIMIT = "raise the limit (docker --cpus, CPUQuota=)"
SET_NODELAY = "set TCP_NODELAY, or send each message with a single write"


def is_editable(function: AppFunction) -> bool:
    """Return whether a function is in the user's code, rather than a package or runtime."""
    return code_origin(function.frame) >= CodeOrigin.ENTRY_POINT


def unblocking_advice(program: ProgramMetrics) -> str:
    """Return advice on ending the waits for a database lock, or "" if there is none."""
    if "idle in transaction" in program.lock_holder:
        return "commit sooner: do not keep a transaction open during other work"
    return ""
