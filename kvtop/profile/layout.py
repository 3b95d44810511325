"""Boxes of a flamegraph: which node is drawn in which row, from which cell to which."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from kvtop.profile.tree import ROOT, CallTree


class Box(NamedTuple):
    """A node as drawn: ``row`` 0 is the root's, ``x0`` and ``x1`` are cells from the left."""

    node: int
    row: int
    x0: float
    x1: float


@dataclass(frozen=True, slots=True)
class Layout:
    rows: tuple[tuple[Box, ...], ...]
    pruned: int  # nodes that were too narrow to draw

    def at(self, row: int, x: float) -> Box | None:
        if not 0 <= row < len(self.rows):
            return None
        return next((b for b in self.rows[row] if b.x0 <= x < b.x1), None)


def layout(tree: CallTree, width: float, zoom: int = ROOT, min_width: float = 0.125) -> Layout:
    """Lay the tree out over ``width`` cells with ``zoom`` and its ancestors at full width.

    Siblings stand in name order, so a box keeps its place between refreshes; what is narrower than
    ``min_width`` leaves a gap where it would stand.
    Costs O(children of the nodes that are drawn).
    """
    ancestors = tree.path(zoom)
    rows = [[Box(node, row, 0.0, float(width))] for row, node in enumerate(ancestors)]
    total = tree.total
    pruned = 0
    if total[zoom] > 0:
        scale = width / total[zoom]
        min_weight = max(min_width / scale, 1)
        level = [(zoom, 0.0)]
        row = len(ancestors)
        while level:
            boxes: list[Box] = []
            for node, x in level:
                weight_before = 0
                for child in tree.children(node):
                    weight = total[child]
                    if weight >= min_weight:
                        left = x + weight_before * scale
                        boxes.append(Box(child, row, left, left + weight * scale))
                    elif weight:
                        pruned += 1
                    weight_before += weight
            if boxes:
                rows.append(boxes)
            level = [(box.node, box.x0) for box in boxes]
            row += 1
    return Layout(tuple(map(tuple, rows)), pruned)
