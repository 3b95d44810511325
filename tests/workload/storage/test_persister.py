"""The write-ahead log and snapshots: anything reported as durable survives a crash."""

from __future__ import annotations

import errno
import os
import queue
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvtop.workload.raft.entries import pack_entries
from kvtop.workload.raft.types import (
    Configuration,
    Entry,
    EntryKind,
    HardState,
    RaftSnapshot,
    SnapshotMeta,
)
from kvtop.workload.storage import wal
from kvtop.workload.storage.directory import DirectoryInUse
from kvtop.workload.storage.persister import (
    DiskFailed,
    DiskFull,
    Durable,
    LogWrite,
    Persister,
    PersisterEvent,
    Recovered,
    SnapshotFailed,
    SnapshotSaved,
    describe_write_error,
)
from kvtop.workload.storage.snapshots import DamagedSnapshot, SnapshotFile
from kvtop.workload.storage.wal_records import entries_record, hard_state_record, truncate_record

CONFIG = Configuration(frozenset({0, 1, 2}), frozenset({3}))
SEGMENT = 64 << 10


@pytest.mark.parametrize(
    ("error", "remedy"),
    [
        (OSError(errno.ENOSPC, ""), "free some space."),
        (OSError(errno.EDQUOT, ""), "quota"),
        (OSError(errno.EFBIG, ""), "prlimit --fsize"),
        (MemoryError(), "free some memory"),
        (OSError(errno.EIO, ""), "Check the disk"),
    ],
)
def test_a_write_error_names_its_own_remedy(error: Exception, remedy: str) -> None:
    assert remedy in describe_write_error(error)


def test_a_second_persister_cannot_open_the_directory(tmp_path: Path) -> None:
    first = Persister(tmp_path)
    with pytest.raises(DirectoryInUse, match="already running"):
        Persister(tmp_path)
    first.stop()
    Persister(tmp_path).stop()


class _Log:
    """A started Persister whose methods wait for the outcome of each write."""

    def __init__(self, directory: Path, segment_size: int = SEGMENT) -> None:
        self.persister = Persister(directory, segment_size)
        self.recovered: Recovered = self.persister.recover()
        self.reports: queue.SimpleQueue[PersisterEvent] = queue.SimpleQueue()
        self.persister.start(self.reports.put)
        self._number = 0

    def write(
        self,
        records: bytes = b"",
        last: int = 0,
        state: HardState | None = None,
        snapshot: RaftSnapshot | None = None,
    ) -> PersisterEvent:
        self._number += 1
        write = LogWrite(self._number, records, last, state, snapshot)
        if snapshot is None and self._number % 2:
            # Cover both paths: try every other write inline, as the event loop does.
            try:
                durable = self.persister.write_now(write)
            except OSError as error:
                return DiskFailed(describe_write_error(error))
            if durable is not None:
                return durable
        self.persister.write(write)
        return self.reports.get(timeout=20)

    def append(self, first: int, payloads: list[bytes], term: int = 1) -> PersisterEvent:
        batch = _entries(first, payloads, term)
        last = first + len(payloads) - 1
        return self.write(entries_record(first, len(batch), pack_entries(batch)), last)

    def vote(self, state: HardState) -> PersisterEvent:
        return self.write(hard_state_record(state), 0, state)

    def snapshot(self, index: int, data: bytes) -> PersisterEvent:
        self.persister.save_snapshot(SnapshotMeta(index, 1, CONFIG), [data])
        return self.reports.get(timeout=20)


def _entries(first: int, payloads: list[bytes], term: int = 1) -> tuple[Entry, ...]:
    return tuple(
        Entry(index, term, EntryKind.NORMAL, data) for index, data in enumerate(payloads, first)
    )


def _reopen(directory: Path) -> Recovered:
    log = _Log(directory)
    log.persister.stop()
    return log.recovered


@pytest.mark.parametrize("bit", range(5))
def test_a_damaged_end_marker_does_not_pass_for_a_torn_write(tmp_path: Path, bit: int) -> None:
    log = _Log(tmp_path)
    log.vote(HardState(1, 3))
    log.persister.stop()
    [segment] = (tmp_path / "log").glob("*.wal")
    data = bytearray(segment.read_bytes())
    data[data.index(hard_state_record(HardState(1, 3))) - 4] ^= 1 << bit
    segment.write_bytes(data)

    with pytest.raises(wal.DamagedLog, match="damaged last batch"):
        _reopen(tmp_path)


