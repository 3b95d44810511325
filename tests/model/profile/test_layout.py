"""Positions and widths of the boxes in a flamegraph."""

from __future__ import annotations

from itertools import chain, pairwise

from hypothesis import given
from hypothesis import strategies as st

from kvtop.model.profile.layout import layout
from kvtop.model.profile.lazy_tree import LazyTree
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import ROOT
from tests.factories.stacks import STACKS, Stacks, nodes_of, stack_counts

FOLDED = st.dictionaries(
    st.lists(st.sampled_from("abcdef"), min_size=1, max_size=5).map(tuple),
    st.integers(1, 5) | st.integers(1, 500),
    min_size=1,
    max_size=40,
)
WIDTHS = st.integers(1, 200)


def build_tree(stacks: Stacks) -> LazyTree:
    table = StackTable()
    return LazyTree({"": stack_counts(table, stacks)}, table)


def weight_through(stacks: Stacks, tree: LazyTree, node: int) -> int:
    """Add a node's weight up from the folded stacks, without the tree's own totals."""
    path = tuple(frame.symbol for frame in tree.names(node))
    return sum(weight for names, weight in stacks.items() if names[: len(path)] == path)


@given(FOLDED, WIDTHS)
def test_a_box_is_within_one_cell_of_its_share(stacks: Stacks, width: int) -> None:
    tree, total = build_tree(stacks), sum(stacks.values())

    for box in chain(*layout(tree, width).rows):
        weight = sum(weight_through(stacks, tree, node) for node in box.nodes)
        assert abs((box.x1 - box.x0) * total - width * weight) <= total


@given(FOLDED, WIDTHS)
def test_the_gap_below_a_box_is_its_self_time(stacks: Stacks, width: int) -> None:
    tree, total = build_tree(stacks), sum(stacks.values())
    flamegraph = layout(tree, width)

    for box in (box for box in chain(*flamegraph.rows) if not box.merged):
        gap = sum(flamegraph.at(box.row + 1, x) is None for x in range(box.x0, box.x1))
        self_weight = stacks.get(tuple(frame.symbol for frame in tree.names(box.node)), 0)
        assert abs(gap * total - width * self_weight) <= (total if self_weight else 0)


@given(FOLDED, WIDTHS)
def test_every_frame_wider_than_two_cells_has_its_own_box(stacks: Stacks, width: int) -> None:
    tree, total = build_tree(stacks), sum(stacks.values())
    drawn = {box.node for box in chain(*layout(tree, width).rows) if not box.merged}

    wide = {n for n in nodes_of(tree) if width * weight_through(stacks, tree, n) > 2 * total}
    assert drawn >= wide


@given(STACKS, WIDTHS)
def test_boxes_are_inside_their_parents_and_apart(stacks: Stacks, width: int) -> None:
    tree = build_tree(stacks)
    flamegraph = layout(tree, width)
    boxes = {box.node: box for box in chain(*flamegraph.rows)}

    for node in boxes.keys() - {ROOT}:
        box, parent = boxes[node], boxes[tree.parent[node]]
        assert box.row == tree.depth[node]
        assert parent.x0 <= box.x0 < box.x1 <= parent.x1
    assert all(left.x1 <= right.x0 for row in flamegraph.rows for left, right in pairwise(row))


@given(STACKS)
def test_a_box_under_the_pointer_is_found(stacks: Stacks) -> None:
    flamegraph = layout(build_tree(stacks), 80)
    for row in flamegraph.rows:
        for box in row:
            if box.x1 > box.x0:
                assert flamegraph.at(box.row, (box.x0 + box.x1) // 2) == box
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


def test_narrow_siblings_share_one_box_after_the_others() -> None:
    tree = build_tree({("z",): 970, **{(f"a{number}",): 1 for number in range(30)}})

    wide, narrow = layout(tree, 100).rows[1]

    assert (wide.x0, wide.x1, wide.merged) == (0, 97, ())
    assert (narrow.x0, narrow.x1, len(narrow.merged)) == (97, 100, 30)
