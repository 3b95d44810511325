"""Whatever a file holds, it is a profile or refused in one sentence, and costs little."""

from __future__ import annotations

import gzip
import os
import re
import struct
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvtop.events import SampleBatch, StackSample
from kvtop.formats.chrome_trace import write_chrome_trace
from kvtop.formats.model import ExportData, Profile, ProfileError, ReadOptions, Split
from kvtop.formats.read import open_profile
from kvtop.formats.write import OutputFormat, render
from kvtop.profile.stacks import StackTable
from kvtop.recording.meta import RecordingError
from kvtop.recording.reader import Recording
from tests.factories.perf_data import perf_data
from tests.factories.recordings import STARTED, write
from tests.factories.stacks import stack
from tests.formats.test_chrome_trace import events
from tests.formats.test_elsewhere import CASES, evented, speedscope
from tests.formats.test_svg_read import PICTURE, drawn

SEEDS = [data for data, _, _ in CASES.values()] + [drawn(PICTURE).encode()]
PIECES = [
    b"\0", b"\n", b"\n\n", b"\t", b" ", b";", b":", b"1", b"9" * 30, b"-",
    b"(", b")", b"[", b"{", b'"',
]  # fmt: skip


def recorded() -> bytes:
    table = StackTable()
    ran = [StackSample(STARTED + n, 7, 8, "app", "cycles", 9, stack(table, "a")) for n in range(3)]
    with TemporaryDirectory() as folder:
        path = write(Path(folder) / "a", [SampleBatch(tuple(ran)), *events(table)], table)
        return gzip.decompress(path.read_bytes())


def with_data_of(size: int) -> bytes:
    return perf_data()[:48] + struct.pack("=Q", size % (1 << 64)) + perf_data()[56:]


@st.composite
def damaged(draw: st.DrawFn, *seeds: bytes) -> bytes:
    """A profile of some format with a few places cut out, doubled or overwritten."""
    data = draw(st.sampled_from(seeds))
    for _ in range(draw(st.integers(0, 4))):
        start, size = draw(st.integers(0, len(data))), draw(st.integers(0, 12))
        put = draw(st.sampled_from(PIECES) | st.binary(max_size=3) | st.just(data[start:][:40]))
        data = data[:start] + put + data[start + size :]
    return data


def opened(data: bytes) -> Profile | None:
    """The profile in a file; None where it is refused."""
    file = os.memfd_create("profile")
    try:
        os.write(file, data)
        return open_profile(f"/proc/{os.getpid()}/fd/{file}")
    except ProfileError as error:
        assert re.fullmatch(r"\S.*[^.]\.", str(error)), str(error)
        assert str(error).isprintable()
        return None
    finally:
        os.close(file)


@given(damaged(*SEEDS), st.integers(0, 4))
def test_a_damaged_profile(data: bytes, number: int) -> None:
    check(data if number else gzip.compress(data, 1))


@given(damaged(recorded()))
def test_a_damaged_recording(tmp_path_factory: pytest.TempPathFactory, text: bytes) -> None:
    data = gzip.compress(text, 1)
    check(data)
    path = tmp_path_factory.getbasetemp() / "damaged.kvtop"
    path.write_bytes(data)
    try:
        recording = Recording.open(path)
    except RecordingError:
        return
    recording.load_state()
    write_chrome_trace(recording)


# Each starts perf; make explore has ten times as many.
@settings(max_examples=settings().max_examples // 10)
@given(damaged(perf_data()))
@example(perf_data())
@example(with_data_of(-1))  # perf would read these two for ever
@example(with_data_of(0x16C))
def test_a_damaged_file_of_perf(data: bytes) -> None:
    check(data)


def check(data: bytes) -> None:
    profile = opened(data)
    if profile is None:
        return
    content = ExportData(profile.groups(Split.COMMAND), profile.table, profile.meta)
    for form in OutputFormat:
        assert render(form, content)


@pytest.mark.parametrize(
    ("begin", "filling"),
    [
        (b"a;b 1\n", b"a;b 1\n"),
        (b'{"shared":{"frames":[]},"profiles":[', b"[],"),
        (b"\n\4\b\1\x10\2", b"\x12\0"),
        (b"# ========\n", b" "),
    ],
)
def test_a_small_file_that_unpacks_to_a_huge_one(
    begin: bytes, filling: bytes, tmp_path: Path
) -> None:
    # Members of a gzip file may follow each other: this one holds 2 GB.
    member = gzip.compress(filling * ((1 << 20) // len(filling)), 9)
    path = tmp_path / "bomb"
    path.write_bytes(gzip.compress(begin) + member * 2000)
    with pytest.raises(ProfileError, match="unpacks to more than 100 times its size"):
        open_profile(str(path))


def test_a_small_file_whose_stacks_are_huge(tmp_path: Path) -> None:
    """Each event opens one more function, so that the stacks grow with the square of the file."""
    table = StackTable()
    names = [f"f{n}" for n in range(100)]
    deeper = [stack(table, *names[:n]) for n in range(100)]
    samples = tuple(StackSample(STARTED, 7, 8, "a", "cycles", 1, one) for one in deeper)
    paths = tmp_path / "a.speedscope.json", write(tmp_path / "b", [SampleBatch(samples)], table)
    paths[0].write_bytes(speedscope("none", evented(" ".join(f"+0@{n}" for n in range(100)))))
    for path in paths:
        with pytest.raises(ProfileError, match="too many and too deep"):
            open_profile(str(path), ReadOptions(max_stack_bytes=10_000))
