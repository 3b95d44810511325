"""The axes and lines of the charts in reports."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from kvtop.report.blocks import Chart, Line, Mark
from kvtop.report.charts import chart_svg, linear_ticks, log_ticks, time_ticks
from kvtop.util import formatting


@given(st.floats(1e-9, 1e12))
def test_linear_ticks_reach_the_maximum(maximum: float) -> None:
    ticks = linear_ticks(maximum)
    assert ticks[0] == 0 and ticks[-1] >= maximum * 0.99999 and 3 <= len(ticks) <= 7
    assert ticks[-2] < maximum * 1.00001


@given(st.floats(1e-6, 1e4), st.floats(1, 1e6))
def test_log_ticks_enclose_the_range(minimum: float, ratio: float) -> None:
    ticks = log_ticks(minimum, minimum * ratio)
    assert ticks[0] <= minimum * 1.001 and ticks[-1] >= minimum * ratio * 0.999
    assert list(ticks) == sorted(set(ticks)) and 2 <= len(ticks) <= 16


@given(st.floats(0.5, 1e6), st.integers(3, 12))
def test_time_ticks_are_few(length: float, maximum: int) -> None:
    ticks = time_ticks(0.0, length, maximum)
    assert 1 <= len(ticks) <= maximum + 1 and ticks[0] == (0.0, "0:00")


def test_a_gap_breaks_the_line_and_one_point_is_a_dot() -> None:
    points = ((0.0, 1.0), (1.0, 2.0), (2.0, None), (3.0, 3.0), (4.0, None), (5.0, 1.0), (6.0, 1.0))
    chart = Chart(
        "a<b", "x", formatting.number, (Line("one", points),), 0.0, 6.0, (Mark(3, "K", "<"),)
    )
    svg = chart_svg(chart, 400)
    assert svg.count("<polyline") == 2 and svg.count("<circle") == 1
    assert "a&lt;b" in svg and "<title>&lt;</title>" in svg


def test_many_points_keep_their_extremes() -> None:
    points = tuple((n / 100, 50.0 if n == 4321 else 1.0) for n in range(10_000))
    chart = Chart("t", "x", formatting.number, (Line("one", points),), 0.0, 100.0)
    svg = chart_svg(chart, 400)
    assert svg.count(",") < 2000
    # The peak is drawn at its height: the top of the scale.
    assert ",24.0" in svg


def test_zeroes_can_be_drawn_on_both_scales() -> None:
    zero = Chart("t", "x", formatting.number, (Line("one", ((0.0, 0.0), (1.0, 0.0))),), 0.0, 1.0)
    assert "<polyline" in chart_svg(zero, 400)
    log = Chart(
        "t", "x", formatting.number, (Line("one", ((0.0, 0.0), (1.0, 2.0))),), 0.0, 1.0, (), True
    )
    assert "<circle" in chart_svg(log, 400)
