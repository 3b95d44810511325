"""Self and total per function: against a plain count, and against perf report itself."""

from __future__ import annotations

from collections import Counter

from hypothesis import given

from kvtop.events import Role, StackSample
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.hotspots import hotspots, pids_with_function
from kvtop.profile.ring import SampleRing
from kvtop.profile.stacks import StackTable
from tests.factories.stacks import STACKS, Stacks, fold, stack


@given(STACKS)
def test_against_a_plain_count(stacks: Stacks) -> None:
    table = StackTable()
    found = {h.frame.symbol: (h.self_weight, h.total) for h in hotspots(table, fold(table, stacks))}
    own: Counter[str] = Counter()
    total: Counter[str] = Counter()
    for names, weight in stacks.items():
        own[names[-1] if names else ""] += weight
        for name in set(names):
            total[name] += weight
    assert found == {name: (own[name], weight) for name, weight in total.items()}


def test_recursion_counts_once_and_objects_keep_functions_apart() -> None:
    table = StackTable()
    recursive = stack(table, "f", "f", "g", "f")
    other = stack(table, "f", dso="/lib/other.so")
    rows = hotspots(table, {recursive: 5, other: 2})
    assert [(h.frame.symbol, h.frame.object, h.self_weight, h.total) for h in rows] == [
        ("f", "x", 5, 5),
        ("f", "other.so", 2, 2),
        ("g", "x", 0, 5),
    ]


STEP = Frame("Raft.step", "raft.py", FrameKind.MANAGED, "/srv/raft.py")
OTHER = Frame("other", "raft.py", FrameKind.MANAGED, "/srv/raft.py")


def ring(table: StackTable, *samples: tuple[float, int, Frame]) -> SampleRing:
    """A ring with samples of a process, whose label is its PID, in one function below another."""
    found = SampleRing(table)
    for time, pid, frame in samples:
        stack = table.stack_id([table.intern(frame), table.intern(OTHER)])
        found.append(StackSample(time, pid, pid, "t", "e", 1, stack), str(pid), Role.OTHER)
    return found


def test_those_whose_stacks_hold_it_in_any_ring() -> None:
    table = StackTable()
    rings = (
        ring(table, (100, 1, STEP), (101, 2, OTHER), (102, 3, STEP)),
        ring(table, (101, 4, STEP), (300, 5, STEP)),
    )
    assert pids_with_function(rings, STEP, 90, 110) == {1, 3, 4}
    assert pids_with_function(rings, STEP, 90, 110, "3") == {3}
    assert pids_with_function(rings, OTHER, 101, 101) == {2, 4}
    assert pids_with_function(rings, STEP, 103, 110) == frozenset()


def test_the_last_minute_is_enough_where_it_has_an_answer() -> None:
    table = StackTable()
    one = ring(table, (100, 1, STEP), (300, 2, STEP), (500, 3, OTHER))
    assert pids_with_function([one], STEP, 0, 310) == {2}
    assert pids_with_function([one], STEP, 0, 500) == {1, 2}
