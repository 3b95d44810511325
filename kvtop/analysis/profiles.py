"""The query through which every view, report and export gets the stacks of a run.

`profile_of` takes the run state, a filter (a time range, and some processes or threads) and a
`Measure`. It returns a `Profile`: the weight of each stack, by thread.

The samples of an upstream server, such as the targets' database, are kept apart, so that they never
count in the targets' profiles.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from functools import lru_cache

from msgspec.structs import replace

from kvtop.analysis.cpu_profile import cpu_profile, native_profile, scaled_to_observed_stacks
from kvtop.analysis.wall_profile import WaitOptions, wall_profile
from kvtop.model.events import WALL_CLOCK, Role, is_cpu_time
from kvtop.model.profile.model import Profile
from kvtop.model.profile.ring import ALL_SAMPLES, SampleFilter, Weight
from kvtop.model.profile.units import apportion
from kvtop.model.state.run_state import RunState


class Measure(Enum):
    """What the weights of a profile stand for."""

    CPU = auto()
    """The samples of the selected event, normally CPU time. Usually perf supplies the weights, and
    a language runtime's sampler supplies the function names that perf cannot see, such as Python's.
    """
    NATIVE = auto()
    """The stacks exactly as they were sampled. They come from perf, unless the sample filter
    selects an event of a language runtime's sampler, such as Python's.
    """
    WALL = auto()
    """The time in which threads are running, runnable or blocked. Idle, stopped and unobserved
    threads are left out, unless `WaitOptions.includes_idle` is set."""
    WAIT = auto()
    """The off-CPU part of wall-clock time."""


def profile_of(
    state: RunState,
    samples: SampleFilter = ALL_SAMPLES,
    measure: Measure = Measure.CPU,
    weight: Weight = "samples",
    waits: WaitOptions | None = None,
) -> Profile:
    """Return the profile of a time range, and of some processes or threads.

    ``weight`` is the unit of ``CPU`` and ``NATIVE``: samples, or the sum of their periods. ``WALL``
    and ``WAIT`` are always in nanoseconds, and only they use the options in ``waits``.

    A ``CPU`` profile in samples is scaled down to the number of stacks that were actually observed.
    If perf's 900 samples got all their names from 70 stacks of a runtime's sampler, the total is
    70.
    """
    if measure in (Measure.WALL, Measure.WAIT):
        return wall_profile(state, samples, waits or WaitOptions(), measure is Measure.WAIT)
    return _sampled_profile(state, samples, measure, weight, state.sample_revision)


def without_clients(state: RunState, samples: SampleFilter) -> SampleFilter:
    """Return a filter that leaves out a cluster's stress clients, unless ``samples`` names targets.

    A table of functions then describes the same processes as the counters do.
    """
    if not state.info.starts_load or samples.labels is not None or samples.tids is not None:
        return samples
    return replace(samples, roles=frozenset(Role) - {Role.CLIENT})


def upstream_counts(state: RunState, samples: SampleFilter) -> Mapping[int, int]:
    """Return the wall-clock samples of the servers that the targets call, by stack.

    They come from a runtime's sampler, which samples a long wait less often. So each stack's count
    is made proportional to its time, and the total stays the number of samples taken.
    """
    ring, wall_clock = state.upstream_samples, replace(samples, events=frozenset([WALL_CLOCK]))
    count = ring.period_counts(wall_clock).total()
    return apportion({WALL_CLOCK: ring.stack_counts(wall_clock, "period")}, count)[WALL_CLOCK]


def upstream_profile(state: RunState, samples: SampleFilter) -> Profile:
    """Return perf's samples of the servers that the targets call."""
    ring = state.upstream_samples
    on_cpu = replace(samples, events=frozenset(filter(is_cpu_time, ring.events)))
    return Profile(state.table, counts_by_thread=ring.stack_counts_by_origin(on_cpu))


def has_runtime_stacks(state: RunState) -> bool:
    """Return whether a runtime's sampler has named any functions of the targets."""
    return bool(len(state.runtime_samples))


@lru_cache(maxsize=4)
def _sampled_profile(
    state: RunState, samples: SampleFilter, measure: Measure, weight: Weight, revision: object
) -> Profile:
    """Build a sampled profile with caching. ``revision`` is only part of the cache key."""
    if measure is Measure.NATIVE:
        return native_profile(state, samples, weight)
    profile = cpu_profile(state, samples, weight)
    return scaled_to_observed_stacks(profile) if weight == "samples" else profile
