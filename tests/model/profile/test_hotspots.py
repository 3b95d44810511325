"""Self and total weight per function, and the search for processes that run a function."""

from __future__ import annotations

from collections import Counter

from hypothesis import given

from kvtop.model.events import Role, StackSample
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.hotspots import hotspots, pids_with_function
from kvtop.model.profile.ring import SampleRing
from kvtop.model.profile.stacks import StackTable
from tests.factories.stacks import STACKS, Stacks, stack, stack_counts


@given(STACKS)
def test_weights_match_a_naive_count(stacks: Stacks) -> None:
    self_weights: Counter[str] = Counter()
    totals: Counter[str] = Counter()
    for names, weight in stacks.items():
        self_weights[names[-1] if names else ""] += weight
        for name in set(names):
            totals[name] += weight
    table = StackTable()

    rows = hotspots(table, stack_counts(table, stacks))

    actual = {row.frame.symbol: (row.self_weight, row.total) for row in rows}
    assert actual == {name: (self_weights[name], total) for name, total in totals.items()}


def test_recursion_counts_once_and_objects_keep_functions_apart() -> None:
    table = StackTable()
    recursive = stack(table, "f", "f", "g", "f")
    other = stack(table, "f", dso="/lib/other.so")
    rows = hotspots(table, {recursive: 5, other: 2})
    assert [(row.frame.symbol, row.frame.object, row.self_weight, row.total) for row in rows] == [
        ("f", "x", 5, 5),
        ("f", "other.so", 2, 2),
        ("g", "x", 0, 5),
    ]


STEP = Frame("Raft.step", "raft.py", FrameKind.MANAGED, "/srv/raft.py")
OTHER = Frame("other", "raft.py", FrameKind.MANAGED, "/srv/raft.py")


def make_ring(table: StackTable, *samples: tuple[float, int, Frame]) -> SampleRing:
    """Build a ring from (time, PID, caller) triples. The leaf is `OTHER`; the label is the PID."""
    ring = SampleRing(table)
    for time, pid, frame in samples:
        stack = table.stack_id([table.intern(frame), table.intern(OTHER)])
        ring.append(StackSample(time, pid, pid, "t", "e", 1, stack), str(pid), Role.OTHER)
    return ring


def test_processes_that_run_a_function_are_found_in_all_rings() -> None:
    table = StackTable()
    rings = (
        make_ring(table, (100, 1, STEP), (101, 2, OTHER), (102, 3, STEP)),
        make_ring(table, (101, 4, STEP), (300, 5, STEP)),
    )
    assert pids_with_function(rings, STEP, 90, 110) == {1, 3, 4}
    assert pids_with_function(rings, STEP, 90, 110, "3") == {3}
    assert pids_with_function(rings, OTHER, 101, 101) == {2, 4}
    assert pids_with_function(rings, STEP, 103, 110) == frozenset()


def test_older_samples_are_searched_only_if_the_last_minute_has_none() -> None:
    table = StackTable()
    ring = make_ring(table, (100, 1, STEP), (300, 2, STEP), (500, 3, OTHER))
    assert pids_with_function([ring], STEP, 0, 310) == {2}
    assert pids_with_function([ring], STEP, 0, 500) == {1, 2}
