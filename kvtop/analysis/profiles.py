"""The query through which every view, report and export gets the stacks of a run."""

from __future__ import annotations

from enum import Enum, auto
from functools import lru_cache

from kvtop.analysis.cpu_profile import cpu_profile, native_profile
from kvtop.profile.model import Profile
from kvtop.profile.ring import ALL_SAMPLES, SampleFilter, Weight
from kvtop.state.run_state import RunState


class Measure(Enum):
    """What the weights of a profile stand for."""

    CPU = auto()
    """The samples of the shown event, normally CPU time, with the best names that are known."""
    NATIVE = auto()
    """The same samples with perf's own stacks, or those of the event that the filter selects."""


def profile_of(
    state: RunState,
    samples: SampleFilter = ALL_SAMPLES,
    measure: Measure = Measure.CPU,
    weight: Weight = "samples",
) -> Profile:
    """Return the profile of a time range, and of some processes or threads."""
    return _sampled_profile(state, samples, measure, weight, state.sample_revision)


@lru_cache(maxsize=4)
def _sampled_profile(
    state: RunState, samples: SampleFilter, measure: Measure, weight: Weight, revision: object
) -> Profile:
    """Build a profile once for all the views that show it, until the ``revision`` changes."""
    if measure is Measure.NATIVE:
        return native_profile(state, samples, weight)
    return cpu_profile(state, samples, weight)
