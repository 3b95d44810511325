"""Finds the functions that perf top marks: those that are rising, or run in only one process."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from math import sqrt

from kvtop.analysis.functions.trends import SelfSamples, self_samples
from kvtop.analysis.services import grouped
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.model import Profile, Split
from kvtop.model.state.run_state import RunState

_MIN_RISE = 0.05
"""The smallest increase of a function's share that is worth a mark."""
_MIN_STANDARD_ERRORS_OF_RISE = 4
"""The z-score that a rise needs. It is high because hundreds of functions are tested every
second."""
_MIN_PART_OF_ONE_PROCESS = 0.8
"""The fraction of a function's self time that one process must have to be named."""
_MIN_SAMPLES_FOR_PROCESS = 20
"""The samples that one process needs in a function to be named. Fewer can land there by chance."""


def rising_functions(buckets: Sequence[SelfSamples | None], period: float) -> set[Frame]:
    """Return the functions whose share has doubled from the older half of ``buckets`` to the newer.

    A rise must also pass a two-proportion z-test. ``period`` is the weight of one sample.
    """
    known = list(filter(None, buckets))
    half = len(known) // 2
    older, newer = Counter[Frame](), Counter[Frame]()
    for index, bucket in enumerate(known):
        (older if index < half else newer).update(bucket)
    old_total, new_total = older.total(), newer.total()
    if not old_total or not new_total:
        return set()

    def is_rising(function: Frame) -> bool:
        before = older[function] / old_total
        rise = newer[function] / new_total - before
        pooled = (older[function] + newer[function]) / (old_total + new_total)
        error = sqrt(pooled * (1 - pooled) * period * (1 / old_total + 1 / new_total))
        return rise > max(_MIN_RISE, before, _MIN_STANDARD_ERRORS_OF_RISE * error)

    return set(filter(is_rising, newer))


def main_processes(state: RunState, profile: Profile, raw: bool = False) -> dict[Frame, str]:
    """Map each function whose self time is nearly all in one process to that process's name.

    A process is not named if it has as much of all other samples, because it would then be named
    for every function. ``raw`` is as in `self_samples`.
    """
    groups = grouped(state, profile, Split.COMMAND)
    if len(groups) <= 1:
        return {}
    by_process = {
        name: self_samples(Profile.from_counts(profile.table, counts), raw)
        for name, counts in groups.items()
    }
    totals = Counter[Frame]()
    for own in by_process.values():
        totals.update(own)
    named = {}
    for name, own in by_process.items():
        own_total = sum(own.values())
        for function, samples in own.items():
            if samples < max(_MIN_SAMPLES_FOR_PROCESS, _MIN_PART_OF_ONE_PROCESS * totals[function]):
                continue
            other_samples = profile.total - totals[function]
            if own_total - samples < _MIN_PART_OF_ONE_PROCESS * other_samples:
                named[function] = name
    return named
