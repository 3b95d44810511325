"""Tests the simulator itself: it must find every planted bug."""

from __future__ import annotations

import pytest

from kvtop.workload.raft.core import Raft
from tests.sim.planted import BUGS, PlantedBug
from tests.sim.runner import Failure, simulate

_MAX_SEEDS = 200
_FIRST_SEEDS = {
    "LongerLogWins": 20,
    "VotesOfOldTermCount": 125,
    "CommitOfOldTerm": 347,
    "OldProgressKept": 112,
    "ReadWithoutQuorum": 11,
    "MembersChangeTogether": 26,
    "ProvenByAnyLeader": 43,
    "ReadsPostponeHeartbeats": 3,
}
"""Shortcuts for bugs that few seeds expose. They only save time: any starting seed should work."""


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize("planted", BUGS, ids=lambda planted: planted.bug.__name__)
def test_simulator_finds_the_bug(planted: PlantedBug) -> None:
    first_seed = _FIRST_SEEDS.get(planted.bug.__name__, 0)
    for seed in range(first_seed, first_seed + _MAX_SEEDS):
        try:
            simulate(seed, planted.bug, planted.parameters(seed))
        except Failure as failure:
            assert failure.reason.split(":")[0] in planted.detected_by, failure
            # The correct core must pass the same run, or the failure was not due to the bug.
            simulate(seed, Raft, planted.parameters(seed))
            return
    pytest.fail(f"{_MAX_SEEDS} seeds did not expose {planted.bug.__name__}")


@pytest.mark.parametrize("planted", BUGS, ids=lambda planted: planted.bug.__name__)
def test_bug_overrides_only_methods_that_the_core_has(planted: PlantedBug) -> None:
    """After a rename in the core, an override would silently have no effect."""
    methods = [name for name, value in vars(planted.bug).items() if callable(value)]

    assert [name for name in methods if not hasattr(Raft, name)] == []
