"""The call tree, checked against naive sums over its stacks."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from kvtop.model.profile.frames import FrameKind
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import CallTree, TreeOptions, call_tree
from tests.factories.stacks import (
    STACKS,
    Stacks,
    paths_of,
    stack_counts,
)

OPTIONS = st.builds(TreeOptions, st.booleans())


def expected_weights(stacks: Stacks, options: TreeOptions) -> Counter[tuple[str, ...]]:
    """Return the weight of each path, computed directly from the stacks."""
    weights: Counter[tuple[str, ...]] = Counter()
    for stack, weight in stacks.items():
        path = list(stack)
        weights[tuple(path[::-1] if options.inverted else path)] += weight
    return weights


def self_weights(tree: CallTree) -> Counter[tuple[str, ...]]:
    """Return the weight of each path according to the tree."""
    return +Counter(dict(zip(paths_of(tree), tree.self_weight, strict=True)))


@given(STACKS, STACKS, OPTIONS)
def test_tree_has_the_weights_of_its_stacks_and_a_consistent_structure(
    ungrouped: Stacks, grouped: Stacks, options: TreeOptions
) -> None:
    table = StackTable()
    groups = {"": stack_counts(table, ungrouped), "node\x1b1": stack_counts(table, grouped)}
    tree = call_tree(groups, table, options.inverted)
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
        frames = map(tree.frame_at, children)
        names = [(frame.kind is not FrameKind.GROUP, frame.symbol) for frame in frames]
        assert names == sorted(names)
        assert all(tree.depth[child] == tree.depth[node] + 1 for child in children)


def test_depth_has_no_limit() -> None:
    table = StackTable()
    deep = table.stack_id([table.frame_id(f"f{n % 7}", "x") for n in range(2000)])
    tree = call_tree({"": {deep: 3}}, table)
    leaf = len(tree) - 1
    assert tree.depth[leaf] == 2000
