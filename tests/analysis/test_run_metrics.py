"""Metrics of a whole run, or of a time range."""

from __future__ import annotations

import pytest

from kvtop.analysis.run_metrics import combined_rate, cpu_cores
from kvtop.model.events import ProcessUsage
from kvtop.model.profile.series import Cumulative
from tests.factories.run import START, make_state


def test_cpu_usage_from_proc_ignores_readings_after_the_range() -> None:
    state = make_state(has_cluster=False)
    for second, percent in enumerate((25, 25, 25, 100, 100)):
        state.apply(ProcessUsage(START + second, "app", 1, percent, 0, 1, "running"))

    assert cpu_cores(state, ["app"], START, START + 2) == pytest.approx(0.25)


@pytest.mark.parametrize(("start", "end"), [(0.5, 5.5), (2.25, 2.75), (-5, 3.5), (7.5, 20)])
def test_a_steady_rate_is_the_same_in_any_range(start: float, end: float) -> None:
    rate, counter = 100, Cumulative()
    for second in range(10):
        counter.add(second, second + 1, rate)

    assert combined_rate([counter], start, end) == pytest.approx(rate)
