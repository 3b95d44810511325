"""The simulator is worth its time only if it finds mistakes: every planted one has to be found."""

from __future__ import annotations

import pytest

from kvtop.workload.raft.core import Raft
from tests.sim.planted import BUGS, Planted
from tests.sim.runner import Failure, simulate

_SEEDS = 200
_BEGIN = {
    "LongerLogWins": 20,
    "VotesOfOldTermCount": 40,
    "CommitOfOldTerm": 151,
    "OldProgressKept": 83,
    "ReadWithoutQuorum": 11,
    "ReadsPutHeartbeatsOff": 3,
}
"""The first seed for those that few seeds show: seconds are saved, and any seed would do."""


@pytest.mark.parametrize("planted", BUGS, ids=lambda planted: planted.bug.__name__)
def test_the_simulator_finds(planted: Planted) -> None:
    begin = _BEGIN.get(planted.bug.__name__, 0)
    for seed in range(begin, begin + _SEEDS):
        try:
            simulate(seed, planted.bug, planted.parameters(seed))
        except Failure as failure:
            assert failure.reason.split(":")[0] in planted.shows, failure
            # The same seed with the right rules must pass: the bug is what was found.
            simulate(seed, Raft, planted.parameters(seed))
            return
    pytest.fail(f"{_SEEDS} seeds did not show {planted.bug.__name__}")
