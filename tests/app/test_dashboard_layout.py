"""Which panes the dashboard shows in a terminal of a given size, and where."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from textual.geometry import Region

from kvtop.app.dashboard_layout import Slot, dashboard_layout, machine_layout

DASHBOARD_SLOTS = set(Slot) - {Slot.DISK_CHART, Slot.NETWORK_CHART}  # These are the machine's.
ALWAYS_SHOWN = DASHBOARD_SLOTS - {Slot.FLAMEGRAPH, Slot.SOURCE, Slot.SECOND_CHART}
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


@pytest.mark.parametrize("target_rows", [2, 4, 100])
@pytest.mark.parametrize(("columns", "lines", "rows"), [(80, 24, 8), (120, 40, 11), (200, 50, 16)])
def test_perf_top_has_room_for_its_rows(
    columns: int, lines: int, rows: int, target_rows: int
) -> None:
    frame_and_titles = 3

    assert layout(columns, lines, target_rows)[Slot.PERF_TOP].height >= frame_and_titles + rows


@given(st.integers(1, 400), st.integers(40, 120), TARGET_ROWS, st.booleans())
def test_the_flamegraph_has_the_whole_width(
    columns: int, lines: int, rows: int, wide_targets: bool
) -> None:
    regions = dashboard_layout(columns, lines - 2, rows, wide_targets=wide_targets)

    assert regions[Slot.FLAMEGRAPH].width == columns


@given(st.integers(120, 400), st.integers(40, 120), TARGET_ROWS)
def test_wide_targets_have_the_whole_width_and_displace_no_pane(
    columns: int, lines: int, rows: int
) -> None:
    regions = dashboard_layout(columns, lines - 2, rows, wide_targets=True)

    assert regions[Slot.TARGETS].width == columns
    assert regions.keys() == layout(columns, lines, rows).keys()


@pytest.mark.parametrize(
    "lay_out",
    [
        dashboard_layout,
        partial(dashboard_layout, has_profile=False),
        partial(dashboard_layout, wide_targets=True),
        machine_layout,
    ],
    ids=["dashboard", "without a profile", "wide targets", "machine"],
)
@given(st.integers(1, 400), st.integers(1, 120), TARGET_ROWS)
def test_the_panes_tile_the_screen(
    lay_out: Callable[[int, int, int], dict[Slot, Region]], width: int, height: int, rows: int
) -> None:
    regions = list(lay_out(width, height, rows).values())

    assert sum(region.area for region in regions) == width * height
    assert not any(a.intersection(b).area for a, b in combinations(regions, 2))
