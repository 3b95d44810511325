"""A file that was cut off, damaged or made by hand is read as far as it goes, or refused."""

from __future__ import annotations

import gzip
import os
import random
from pathlib import Path

import pytest

from kvtop.events import Event, LogLine, SampleBatch, StackSample
from kvtop.recording.meta import RecordingError
from kvtop.recording.reader import Recording
from kvtop.recording.writer import RecordingWriter
from tests.factories.recordings import META, STARTED, stacks_of, table_of


def _members(path: Path) -> tuple[list[Event], int]:
    """A recording of several members, flushed often; its events and where its head ends."""
    table = table_of()
    writer = RecordingWriter(path, META, table)
    head = writer.size
    events: list[Event] = []
    for n in range(12):
        samples = tuple(
            StackSample(STARTED + n + i / 10, 1, 2, "c", "e", 5 + i, (n + i) % 12) for i in range(5)
        )
        events += [SampleBatch(samples), LogLine(STARTED + n, "node0", "info", f"line {n}")]
        for event in events[-2:]:
            writer.write(event)
        writer.flush(writer.take(), end=n % 4 == 3)
    writer.close(STARTED + 12)
    return events, head


def _seen(path: Path) -> tuple[list[object], str]:
    recording = Recording.open(path)
    seen: list[object] = []
    for event in recording.events():
        if isinstance(event, SampleBatch):
            seen.append((stacks_of(event, recording.table), [s[:6] for s in event.samples]))
        else:
            seen.append(event)
    return seen, recording.warning


def test_a_file_that_is_still_written_is_not_called_cut_off(tmp_path: Path) -> None:
    path = tmp_path / "new.kvtop"
    writer = RecordingWriter(path, META, table_of())
    writer.write(LogLine(STARTED, "node0", "info", "a line"))
    writer.flush(writer.take())
    assert _seen(path)[1].startswith("kvtop is still recording this file")
    writer.abandon()
    assert _seen(path)[1].startswith("The recording was cut off")


def test_cut_at_every_byte(tmp_path: Path) -> None:
    """What is read is the beginning of what was written, and a sentence says that it is."""
    whole = tmp_path / "whole.kvtop"
    events, head = _members(whole)
    everything, cut = _seen(whole)
    assert len(everything) == len(events)
    assert not cut
    counts = []
    for size in reversed(range(whole.stat().st_size)):
        os.truncate(whole, size)
        if size < head:
            try:
                Recording.open(whole)
            except RecordingError as error:
                assert str(error).endswith(".")
                continue
        seen, cut = _seen(whole)
        assert seen == everything[: len(seen)], size
        assert cut.startswith("The recording was cut off: ")
        counts.append(len(seen))
    assert counts[0] == len(events) and counts == sorted(counts, reverse=True)


def test_flipped_bytes_never_fail(tmp_path: Path) -> None:
    """What is before the damage is read."""
    whole = tmp_path / "whole.kvtop"
    _, head = _members(whole)
    data = whole.read_bytes()
    everything, _ = _seen(whole)
    chance = random.Random(1)
    part = tmp_path / "part.kvtop"
    for _ in range(400):
        damaged = bytearray(data)
        damaged[chance.randrange(head, len(data))] ^= 1 << chance.randrange(8)
        part.write_bytes(damaged)
        seen, cut = _seen(part)
        assert cut or seen == everything


def test_what_is_no_file(tmp_path: Path) -> None:
    with pytest.raises(RecordingError, match=r"cannot read .*nothing: No such file"):
        Recording.open(tmp_path / "nothing")
    with pytest.raises(RecordingError, match=r"cannot read .*: Is a directory"):
        Recording.open(tmp_path)
    (tmp_path / "empty").touch()
    with pytest.raises(RecordingError, match="is empty"):
        Recording.open(tmp_path / "empty")
    (tmp_path / "text").write_text("a;b 1\n")
    with pytest.raises(RecordingError, match="is not a recording of kvtop"):
        Recording.open(tmp_path / "text")


def test_a_bomb_is_not_unpacked(tmp_path: Path) -> None:
    """A member of more than a writer ever makes is damage, not a way to fill the memory."""
    path = tmp_path / "bomb.kvtop"
    path.write_bytes(gzip.compress(b" " * (80 << 20), compresslevel=1))
    with pytest.raises(RecordingError):
        Recording.open(path)
