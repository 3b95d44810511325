"""Which samples are on each side of a differential flamegraph."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.model.events import Role, Target, TargetsChanged
from kvtop.model.profile.tree import TreeOptions
from kvtop.widgets.flamegraph.baseline import Baseline
from kvtop.widgets.flamegraph.comparisons import ProfilePair, Selector, compare
from kvtop.widgets.flamegraph.snapshot import FlameSnapshot
from kvtop.widgets.interfaces import RunViewer
from tests.app.run import Run
from tests.diagnosis.scenario import SCOPE, Scenario
from tests.factories.stacks import stack


@pytest.fixture
def viewer(tmp_path: Path) -> RunViewer:
    """A run with 30 samples of the target ``web``, and 10 of ``db``."""
    targets = Target("web", 1, Role.OTHER), Target("db", 2, Role.OTHER)
    scenario = Scenario().event(TargetsChanged(0.0, targets))
    scenario.cpu_samples(30, "render web", pid=1, comm="web")
    scenario.cpu_samples(10, "scan db", pid=2, comm="db")
    viewer = Run(tmp_path, state=scenario.state).app.shown
    viewer.scope = SCOPE
    return viewer


def sample_counts(viewer: RunViewer, before: Selector, after: Selector) -> tuple[int, int]:
    difference = compare(viewer, FlameSnapshot(viewer), ProfilePair(before, after), TreeOptions())
    return difference.before.side.weight, difference.after.side.weight


def test_two_targets_are_compared_by_their_own_samples(viewer: RunViewer) -> None:
    assert sample_counts(viewer, Selector(label="web"), Selector(label="db")) == (30, 10)


def test_a_baseline_is_compared_with_the_shown_samples(viewer: RunViewer) -> None:
    viewer.baseline = Baseline(viewer.state, {stack(viewer.state.table, "old"): 7}, SCOPE, None)

    assert sample_counts(viewer, Selector(baseline=True), Selector()) == (7, 40)
