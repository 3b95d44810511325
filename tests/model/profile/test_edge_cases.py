"""Small guarantees of the sample ring, the stack table and the layout that callers rely on."""

from __future__ import annotations

import pytest

from kvtop.model.events import Role, StackSample
from kvtop.model.profile.layout import layout
from kvtop.model.profile.lazy_tree import LazyTree
from kvtop.model.profile.model import Split
from kvtop.model.profile.ring import ALL_SAMPLES, SampleRing
from kvtop.model.profile.stacks import StackTable
from tests.profiles import grouped


def append(ring: SampleRing, time: float, role: Role) -> int:
    """Add a sample of node0 and return its stack."""
    stack = ring.table.stack_id([ring.table.frame_id("f", "")])
    ring.append(StackSample(time, 1, 1, "comm", "cpu-clock", 1, stack), "node0", role)
    return stack


def test_sample_keeps_the_role_that_its_node_had_at_the_time() -> None:
    ring = SampleRing(StackTable())

    stack = append(ring, 1.0, Role.FOLLOWER)
    append(ring, 2.0, Role.LEADER)

    by_role = grouped(ring, ALL_SAMPLES, Split.ROLE)
    assert by_role == {"followers": {stack: 1}, "leader node0": {stack: 1}}


def test_ring_revision_increases_with_a_new_sample() -> None:
    ring = SampleRing(StackTable())
    revision = ring.revision

    append(ring, 1.0, Role.OTHER)

    assert ring.revision > revision


def test_ring_needs_a_positive_time_span() -> None:
    with pytest.raises(ValueError, match="positive time span"):
        SampleRing(StackTable(), seconds=0)


def test_compaction_starts_a_new_generation() -> None:
    table = StackTable()
    generation = table.generation

    table.compact()

    assert table.generation == generation + 1


def test_empty_tree_is_laid_out_as_one_row() -> None:
    assert len(layout(LazyTree({"": {}}, StackTable()), 10).rows) == 1
