"""A node tells its own log from a copy."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from kvtop.workload.raft.entries import pack_entries
from kvtop.workload.raft.types import Entry, EntryKind, HardState
from kvtop.workload.storage import wal
from kvtop.workload.storage.persister import LogWrite, Persister
from kvtop.workload.storage.wal_records import entries_record, hard_state_record

SEGMENT_BYTES = 8192
PROVEN = HardState(1, 0)
RECORDS = hard_state_record(PROVEN) + entries_record(
    1, 1, pack_entries([Entry(1, 1, EntryKind.NOOP, b"")])
)


def is_unproven(directory: Path) -> bool:
    persister = Persister(directory, SEGMENT_BYTES)
    try:
        return persister.recover().hard_state.is_unproven
    finally:
        persister.stop()


def wait_for_a_later_file_time(directory: Path) -> None:
    """File times advance only with the kernel's tick."""
    probe = directory / "probe"
    probe.touch()
    before = probe.stat().st_ctime_ns
    while probe.stat().st_ctime_ns == before:
        probe.touch()


@pytest.fixture
def original(tmp_path: Path) -> Path:
    """The directory of a proven node, with several segments."""
    persister = Persister(tmp_path / "node", SEGMENT_BYTES)
    persister.recover()
    persister.start(lambda event: None)
    persister.write(LogWrite(1, RECORDS * 200, 1, PROVEN))
    persister.stop()
    assert persister.segment_count > 1
    wait_for_a_later_file_time(tmp_path)
    return tmp_path / "node"


@pytest.fixture
def unstamped(tmp_path: Path) -> Path:
    """A directory as kvtop 3.3 wrote it."""
    log = tmp_path / "node" / "log"
    log.mkdir(parents=True)
    segment = wal.create_segment(log, 1, None, SEGMENT_BYTES)
    with segment.path.open("r+b") as file:
        file.seek(wal.FIRST_BATCH)
        file.write(wal.encode_batch(segment.salt, 1, RECORDS))
    wait_for_a_later_file_time(tmp_path)
    return log.parent


def replace_directory(copy: Path, directory: Path) -> None:
    shutil.rmtree(directory)
    shutil.copytree(copy, directory)


def overwrite_files(copy: Path, directory: Path) -> None:
    shutil.copytree(copy, directory, dirs_exist_ok=True, copy_function=shutil.copyfile)


def replace_last_segment(copy: Path, directory: Path) -> None:
    """Do what rsync does, which skips the files that have not changed."""
    segment = max((copy / "log").glob("*.wal"))
    segment.rename(directory / "log" / segment.name)


def test_restarts_and_a_rename_keep_a_node_proven(original: Path) -> None:
    assert not is_unproven(original)
    (original / "lock").unlink()
    assert not is_unproven(original.rename(original.with_name("renamed")))


@pytest.mark.parametrize("put_back", [replace_directory, overwrite_files, replace_last_segment])
def test_a_copy_is_unproven_at_every_start(
    original: Path, put_back: Callable[[Path, Path], None]
) -> None:
    put_back(shutil.copytree(original, original.with_name("copy")), original)

    assert [is_unproven(original), is_unproven(original)] == [True, True]


def test_a_directory_without_its_log_is_unproven(original: Path) -> None:
    shutil.rmtree(original / "log")

    assert is_unproven(original)


def test_a_log_of_an_earlier_version_is_proven(unstamped: Path) -> None:
    assert [is_unproven(unstamped), is_unproven(unstamped)] == [False, False]


def test_a_copy_from_before_the_upgrade_is_unproven(unstamped: Path) -> None:
    copy = shutil.copytree(unstamped, unstamped.with_name("copy"))
    assert not is_unproven(unstamped)

    overwrite_files(copy, unstamped)

    assert is_unproven(unstamped)


@pytest.mark.live
def test_a_copy_of_an_earlier_versions_log_is_unproven(unstamped: Path) -> None:
    """This needs a file system that records birth times."""
    assert is_unproven(shutil.copytree(unstamped, unstamped.with_name("copy")))
