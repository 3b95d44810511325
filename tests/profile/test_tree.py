"""The call tree against sums over the stacks it was made of."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from kvtop.profile.frames import FrameKind
from kvtop.profile.stacks import StackTable
from kvtop.profile.tree import ROOT, CallTree, TreeOptions, call_tree
from tests.factories.stacks import GLUE, STACKS, Stacks, fold

OPTIONS = st.builds(TreeOptions, st.booleans())


def paths(stacks: Stacks, options: TreeOptions) -> Counter[tuple[str, ...]]:
    """Weight per path, by the words of TreeOptions."""
    found: Counter[tuple[str, ...]] = Counter()
    for stack, weight in stacks.items():
        path = [s for s in stack if s != GLUE]
        found[tuple(path[::-1] if options.inverted else path)] += weight
    return found


def own_weights(tree: CallTree) -> Counter[tuple[str, ...]]:
    """Weight per path as the tree tells it."""
    own = ((node, weight) for node, weight in enumerate(tree.self_weight) if weight)
    return Counter({tuple(f.symbol for f in tree.names(node)): weight for node, weight in own})


@given(STACKS, STACKS, OPTIONS)
def test_a_tree_holds_what_its_stacks_hold(one: Stacks, two: Stacks, options: TreeOptions) -> None:
    table = StackTable()
    groups = {"": fold(table, one), "node\x1b1": fold(table, two)}
    tree = call_tree(groups, table, options.hides, options.inverted)
    expected = paths(one, options)
    expected.update({("node\\x1b1", *path): n for path, n in paths(two, options).items()})
    assert own_weights(tree) == expected
    for node in range(len(tree)):
        children = tree.children(node)
        assert tree.total[node] == tree.self_weight[node] + sum(tree.total[c] for c in children)
        names = [tree.frame_at(c).symbol for c in children]
        assert names == sorted(names)
        assert all(tree.parent[c] == node for c in children)
        assert all(tree.depth[c] == tree.depth[node] + 1 for c in children)
        assert tree.find(tree.names(node)) == node


def test_depth_has_no_limit() -> None:
    table = StackTable()
    deep = table.stack_id([table.frame_id(f"f{n % 7}", "x") for n in range(2000)])
    tree = call_tree({"": {deep: 3}}, table)
    leaf = len(tree) - 1
    assert tree.depth[leaf] == 2000 and len(tree.path(leaf)) == 2001
    assert tree.find(tree.names(leaf)) == leaf


def test_a_selection_is_found_again_though_frames_above_it_come_and_go() -> None:
    table = StackTable()
    counts = fold(table, {("a", GLUE, "c", "b"): 2, ("a", "b"): 1, ("b",): 5})
    few, all_ = call_tree({"": counts}, table, TreeOptions().hides), call_tree({"": counts}, table)
    node = next(n for n in range(len(few)) if [f.symbol for f in few.names(n)] == ["a", "c", "b"])
    there = all_.find(few.names(node))
    assert [f.symbol for f in all_.names(there)] == ["a", GLUE, "c", "b"]
    assert few.find(all_.names(there)) == node
    gone = call_tree({"": fold(table, {("x",): 1})}, table)
    assert gone.find(few.names(node)) == ROOT and gone.frame_at(ROOT).kind is FrameKind.GROUP
