"""Fuzzing: any file is either read or rejected with a one-line error, at little cost."""

from __future__ import annotations

import gzip
import os
import re
import struct
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvtop.formats.model import ProfileError, ReadOptions
from kvtop.formats.read import open_profile
from kvtop.formats.recording.meta import RecordingError
from kvtop.formats.recording.reader import Recording
from kvtop.formats.write import OutputFormat, render
from kvtop.linux.memfd import memfd_create
from kvtop.model.events import SampleBatch, StackSample
from kvtop.model.profile.model import Profile, Split
from kvtop.model.profile.stacks import StackTable
from tests.factories.mixed_events import mixed_events
from tests.factories.perf_data import perf_data
from tests.factories.recordings import STARTED, write
from tests.factories.stacks import stack
from tests.formats.test_foreign_profiles import CASES, evented, speedscope
from tests.profiles import profile_from

SEEDS = [data for data, _, _ in CASES.values()]
SPECIAL_BYTES = [
    b"\0", b"\n", b"\n\n", b"\t", b" ", b";", b":", b"1", b"9" * 30, b"-",
    b"(", b")", b"[", b"{", b'"',
]  # fmt: skip


def recording_text() -> bytes:
    table = StackTable()
    samples = [
        StackSample(STARTED + n, 7, 8, "app", "cycles", 9, stack(table, "a")) for n in range(3)
    ]
    with TemporaryDirectory() as folder:
        path = write(Path(folder) / "a", [SampleBatch(tuple(samples)), *mixed_events(table)], table)
        return gzip.decompress(path.read_bytes())


def perf_data_with_size(size: int) -> bytes:
    return perf_data()[:48] + struct.pack("=Q", size % (1 << 64)) + perf_data()[56:]


@st.composite
def damaged(draw: st.DrawFn, *seeds: bytes) -> bytes:
    """Generate one of the seeds with a few parts deleted, duplicated or overwritten."""
    data = draw(st.sampled_from(seeds))
    for _ in range(draw(st.integers(0, 4))):
        start, size = draw(st.integers(0, len(data))), draw(st.integers(0, 12))
        replacement = draw(
            st.sampled_from(SPECIAL_BYTES) | st.binary(max_size=3) | st.just(data[start:][:40])
        )
        data = data[:start] + replacement + data[start + size :]
    return data


def try_open(data: bytes) -> Profile | None:
    """Open a file with this content. Return None if it is rejected with a well-formed error."""
    file = memfd_create("profile")
    try:
        os.write(file, data)
        return open_profile(f"/proc/{os.getpid()}/fd/{file}")
    except ProfileError as error:
        assert re.fullmatch(r"\S.*[^.]\.", str(error)), str(error)
        assert str(error).isprintable()
        return None
    finally:
        os.close(file)


@pytest.mark.live
@given(damaged(*SEEDS), st.integers(0, 4))
def test_a_damaged_profile_is_read_or_rejected(data: bytes, number: int) -> None:
    assert_read_or_rejected(data if number else gzip.compress(data, 1))


@pytest.mark.live
@given(damaged(recording_text()))
def test_a_damaged_recording_is_read_or_rejected(
    tmp_path_factory: pytest.TempPathFactory, text: bytes
) -> None:
    data = gzip.compress(text, 1)
    assert_read_or_rejected(data)
    path = tmp_path_factory.getbasetemp() / "damaged.kvtop"
    path.write_bytes(data)
    try:
        recording = Recording.open(path)
    except RecordingError:
        return
    recording.load_state()


# Each example starts perf, so there are fewer of them.
@pytest.mark.live
@settings(max_examples=settings().max_examples // 10)
@given(damaged(perf_data()))
@example(perf_data())
@example(perf_data_with_size(-1))  # perf would loop forever on these two.
@example(perf_data_with_size(0x16C))
def test_a_damaged_perf_data_is_read_or_rejected(data: bytes) -> None:
    assert_read_or_rejected(data)


def assert_read_or_rejected(data: bytes) -> None:
    profile = try_open(data)
    if profile is None:
        return
    export = profile_from(profile.groups(Split.COMMAND), profile.table, profile.meta)
    for output_format in set(OutputFormat) - {OutputFormat.HTML, OutputFormat.MARKDOWN}:
        assert render(output_format, export)


@pytest.mark.live
@pytest.mark.parametrize(
    ("prefix", "filling"),
    [
        (b"a;b 1\n", b"a;b 1\n"),
        (b'{"shared":{"frames":[]},"profiles":[', b"[],"),
        (b"\n\4\b\1\x10\2", b"\x12\0"),
        (b"# ========\n", b" "),
    ],
)
def test_a_gzip_bomb_is_rejected(prefix: bytes, filling: bytes, tmp_path: Path) -> None:
    # A gzip file can have many members. This one expands to 2 GB.
    member = gzip.compress(filling * ((1 << 20) // len(filling)), 9)
    path = tmp_path / "bomb"
    path.write_bytes(gzip.compress(prefix) + member * 2000)
    with pytest.raises(ProfileError, match="unpacks to more than 500 times its size"):
        open_profile(str(path))


def staircase_speedscope(path: Path) -> None:
    path.write_bytes(speedscope("none", evented(" ".join(f"+0@{time}" for time in range(100)))))


def staircase_recording(path: Path) -> None:
    table = StackTable()
    names = [f"f{index}" for index in range(100)]
    stacks = [stack(table, *names[:depth]) for depth in range(100)]
    samples = tuple(StackSample(STARTED, 7, 8, "a", "cycles", 1, stack_id) for stack_id in stacks)
    write(path, [SampleBatch(samples)], table)


@pytest.mark.parametrize("write_file", [staircase_speedscope, staircase_recording])
def test_stacks_that_grow_quadratically_with_the_file_are_rejected(
    write_file: Callable[[Path], None], tmp_path: Path
) -> None:
    """Each event adds one frame to the previous stack."""
    path = tmp_path / "staircase"
    write_file(path)

    with pytest.raises(ProfileError, match="too many and too deep"):
        open_profile(str(path), ReadOptions(max_stack_bytes=10_000))
