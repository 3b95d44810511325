"""Cuts the outer frames off stacks, so that a flamegraph of a few rows begins where they differ.

A server's stacks begin with a thread's entry point, a framework and its middleware. These frames
can be recognized in any language, because they pass their time on to one callee. With two rows, ::

    serve, middleware, checkout, price
    serve, middleware, checkout, render

become ``checkout, price`` and ``checkout, render``. No frame is removed from the middle of a stack.

A library's frame whose heaviest path leads to the application is cut even if it divides its time
among several callees, and the application's last function stays. So does any frame that has much
self time, or whose tower already fits.

The dashboard's live flamegraph uses this. A *tower* is a frame with everything that it calls, and
its height is measured along the heaviest callees.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Set
from itertools import pairwise
from typing import NamedTuple

from kvtop.model.profile.categories import category
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.lazy_tree import LazyTree
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import ROOT, group_frame

_MIN_SHARE_PASSED_ON = 0.8
"""A frame only passes its time on if its heaviest callee has this share of it."""
_MAX_SELF_SHARE = 0.1
"""A frame whose self time is above this share of its total does work of its own, and stays."""
_MARGIN_FOR_NOISE = 0.1
"""The two shares above are relaxed by this much for a frame that the previous refresh has cut.
Otherwise a live view would flip between layouts."""
_MIN_SHARE_OF_TOWER = 0.005
"""A tower below this share of all time is not cut. It is at most one cell wide anyway."""
_CHAIN_OF_WRAPPERS = 5
"""The most levels of callees that are examined below a frame that divides its time, however tall
the pane is. If each only passes its time on to the next, the frame counts as a thread's entry."""
_CUT_FRAMES = group_frame("[outer frames]")
"""The pseudo frame that gets the self time of the frames that were cut. Under their own names, they
would stand beside the functions that they call."""


class InnerStacks(NamedTuple):
    """The weight of each shortened stack, and the frames that were cut off some of them."""

    counts: dict[int, int]
    cut: set[Frame]


def without_outer_frames(
    table: StackTable, counts: Mapping[int, int], rows: int, cut_before: Set[Frame] = frozenset()
) -> InnerStacks:
    """Shorten the towers that are higher than ``rows``. The total weight stays the same.

    ``cut_before`` is the `InnerStacks.cut` of a live view's previous refresh. Those frames are cut
    more readily, so that the layout stays steady.
    """
    tree = LazyTree({"": counts}, table)
    inner, cut = Counter[int](), set[Frame]()
    pending = [ROOT]
    while pending:
        node = pending.pop()
        frame = tree.frame_at(node)
        if node == ROOT or _is_outer(tree, node, rows, frame in cut_before):
            cut.add(frame)
            pending += tree.children(node)
            if self_weight := tree.weight_of(tree.self_stacks(node)):
                inner[table.stack_id([table.intern(_CUT_FRAMES)])] += self_weight
        else:
            for packed, weight in tree.tails(node):
                inner[table.packed_id(packed)] += weight
    return InnerStacks(dict(inner), cut)


def _is_outer(tree: LazyTree, node: int, rows: int, was_cut: bool) -> bool:
    """Return whether to cut a frame: its tower is too high, and it only leads to the work."""
    total = tree.total[node]
    if total < _MIN_SHARE_OF_TOWER * tree.total[ROOT]:
        return False
    callees = list(tree.heaviest_callees(node))
    if len(callees) < rows:
        return False
    margin = _MARGIN_FOR_NOISE if was_cut else 0.0
    if tree.weight_of(tree.self_stacks(node)) > (_MAX_SELF_SHARE + margin) * total:
        return False
    # Categories are ordered: the application is lowest, followed by libraries and the kernel.
    own_category = category(tree.frame_at(node))
    best_below = min(category(tree.frame_at(callee)) for callee in callees)
    if best_below != own_category:
        # A framework that leads to the application goes. The application's last function stays.
        return best_below < own_category
    min_share = _MIN_SHARE_PASSED_ON - margin
    chain = callees[: min(rows, _CHAIN_OF_WRAPPERS)]
    totals = [total, *(tree.total[callee] for callee in chain)]
    passes_on, *callees_pass_on = (below >= min_share * above for above, below in pairwise(totals))
    # Java's Thread.run divides its time among several pools, so only its callees pass theirs on.
    return passes_on or all(callees_pass_on)
