"""The call tree, checked against naive sums over its stacks."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from kvtop.profile.frames import FrameKind
from kvtop.profile.stacks import StackTable
from kvtop.profile.tree import ROOT, CallTree, TreeOptions, call_tree
from tests.factories.stacks import INTERPRETER_FUNCTION, STACKS, Stacks, stack_counts

OPTIONS = st.builds(TreeOptions, st.booleans())


def expected_weights(stacks: Stacks, options: TreeOptions) -> Counter[tuple[str, ...]]:
    """Return the weight of each path, computed directly from the stacks."""
    weights: Counter[tuple[str, ...]] = Counter()
    for stack, weight in stacks.items():
        path = [symbol for symbol in stack if symbol != INTERPRETER_FUNCTION]
        weights[tuple(path[::-1] if options.inverted else path)] += weight
    return weights


def self_weights(tree: CallTree) -> Counter[tuple[str, ...]]:
    """Return the weight of each path according to the tree."""
    nonzero = ((node, weight) for node, weight in enumerate(tree.self_weight) if weight)
    return Counter(
        {tuple(frame.symbol for frame in tree.names(node)): weight for node, weight in nonzero}
    )


@given(STACKS, STACKS, OPTIONS)
def test_tree_has_the_weights_of_its_stacks_and_a_consistent_structure(
    ungrouped: Stacks, grouped: Stacks, options: TreeOptions
) -> None:
    table = StackTable()
    groups = {"": stack_counts(table, ungrouped), "node\x1b1": stack_counts(table, grouped)}
    tree = call_tree(groups, table, options.hides, options.inverted)
    expected = expected_weights(ungrouped, options)
    expected.update(
        {("node\\x1b1", *path): n for path, n in expected_weights(grouped, options).items()}
    )
    assert self_weights(tree) == expected
    for node in range(len(tree)):
        children = tree.children(node)
        assert tree.total[node] == tree.self_weight[node] + sum(
            tree.total[child] for child in children
        )
        names = [tree.frame_at(child).symbol for child in children]
        assert names == sorted(names)
        assert all(tree.parent[child] == node for child in children)
        assert all(tree.depth[child] == tree.depth[node] + 1 for child in children)
        assert tree.find(tree.names(node)) == node


def test_depth_has_no_limit() -> None:
    table = StackTable()
    deep = table.stack_id([table.frame_id(f"f{n % 7}", "x") for n in range(2000)])
    tree = call_tree({"": {deep: 3}}, table)
    leaf = len(tree) - 1
    assert tree.depth[leaf] == 2000 and len(tree.path(leaf)) == 2001
    assert tree.find(tree.names(leaf)) == leaf


def test_a_selection_is_found_again_after_frames_are_hidden_or_shown() -> None:
    table = StackTable()
    counts = stack_counts(
        table, {("a", INTERPRETER_FUNCTION, "c", "b"): 2, ("a", "b"): 1, ("b",): 5}
    )
    filtered, complete = (
        call_tree({"": counts}, table, TreeOptions().hides),
        call_tree({"": counts}, table),
    )
    selected = next(
        n
        for n in range(len(filtered))
        if [frame.symbol for frame in filtered.names(n)] == ["a", "c", "b"]
    )
    counterpart = complete.find(filtered.names(selected))
    assert [frame.symbol for frame in complete.names(counterpart)] == [
        "a",
        INTERPRETER_FUNCTION,
        "c",
        "b",
    ]
    assert filtered.find(complete.names(counterpart)) == selected
    unrelated = call_tree({"": stack_counts(table, {("x",): 1})}, table)
    assert (
        unrelated.find(filtered.names(selected)) == ROOT
        and unrelated.frame_at(ROOT).kind is FrameKind.GROUP
    )
