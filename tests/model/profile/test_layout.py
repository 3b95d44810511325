"""Positions and widths of the boxes in a flamegraph."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given

from kvtop.model.profile.layout import layout
from kvtop.model.profile.lazy_tree import LazyTree
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import ROOT
from tests.factories.stacks import STACKS, Stacks, nodes_of, stack_counts


def build_tree(stacks: Stacks) -> LazyTree:
    table = StackTable()
    return LazyTree({"": stack_counts(table, stacks)}, table)


@given(STACKS)
def test_boxes_are_as_wide_as_their_share_and_inside_their_parents(stacks: Stacks) -> None:
    tree = build_tree(stacks)
    flamegraph = layout(tree, 100, min_width=0)
    boxes = {box.node: box for row in flamegraph.rows for box in row}
    nonempty = {node for node in nodes_of(tree) if tree.total[node]}
    assert set(boxes) == nonempty | {ROOT}
    for node, box in boxes.items():
        assert box.row == tree.depth[node]
        if node != ROOT:
            assert box.x1 - box.x0 == pytest.approx(100 * tree.total[node] / tree.total[ROOT])
            parent = boxes[tree.parent[node]]
            assert parent.x0 - 1e-6 <= box.x0 and box.x1 <= parent.x1 + 1e-6
    for row in flamegraph.rows:
        for left, right in pairwise(row):
            assert left.x1 <= right.x0 + 1e-6


@given(STACKS)
def test_a_box_under_the_pointer_is_found(stacks: Stacks) -> None:
    flamegraph = layout(build_tree(stacks), 80)
    for row in flamegraph.rows:
        for box in row:
            if box.x1 > box.x0:
                assert flamegraph.at(box.row, (box.x0 + box.x1) / 2) == box
    assert flamegraph.at(len(flamegraph.rows), 1) is None
    assert flamegraph.at(0, 80) is None


def test_zoom_shows_the_node_and_its_ancestors_at_full_width() -> None:
    tree = build_tree({("a", "b"): 1, ("a", "c", "c"): 3, ("b",): 6})
    zoomed = next(
        node
        for node in nodes_of(tree)
        if [frame.symbol for frame in tree.names(node)] == ["a", "c"]
    )
    flamegraph = layout(tree, 40, zoom=zoomed)
    rows = [
        [(tree.frame_at(box.node).symbol, box.x0, box.x1) for box in row] for row in flamegraph.rows
    ]
    assert rows == [[("all", 0, 40)], [("a", 0, 40)], [("c", 0, 40)], [("c", 0, 40)]]


def test_narrow_boxes_leave_a_gap_at_the_right_and_are_counted() -> None:
    tree = build_tree({("a",): 1, ("b",): 999})
    flamegraph = layout(tree, 100)
    assert [(tree.frame_at(box.node).symbol, box.x0) for box in flamegraph.rows[1]] == [("b", 0)]
    assert flamegraph.pruned == 1
