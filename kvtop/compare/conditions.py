"""Parses ``--fail-on`` conditions, such as ``cpu/op>5%`` or ``self:parse>2pp``."""

from __future__ import annotations

from dataclasses import dataclass

from kvtop.compare.functions import Attribution
from kvtop.config.values import parse_comparison
from kvtop.util.user_regex import Pattern, PatternError, smart_case_pattern

_EXAMPLES = "for example 'cpu/op>5%', 'ops/s<-5%' or 'self:REGEX>2pp'"
_ATTRIBUTIONS = {"self": Attribution.SELF, "total": Attribution.TOTAL}


class ConditionError(ValueError):
    """An invalid condition. The message is one line that says how to correct it."""


@dataclass(frozen=True, slots=True)
class Condition:
    """A limit on the change of a metric, or of the functions that match a pattern."""

    text: str
    subject: str
    """The part before the operator, which for a metric is its name."""
    above: bool
    limit: float
    """A fraction: 0.05 for both 5% and 5pp."""
    in_points: bool = False
    """Whether the limit is on the difference of two shares, and not on the relative change."""
    pattern: Pattern | None = None
    """Selects functions. It is None for a metric."""
    attribution: Attribution = Attribution.SELF

    def is_exceeded_by(self, change: float) -> bool:
        """Return whether a change, in the unit of the limit, is past it."""
        return change > self.limit if self.above else change < self.limit


def parse_condition(text: str) -> Condition:
    """Parse one condition. Raises ConditionError."""
    try:
        subject, above, percent, unit = parse_comparison(text)
    except ValueError as error:
        raise ConditionError(f"{error}; use {_EXAMPLES}") from None
    if unit not in ("%", "pp"):
        raise ConditionError(f"{text!r} must end in % or pp, {_EXAMPLES}")
    is_always_exceeded = percent < 0 if above else percent > 0
    if is_always_exceeded:
        raise ConditionError(
            f"{text!r} would fail without any change; use >N for a rise or <-N for a drop"
        )
    if not above and percent <= -100:
        raise ConditionError(f"{text!r} could never fail, because nothing drops by more than 100%")
    text, limit, in_points = text.strip(), percent / 100, unit == "pp"

    prefix, colon, regex = subject.partition(":")
    if colon and prefix in _ATTRIBUTIONS:
        pattern = _compile(regex, text)
        return Condition(text, subject, above, limit, in_points, pattern, _ATTRIBUTIONS[prefix])
    if in_points:
        raise ConditionError(f"{text!r}: pp only applies to self: and total:; use %")
    return Condition(text, subject, above, limit)


def _compile(regex: str, condition: str) -> Pattern:
    if not regex:
        raise ConditionError(f"{condition!r} needs a regex after the colon, {_EXAMPLES}")
    try:
        return smart_case_pattern(regex)
    except PatternError as error:
        raise ConditionError(f"{regex!r} is not a valid regular expression: {error}") from None
