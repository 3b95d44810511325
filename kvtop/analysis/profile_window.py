"""Decides which time range perf top, the flamegraph, the source view and saved files cover.

The time window restarts whenever the run's behavior changes (see `kvtop.analysis.changes`). A
profile needs many samples, so it differs in two ways, and then tells the user what it covers:

1. It restarts only at an injected fault, or when the profile itself changes.
2. In the first seconds after that, it reaches back until it has about `ENOUGH_SAMPLES`.

The diagnosis does neither, because it would blame what the program did before the change.
"""

from __future__ import annotations

from functools import lru_cache

from msgspec.structs import replace

from kvtop.analysis.changes import SETTLE_SECONDS, ProfileChangeTracker
from kvtop.analysis.profiles import profile_of, without_clients
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.scope import Scope, TimeRange, WindowStart
from kvtop.model.state.run_state import RunState

ENOUGH_SAMPLES = 100
"""The number of samples that the profile panes aim for. One sample is then at most 1%."""
_MIN_GAIN = 1.25
"""The minimum factor by which extending the time window must increase its sample count. The
extension reaches back past a change in the program's behavior, so the panes' percentages no longer
match the diagnosis. A smaller gain is not worth that.
"""


def profile_scope(state: RunState, scope: Scope, label: str | None) -> Scope:
    """Return the time scope for a CPU profile.

    Only a time window that has restarted at a change in the program's behavior is extended, and
    never to more than ``scope.window``. ``label`` selects one process, or all if None.
    """
    if not scope.starts_at_change(state.sampled_until):
        return scope
    return _extended(state, scope, label, state.sampled_until, state.sample_revision)


@lru_cache(maxsize=2)
def _extended(
    state: RunState, scope: Scope, label: str | None, newest: float, revision: object
) -> Scope:
    """Compute `profile_scope` with caching. ``revision`` is only part of the cache key."""
    scope = _since_profile_changed(state, scope)
    return reaching_back(state, scope, label) if scope.starts_at_change(newest) else scope


@lru_cache(maxsize=2)
def _tracker_of(state: RunState) -> ProfileChangeTracker:
    return ProfileChangeTracker(state)


def _since_profile_changed(state: RunState, scope: Scope) -> Scope:
    assert scope.since is not None
    change = _tracker_of(state).latest()
    if change is not None and change.time >= scope.since.time - SETTLE_SECONDS:
        return scope  # It is the same change, so all panes keep one window.
    longer = replace(scope, since=change, range=None)
    if scope.range is None:
        return longer
    start, _ = longer.span(state.info.started, scope.range.last)
    return longer.limited_to(TimeRange(start, scope.range.end))


def reaching_back(state: RunState, scope: Scope, label: str | None) -> Scope:
    """Extend a restarted window to before its change, if that adds many of the missing samples."""
    since_change = without_clients(state, scope.filter(state.sampled_until, label))
    assert since_change.start is not None and since_change.end is not None
    worthwhile_samples = _MIN_GAIN * profile_of(state, since_change).total
    if worthwhile_samples > ENOUGH_SAMPLES:
        return scope
    whole_window = replace(since_change, start=since_change.end - scope.window)
    start = _start_of_enough_samples(state, whole_window)
    if start is None or start >= since_change.start:
        return scope
    if profile_of(state, replace(since_change, start=start)).total < worthwhile_samples:
        return scope
    if scope.range is not None:
        return scope.limited_to(TimeRange(start, scope.range.end))
    return replace(scope, since=WindowStart(start))


def _start_of_enough_samples(state: RunState, window: SampleFilter) -> float | None:
    """Return a start time that gives ``window`` enough samples, or None if it has no samples.

    If no start gives enough, return the first sample's time. Several starts are tried, because a
    profile may count fewer samples than perf took (see `profile_of`).
    """
    all_samples = replace(window, max_samples=None)
    times = state.perf.times(all_samples) or state.runtime_samples.times(all_samples)
    count = ENOUGH_SAMPLES
    while count < len(times):
        if profile_of(state, replace(window, start=times[-count])).total >= ENOUGH_SAMPLES:
            return times[-count]
        count *= 2
    return times[0] if times else None
