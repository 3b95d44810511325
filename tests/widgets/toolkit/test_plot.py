"""Plotting metrics over time: heights, gaps, peaks, markers and the time axis."""

from __future__ import annotations

import pytest
from rich.style import Style

from kvtop.model.events import Marker, MarkerKind
from kvtop.model.profile.series import Points
from kvtop.util.formatting import count
from kvtop.widgets.toolkit.glyphs import block_columns
from kvtop.widgets.toolkit.plot import (
    TimeSpan,
    Track,
    marker_row,
    time_axis,
    time_span,
    trend,
    values,
)

SPAN = TimeSpan(0.0, 20.0, 20)


def drawn(points: Points, peaks: bool = False) -> str:
    return block_columns(values(Track("x", count, points, peaks=peaks), SPAN), 1, 10.0)[0]


def test_the_height_is_proportional_to_the_value() -> None:
    assert drawn([(t + 0.5, 10.0 if t < 10 else 5.0) for t in range(20)]) == "█" * 10 + "▄" * 10


def test_zero_is_a_thin_line() -> None:
    assert drawn([(t + 0.5, 0.0) for t in range(20)]) == "▁" * 20


def test_a_tall_column_spans_several_rows() -> None:
    assert block_columns([10.0, 5.0, None], 2, 10.0) == ["█  ", "██ "]


def test_a_missing_value_is_a_gap() -> None:
    points: list[tuple[float, float | None]] = [(t + 0.5, 10.0) for t in range(20)]
    points[8:12] = [(t + 0.5, None) for t in range(8, 12)]
    assert drawn(points) == "█" * 8 + "    " + "█" * 8


def test_a_time_without_readings_is_a_gap() -> None:
    assert drawn([(0.5, 9.0), (1.5, 9.0), (15.5, 9.0)]) == "▇▇" + " " * 13 + "▇    "


def test_a_peak_track_shows_the_maximum_of_each_column() -> None:
    points = [(3 + n / 10, 10.0 if n == 4 else 0.0) for n in range(10)]
    assert drawn(points, peaks=True)[3] == "█" and drawn(points)[3] == "▁"


def test_the_time_span_advances_in_whole_columns() -> None:
    first, same, later = (time_span(t, 60.0, 30) for t in (100.1, 101.9, 102.1))
    assert first == same and later.end - first.end == 2.0


def test_marker_labels_are_shortened_to_whole_words() -> None:
    markers = [
        Marker(2.0, MarkerKind.KILL, "node2 killed", "node2"),
        Marker(11.0, MarkerKind.ELECTION, "node1 is leader in term 7", "node1"),
        Marker(99.0, MarkerKind.NOTE, "later"),
    ]
    line = "".join(text for text, _ in marker_row(markers, SPAN, lambda name: Style()))
    assert line == "  ▾ killed ▾ leader"


def test_the_axis_labels_its_start_and_end() -> None:
    axis = time_axis(TimeSpan(0.0, 120.0, 40), 0.0)
    assert axis.split() == ["-2", "min", "00:02:00"] and len(axis) == 40


@pytest.mark.parametrize(
    ("numbers", "expected"),
    [([9000, 10, 20, 30, 20], "▆▁▂▃▂"), ([0, 0, 0, 0, 0, 0, 30, 60], "▁▁▁▁▁▁▃▆")],
    ids=["start-up", "rare"],
)
def test_a_peak_does_not_flatten_a_sparkline(numbers: list[float], expected: str) -> None:
    points = [(second + 0.5, number) for second, number in enumerate(numbers)]

    assert trend(points, 0.0, points[-1][0], "", len(points)) == [(expected, "")]
