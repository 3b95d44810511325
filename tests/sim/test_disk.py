"""Recovery must make the data that it reads durable, since the node is about to act on it."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from kvtop.workload.raft.types import HardState
from kvtop.workload.storage.persister import LogWrite, Persister
from kvtop.workload.storage.wal_records import hard_state_record
from tests.sim.files import Killed, PageCache

VOTE = HardState(3, 1)
SEGMENT_BYTES = 8192


def write_vote_without_syncing(directory: Path, files: PageCache, sync_fails: bool) -> None:
    """Leave a vote in the page cache: the fsync fails, or the process is killed before it."""
    persister = Persister(directory, SEGMENT_BYTES)
    with files:
        persister.recover()
        if sync_fails:
            files.fail_sync = True
        else:
            files.calls_left = 1
        with pytest.raises((Killed, OSError)):
            persister.write_now(LogWrite(1, hard_state_record(VOTE), 0, VOTE))
    persister.stop()


def recover_hard_state(directory: Path, files: PageCache) -> HardState:
    persister = Persister(directory, SEGMENT_BYTES)
    with files:
        hard_state = persister.recover().hard_state
    persister.stop()
    return hard_state


@pytest.mark.parametrize("sync_fails", [False, True], ids=["killed before fsync", "fsync fails"])
def test_recovered_vote_survives_a_power_loss(tmp_path: Path, sync_fails: bool) -> None:
    before_power_loss, after_power_loss = [], []
    for seed in range(10):
        directory = tmp_path / str(seed)
        files = PageCache(directory, random.Random(seed))
        write_vote_without_syncing(directory, files, sync_fails)

        before_power_loss.append(recover_hard_state(directory, files))
        files.lose_power()
        after_power_loss.append(recover_hard_state(directory, files))

    assert VOTE in before_power_loss
    assert after_power_loss == before_power_loss
