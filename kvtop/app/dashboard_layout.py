"""Decides where each pane of the dashboard goes in a terminal of a given size. Pure geometry.

From the top down::

    diagnosis
    targets (Raft nodes, a server's requests, processes or the command's output)
    left chart   | right chart
    perf top     | source (from 160 columns) | perf stat
    flamegraph (from 36 lines, if the targets leave room)
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum

from msgspec import Struct
from msgspec.structs import replace
from textual.geometry import Region


class Slot(Enum):
    """A place on the dashboard."""

    DIAGNOSIS = 0
    TARGETS = 1
    LEFT_CHART = 2
    RIGHT_CHART = 3
    PERF_TOP = 4
    PERF_STAT = 5
    FLAMEGRAPH = 6
    SOURCE = 7
    DISK_CHART = 8
    """Like the next, only the machine screen has it."""
    NETWORK_CHART = 9


MIN_WIDTH_FOR_TWO_COLUMNS = 60
MIN_WIDTH_FOR_SOURCE = 160
_MIN_WIDTH_OF_RESOURCE_CHART = 19
_MIN_SERVICE_ROWS = 5
_FRAME_LINES = 2


class _Band(Struct, frozen=True):
    """A row of panes: its minimum height, and its share of the lines that are left over."""

    slots: dict[Slot, int]
    """The panes from left to right, with their relative widths."""
    min_height: int
    growth: int = 0


def dashboard_layout(width: int, height: int, target_rows: int) -> dict[Slot, Region]:
    """Return the region of each pane that fits.

    Args:
        width: Columns of the terminal.
        height: Lines between the header and the footer.
        target_rows: Lines that the targets pane would need inside its frame.
    """
    diagnosis, *others = bands = _bands_that_fit(width, height, target_rows)
    # An outline takes only spare lines, so that no pane has to go.
    spare_lines = height - sum(band.min_height for band in bands)
    lines = min(_outline_lines(height), spare_lines) if len(others) > 1 else 0
    diagnosis = replace(diagnosis, min_height=diagnosis.min_height + lines)
    return _regions([diagnosis, *others], width, height)


def without_profile(layout: dict[Slot, Region], width: int) -> dict[Slot, Region]:
    """Give all the room of perf's panes to the first two slots, for a store's own metrics."""
    top, bottom = layout[Slot.PERF_TOP].y, max(region.bottom for region in layout.values())
    regions = {slot: region for slot, region in layout.items() if region.y < top}
    left, right = _split(width, [5, 2]) if Slot.PERF_STAT in layout else (width, 0)
    regions[Slot.PERF_TOP] = Region(0, top, left, bottom - top)
    if right:
        regions[Slot.PERF_STAT] = Region(left, top, right, bottom - top)
    return regions


def machine_layout(width: int, height: int, service_rows: int) -> dict[Slot, Region]:
    """Like `dashboard_layout`, for the machine screen. Its services come below its four charts."""
    chart_slots = [Slot.LEFT_CHART, Slot.RIGHT_CHART, Slot.DISK_CHART, Slot.NETWORK_CHART]
    fitting = chart_slots[: max(1, width // _MIN_WIDTH_OF_RESOURCE_CHART)]
    diagnosis = _Band({Slot.DIAGNOSIS: 1}, _FRAME_LINES + _diagnosis_lines(height))
    charts = _Band(dict.fromkeys(fitting, 1), min_height=5, growth=2)
    services = _Band({Slot.TARGETS: 1}, min_height=7, growth=4)
    perf = _Band(_perf_slots(width), min_height=6, growth=2)
    flamegraph = _Band({Slot.FLAMEGRAPH: 1}, min_height=7, growth=2)
    choices = [
        [
            diagnosis,
            replace(charts, min_height=7),
            services,
            replace(perf, min_height=7),
            flamegraph,
        ],
        [diagnosis, charts, services, perf],
        [diagnosis, replace(services, min_height=4), replace(perf, min_height=4)],
    ]
    enough = (bands for bands in choices if sum(band.min_height for band in bands) <= height)
    bands = next(enough, [diagnosis, replace(perf, min_height=0)])
    regions = _regions(bands, width, height)
    needed = _FRAME_LINES + max(service_rows, _MIN_SERVICE_ROWS)
    if Slot.TARGETS not in regions or regions[Slot.TARGETS].height <= needed:
        return regions
    all_rows = _Band(services.slots, needed)
    return _regions([all_rows if Slot.TARGETS in b.slots else b for b in bands], width, height)


def _regions(bands: Sequence[_Band], width: int, height: int) -> dict[Slot, Region]:
    spare_lines = height - sum(band.min_height for band in bands)
    extra_lines = _split(spare_lines, [band.growth for band in bands])
    regions = {}
    y = 0
    for band, extra in zip(bands, extra_lines, strict=True):
        x = 0
        band_height = max(0, band.min_height + extra)
        for slot, cells in zip(band.slots, _split(width, [*band.slots.values()]), strict=True):
            regions[slot] = Region(x, y, cells, band_height)
            x += cells
        y += band_height
    return regions


def _bands_that_fit(width: int, height: int, target_rows: int) -> list[_Band]:
    """Return the bands from the top down. In a small terminal the least important are left out."""
    is_narrow = width < MIN_WIDTH_FOR_TWO_COLUMNS
    max_target_rows = max(4, height // 6)
    diagnosis = _Band({Slot.DIAGNOSIS: 1}, _FRAME_LINES + _diagnosis_lines(height))
    targets = _Band({Slot.TARGETS: 1}, _FRAME_LINES + min(target_rows, max_target_rows))
    chart_slots = {Slot.LEFT_CHART: 1} if is_narrow else {Slot.LEFT_CHART: 1, Slot.RIGHT_CHART: 1}
    charts = _Band(chart_slots, min_height=5, growth=2)
    perf = _Band(_perf_slots(width), min_height=7, growth=3)
    flamegraph = _Band({Slot.FLAMEGRAPH: 1}, min_height=7, growth=3)
    choices = [
        [diagnosis, targets, charts, perf],
        [diagnosis, targets, replace(perf, min_height=5)],
    ]
    if height >= 34:
        choices.insert(
            0,
            [
                diagnosis,
                targets,
                replace(charts, min_height=6),
                replace(perf, min_height=9),
                flamegraph,
            ],
        )
    for bands in choices:
        if sum(band.min_height for band in bands) <= height:
            return bands
    return [diagnosis, replace(perf, min_height=0)]


def _diagnosis_lines(height: int) -> int:
    """Return the lines of text in the diagnosis pane. It is fixed, to keep the layout steady."""
    if height >= 44:
        return 4
    return 3 if height >= 26 else 2


def _outline_lines(height: int) -> int:
    """Return the further lines for an outline. A large terminal shows nearly all of it."""
    if height >= 44:
        return 5
    return 3 if height >= 36 else 1


def _perf_slots(width: int) -> dict[Slot, int]:
    if width < MIN_WIDTH_FOR_TWO_COLUMNS:
        return {Slot.PERF_TOP: 1}
    if width < 110:
        return {Slot.PERF_TOP: 21, Slot.PERF_STAT: 19}
    if width < MIN_WIDTH_FOR_SOURCE:
        return {Slot.PERF_TOP: 3, Slot.PERF_STAT: 2}
    return {Slot.PERF_TOP: 8, Slot.SOURCE: 7, Slot.PERF_STAT: 5}


def _split(total: int, weights: Sequence[int]) -> list[int]:
    """Divide a total into whole parts in proportion to weights, of which one must be positive."""
    parts = []
    remaining_weight = sum(weights)
    for weight in weights:
        part = total * weight // remaining_weight if weight else 0
        parts.append(part)
        total -= part
        remaining_weight -= weight
    return parts
