"""The outcome of ``--fail-on``, which ``kvtop diff`` and ``kvtop bench`` share."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from math import inf
from typing import NamedTuple

from kvtop.model.profile.statistics import Estimate, difference, margin_of_error, with_run_noise

_CONFIDENCE_OF_PASS = 0.9
"""The confidence of the interval that a passing change needs. Only one of its ends matters, so this
is the one-sided 95% that is usual in a test of non-inferiority."""
_MULTIPLE_TO_RULE_OUT = 2
"""A change passes only if the data rules out this multiple of the limit. Ruling out the limit
itself would take four times as much data, and unchanged programs would often not pass."""


class GateStatus(StrEnum):
    """The outcome of a limit on a change."""

    PASS = "pass"
    """The change is within the limit, and the noise is too small to hide a much larger one."""
    FAIL = "fail"
    """The change is past the limit and significant."""
    INCONCLUSIVE = "inconclusive"
    """The change is past the limit but may be noise, or noise could hide a much larger one."""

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


class HiddenChange(NamedTuple):
    """A change far past a limit that the data is too noisy to rule out."""

    size: float
    """The far end of the confidence interval, in the unit of the limit."""
    data_factor: float
    """About how many times as much data would decide the matter."""


def hidden_change(
    before: Estimate,
    after: Estimate,
    limit: float,
    *,
    is_rise: bool = True,
    is_relative: bool = True,
    independent: bool = True,
) -> HiddenChange | None:
    """Return what noise could hide, for a measured change that is within ``limit``.

    The result is None if the change may pass. Noise that was not measured is taken to be as usual.
    ``limit`` is a fraction of the old value if ``is_relative``, and is negative for a drop.
    ``independent`` means that the estimates come from separate runs.
    """
    if not (after if is_rise else before).value:
        return None  # Nothing rises to zero, or drops from it.
    if margin_of_error(before, after, _CONFIDENCE_OF_PASS, independent) is None:
        before, after = with_run_noise(before), with_run_noise(after)
    direction, tolerated = 1 if is_rise else -1, _MULTIPLE_TO_RULE_OUT * limit
    if is_relative:
        change = difference(before, after, _CONFIDENCE_OF_PASS, independent)
        measured, bound = change.relative, change.high if is_rise else change.low
        if not is_rise:  # Two drops of 50% leave a quarter.
            tolerated = (1 + limit) ** _MULTIPLE_TO_RULE_OUT - 1
    else:
        margin = margin_of_error(before, after, _CONFIDENCE_OF_PASS, independent)
        measured = after.value - before.value
        bound = None if margin is None else measured + direction * margin
    if measured is None or bound is None or direction * (bound - tolerated) <= 0:
        return None
    # The margin shrinks with the square root of the data. At this size, it cannot decide any more.
    ratio = (bound - measured) / (tolerated - limit) if limit else inf
    return HiddenChange(bound, ratio * ratio)
