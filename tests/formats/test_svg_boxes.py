"""Boxes without glue are those of a profile that was folded before it was laid out."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from kvtop.formats.svg.boxes import SvgBox, boxes_of, boxes_without
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.stacks import StackTable
from kvtop.profile.tree import CallTree, TreeOptions, call_tree
from tests.factories.stacks import STACKS, Stacks, fold


def named(profile: CallTree, boxes: list[SvgBox]) -> set[tuple[Frame, int, int, int]]:
    return {(profile.frames[box.frame], *box[1:]) for box in boxes}


@given(STACKS, st.sampled_from([1.0, 2.0, 5.0]), st.booleans())
def test_folding_glue_while_drawing_is_folding_it_before(
    stacks: Stacks, least: float, reverse: bool
) -> None:
    table = StackTable()
    groups = {"": fold(table, stacks)}
    whole = call_tree(groups, table, reverse=reverse)
    folded = call_tree(groups, table, TreeOptions().hides, reverse)
    glue = [frame.kind is FrameKind.INTERPRETER for frame in whole.frames]
    expected = named(folded, boxes_of(folded, least))
    assert named(whole, boxes_without(glue, whole, least)) == expected


@given(STACKS)
def test_siblings_stand_side_by_side_within_their_parent(stacks: Stacks) -> None:
    table = StackTable()
    profile = call_tree({"": fold(table, stacks)}, table)
    boxes = boxes_of(profile, 1)
    for row in range(1, max((box.depth for box in boxes), default=0) + 1):
        level = sorted(box for box in boxes if box.depth == row)
        spans = sorted((box.weight_on_left, box.weight_on_left + box.weight) for box in level)
        assert all(left[1] <= right[0] for left, right in pairwise(spans))
        below = [
            (box.weight_on_left, box.weight_on_left + box.weight)
            for box in boxes
            if box.depth == row - 1
        ]
        for start, end in spans:
            assert any(a <= start and end <= b for a, b in below)
