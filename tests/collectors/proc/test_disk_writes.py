"""The bytes that each process wrote to disks."""

from __future__ import annotations

import os
from math import inf
from pathlib import Path

import pytest

from kvtop.collectors.proc.process_table import ProcessTable, ResourceUse
from kvtop.collectors.proc.services import disk_writes

BULK = ResourceUse(written_bytes=50e6, passed_bytes=50e6)


def test_small_synced_writes_get_what_the_bulk_writer_leaves() -> None:
    journal = ResourceUse(written_bytes=775e6, passed_bytes=0.1e6)

    assert disk_writes({1: BULK, 2: journal}, 55e6) == pytest.approx({1: 50e6, 2: 5e6})


def test_writes_to_a_mapped_file_count_if_the_disk_has_them() -> None:
    assert disk_writes({1: BULK, 2: ResourceUse(written_bytes=20e6)}, 80e6) == {1: 50e6, 2: 20e6}


@pytest.mark.live
def test_a_file_that_is_deleted_at_once_is_not_written(tmp_path: Path) -> None:
    table, size = ProcessTable(), 8 << 20
    table.scan()
    (tmp_path / "scratch").write_bytes(bytes(size))
    (tmp_path / "scratch").unlink()

    work = table.scan()

    if work[os.getpid()].written_bytes < size:
        pytest.skip("the temporary directory is not on a disk")
    assert disk_writes(work, inf)[os.getpid()] < size / 2
