"""Layout of the boxes in an SVG flamegraph."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given

from kvtop.formats.svg.boxes import layout_boxes
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import call_tree
from tests.factories.stacks import STACKS, Stacks, stack_counts


@given(STACKS)
def test_boxes_do_not_overlap_and_lie_within_their_parent(stacks: Stacks) -> None:
    table = StackTable()
    tree = call_tree({"": stack_counts(table, stacks)}, table)
    boxes = layout_boxes(tree, 1)
    for row in range(1, max((box.depth for box in boxes), default=0) + 1):
        level = sorted(box for box in boxes if box.depth == row)
        spans = sorted((box.weight_on_left, box.weight_on_left + box.weight) for box in level)
        assert all(left[1] <= right[0] for left, right in pairwise(spans))
        parent_spans = [
            (box.weight_on_left, box.weight_on_left + box.weight)
            for box in boxes
            if box.depth == row - 1
        ]
        for start, end in spans:
            assert any(left <= start and end <= right for left, right in parent_spans)
