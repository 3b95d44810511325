"""Parses ``--fail-on`` conditions, such as ``cpu/op>5%`` or ``self:parse>2pp``."""

from __future__ import annotations

from msgspec import Struct

from kvtop.commands.diff.functions import Attribution
from kvtop.commands.diff.model import RUN_TIME
from kvtop.config.units import UNIT_SECONDS
from kvtop.config.values import parse_comparison
from kvtop.util.user_regex import Pattern, PatternError, smart_case_pattern

_EXAMPLES = "for example 'time>10%', 'time>0.5s', 'cpu/op>5%', 'ops/s<-5%' or 'self:REGEX>2pp'"
_METRIC_ALIASES = {"time": RUN_TIME, "wall time": RUN_TIME}
_ATTRIBUTIONS = {"self": Attribution.SELF, "total": Attribution.TOTAL}


class ConditionError(ValueError):
    """An invalid condition. The message is one line that says how to correct it."""


class GateCondition(Struct, frozen=True):
    """A limit on the change of a metric, or of the functions that match a pattern."""

    text: str
    subject: str
    """The metric's name or the function selector: the text before the operator."""
    above: bool
    limit: float
    """The allowed change as a fraction (0.05 for 5% or 5pp), or in seconds with `in_seconds`."""
    in_points: bool = False
    """Whether the limit is on the difference of two shares (``pp``), and not on the relative
    change.
    """
    pattern: Pattern | None = None
    """The regex that selects functions, or None if the condition is on a metric."""
    attribution: Attribution = Attribution.SELF
    in_seconds: bool = False
    """Whether the limit is on the time that was added, and not on the relative change."""

    def is_exceeded_by(self, change: float) -> bool:
        """Return whether a change, in the unit of the limit, is past it."""
        return change > self.limit if self.above else change < self.limit


def parse_condition(text: str) -> GateCondition:
    """Parse one condition. Raises ConditionError."""
    try:
        subject, above, number, unit = parse_comparison(text)
    except ValueError as error:
        raise ConditionError(f"{error}; use {_EXAMPLES}") from None
    in_seconds = unit in UNIT_SECONDS
    if unit not in ("%", "pp") and not in_seconds:
        raise ConditionError(f"{text!r} must end in one number with %, pp, s or ms, {_EXAMPLES}")
    is_always_exceeded = number < 0 if above else number > 0
    if is_always_exceeded:
        raise ConditionError(
            f"{text!r} would fail without any change; use >N for a rise or <-N for a drop"
        )
    if not in_seconds and number <= -100:
        raise ConditionError(f"{text!r} could never fail, because nothing drops by more than 100%")
    if unit == "pp" and number >= 100:
        raise ConditionError(f"{text!r} could never fail, because no share is above 100%")
    text, in_points = text.strip(), unit == "pp"
    limit = number * UNIT_SECONDS[unit] if in_seconds else number / 100

    prefix, colon, regex = subject.partition(":")
    if colon and prefix in _ATTRIBUTIONS:
        pattern, attribution = _compile(regex, text), _ATTRIBUTIONS[prefix]
        return GateCondition(
            text, subject, above, limit, in_points, pattern, attribution, in_seconds
        )
    if in_points:
        raise ConditionError(f"{text!r}: pp only applies to self: and total:; use %")
    return GateCondition(
        text, _METRIC_ALIASES.get(subject, subject), above, limit, in_seconds=in_seconds
    )


def _compile(regex: str, condition: str) -> Pattern:
    if not regex:
        raise ConditionError(f"{condition!r} needs a regex after the colon, {_EXAMPLES}")
    try:
        return smart_case_pattern(regex)
    except PatternError as error:
        raise ConditionError(f"{regex!r} is not a valid regular expression: {error}") from None
