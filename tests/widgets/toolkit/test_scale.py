"""The vertical scales of charts."""

from __future__ import annotations

import pytest

from kvtop.widgets.toolkit.scale import Scale, linear_scale, log_scale, round_up


@pytest.mark.parametrize(
    ("value", "expected"), [(0, 1), (0.7, 0.8), (1, 1), (1.1, 1.5), (49, 50), (3400, 4000)]
)
def test_a_scale_ends_on_a_round_number(value: float, expected: float) -> None:
    assert round_up(value) == pytest.approx(expected)


def test_a_value_that_hovers_around_a_round_number_keeps_its_scale() -> None:
    assert linear_scale([990.0]) == linear_scale([1010.0])


def test_one_busy_core_fills_a_scale_that_ends_at_one_core() -> None:
    assert linear_scale([1.01], min_top=1.0).top == 1.0


def test_each_decade_of_a_log_scale_has_the_same_height() -> None:
    scale = log_scale([0.002, 0.7])

    heights = [scale.height_of(value) for value in (0.001, 0.01, 0.1, 1.0)]

    assert heights == pytest.approx([0, 1 / 3, 2 / 3, 1])


def test_a_latency_near_a_power_of_ten_keeps_its_scale() -> None:
    first = log_scale([0.0009, 0.02])

    assert log_scale([0.0011, 0.02], first) == first


def test_a_log_scale_that_is_far_too_wide_shrinks() -> None:
    assert log_scale([0.002, 0.02], log_scale([0.002, 5.0])).top == pytest.approx(0.1)


def test_a_low_chart_labels_only_the_ends_of_its_scale() -> None:
    assert Scale(0, 100).ticks(rows=3) == {0: 100, 2: 0}


def test_a_high_chart_labels_each_decade() -> None:
    ticks = log_scale([0.002, 0.7]).ticks(rows=12)

    assert [ticks[row] for row in sorted(ticks)] == pytest.approx([1, 0.1, 0.01, 0.001])
