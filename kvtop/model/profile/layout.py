"""Lays out a call tree as a flamegraph, in rows of terminal cells."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from msgspec import Struct

from kvtop.model.profile.lazy_tree import LazyTree
from kvtop.model.profile.tree import ROOT


class Box(NamedTuple):
    """The position of a tree node. The root is in row 0; ``x0`` and ``x1`` are in cells."""

    node: int
    row: int
    x0: float
    x1: float


class FlameLayout(Struct, frozen=True):
    """The boxes of a flamegraph by row, each row from left to right."""

    rows: tuple[tuple[Box, ...], ...]
    pruned: int
    """The number of subtrees that were too narrow to draw."""

    def at(self, row: int, x: float) -> Box | None:
        """Return the box at a position, or None if there is none."""
        if not 0 <= row < len(self.rows):
            return None
        return next((box for box in self.rows[row] if box.x0 <= x < box.x1), None)


def layout(
    tree: LazyTree,
    width: float,
    zoom: int = ROOT,
    min_width: float = 0.125,
    is_drawn: Callable[[Box, Box], bool] = lambda parent, child: True,
) -> FlameLayout:
    """Lay out a tree across ``width`` cells, with ``zoom`` and its ancestors at full width.

    Siblings are in name order, so a box keeps its position between refreshes. A node narrower than
    ``min_width`` is left out, and so is one that ``is_drawn`` refuses; like self time, their weight
    is the space at the right of their siblings. Only the children of drawn nodes are visited.
    """
    rows = [[Box(node, row, 0.0, float(width))] for row, node in enumerate(tree.path(zoom))]
    totals = tree.total
    if totals[zoom] <= 0 or width <= 0:
        return FlameLayout(tuple(map(tuple, rows)), pruned=0)
    cells_per_weight = width / totals[zoom]
    min_weight = max(min_width / cells_per_weight, 1)
    pruned = 0
    while True:
        row = len(rows)
        boxes: list[Box] = []
        for parent in rows[-1]:
            weight_on_left = 0
            for child in tree.children(parent.node):
                weight = totals[child]
                left = parent.x0 + weight_on_left * cells_per_weight
                box = Box(child, row, left, left + weight * cells_per_weight)
                if weight >= min_weight and is_drawn(parent, box):
                    boxes.append(box)
                    weight_on_left += weight
                elif weight:
                    pruned += 1
        if not boxes:
            return FlameLayout(tuple(map(tuple, rows)), pruned)
        rows.append(boxes)
