"""Metrics of a whole run, or of a time range."""

from __future__ import annotations

import pytest

from kvtop.analysis.run_metrics import cpu_cores
from kvtop.events import ProcessUsage
from tests.factories.run import START, make_state


def test_cpu_usage_from_proc_ignores_readings_after_the_range() -> None:
    state = make_state(has_cluster=False)
    for second, percent in enumerate((25, 25, 25, 100, 100)):
        state.apply(ProcessUsage(START + second, "app", 1, percent, 0, 1, "running"))

    assert cpu_cores(state, ["app"], START, START + 2) == pytest.approx(0.25)
