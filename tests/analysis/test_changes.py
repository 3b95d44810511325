"""What counts as a change of a metric."""

from __future__ import annotations

import pytest

from kvtop.analysis.changes import has_left_range


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        pytest.param([0, 0, 0, 0.4, 1, 1], True, id="a rise"),
        pytest.param([1, 1, 1, 0.6, 0, 0], True, id="a fall"),
        pytest.param([0, 0, 0, 0, 1, 0], False, id="an outlier"),
        pytest.param([1, 1.2, 0.9, 1, 1.3, 1.3], False, id="noise"),
        pytest.param([0, 1, 1, 0, 0, 1, 1], False, id="regular bursts"),
        pytest.param([0.01, 0.01, 0.01, 0.05, 0.05], False, id="too small to matter"),
        pytest.param([0, 1, 1], False, id="too few readings"),
    ],
)
def test_a_change_leaves_the_range_of_the_earlier_readings(
    values: list[float], expected: bool
) -> None:
    assert has_left_range(list(enumerate(values)), min_difference=0.1) is expected


@pytest.mark.parametrize(
    ("values", "settled_at", "expected"),
    [
        pytest.param([1, 1, 1, 0.6, 0, 0], 2.5, False, id="a fall from the start"),
        pytest.param([1, 1, 1, 0.6, 0, 0], 1.5, True, id="a later fall"),
        pytest.param([0, 0, 0, 0.4, 1, 1], 2.5, True, id="a rise from the start"),
    ],
)
def test_the_end_of_our_own_start_is_no_change(
    values: list[float], settled_at: float, expected: bool
) -> None:
    assert has_left_range(list(enumerate(values)), 0.1, settled_at) is expected
