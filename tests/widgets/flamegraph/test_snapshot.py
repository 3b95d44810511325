"""Tests what a snapshot of the flamegraph holds."""

from __future__ import annotations

from pathlib import Path

from kvtop.model.profile.scope import MAX_LIVE_SAMPLES
from kvtop.widgets.flamegraph.snapshot import FlameSnapshot
from tests.app.run import Run
from tests.diagnosis.scenario import PID, cpu_bound
from tests.diagnosis.stacks import app


def test_a_snapshot_keeps_more_samples_than_a_live_pane(tmp_path: Path) -> None:
    samples = 2 * MAX_LIVE_SAMPLES
    scenario = cpu_bound().cpu_samples(samples, app("main"))
    viewer = Run(tmp_path, "--attach", str(PID), state=scenario.state).app.shown

    assert viewer.scope.max_samples == MAX_LIVE_SAMPLES
    assert FlameSnapshot(viewer).cpu.total == samples