def test_term_vote_and_entries_survive_a_restart(tmp_path: Path) -> None:
    """Raft paper, Figure 2: persistent state."""
    log = _Log(tmp_path)
    assert log.recovered.entries == []
    assert log.recovered.hard_state == HardState(is_unproven=True)
    log.vote(HardState(4, 2))
    report = log.append(1, [b"a", b"b"], term=4)
    assert isinstance(report, Durable)
    assert report.seconds > 0
    log.persister.stop()
    recovered = _reopen(tmp_path)
    assert recovered.hard_state == HardState(4, 2)
    assert tuple(recovered.entries) == _entries(1, [b"a", b"b"], 4)
    assert recovered.torn_bytes == 0


def test_overwritten_entries_stay_overwritten_after_a_restart(tmp_path: Path) -> None:
    """Raft paper, section 5.3."""
    log = _Log(tmp_path)
    log.append(1, [b"a", b"b", b"c"])
    log.write(truncate_record(2))
    log.append(2, [b"B"], term=2)
    log.append(2, [b"BB"], term=3)
    log.persister.stop()
    assert [(e.term, e.data) for e in _reopen(tmp_path).entries] == [(1, b"a"), (3, b"BB")]


def test_the_log_continues_across_segments_and_restarts(tmp_path: Path) -> None:
    written: list[bytes] = []
    for start in range(3):
        log = _Log(tmp_path)
        assert [entry.data for entry in log.recovered.entries] == written
        for number in range(60):
            data = bytes([start]) * (1000 + number)
            log.append(len(written) + 1, [data, b"small"])
            written += [data, b"small"]
        log.vote(HardState(start + 1, None))
        log.persister.stop()
    assert len(list((tmp_path / "log").glob("*.wal"))) > 2
    recovered = _reopen(tmp_path)
    assert [entry.data for entry in recovered.entries] == written
    assert recovered.hard_state == HardState(3, None)


def test_a_batch_larger_than_a_segment_gets_its_own_segment(tmp_path: Path) -> None:
    log = _Log(tmp_path)
    log.append(1, [b"x" * (3 * SEGMENT)])
    log.append(2, [b"after"])
    log.persister.stop()
    assert [len(e.data) for e in _reopen(tmp_path).entries] == [3 * SEGMENT, 5]


def test_a_snapshot_deletes_the_segments_that_it_covers(tmp_path: Path) -> None:
    """Raft paper, section 7."""
    log = _Log(tmp_path)
    for index in range(1, 201):
        log.append(index, [bytes(2000)])
    before = log.persister.segment_count
    report = log.snapshot(190, b"state at 190")
    assert isinstance(report, SnapshotSaved)
    assert report.file.read(6, 100) == b"at 190"
    log.append(201, [b"last"])
    log.vote(HardState(9, 1))
    log.persister.stop()
    assert log.persister.segment_count < before
    recovered = _reopen(tmp_path)
    assert recovered.snapshot is not None
    assert recovered.snapshot.meta == SnapshotMeta(190, 1, CONFIG)
    assert recovered.snapshot.read(0, 100) == b"state at 190"
    assert [entry.index for entry in recovered.entries] == list(range(191, 202))
    assert recovered.hard_state == HardState(9, 1)


def test_the_vote_survives_a_crash_at_the_start_of_a_segment(tmp_path: Path) -> None:
    """The simulator found this, with seed 1006271."""
    log = _Log(tmp_path)
    log.vote(HardState(1, 2))
    log.append(1, [b"before the crash"])
    log.persister.stop()
    wal.create_segment(tmp_path / "log", sequence=2, spare=None, size=SEGMENT)
    log = _Log(tmp_path)
    log.append(2, [b"after the crash"])
    log.snapshot(2, b"state at 2")
    log.persister.stop()
    assert log.persister.segment_count == 1
    assert _reopen(tmp_path).hard_state == HardState(1, 2)


def test_a_received_snapshot_discards_the_log(tmp_path: Path) -> None:
    """Raft paper, Figure 13, rule 7."""
    log = _Log(tmp_path)
    log.append(1, [b"stale"] * 5)
    meta = SnapshotMeta(3, 7, CONFIG)
    assert isinstance(log.write(snapshot=RaftSnapshot(meta, b"received")), Durable)
    log.append(4, [b"new"], term=7)
    log.persister.stop()
    for _ in range(2):
        recovered = _reopen(tmp_path)
        assert recovered.snapshot is not None
        assert recovered.snapshot.meta == meta
        assert [(e.index, e.data) for e in recovered.entries] == [(4, b"new")]


