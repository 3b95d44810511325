"""Tests how far the profile's window extends back after a change, to get enough samples."""

from __future__ import annotations

import pytest

from kvtop.analysis.profile_window import profile_scope, reaching_back
from kvtop.analysis.profiles import profile_of
from kvtop.model.events import Marker, MarkerKind
from kvtop.model.profile.scope import Scope, TimeRange, WindowStart
from tests.diagnosis.scenario import SECONDS, cpu_bound
from tests.diagnosis.stacks import app
from tests.factories.run import START, change, filled


@pytest.mark.parametrize(
    ("samples_per_second", "seconds_since_change", "shown_samples"),
    [
        pytest.param(30, 1, 100, id="too few samples"),
        pytest.param(30, 10, 300, id="enough samples"),
        pytest.param(30, 3, 90, id="nearly enough samples"),
        pytest.param(2, 10, 60, id="too few in the whole window"),
        pytest.param(2, 27, 54, id="hardly any more in the whole window"),
    ],
)
def test_the_profile_reaches_back_only_if_that_adds_many_samples(
    samples_per_second: int, seconds_since_change: int, shown_samples: int
) -> None:
    state = cpu_bound().cpu_samples(samples_per_second * SECONDS, app("parse")).state
    end = state.sampled_until
    since_change = Scope(since=WindowStart(end - seconds_since_change, "the kill"))

    scope = reaching_back(state, since_change, None)

    assert profile_of(state, scope.filter(end)).total == pytest.approx(shown_samples, abs=1)


def seconds_shown(state, scope: Scope) -> float:
    start, end = profile_scope(state, scope, None).span(state.info.started, state.sampled_until)
    return end - start


@pytest.mark.parametrize("cause", ["latency rose", "throughput fell", "a worker blocked"])
@pytest.mark.parametrize("is_paused", [False, True])
def test_a_change_that_leaves_the_profile_alone_does_not_shorten_it(cause, is_paused) -> None:
    state = filled(60, has_cluster=False)
    since = WindowStart(state.sampled_until - 5, cause)
    frozen = TimeRange(since.time, state.sampled_until) if is_paused else None

    assert seconds_shown(state, Scope(range=frozen, since=since)) == pytest.approx(30)


@pytest.mark.parametrize(("kind", "seconds"), [(MarkerKind.PAUSE, 5), (MarkerKind.ELECTION, 30)])
def test_only_an_injected_fault_shortens_the_profile(kind, seconds) -> None:
    state = filled(120)
    end = state.sampled_until
    state.apply(Marker(end - 5.5, kind, "", "node0"))

    assert seconds_shown(state, Scope(since=WindowStart(end - 5, "it"))) == pytest.approx(seconds)


def test_noise_does_not_bring_back_the_time_before_the_profile_changed() -> None:
    state = filled(60, has_cluster=False)
    change(state, START + 45, 15, 1, per_second=1000)
    since = WindowStart(state.sampled_until - 3, "latency rose")

    assert 10 < seconds_shown(state, Scope(since=since)) <= 15
