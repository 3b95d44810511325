"""Helpers for delta profiles, whose weights are the signed difference between two profiles."""

from __future__ import annotations

from collections.abc import Mapping

from kvtop.model.profile.tree import Groups


def is_difference[Key](groups: Mapping[Key, Mapping[int, int]]) -> bool:
    """Return whether any stack has a negative weight."""
    return any(weight < 0 for counts in groups.values() for weight in counts.values())


def decreases_and_increases[Key](
    groups: Mapping[Key, Mapping[int, int]],
) -> tuple[dict[Key, dict[int, int]], dict[Key, dict[int, int]]]:
    """Split a delta profile by sign into two profiles, both with positive weights."""
    decreases, increases = {}, {}
    for key, counts in groups.items():
        decreases[key] = {stack: -weight for stack, weight in counts.items() if weight < 0}
        increases[key] = {stack: weight for stack, weight in counts.items() if weight > 0}
    return decreases, increases


def split_by_sign(groups: Groups) -> Groups:
    """Split each group, such as ``api``, into ``api less`` and ``api more``.

    This is for formats and views that cannot represent negative weights.
    """
    decreases, increases = decreases_and_increases(groups)
    less = {f"{name} less".lstrip(): counts for name, counts in decreases.items() if counts}
    more = {f"{name} more".lstrip(): counts for name, counts in increases.items() if counts}
    return less | more
