"""Layout of the boxes in an SVG flamegraph."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from kvtop.formats.svg.boxes import SvgBox, layout_boxes, layout_visible_boxes
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import CallTree, call_tree
from tests.factories.stacks import STACKS, Stacks, is_interpreter, stack_counts


def with_frames(tree: CallTree, boxes: list[SvgBox]) -> set[tuple[Frame, int, int, int]]:
    return {(tree.frames[box.frame], *box[1:]) for box in boxes}


@given(STACKS, st.sampled_from([1.0, 2.0, 5.0]), st.booleans())
def test_hiding_frames_during_layout_equals_hiding_them_in_the_tree(
    stacks: Stacks, min_weight: float, reverse: bool
) -> None:
    table = StackTable()
    groups = {"": stack_counts(table, stacks)}
    complete = call_tree(groups, table, reverse=reverse)
    filtered = call_tree(groups, table, is_interpreter, reverse)
    is_hidden = [frame.kind is FrameKind.INTERPRETER for frame in complete.frames]
    expected = with_frames(filtered, layout_boxes(filtered, min_weight))
    assert with_frames(complete, layout_visible_boxes(complete, is_hidden, min_weight)) == expected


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
