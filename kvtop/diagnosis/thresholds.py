"""Named thresholds, and the record of checking them that ``--explain`` prints."""

from __future__ import annotations

from abc import ABC, abstractmethod
from copy import copy
from math import inf
from typing import ClassVar, Self, TypeGuard, TypeVar

from msgspec import Struct, field

from kvtop.diagnosis.units import Unit

T = TypeVar("T")


class Threshold(ABC):
    """A number that decides something, with its unit and the reason for it.

    Declare it as a class attribute: it takes its name from that attribute.
    """

    operator: ClassVar[str]

    def __init__(self, limit: float, unit: Unit, reason: str) -> None:
        self.limit = limit
        self.unit = unit
        self.reason = reason
        self.name = ""

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    def __str__(self) -> str:
        return f"{self.operator} {self.unit.format(self.limit)}"

    @abstractmethod
    def accepts(self, value: float) -> bool:
        """Return whether a measured value is on the right side of the limit."""

    def scaled(self, factor: float) -> Self:
        """Return a copy whose limit is multiplied by ``factor``."""
        scaled = copy(self)
        scaled.limit *= factor
        return scaled


class AtLeast(Threshold):
    """An inclusive lower limit."""

    operator = ">="

    def accepts(self, value: float) -> bool:
        """Return whether the value reaches the limit."""
        return value >= self.limit


class Above(Threshold):
    """An exclusive lower limit."""

    operator = ">"

    def accepts(self, value: float) -> bool:
        """Return whether the value exceeds the limit."""
        return value > self.limit


class AtMost(Threshold):
    """An inclusive upper limit."""

    operator = "<="

    def accepts(self, value: float) -> bool:
        """Return whether the value does not exceed the limit."""
        return value <= self.limit


class Below(Threshold):
    """An exclusive upper limit."""

    operator = "<"

    def accepts(self, value: float) -> bool:
        """Return whether the value stays under the limit."""
        return value < self.limit


class ThresholdCheck(Struct, frozen=True):
    """A measured value that was compared with a threshold."""

    threshold: Threshold
    value: float
    passed: bool


class YesNoCheck(Struct, frozen=True):
    """A yes-or-no condition that was checked."""

    description: str
    passed: bool


class Evaluation(Struct):
    """The record of one run of one rule.

    A rule makes every decision through these methods, so that ``--explain`` can show it.
    """

    rule_id: str
    subject: str = ""
    """The function or process that the rule was applied to."""
    checks: list[ThresholdCheck | YesNoCheck] = field(default_factory=list)
    evidence: object | None = None
    """What the rule returned; None if it did not match."""
    rejection: str = ""
    """Why the rule is not reported even though it matched."""

    def passes(self, threshold: Threshold, value: float) -> bool:
        """Compare a measured value with a threshold, and record the result."""
        passed = threshold.accepts(value)
        self.checks.append(ThresholdCheck(threshold, value, passed))
        return passed

    def holds(self, description: str, passed: bool) -> bool:
        """Record a yes-or-no condition, and return it."""
        self.checks.append(YesNoCheck(description, passed))
        return passed

    def exists(self, value: T | None, description: str) -> TypeGuard[T]:
        """Record whether a value is known, and return that."""
        return self.holds(description, value is not None)

    def reject(self, reason: str) -> None:
        """Record why a match is not reported. The first reason is kept."""
        self.rejection = self.rejection or reason


def ratio(numerator: float, denominator: float) -> float:
    """Divide two measurements: 0/0 is 0, and anything else over 0 is infinite."""
    if denominator > 0:
        return numerator / denominator
    return inf if numerator > 0 else 0.0
