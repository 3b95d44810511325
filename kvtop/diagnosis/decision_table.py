"""The form in which the rules of the diagnosis are written: tables of rows with conditions.

A row applies if all of its conditions hold. A condition compares one measurement with a limit. The
measurements belong to an object that is called the facts, such as a process or a host. They are
`functools.cached_property`, so each is computed at most once, and only if a row gets as far as
asking for it. For example, the row "cpu-steal" has these conditions:

    at_least(Host.stolen_share, 0.1, "A few percent are normal in any cloud.")
    at_least(Host.stolen_cores, 0.1, "On an idle host, the share is noise.")

A `RuleLog` applies rows and records each comparison, which ``--explain`` then prints:

    cpu-steal: no match
      yes  stolen_share at least 0.1: measured 0.2
      no   stolen_cores at least 0.1: measured 0.04
"""

from __future__ import annotations

import operator
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from functools import cached_property
from math import inf
from typing import Any, cast

from msgspec import Struct, field

from kvtop.diagnosis.model import Check, Kind, RowResult

Measurement = Callable[[Any], object]
"""A `cached_property` whose value a rule tests. It is typed as a function, because that is how mypy
sees it.
"""

_COMPARISONS: dict[str, Callable[[Any, Any], bool]] = {
    "at least": operator.ge,
    "at most": operator.le,
    "one of": lambda value, choices: value in choices,
    "is": lambda value, wanted: bool(value) is wanted,
}


class GroupedFacts(ABC):
    """A base class for rule inputs whose measurements are spread over several objects."""

    @property
    @abstractmethod
    def groups(self) -> tuple[object, ...]:
        """The objects whose properties the rules test. Each must be of a different class."""


class Condition(Struct, frozen=True):
    """A rule's comparison of one measurement with a threshold."""

    measurement: Measurement
    comparison: str
    threshold: Any
    reason: str = ""
    """Why the threshold has this value."""

    @property
    def name(self) -> str:
        """The name of the measured property, which ``--explain`` prints."""
        return cast("cached_property[object]", self.measurement).attrname or ""

    @property
    def text(self) -> str:
        """The condition in words, such as ``calls at least 10``."""
        if self.comparison == "is":
            return self.name if self.threshold else f"not {self.name}"
        if self.comparison == "one of":
            return f"{self.name} is {' or '.join(map(value_text, self.threshold))}"
        return f"{self.name} {self.comparison} {value_text(self.threshold)}"

    def check(self, facts: object) -> Check:
        """Read the measurement from ``facts``, and compare it with the threshold."""
        value = getattr(self._instance_in(facts), self.name)
        return Check(
            self.text, value_text(value), _COMPARISONS[self.comparison](value, self.threshold)
        )

    def _instance_in(self, facts: object) -> object:
        if not isinstance(facts, GroupedFacts):
            return facts
        for group in facts.groups:
            if getattr(type(group), self.name, None) is self.measurement:
                return group
        raise AttributeError(f"No group of {type(facts).__name__} measures {self.name}")


def at_least(measurement: Measurement, threshold: float, reason: str) -> Condition:
    """Return the condition ``measurement >= threshold``."""
    return Condition(measurement, "at least", threshold, reason)


def at_most(measurement: Measurement, threshold: float, reason: str) -> Condition:
    """Return the condition ``measurement <= threshold``."""
    return Condition(measurement, "at most", threshold, reason)


def one_of(measurement: Measurement, *choices: object) -> Condition:
    """Return the condition that a measurement has one of some values."""
    return Condition(measurement, "one of", choices)


def holds(measurement: Measurement) -> Condition:
    """Return the condition that a measurement is true, or is not empty."""
    return Condition(measurement, "is", True)


def lacks(measurement: Measurement) -> Condition:
    """Return the condition that a measurement is false or empty."""
    return Condition(measurement, "is", False)


def nothing(facts: object) -> str:
    """Return "", the default for a rule's optional texts."""
    return ""


class Row[Facts](Struct, frozen=True):
    """One rule: its conditions, and the texts that a finding gets if all of them hold."""

    id: str
    """The rule's ID. It is stable across releases, because scripts match on it in JSON output."""
    about: str
    """A one-sentence description of the rule, for the documentation."""
    when: tuple[Condition, ...]
    says: Callable[[Facts], str] = nothing
    """A function that returns the rule's part of the headline."""
    advice: str | Callable[[Facts], str] = ""
    """The recommendation, as an imperative in lower case.

    It must either fix a recorded case in corpus/ or name a diagnostic tool.
    """
    detail: Callable[[Facts], str] = nothing
    """Returns the finding's detail text: further measurements, in full sentences."""
    kind: Kind | None = None
    """The category of the finding. If None, it is derived from the thread state that the finding
    blames.
    """

    def advice_for(self, facts: Facts) -> str:
        """Return the rule's recommendation, computing it from ``facts`` if it is a callable."""
        return self.advice if isinstance(self.advice, str) else self.advice(facts)


class RuleLog(Struct):
    """Evaluates diagnosis rules, and records the results for ``--explain``."""

    results: list[RowResult] = field(default_factory=list)

    def applies[Facts](self, row: Row[Facts], facts: Facts, subject: str = "") -> bool:
        """Return whether all of a rule's conditions hold, and record the checks.

        Checking stops at the first failure. ``subject`` is the function, route or process that
        ``facts`` describes, as shown by ``--explain``.
        """
        checks = []
        for condition in row.when:
            checks.append(condition.check(facts))
            if not checks[-1].passed:
                break
        self.results.append(RowResult(row.id, subject, tuple(checks)))
        return self.results[-1].applies

    def first[Facts](
        self, rows: Iterable[Row[Facts]], facts: Facts, subject: str = ""
    ) -> Row[Facts] | None:
        """Return the first rule in ``rows`` whose conditions all hold, or None."""
        return next((row for row in rows if self.applies(row, facts, subject)), None)


def value_text(value: object) -> str:
    """Format a measurement or a threshold for ``--explain``."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int | float):
        return f"{value:,.0f}" if "e+" in f"{value:.3g}" else f"{value:.3g}"
    if value is None or isinstance(value, str):
        return str(getattr(value, "name", value) or "none").lower()
    return str(getattr(value, "name", "yes")).lower()


def ratio(numerator: float, denominator: float) -> float:
    """Divide two measurements: 0/0 is 0, and anything else over 0 is infinite."""
    if denominator > 0:
        return numerator / denominator
    return inf if numerator > 0 else 0.0
