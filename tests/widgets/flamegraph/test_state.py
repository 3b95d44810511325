"""The tree, labels and search of a flamegraph, without drawing it."""

from __future__ import annotations

import re

import pytest

from kvtop.analysis.stacks.trim_stacks import trim_groups
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import ROOT, TreeOptions
from kvtop.widgets.flamegraph.state import FlameState
from tests.factories.stacks import stack


def state_with(function: str) -> FlameState:
    state = FlameState(StackTable(), TreeOptions())
    state.set_groups({"": {stack(state.table, function): 1}})
    return state


def test_the_same_counts_rebuild_the_tree_only_after_late_symbols() -> None:
    state = state_with("main")
    assert not state.set_groups(state.groups)

    state.table.rename_count += 1

    assert state.set_groups(state.groups)


def test_a_narrow_label_keeps_the_method_rather_than_its_class() -> None:
    state = state_with("ReplicationStream::encode")
    (node,) = state.tree.children(ROOT)

    assert state.label(node, 10).endswith("encode")


def test_a_search_does_not_match_the_name_of_the_root() -> None:
    state = state_with("main")

    state.search(re.compile("all"))

    assert state.matched_weight() == 0


@pytest.mark.parametrize("inverted", [False, True])
def test_a_search_counts_hidden_frames_once(inverted: bool) -> None:
    state = FlameState(StackTable(), TreeOptions(inverted))
    counts = {
        stack(state.table, "load", "k:do_syscall_64"): 1,
        stack(state.table, "save", "k:do_syscall_64"): 2,
        stack(state.table, "syscall", "k:do_syscall_64"): 4,
        stack(state.table, "save"): 8,
    }
    state.set_untrimmed({"": counts})
    state.set_groups(trim_groups(state.table, {"": counts}))

    state.search(re.compile("syscall"))

    assert state.matched_weight() == 7
    assert [state.matched_weight(node) for node in state.tree.children(ROOT)] == [1, 2, 4]
