"""Merges the series that count the same events, on one node or on several.

A gRPC server counts each call four times: as started, received, sent and handled. Then each member
counts it again when it applies it. Those rows would leave no room for any other.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import isclose

from kvtop.model.events.store_metrics import Derivation, MetricDifference, unit_of

_TOLERANCE_OF_SAME_EVENTS = 0.15
"""Two counters of the same events differ by those that are under way, or by some headers."""
_TOLERANCE_OF_SAME_CALL = 0.5
"""With a common label, a coincidence is less likely. An overloaded store ends fewer calls."""


def without_repetitions(differences: Iterable[MetricDifference]) -> list[MetricDifference]:
    """Sort them, and keep only the clearest of those that count the same events."""
    kept: list[MetricDifference] = []
    for candidate in sorted(differences, key=lambda difference: difference.rank):
        twin = next((other for other in kept if _say_the_same(candidate, other)), None)
        if twin is None:
            kept.append(candidate)
        elif _is_clearer(candidate, twin):
            kept[kept.index(twin)] = candidate
    return sorted(kept, key=lambda difference: difference.rank)


def _say_the_same(one: MetricDifference, other: MetricDifference) -> bool:
    if (one.metric, one.labels) == (other.metric, other.labels):
        return True  # On two nodes, or as a level and as a growth.
    if (unit_of(one.metric), one.is_symptom) != (unit_of(other.metric), other.is_symptom):
        return False
    if one.is_symptom and one.metric == other.metric:
        return True  # One example of a symptom is enough.
    if any(dict(other.labels).get(name, value) != value for name, value in one.labels):
        return False  # Two methods, even if they are called equally often.
    rises = one.value - one.usual, other.value - other.usual
    share_a_label = {value for _, value in one.labels} & {value for _, value in other.labels}
    if share_a_label and one.measure is other.measure:
        return isclose(*rises, rel_tol=_TOLERANCE_OF_SAME_CALL)
    are_rates = {one.measure, other.measure} <= {Derivation.RATE, Derivation.GROWTH}
    are_means = one.measure is other.measure is Derivation.MEAN
    return (are_rates or are_means) and isclose(*rises, rel_tol=_TOLERANCE_OF_SAME_EVENTS)


def _are_of_one_call(one: MetricDifference, other: MetricDifference) -> bool:
    """Such as the calls of a method that have started, and those that have ended with a status."""
    fewer, more = sorted((set(one.labels), set(other.labels)), key=len)
    return bool(fewer) and fewer <= more and one.measure is other.measure


def _is_clearer(one: MetricDifference, other: MetricDifference) -> bool:
    """For one call, the shorter is. Otherwise a true counter, and then the one with more labels."""
    if _are_of_one_call(one, other):
        return (len(one.labels), len(one.metric)) < (len(other.labels), len(other.metric))

    def clarity(difference: MetricDifference) -> tuple[bool, int, int]:
        return (
            difference.measure is Derivation.RATE,
            len(difference.labels),
            -len(difference.metric),
        )

    return clarity(one) > clarity(other)
