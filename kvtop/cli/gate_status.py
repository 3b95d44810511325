"""The outcome of ``--fail-on``, which ``kvtop diff`` and ``kvtop bench`` share."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum


class GateStatus(StrEnum):
    """The outcome of a limit on a change."""

    PASS = "pass"
    """The change is within the limit."""
    FAIL = "fail"
    """The change is past the limit and significant."""
    INCONCLUSIVE = "inconclusive"
    """The change is past the limit but may be noise."""

    @property
    def exit_code(self) -> int:
        """The command's exit code: 0, 1 or 2."""
        return {GateStatus.PASS: 0, GateStatus.FAIL: 1, GateStatus.INCONCLUSIVE: 2}[self]


def overall_status(statuses: Iterable[GateStatus]) -> GateStatus:
    """Return the outcome of several limits together. A failure outranks an inconclusive result."""
    found = set(statuses)
    if GateStatus.FAIL in found:
        return GateStatus.FAIL
    return GateStatus.INCONCLUSIVE if GateStatus.INCONCLUSIVE in found else GateStatus.PASS
