"""Checks the conditions of ``kvtop diff --fail-on``: changes past their limit that are no noise."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from math import ceil, inf
from operator import itemgetter

from kvtop.compare.functions import Basis, Figure, FunctionChange, Normalizer, group_figure
from kvtop.compare.model import MetricChange, Pair
from kvtop.compare.statistics import sample_size_factor
from kvtop.config.settings import UsageError
from kvtop.config.values import parse_comparison
from kvtop.util.sanitize import safe_text
from kvtop.util.user_regex import Pattern, PatternError, smart_case_pattern

MAX_GUILTY = 5
MAX_NAMELESS_SHARE = 0.5
_MAX_USEFUL_FACTOR = 100
"""If a hundred times more data would not do, the noise is the problem and not the length."""
_MIN_RUNS_PER_SIDE = 3
_EXAMPLES = "write it as 'cpu/op>5%', 'ops/s<-5%' or 'self:REGEX>2pp'"


class ConditionError(ValueError):
    """Text that is no condition: one sentence that says why, and how to write it."""


class Of(StrEnum):
    METRIC = "metric"
    SELF = "self"
    TOTAL = "total"


@dataclass(frozen=True, slots=True)
class GateCondition:
    """``limit`` is a share (0.05 for 5%) or, with ``points``, a difference of shares.

    ``name`` is the metric's; ``regex`` chooses functions where ``of`` is not METRIC.
    """

    text: str
    of: Of
    name: str
    regex: Pattern | None
    above: bool
    limit: float
    points: bool

    def beyond(self, change: float) -> bool:
        """Whether a change, in the unit of the limit, is past it."""
        return change > self.limit if self.above else change < self.limit


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of one condition; ``change`` is in the unit of its limit.

    ``guilty`` are the functions behind the change, the greatest change first.
    """

    condition: GateCondition
    change: float
    p: float
    past: bool
    significant: bool
    guilty: tuple[FunctionChange, ...]
    advice: str = ""
    """How much more to record, if the result is inconclusive."""

    @property
    def fails(self) -> bool:
        return self.past and self.significant

    @property
    def is_inconclusive(self) -> bool:
        """Whether the change exceeds the limit but may be noise. Such a change never passes."""
        return self.past and not self.significant

    def figure(self, function: FunctionChange) -> Figure:
        return function.total if self.condition.of is Of.TOTAL else function.own


