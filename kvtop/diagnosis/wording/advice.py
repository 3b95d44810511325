"""What the recommendations of several rules share."""

from __future__ import annotations

from kvtop.analysis.app_frames import AppFunction
from kvtop.model.profile.code_origin import CodeOrigin, code_origin

COMMIT_SOONER = "commit sooner: do not keep a transaction open during other work"
SET_NODELAY = "set TCP_NODELAY, or send each message with a single write"


def is_editable(function: AppFunction) -> bool:
    """Return whether a function is the user's own, and not that of a package or a runtime."""
    return code_origin(function.frame) >= CodeOrigin.ENTRY_POINT