def test_a_crash_right_after_saving_a_received_snapshot_still_discards_the_log(
    tmp_path: Path,
) -> None:
    log = _Log(tmp_path)
    log.append(1, [b"stale"] * 5)
    log.write(snapshot=RaftSnapshot(SnapshotMeta(3, 7, CONFIG), b"received"))
    log.persister.stop()
    path = next((tmp_path / "log").glob("*.wal"))
    data = bytearray(path.read_bytes())
    last = data.rindex(wal._BATCH_MAGIC.to_bytes(4, "little"))
    data[last:] = bytes(len(data) - last)  # the restart record never reached the disk
    path.write_bytes(data)
    log = _Log(tmp_path)
    assert log.recovered.entries == []
    log.append(4, [b"new"], term=7)
    log.persister.stop()
    assert [(e.index, e.data) for e in _reopen(tmp_path).entries] == [(4, b"new")]


@settings(max_examples=40, deadline=None)
@given(data=st.data())
def test_a_torn_last_batch_is_discarded(
    tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    """A power loss leaves some sectors of the batch as they were: filled with zeros."""
    directory = tmp_path_factory.mktemp("torn")
    log = _Log(directory)
    log.append(1, [b"kept"])
    log.append(2, [b"torn" * data.draw(st.integers(1, 1000)) + bytes(data.draw(st.integers(0, 9)))])
    log.persister.stop()
    path = _only_segment(directory)
    content = bytearray(path.read_bytes())
    start = _batch_positions(content)[-1]
    end = len(content.rstrip(b"\0"))
    sectors = range(start // 512, (end - 1) // 512 + 1)
    for sector in data.draw(st.sets(st.sampled_from(sectors), min_size=1)):
        first, last = max(start, sector * 512), min(end, (sector + 1) * 512)
        content[first:last] = bytes(last - first)
    path.write_bytes(content)
    assert [entry.data for entry in _reopen(directory).entries] == [b"kept"]
    log = _Log(directory)
    log.append(2, [b"next"])
    log.persister.stop()
    assert [entry.data for entry in _reopen(directory).entries] == [b"kept", b"next"]


def test_a_short_write_of_the_last_batch_is_discarded(tmp_path: Path) -> None:
    log = _Log(tmp_path)
    log.append(1, [b"kept"])
    log.append(2, [b"torn" * 40])
    log.persister.stop()
    path = _only_segment(tmp_path)
    content = bytearray(path.read_bytes())
    middle = _batch_positions(content)[-1] + 60
    content[middle:] = bytes(len(content) - middle)
    path.write_bytes(content)
    assert [entry.data for entry in _reopen(tmp_path).entries] == [b"kept"]


def test_the_writer_thread_has_a_name_that_perf_and_ps_show(tmp_path: Path) -> None:
    log = _Log(tmp_path)
    names = [path.read_text() for path in Path("/proc/self/task").glob("*/comm")]
    log.persister.stop()
    assert "wal\n" in names


def test_only_the_newest_snapshot_is_kept(tmp_path: Path) -> None:
    log = _Log(tmp_path)
    log.append(1, [b"a", b"b", b"c"])
    log.snapshot(1, b"one")
    log.snapshot(3, b"three")
    log.persister.stop()
    assert len(list((tmp_path / "snapshots").iterdir())) == 1
    recovered = _reopen(tmp_path)
    assert recovered.snapshot.meta.index == 3
    assert recovered.entries == []


def test_a_received_snapshot_does_not_replace_a_newer_one(tmp_path: Path) -> None:
    log = _Log(tmp_path)
    log.snapshot(5, b"own")
    log.write(snapshot=RaftSnapshot(SnapshotMeta(3, 1, CONFIG), b"received"))
    assert isinstance(log.snapshot(4, b"late"), SnapshotSaved)
    log.persister.stop()
    recovered = _reopen(tmp_path)
    assert recovered.snapshot.meta.index == 5


def _only_segment(directory: Path) -> Path:
    (path,) = (directory / "log").glob("*.wal")
    return path


def _flip(path: Path, offset: int, bits: int = 1) -> None:
    content = bytearray(path.read_bytes())
    content[offset] ^= bits
    path.write_bytes(content)


def _batch_positions(data: bytes) -> list[int]:
    magic = wal._BATCH_MAGIC.to_bytes(4, "little")
    return [
        offset for offset in range(wal.FIRST_BATCH, len(data), 8) if data.startswith(magic, offset)
    ]


@settings(max_examples=40, deadline=None)
@given(data=st.data())
def test_a_damaged_last_batch_is_refused(
    tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    """The batch was written completely, so its entries may have been acknowledged."""
    directory = tmp_path_factory.mktemp("bit-rot")
    log = _Log(directory)
    log.append(1, [b"kept"])
    zeros = bytes(data.draw(st.sampled_from([0, 1100])))
    log.append(2, [b"acknowledged" * data.draw(st.integers(1, 200)) + zeros + b"."])
    log.persister.stop()
    path = _only_segment(directory)
    content = path.read_bytes()
    start = _batch_positions(content)[-1]
    bit = data.draw(st.integers(8 * start, 8 * len(content.rstrip(b"\0")) - 1))
    _flip(path, bit // 8, 1 << bit % 8)
    with pytest.raises(wal.DamagedLog, match=r"damaged last batch .* join again"):
        _reopen(directory)


@settings(max_examples=40, deadline=None)
@given(data=st.data())
def test_damage_in_the_middle_is_refused(
    tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    directory = tmp_path_factory.mktemp("damaged")
    log = _Log(directory)
    for index in range(1, 6):
        log.append(index, [b"acknowledged" * 10])
    log.persister.stop()
    path = _only_segment(directory)
    content = path.read_bytes()
    offset = data.draw(st.integers(wal.FIRST_BATCH, _batch_positions(content)[-1] - 1))
    padding = not content[offset]
    _flip(path, offset, data.draw(st.integers(1, 255)))
    try:
        recovered = _reopen(directory)
    except wal.DamagedLog as error:
        assert str(path) in str(error)
        assert "join again" in str(error)
    else:
        assert padding  # a byte between batches that no checksum needs to cover
        assert len(recovered.entries) == 5


def test_a_lost_segment_is_refused(tmp_path: Path) -> None:
    log = _Log(tmp_path)
    for index in range(1, 150):
        log.append(index, [bytes(2000)])
    log.persister.stop()
    paths = sorted((tmp_path / "log").glob("*.wal"))
    assert len(paths) > 3
    paths[1].unlink()
    with pytest.raises(wal.DamagedLog, match=paths[2].name):
        _reopen(tmp_path)


def test_a_damaged_segment_before_the_last_is_refused(tmp_path: Path) -> None:
    log = _Log(tmp_path)
    for index in range(1, 60):
        log.append(index, [bytes(2000)])
    log.persister.stop()
    first = min((tmp_path / "log").glob("*.wal"))
    _flip(first, _batch_positions(first.read_bytes())[-1] + 40)
    with pytest.raises(wal.DamagedLog, match=first.name):
        _reopen(tmp_path)


def test_a_damaged_header_is_refused(tmp_path: Path) -> None:
    log = _Log(tmp_path)
    log.append(1, [b"a"])
    log.persister.stop()
    path = _only_segment(tmp_path)
    path.write_bytes(b"XX" + path.read_bytes()[2:])
    with pytest.raises(wal.DamagedLog, match="header"):
        _reopen(tmp_path)


def test_a_stored_value_cannot_pass_for_a_batch(tmp_path: Path) -> None:
    log = _Log(tmp_path)
    log.append(1, [b"kept"])
    forged = wal.encode_batch(0, 4, b"")
    for padding in range(8):
        log.append(2 + padding, [bytes(padding) + forged * 3])
    log.persister.stop()
    path = _only_segment(tmp_path)
    _flip(path, len(path.read_bytes().rstrip(b"\0")) - 1)
    with pytest.raises(wal.DamagedLog, match="damaged last batch"):
        _reopen(tmp_path)


@pytest.mark.parametrize("offset", [0, 30, -10])
def test_a_damaged_snapshot_is_refused(tmp_path: Path, offset: int) -> None:
    log = _Log(tmp_path)
    log.append(1, [b"a"])
    log.snapshot(1, b"the state" * 100)
    log.persister.stop()
    path = next((tmp_path / "snapshots").iterdir())
    _flip(path, offset)
    with pytest.raises(DamagedSnapshot, match=path.name):
        _reopen(tmp_path)


def test_a_lost_snapshot_is_refused(tmp_path: Path) -> None:
    log = _Log(tmp_path)
    log.write(snapshot=RaftSnapshot(SnapshotMeta(30, 7, CONFIG), b"received"))
    log.persister.stop()
    next((tmp_path / "snapshots").iterdir()).unlink()
    with pytest.raises(wal.DamagedLog, match="snapshot at 30"):
        _reopen(tmp_path)


@pytest.mark.slow
@pytest.mark.live
def test_a_snapshot_of_more_than_two_gibibytes_is_read_whole(tmp_path: Path) -> None:
    size = (2 << 30) + 5
    with (tmp_path / "large").open("wb") as file:
        file.truncate(size)
    snapshot = SnapshotFile(tmp_path / "large", SnapshotMeta(1, 1, CONFIG), 0, size, 0)
    assert len(snapshot.read(0, size)) == size


def test_a_half_written_snapshot_is_ignored(tmp_path: Path) -> None:
    log = _Log(tmp_path)
    log.append(1, [b"a"])
    log.persister.stop()
    (tmp_path / "snapshots" / "0-0.tmp").write_bytes(b"half")
    assert _reopen(tmp_path).snapshot is None
    assert not list((tmp_path / "snapshots").iterdir())


def test_stop_aborts_an_unfinished_snapshot_and_joins_its_thread(tmp_path: Path) -> None:
    log = _Log(tmp_path)
    log.append(1, [b"a"])
    started, resume = threading.Event(), threading.Event()

    def chunks() -> Iterator[bytes]:
        yield b"begun"
        started.set()
        resume.wait(20)
        yield b"never needed"

    log.persister.save_snapshot(SnapshotMeta(1, 1, CONFIG), chunks())
    assert started.wait(20)
    stopping = threading.Thread(target=log.persister.stop)
    stopping.start()
    while not log.persister._stopping.is_set():
        pass
    resume.set()
    stopping.join(20)
    assert not [thread for thread in threading.enumerate() if thread.name == "snapshot"]
    assert not list((tmp_path / "snapshots").iterdir())
    assert _reopen(tmp_path).snapshot is None


def test_an_inline_write_is_durable(tmp_path: Path) -> None:
    log = _Log(tmp_path)
    entries = _entries(1, [b"a"])
    records = entries_record(1, 1, pack_entries(entries))
    durable = log.persister.write_now(LogWrite(1, records, 1))
    assert durable is not None and durable.number == 1
    assert log.reports.empty()
    log.persister.stop()
    assert tuple(_reopen(tmp_path).entries) == entries


def test_an_inline_write_is_declined_if_it_would_have_to_wait(tmp_path: Path) -> None:
    log = _Log(tmp_path)
    small = LogWrite(1, b"x", 1)
    # Too large for what is left of the segment: a new one would have to be allocated first.
    assert log.persister.write_now(LogWrite(1, bytes(2 * SEGMENT), 1)) is None
    with log.persister._log_lock:
        assert log.persister.write_now(small) is None
        log.persister.write(small)
        assert log.persister.write_now(LogWrite(2, b"y", 2)) is None
    assert isinstance(log.reports.get(timeout=20), Durable)
    log.persister.stop()


def test_writing_resumes_when_a_full_disk_has_space_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pwrite = os.pwrite

    def write_a_part(descriptor: int, data: bytes, position: int) -> int:
        if len(data) <= 100:
            full()
        return pwrite(descriptor, data[:-100], position)

    def full(*arguments: object) -> int:
        raise OSError(28, "No space left on device")

    log = _Log(tmp_path)
    entries = _entries(1, [b"x" * 200])
    write = LogWrite(1, entries_record(1, 1, pack_entries(entries)), 1)
    with monkeypatch.context() as patch:
        patch.setattr("os.pwrite", write_a_part)
        assert log.persister.write_now(write) is None
        patch.setattr("os.fsync", full)
        report = log.snapshot(0, b"state")
        assert isinstance(report, SnapshotFailed) and "No space left" in report.message
        log.persister.write(write)
        full = log.reports.get(timeout=20)
        assert isinstance(full, DiskFull) and "writes are paused" in full.message
    assert log.reports.get(timeout=20) == DiskFull("")
    assert isinstance(log.reports.get(timeout=20), Durable)
    log.append(2, [bytes(SEGMENT)])  # starts a new segment; a leftover would now be damage
    log.persister.stop()
    assert tuple(_reopen(tmp_path).entries[:1]) == entries


def test_nothing_is_written_after_a_failed_sync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(descriptor: int) -> None:
        raise OSError(5, "Input/output error")

    log = _Log(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr("os.fdatasync", broken)
        with pytest.raises(OSError, match="Input/output"):
            log.persister.write_now(LogWrite(1, b"x", 1))
    with pytest.raises(OSError, match="earlier"):
        log.persister.write_now(LogWrite(2, b"y", 2))
    log.persister.write(LogWrite(2, b"y", 2))
    assert isinstance(log.reports.get(timeout=20), DiskFailed)
    log.persister.stop()


def test_writing_continues_when_no_thread_can_be_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = _Log(tmp_path)

    def fail(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail)
        log.persister.write(LogWrite(1, bytes(SEGMENT * 3 // 4), 0))  # a next segment is prepared
        assert isinstance(log.reports.get(timeout=20), Durable)
        assert isinstance(log.snapshot(0, b"state"), SnapshotFailed)
    log.persister.stop()
