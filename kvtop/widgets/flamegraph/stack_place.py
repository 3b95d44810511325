"""Decides where the list of the selected stack stands: below the graph, or else beside it.

    below, in columns, if there are free lines       beside, each name in the row of its box

    [ main                                ]          [ main                 ]  100% main
    [ parse               ][ send   ]                [ parse      ][ send ]     60% parse
    [ read     ]                                     [ read ]                   30% read
     100% main            30% read
      60% parse

The place never depends on the selection, or each arrow key would move all boxes.
"""

from __future__ import annotations

from math import ceil

from msgspec import Struct

from kvtop.model.profile.layout import layout
from kvtop.model.profile.tree import ROOT
from kvtop.widgets.flamegraph.state import FlameState
from kvtop.widgets.toolkit.line import width_of

SHARE_CELLS = len(" 100.0%")
_MIN_NAME_CELLS = len("heaviest stack")
_MAX_NAME_CELLS_BESIDES_QUARTER = 6
"""With a quarter of the width, names get about 25 cells in 80 columns, and 35 in 120."""
_MIN_SHARE_OF_WIDE_FRAME = 0.05
"""A narrower frame has no label. Its name may be shortened, and its row may need scrolling."""
_MIN_WIDTH_FOR_STACK_BESIDE = 60
"""In a narrower pane, the stack would take more than half of the width from the graph."""
_MIN_WIDTH_FOR_STACK_IN_LOW_PANE = 100
"""The dashboard's small pane is there for the graph, which needs about 70 cells for its labels."""
_MAX_SHARE_OF_LINES = 0.3
"""For a stack below the graph. One that needs more scrolls with the selection."""


class StackPlace(Struct, frozen=True):
    """How a pane is divided between the graph and the stack."""

    graph_width: int = 0
    cells: int = 0
    """The width of a share with its name."""
    lines_below: int = 0
    """0 if the stack is beside the graph."""


def place_stack(state: FlameState, width: int, lines: int, before: StackPlace) -> StackPlace:
    """Divide ``lines`` of a pane. ``before`` is the place for earlier data, or the default.

    ``lines`` is 0 for a pane that is too low for a stack below the graph.

    With new data, the stack only grows, and moves only if it must. So a live graph comes to rest.
    """
    cells = max(before.cells, _cells_needed(state, width))
    was_beside = bool(before.cells) and not before.lines_below
    if lines and not was_beside:
        wanted = min(lines_needed_below(state, width), 1 + ceil(_MAX_SHARE_OF_LINES * lines))
        wanted = max(wanted, before.lines_below)
        if _labeled_rows(state, width) + wanted <= lines:
            return StackPlace(width, min(cells, width), wanted)
    min_width = _MIN_WIDTH_FOR_STACK_BESIDE if lines else _MIN_WIDTH_FOR_STACK_IN_LOW_PANE
    return StackPlace(width - cells if width >= min_width else width, cells)


def graph_rows(state: FlameState, width: int) -> int:
    """Return the height of the graph if it has the whole width."""
    return len(layout(state.tree, width, state.zoom).rows)


def _labeled_rows(state: FlameState, width: int) -> int:
    """Return the height of the graph without its thin towers."""
    return 1 + max((state.tree.depth[node] for node in _wide_nodes(state, width)), default=0)


def lines_needed_below(state: FlameState, width: int) -> int:
    """Return the lines for the title and the stack of the highest tower."""
    columns = max(1, width // _cells_needed(state, width))
    return 1 + ceil(max(1, graph_rows(state, width) - 1) / columns)


def _cells_needed(state: FlameState, width: int) -> int:
    most = width // 4 + _MAX_NAME_CELLS_BESIDES_QUARTER
    names = (width_of(state.label(node, most)) for node in _wide_nodes(state, width))
    return SHARE_CELLS + 1 + max([_MIN_NAME_CELLS, *names])


def _wide_nodes(state: FlameState, width: int) -> list[int]:
    tree = state.tree
    min_weight = _MIN_SHARE_OF_WIDE_FRAME * tree.total[state.zoom]
    boxes = (box for row in layout(tree, width, state.zoom).rows for box in row)
    return [box.node for box in boxes if box.node != ROOT and tree.total[box.node] >= min_weight]
