"""A truncated or corrupt recording is read as far as it is intact, and other files are refused."""

from __future__ import annotations

import gzip
import os
import random
from pathlib import Path
from typing import NamedTuple

import pytest

from kvtop.formats.recording.meta import RecordingError
from kvtop.formats.recording.reader import Recording
from kvtop.formats.recording.writer import RecordingWriter
from kvtop.model.events import LogLine, SampleBatch, StackSample
from tests.factories.recordings import META, STARTED, stacks_of, table_of

pytestmark = pytest.mark.live

SECONDS = 12
EVENT_COUNT = 2 * SECONDS


class Contents(NamedTuple):
    events: list[object]
    warning: str


def write_several_members(path: Path) -> int:
    """Write a recording that is flushed every second. Return the size of its header."""
    writer = RecordingWriter(path, META, table_of(stacks=12))
    header_size = writer.size
    for second in range(SECONDS):
        samples = tuple(
            StackSample(STARTED + second + i / 10, 1, 2, "app", "cycles", 5 + i, (second + i) % 12)
            for i in range(5)
        )
        writer.write(SampleBatch(samples))
        writer.write(LogLine(STARTED + second, "node0", "info", f"line {second}"))
        writer.flush(writer.take(), end=second % 4 == 3)
    writer.close(STARTED + SECONDS)
    return header_size


def read(path: Path) -> Contents:
    """Read a recording into values that do not depend on the IDs in its stack table."""
    recording = Recording.open(path)
    events: list[object] = []
    for event in recording.events():
        if isinstance(event, SampleBatch):
            without_ids = [sample._replace(stack=0) for sample in event.samples]
            events.append((stacks_of(event, recording.table), without_ids))
        else:
            events.append(event)
    return Contents(events, recording.warning)


def test_a_file_counts_as_cut_off_only_once_its_writer_is_gone(tmp_path: Path) -> None:
    path = tmp_path / "run.kvtop"
    writer = RecordingWriter(path, META, table_of())
    writer.write(LogLine(STARTED, "node0", "info", "a line"))
    writer.flush(writer.take())
    assert read(path).warning.startswith("kvtop is still recording this file")

    writer.abandon()

    assert read(path).warning.startswith("The recording was cut off")


@pytest.mark.slow
def test_truncation_at_any_byte_leaves_a_prefix_and_a_warning(tmp_path: Path) -> None:
    path = tmp_path / "run.kvtop"
    header_size = write_several_members(path)
    intact = read(path)
    assert len(intact.events) == EVENT_COUNT
    assert not intact.warning

    counts = []
    for size in reversed(range(path.stat().st_size)):
        os.truncate(path, size)
        try:
            events, warning = read(path)
        except RecordingError as error:
            assert size < header_size
            assert str(error).endswith(".")
            continue
        assert events == intact.events[: len(events)], size
        assert warning.startswith("The recording was cut off: ")
        counts.append(len(events))

    assert counts[0] == EVENT_COUNT
    assert counts == sorted(counts, reverse=True)


def test_a_flipped_bit_is_either_reported_or_harmless(tmp_path: Path) -> None:
    path = tmp_path / "run.kvtop"
    header_size = write_several_members(path)
    data = path.read_bytes()
    intact = read(path)
    rng = random.Random(1)

    for _ in range(400):
        corrupt = bytearray(data)
        corrupt[rng.randrange(header_size, len(data))] ^= 1 << rng.randrange(8)
        path.write_bytes(corrupt)
        events, warning = read(path)
        assert warning or events == intact.events


def test_a_missing_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(RecordingError, match=r"cannot read .*missing: No such file"):
        Recording.open(tmp_path / "missing")


def test_a_directory_is_refused(tmp_path: Path) -> None:
    with pytest.raises(RecordingError, match=r"cannot read .*: Is a directory"):
        Recording.open(tmp_path)


@pytest.mark.parametrize(
    ("content", "message"), [("", "is empty"), ("a;b 1\n", "is not a recording of kvtop")]
)
def test_a_file_of_another_kind_is_refused(tmp_path: Path, content: str, message: str) -> None:
    path = tmp_path / "other"
    path.write_text(content)

    with pytest.raises(RecordingError, match=message):
        Recording.open(path)


def test_a_decompression_bomb_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "bomb.kvtop"
    path.write_bytes(gzip.compress(b" " * (80 << 20), compresslevel=1))

    with pytest.raises(RecordingError):
        Recording.open(path)
