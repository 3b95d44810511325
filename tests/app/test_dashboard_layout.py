"""Which panes the dashboard shows in a terminal of a given size, and where."""

from __future__ import annotations

from itertools import combinations

from hypothesis import given
from hypothesis import strategies as st
from textual.geometry import Region

from kvtop.app.dashboard_layout import Slot, dashboard_layout

DASHBOARD_SLOTS = set(Slot) - {Slot.DISK_CHART, Slot.NETWORK_CHART}  # These are the machine's.
ALWAYS_SHOWN = DASHBOARD_SLOTS - {Slot.FLAMEGRAPH, Slot.SOURCE}
TARGET_ROWS = st.integers(1, 100)


def layout(columns: int, lines: int, target_rows: int) -> dict[Slot, Region]:
    """Return the layout of a terminal, of which header and footer take two lines."""
    return dashboard_layout(columns, lines - 2, target_rows)


@given(st.integers(80, 400), st.integers(24, 120), TARGET_ROWS)
def test_all_main_panes_are_shown_from_80x24(columns: int, lines: int, rows: int) -> None:
    assert set(layout(columns, lines, rows)) >= ALWAYS_SHOWN


@given(st.integers(120, 400), st.integers(40, 120), TARGET_ROWS)
def test_the_flamegraph_is_shown_from_120x40(columns: int, lines: int, rows: int) -> None:
    assert Slot.FLAMEGRAPH in layout(columns, lines, rows)


def test_a_wide_terminal_also_shows_the_source() -> None:
    assert set(layout(200, 50, 4)) == DASHBOARD_SLOTS


@given(st.integers(1, 400), st.integers(6, 120), TARGET_ROWS)
def test_the_panes_tile_the_screen(columns: int, lines: int, rows: int) -> None:
    regions = list(layout(columns, lines, rows).values())

    assert sum(region.area for region in regions) == columns * (lines - 2)
    assert not any(a.intersection(b).area for a, b in combinations(regions, 2))
