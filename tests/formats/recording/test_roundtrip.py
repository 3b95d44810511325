"""Events survive being written and read, also if the writer had other fields."""

from __future__ import annotations

import gzip
import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvtop.formats.recording.meta import MAGIC, RecordingError
from kvtop.formats.recording.player import Player
from kvtop.formats.recording.reader import Recording
from kvtop.formats.recording.writer import RecordingWriter
from kvtop.model.events import (
    LateFrame,
    LateFrames,
    LogLine,
    Marker,
    MarkerKind,
    Role,
    SampleBatch,
    SourceCall,
    StackSample,
    Target,
    TargetsChanged,
)
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.stacks import StackTable
from tests.collectors.helpers import FIXTURES
from tests.factories.recordings import (
    BATCHES,
    EVENT_CLASSES,
    META,
    RUN,
    STARTED,
    stacks_of,
    strategy,
    table_of,
    write,
)


@pytest.mark.live
@pytest.mark.parametrize("event_class", EVENT_CLASSES, ids=lambda event_class: event_class.__name__)
@given(data=st.data())
@settings(max_examples=settings().max_examples // 4, suppress_health_check=[HealthCheck.too_slow])
def test_every_event_type_survives_a_round_trip(
    event_class: type, data: st.DataObject, tmp_path_factory: pytest.TempPathFactory
) -> None:
    table = table_of()
    event = data.draw(strategy(event_class, table))
    path = write(tmp_path_factory.mktemp("r") / "a.kvtop", [event], table)
    recording = Recording.open(path)
    decoded = list(recording.events())
    if event_class in BATCHES:
        if not event.samples:
            assert not decoded
            return
        (batch,) = decoded
        assert type(batch) is event_class
        assert stacks_of(batch, recording.table) == stacks_of(event, table)
        without_stack_ids = [sample._replace(stack=0) for sample in event.samples]
        assert [sample._replace(stack=0) for sample in batch.samples] == without_stack_ids
    else:
        assert decoded == [event]
    assert not recording.warning
    assert not recording.skipped


def test_order_metadata_and_span_are_preserved(tmp_path: Path) -> None:
    table = table_of()
    samples = tuple(StackSample(STARTED + n, 1, 2, "c", "e", 5, n) for n in range(6))
    events = [
        TargetsChanged(STARTED, (Target("a", 1, Role.OTHER),)),
        SampleBatch(samples[:3]),
        Marker(STARTED + 1.5, MarkerKind.NOTE, "mark"),
        SampleBatch(samples[3:]),
        LogLine(STARTED + 2, "a", "info", "text"),
    ]
    recording = Recording.open(write(tmp_path / "a.kvtop", events, table))
    assert recording.meta == META
    assert list(map(type, recording.events())) == list(map(type, events))
    assert recording.span == (STARTED, STARTED + 5)


def test_a_loaded_state_keeps_samples_of_any_age(tmp_path: Path) -> None:
    table = table_of()
    times = [STARTED + 700 * n for n in range(12)]
    events = [
        SampleBatch((StackSample(t, 1, 2, "c", "e", 5, n % 12),)) for n, t in enumerate(times)
    ]
    state = Recording.open(write(tmp_path / "a.kvtop", events, table)).load_state()
    assert len(state.ring) == 12
    assert state.ring.dropped == 0
    assert list(state.ring.times()) == times


def test_a_stack_keeps_its_identity_when_the_writers_table_is_compacted(tmp_path: Path) -> None:
    table = StackTable()

    def stack() -> int:
        return table.stack_id([table.frame_id("main", "a"), table.frame_id("work", "a")])

    writer = RecordingWriter(tmp_path / "a.kvtop", META, table)
    writer.write(SampleBatch((StackSample(STARTED, 1, 1, "c", "e", 1, stack()),)))
    for _ in range(3):
        table.compact()
    writer.write(SampleBatch((StackSample(STARTED + 1, 1, 1, "c", "e", 1, stack()),)))
    writer.close(STARTED + 2)
    recording = Recording.open(tmp_path / "a.kvtop")
    first, second = recording.events()
    assert isinstance(first, SampleBatch)
    assert isinstance(second, SampleBatch)
    assert first.samples[0].stack == second.samples[0].stack
    assert recording.table.frame_count == 2


def test_a_sample_whose_stack_is_unknown_is_left_out(tmp_path: Path) -> None:
    table = table_of()
    samples = (
        StackSample(STARTED, 1, 1, "c", "e", 1, 999),
        StackSample(STARTED, 1, 1, "c", "e", 1, 0),
    )
    (batch,) = Recording.open(write(tmp_path / "a.kvtop", [SampleBatch(samples)], table)).events()
    assert isinstance(batch, SampleBatch)
    assert len(batch.samples) == 1


def test_control_characters_are_escaped_on_reading(tmp_path: Path) -> None:
    table = StackTable()
    hostile = "\x1b[31mred\u202e\n"
    stack = table.stack_id([table.intern(Frame(hostile, hostile, FrameKind.NATIVE, hostile))])
    batch = SampleBatch((StackSample(STARTED, 1, 1, hostile, hostile, 1, stack),))
    events = [batch, LogLine(STARTED, hostile, hostile, hostile)]
    recording = Recording.open(write(tmp_path / "a.kvtop", events, table))
    samples, line = recording.events()
    assert isinstance(samples, SampleBatch)
    assert isinstance(line, LogLine)
    frame = recording.table.frame(0)
    texts = (frame.symbol, frame.object, frame.file, *samples.samples[0][3:5], line.text)
    assert all(text.isprintable() and "red" in text for text in map(str, texts))


def test_compiled_frames_keep_their_lines_even_if_those_came_late(tmp_path: Path) -> None:
    table = StackTable()
    rest = Frame("rest", "log", FrameKind.NATIVE, "/srv/log.cpp", 3, is_one_liner=True)
    pause = Frame("pause", "log", FrameKind.NATIVE, "/srv/time.h", 8, is_inlined=True)
    unresolved = Frame("commit", "log", FrameKind.NATIVE, ticket=7)
    stack = table.stack_id(list(map(table.intern, (unresolved, rest, pause))))
    events = [
        SampleBatch((StackSample(STARTED, 1, 1, "log", "cycles", 1, stack),)),
        LateFrames(STARTED + 5, (LateFrame(7, (SourceCall("commit", "/srv/log.cpp", 22),)),)),
    ]

    state = Recording.open(write(tmp_path / "a.kvtop", events, table)).load_state()

    [frames] = map(state.table.resolved, state.ring.stack_counts())
    assert frames == [Frame("commit", "log", FrameKind.NATIVE, "/srv/log.cpp", 22), rest, pause]


def test_an_existing_file_is_not_overwritten(tmp_path: Path) -> None:
    path = tmp_path / "a.kvtop"
    path.write_text("mine")
    with pytest.raises(RecordingError, match=r"cannot write .*: File exists"):
        RecordingWriter(path, META, table_of())
    assert path.read_text() == "mine"


# Other versions


def edit_lines(path: Path, edit: Any) -> Path:
    lines = [json.loads(line) for line in gzip.decompress(path.read_bytes()).splitlines()]
    edit(lines)
    path.write_bytes(gzip.compress(b"".join(json.dumps(line).encode() + b"\n" for line in lines)))
    return path


@pytest.mark.parametrize(("major", "minor"), [(1, 2), (2, 1), (2, 4), (3, 2)])
def test_any_other_version_is_refused(tmp_path: Path, major: int, minor: int) -> None:
    path = write(tmp_path / "a.kvtop", [], table_of())
    edit_lines(path, lambda lines: lines[0].update({MAGIC: [major, minor]}))
    with pytest.raises(
        RecordingError, match=rf"format {major}\.{minor}, .* reads only 2\.2 to 2\.3"
    ):
        Recording.open(path)


def test_a_c_program_recorded_by_version_3_0_has_function_names_and_no_lines() -> None:
    """The file is the corpus's native-cache. It has estimated lines, in events that are gone."""
    player = Player(Recording.open(FIXTURES / "version-3.0.kvtop"))
    player.seek(player.end)
    state = player.state

    stacks = [*state.ring.stack_counts(), *state.wait_samples.stack_counts()]
    frames = {frame for stack in stacks for frame in state.table.resolved(stack)}
    assert {"main", "render"} <= {frame.symbol for frame in frames}
    assert {(frame.file, frame.line) for frame in frames} == {("", 0)}
    [note] = player.recording.notes
    assert note.startswith("compiled code has no lines")


def test_unknown_additions_are_skipped(tmp_path: Path) -> None:
    """An unknown field is ignored. An unknown enum value or event type loses only that event."""
    marker = Marker(STARTED, MarkerKind.NOTE, "x")
    path = write(tmp_path / "a.kvtop", [marker, LogLine(STARTED, "a", "info", "b")], table_of())

    def edit(lines: list[Any]) -> None:
        lines[0]["schema"]["Marker"].append("color")
        lines[1].append("red")
        lines.insert(2, ["Marker", STARTED, "eclipse", "y", "", "black"])
        lines.insert(3, ["Eclipse", STARTED])
        lines.insert(4, {"another": "line"})

    recording = Recording.open(edit_lines(path, edit))
    assert list(recording.events()) == [marker, LogLine(STARTED, "a", "info", "b")]
    assert recording.skipped == 3
    assert not recording.warning


def test_a_field_that_the_file_lacks_gets_its_default(tmp_path: Path) -> None:
    path = write(tmp_path / "a.kvtop", [Marker(STARTED, MarkerKind.NOTE, "x", "node0")], table_of())

    def edit(lines: list[Any]) -> None:
        del lines[1][1 + lines[0]["schema"]["Marker"].index("label")]
        lines[0]["schema"]["Marker"].remove("label")
        del lines[0]["run"]["watched"]

    recording = Recording.open(edit_lines(path, edit))
    assert list(recording.events()) == [Marker(STARTED, MarkerKind.NOTE, "x")]
    assert recording.meta.run == RUN