@dataclass(frozen=True, slots=True)
class Gate:
    """Checks conditions on a comparison; ``alpha`` is the chance that any of them fails falsely."""

    pair: Pair
    metrics: Sequence[MetricChange]
    functions: Sequence[FunctionChange]
    normalizer: Normalizer
    alpha: float

    def verdicts(self, conditions: Sequence[GateCondition]) -> list[Verdict]:
        alpha_of_each = self.alpha / max(len(conditions), 1)  # Bonferroni
        return [self._verdict(condition, alpha_of_each) for condition in conditions]

    def _verdict(self, condition: GateCondition, alpha: float) -> Verdict:
        if condition.of is Of.METRIC:
            change, p = self._metric(condition)
            candidates = self.functions
        else:
            change, p, candidates = self._group(condition, alpha)
        past, significant = condition.beyond(change), p < alpha
        guilty: tuple[FunctionChange, ...] = ()
        if past and significant:
            # For fewer operations a second, too, functions that gained are to blame.
            gains = condition.above or condition.of is Of.METRIC
            guilty = self._guilty(candidates, condition.of is Of.TOTAL, 1 if gains else -1)
        advice = ""
        if past and not significant:
            advice = recording_advice(self.pair, sample_size_factor(p, alpha))
        return Verdict(condition, change, p, past, significant, guilty, advice)

    def _metric(self, condition: GateCondition) -> tuple[float, float]:
        row = next((m for m in self.metrics if m.metric.name == condition.name), None)
        if row is None:
            known = ", ".join(m.metric.name for m in self.metrics)
            remedy = f"they have {known}" if known else "they have none, only self: and total:"
            raise UsageError(
                f"{condition.text!r}: {condition.name!r} is not in both sides; {remedy}."
            )
        relative, p = row.change.relative, row.change.p
        if p is None and row.metric.by_start:
            raise UsageError(
                f"{condition.text!r} is not judged: it differs from start to start, "
                "so several runs a side are needed, as A1,A2,A3 B1,B2,B3."
            )
        if p is None:
            runs = (run for side in self.pair.sides for run in side)
            seconds, run = min(
                ((sum(b.seconds for b in r.blocks), r) for r in runs), key=itemgetter(0)
            )
            raise UsageError(
                f"{condition.text!r} is not judged: {safe_text(run.name)} has {seconds:.1f} s "
                "of samples, 8 s or several runs a side are needed."
            )
        return (row.change.delta * inf if relative is None else relative), p

    def _group(
        self, condition: GateCondition, alpha: float
    ) -> tuple[float, float, list[FunctionChange]]:
        """The change of the functions that a condition names, its ``p``, and the functions."""
        assert condition.regex is not None
        chosen = [f for f in self.functions if condition.regex.search(f.frame.symbol)]
        if objection := self._objection(condition.regex, chosen):
            raise UsageError(f"{condition.text!r}{objection}.")
        normalizer = self.normalizer
        if condition.points and normalizer.basis is not Basis.SHARE:
            normalizer = Normalizer(self.pair, Basis.SHARE)
        own = condition.of is Of.SELF
        figure = group_figure(normalizer, {f.frame_id for f in chosen}, own)
        if figure.p is None:
            raise UsageError(
                f"{condition.text!r} is not judged: these profiles count no samples, "
                "so what is noise is not known."
            )
        if figure.p >= alpha and self.pair.why_too_few:
            raise UsageError(f"{condition.text!r} is not judged: {self.pair.why_too_few}.")
        if condition.points:
            return figure.delta, figure.p, chosen
        return (inf if figure.relative is None else figure.relative), figure.p, chosen

    def _objection(self, regex: Pattern, chosen: Sequence[FunctionChange]) -> str:
        """Why functions cannot be judged, as the end of a sentence on the condition; else ''."""
        # With --everything the interpreter's functions stand in their place.
        hidden = {name for side in self.pair.sides for run in side for name in run.hidden_python}
        if python := sorted(filter(regex.search, hidden)):
            return (
                f": {safe_text(python[0], 40)} is a function of Python, and --everything compares "
                "those of the interpreter: leave it out"
            )
        if not chosen:
            return f": {self._others()}"
        if len(chosen) == len(self.functions) > 1:
            return " fits every function, and all shares add up to 100 %: name one"
        if not any(f.total.before_share and f.total.after_share for f in self.functions):
            return " is not judged: the sides have no function in common"
        return f" is not judged: {self.pair.why_unlike}" if self.pair.why_unlike else ""

    def _others(self) -> str:
        """What to write in place of a name that no function has."""
        if not self.functions:
            return "one of the sides has no samples"
        if min(self.pair.nameless) > MAX_NAMELESS_SHARE:
            part = f"{100 * min(self.pair.nameless):.0f} % of what ran has no names"
            return f"no function matches it, as {part}: kvtop --once says how to get them"
        largest = sorted(self.functions, key=lambda f: -(f.own.before_share + f.own.after_share))
        known = ", ".join(safe_text(f.frame.symbol, 40) for f in largest[:MAX_GUILTY])
        if self.pair.everything:
            return f"no function of either side matches it, there are {known}"
        return (
            f"no function of the program matches it, there are {known}; for those of libraries, "
            "the kernel and the interpreter add --everything"
        )

    def _guilty(
        self, candidates: Sequence[FunctionChange], total: bool, sign: int
    ) -> tuple[FunctionChange, ...]:
        """The candidates that gained (``sign`` 1) or lost (-1) by more than noise."""
        figures = [(f.total if total else f.own, f) for f in candidates]
        # A single candidate was tested by the condition itself.
        changed = [
            (figure, f)
            for figure, f in figures
            if sign * figure.delta > 0 and (len(figures) == 1 or figure.significant(self.alpha))
        ]
        changed.sort(key=lambda pair: -abs(pair[0].delta))
        return tuple(f for _, f in changed[:MAX_GUILTY])


def recording_advice(pair: Pair, factor: float) -> str:
    """Say what to record in order to have ``factor`` times as much data."""
    if factor > _MAX_USEFUL_FACTOR:
        return (
            f"it would take over {_MAX_USEFUL_FACTOR} times as much data; "
            "raise the limit or use a quieter machine"
        )
    if pair.independent:
        runs = min(len(side) for side in pair.sides)
        return f"record about {max(ceil(runs * factor), _MIN_RUNS_PER_SIDE)} runs per side"
    seconds = min(sum(block.seconds for block in side[0].blocks) for side in pair.sides)
    if not seconds:
        return f"record about {ceil(factor)} times as many samples"
    return f"record about {ceil(seconds * factor)} s per side instead of {seconds:.0f} s"


def parse_condition(text: str) -> GateCondition:
    try:
        figure, above, limit, unit = parse_comparison(text)
    except ValueError as error:
        raise ConditionError(f"{error}: {_EXAMPLES}") from None
    if unit not in ("%", "pp"):
        raise ConditionError(f"{text!r} must end in % or pp: {_EXAMPLES}")
    holds_without_change = limit < 0 if above else limit > 0
    if holds_without_change:
        raise ConditionError(
            f"{text!r} holds where nothing changed: after > comes 0 or more, after < 0 or less"
        )
    subject, name, regex = _figure(figure, text)
    if unit == "pp" and subject is Of.METRIC:
        raise ConditionError(f"pp in {text!r} is of shares, so of self: and total:; use %")
    return GateCondition(text.strip(), subject, name, regex, above, limit / 100, unit == "pp")


def _figure(figure: str, text: str) -> tuple[Of, str, Pattern | None]:
    kind, colon, pattern = figure.partition(":")
    if not colon or kind not in (Of.SELF, Of.TOTAL):
        return Of.METRIC, figure, None
    if not pattern:
        raise ConditionError(f"{text!r} has no REGEX after {kind}: {_EXAMPLES}")
    try:
        return Of(kind), figure, smart_case_pattern(pattern)
    except PatternError as error:
        raise ConditionError(f"{pattern!r} is no regular expression: {error}") from None
