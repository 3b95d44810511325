"""Fills the spare lines of a pane with a grid of large graphs, each with a title and a scale."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import ceil
from typing import NamedTuple

from kvtop.widgets.toolkit.glyphs import DOTS_PER_COLUMN, BrailleCanvas
from kvtop.widgets.toolkit.line import Span, fit, width_of
from kvtop.widgets.toolkit.scale import round_up

GRID = "┈"
"""Fills the empty cells of a line of a graph's scale."""
_MIN_WIDTH, _MIN_HEIGHT = 32, 5
"""The size of a tile in a grid, with its title and a blank line above that."""
_MIN_HEIGHT_OF_SINGLE_TILE = 3
_GAP = 3

Curve = tuple[Sequence[float | None], str]
"""A value for each column of dots, and the name of a style."""


class LargeGraph(NamedTuple):
    """What a tile shows."""

    name: str
    scale_text: Callable[[float], str]
    """Formats the value at the top of the scale."""
    curves: Callable[[int], Sequence[Curve]]
    """Returns the curves for a number of columns of dots."""


def draw_tiles(
    graphs: Sequence[LargeGraph], selected: int, width: int, height: int
) -> list[list[Span]]:
    """Return the lines of as many graphs as fit, from the page with the index ``selected``."""
    if height < _MIN_HEIGHT_OF_SINGLE_TILE or not graphs:
        return []
    most_down = max(1, height // _MIN_HEIGHT)
    most_across = max(1, width // _MIN_WIDTH) if height >= _MIN_HEIGHT else 1
    across = min(most_across, ceil(len(graphs) / most_down))
    down = min(most_down, ceil(len(graphs) / across))
    page = graphs[selected - selected % (across * down) :][: across * down]
    tile_width = (width + _GAP) // across - _GAP
    lines: list[list[Span]] = []
    for start in range(0, len(page), across):
        tile_height = (height - len(lines)) // (down - start // across)
        tiles = [_tile(graph, tile_width, tile_height) for graph in page[start : start + across]]
        lines += map(_side_by_side, zip(*tiles, strict=True))
    return lines


def _side_by_side(parts: Sequence[Sequence[Span]]) -> list[Span]:
    return [span for part in parts for span in (*part, (" " * _GAP, ""))][:-1]


def _tile(graph: LargeGraph, width: int, height: int) -> list[list[Span]]:
    curves = graph.curves(DOTS_PER_COLUMN * width)
    highest = max((value or 0.0 for values, _ in curves for value in values), default=0.0)
    top = round_up(highest)
    scale = f" 0–{graph.scale_text(top)}" if highest else ""
    name = fit(f"{graph.name} ", max(0, min(width_of(graph.name) + 1, width - width_of(scale))))
    head = [[(name, "dim"), (GRID * (width - width_of(name + scale)), "faint"), (scale, "dim")]]
    if height >= _MIN_HEIGHT:
        head.insert(0, [(" " * width, "")])
    plot_height = height - len(head)
    canvas = BrailleCanvas(width, plot_height)
    draw = canvas.draw_area if len(curves) == 1 else canvas.draw_line
    for values, style in curves:
        draw([value and value / top for value in values], style)
    return head + canvas.rows({plot_height - 1: GRID})
