"""A recording may come from anyone. Crafted content is skipped or rejected, and never crashes."""

from __future__ import annotations

import gzip
import json
from collections.abc import Iterable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvtop.formats.recording.meta import RecordingError
from kvtop.formats.recording.player import Player
from kvtop.formats.recording.reader import Recording
from kvtop.formats.recording.writer import RecordingWriter
from kvtop.model.events import SampleBatch, StackSample
from tests.factories.recordings import META, STARTED, table_of

json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda children: (
        st.lists(children, max_size=5) | st.dictionaries(st.text(max_size=5), children, max_size=3)
    ),
    max_leaves=8,
)
line_types = st.sampled_from(
    [
        *("frames", "stacks", "origins", "end"),
        *("SampleBatch", "WaitBatch", "Marker", "NodeStatus", "TraceReading", "TargetsChanged"),
    ]
)
columns = st.lists(
    st.lists(st.integers(-3, 20) | st.integers(), max_size=4), min_size=2, max_size=4
)
crafted_lines = st.one_of(
    json_values,
    st.builds(
        lambda line_type, fields: [line_type, *fields],
        line_types,
        st.lists(json_values, max_size=14) | columns,
    ),
    # Valid definitions, which later lines can refer to
    st.just(["frames", ["f", "o", "native", "", 0]]),
    st.just(["stacks", [1], [1]]),
    st.just(["origins", [1, 2, "c", "e"]]),
)


def compress_lines(lines: Iterable[object]) -> bytes:
    return gzip.compress(b"".join(json.dumps(line).encode() + b"\n" for line in lines))


@pytest.fixture(scope="module")
def path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("crafted") / "a.kvtop"


@pytest.fixture(scope="module")
def valid_header(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    header_path = tmp_path_factory.mktemp("header") / "a.kvtop"
    RecordingWriter(header_path, META, table_of()).abandon()
    return header_path.read_bytes()


@given(data=st.binary(max_size=300), compressed=st.booleans())
def test_arbitrary_bytes_are_rejected(path: Path, data: bytes, compressed: bool) -> None:
    path.write_bytes(gzip.compress(data) if compressed else data)

    with pytest.raises(RecordingError):
        Recording.open(path)


@given(value=json_values)
@pytest.mark.parametrize("field", ["meta", "run"])
def test_header_with_an_invalid_field_is_rejected(
    path: Path, valid_header: bytes, field: str, value: object
) -> None:
    header = json.loads(gzip.decompress(valid_header).splitlines()[0])
    assert field in header
    path.write_bytes(compress_lines([header | {field: value}]))

    with pytest.raises(RecordingError):
        Recording.open(path)


@pytest.mark.live
@given(lines=st.lists(crafted_lines, max_size=12))
@settings(max_examples=settings().max_examples * 2)
def test_crafted_lines_after_a_valid_header_do_not_raise(
    path: Path, valid_header: bytes, lines: list[object]
) -> None:
    path.write_bytes(valid_header + compress_lines(lines))

    Recording.open(path).load_state()


def test_truncated_recording_plays_up_to_the_cut(tmp_path: Path) -> None:
    path = tmp_path / "a.kvtop"
    writer = RecordingWriter(path, META, table_of())
    for second in range(20):
        writer.write(SampleBatch((StackSample(STARTED + second, 1, 1, "app", "cycles", 1, 0),)))
        writer.flush(writer.take(), end=True)
        if second == 9:
            size_of_first_half = writer.size
    writer.close(STARTED + 20)
    path.write_bytes(path.read_bytes()[: size_of_first_half + 5])

    player = Player(Recording.open(path))
    player.seek(player.end)

    assert len(player.state.ring) == 10
