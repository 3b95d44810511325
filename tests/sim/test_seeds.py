"""A sample of the simulator's seeds, determinism, and the command line."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path

import pytest

from tests.sim.__main__ import main
from tests.sim.cluster import Cluster
from tests.sim.invariants import ALL, LeaderAppendOnly, Violation
from tests.sim.planted import TermNotPersisted
from tests.sim.runner import Report, simulate

_SEEDS = 100
_BATCH = 20


@cache
def reports(first: int) -> tuple[Report, ...]:
    return tuple(simulate(seed) for seed in range(first, first + _BATCH))


@pytest.mark.slow
@pytest.mark.parametrize(
    "first",
    [0, *(pytest.param(first, marks=pytest.mark.live) for first in range(_BATCH, _SEEDS, _BATCH))],
)
def test_seeds_pass(first: int, record_property: Callable[[str, object], None]) -> None:
    assert not any(report.undecided for report in reports(first))
    operations = sum(report.operations for report in reports(first))
    faults = sum(report.faults.total() for report in reports(first))
    seeds = f"simulated seeds {first}..{first + _BATCH - 1}"
    # This appears in the summary of the test run.
    record_property("measured", f"{seeds}: {operations} operations, {faults} injected faults")


@pytest.mark.slow
@pytest.mark.live
def test_sample_covers_every_fault_and_message_type() -> None:
    faults: Counter[str] = Counter()
    messages: Counter[str] = Counter()
    for first in range(0, _SEEDS, _BATCH):
        for report in reports(first):
            faults += report.faults
            messages += report.messages
    assert len(faults) == 24
    assert len(messages) == 11


@pytest.mark.live
@pytest.mark.parametrize("hash_seed", ["1", "2"])
def test_seed_replays_exactly_in_another_process(hash_seed: str) -> None:
    code = "from tests.sim.runner import simulate; print(simulate(7))"
    root = Path(__file__).parents[2]
    environ = {**os.environ, "PYTHONHASHSEED": hash_seed}

    output = subprocess.check_output([sys.executable, "-c", code], cwd=root, env=environ, text=True)

    assert output.strip() == repr(simulate(7))


def test_truncating_the_log_of_a_leader_violates_leader_append_only() -> None:
    """No planted bug violates only this invariant, so the test does it directly."""
    assert LeaderAppendOnly in ALL
    cluster = Cluster(invariants=(LeaderAppendOnly,))
    assert cluster.run_until(lambda: cluster.leader is not None)
    leader = cluster.leader
    leader.call(lambda raft: raft.propose(b"lost"))
    with pytest.raises(Violation, match="lost its entry"):
        leader.call(lambda raft: raft.log.truncate_from(raft.log.last_index))


@pytest.mark.live
def test_command_prints_a_summary(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--seeds", "4", "--first", "30", "--jobs", "1"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].startswith("seeds 30..33 in ")
    assert [line.split(":")[0] for line in lines[1:]] == ["totals", "faults", "messages", "failed"]
    assert lines[-1] == "failed: 0"


@pytest.mark.live
def test_command_names_the_seed_that_failed(capsys: pytest.CaptureFixture[str]) -> None:
    simulate_with_bug = partial(simulate, raft_class=TermNotPersisted)
    assert main(["--seeds", "1", "--first", "5"], simulate_with_bug) == 1
    assert "FAILED seed 5: Monotonic" in capsys.readouterr().out
