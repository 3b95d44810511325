"""Recording a run: from its start, with its history, on a full disk, and over another file."""

from __future__ import annotations

import asyncio
import os
from math import inf
from pathlib import Path

import pytest

from kvtop.formats.recording.history import EventHistory
from kvtop.formats.recording.meta import RecordingError
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import Health, MarkerKind, NodeState, NodeStatus, Role, TargetsChanged
from kvtop.model.profile.model import Split
from kvtop.model.profile.ring import ALL_SAMPLES, SampleRing
from kvtop.model.state.run_state import RunState
from kvtop.session.earlier_recording import back_up_existing
from kvtop.session.recorder import Recorder
from tests.factories.run import START, make_state, play, targets
from tests.factories.server import served
from tests.factories.session import config
from tests.machine import leave_room, on_machine
from tests.profiles import grouped


def resolved_samples(ring: SampleRing) -> list[tuple[object, ...]]:
    """Return a ring's samples in order of time, with frames instead of stack IDs."""
    table = ring.table
    return sorted(
        (
            *sample[:6],
            label,
            role,
            tuple(table.frame(frame_id) for frame_id in table.frames(sample.stack)),
        )
        for sample, label, role in ring.iter_samples()
    )


def assert_same_state(left: RunState, right: RunState) -> None:
    assert resolved_samples(left.ring) == resolved_samples(right.ring)
    assert resolved_samples(left.wait_samples) == resolved_samples(right.wait_samples)
    for key in (Split.COMMAND, Split.ROLE):
        sides = [grouped(side.ring, ALL_SAMPLES, key).items() for side in (left, right)]
        sums = [[(group, sum(counts.values())) for group, counts in groups] for groups in sides]
        assert sums[0] == sums[1]
    assert list(left.markers.items) == list(right.markers.items)
    assert list(left.logs.items) == list(right.logs.items)
    assert left.cluster.nodes == right.cluster.nodes
    assert left.targets == right.targets
    assert left.pipeline == right.pipeline
    assert left.collectors == right.collectors
    for label in left.counters.labels:
        for event in left.counters.events:
            series = [side.counters.series(label, event) for side in (left, right)]
            points = [None if side is None else side.since(0) for side in series]
            assert points[0] == points[1]
    assert left.throughput.rate.since(0) == right.throughput.rate.since(0)
    assert left.throughput.operations.amount == right.throughput.operations.amount


def advance(state: RunState, start: float, end: float) -> None:
    """Apply the events of a simulated run between two offsets from its start."""
    for event in play(state, START + start, START + end):
        state.apply(event)


@pytest.mark.live
async def test_a_recording_from_the_start_restores_the_same_state(tmp_path: Path) -> None:
    """The state derives election markers itself, so they must not be duplicated by a replay."""
    state = make_state()
    recorder = Recorder(state, config())
    recorder.start(tmp_path / "a.kvtop")
    state.apply(TargetsChanged(START, targets()))
    advance(state, 0, 20)
    state.apply(NodeStatus(START + 21, "node2", 4103, NodeState.UP, Role.LEADER, term=99))
    recorded = await recorder.stop()
    assert recorded.size == (tmp_path / "a.kvtop").stat().st_size
    recording = Recording.open(tmp_path / "a.kvtop")
    replayed = recording.load_state()
    assert not recording.warning
    assert_same_state(replayed, state)
    elections = [marker for marker in replayed.markers.items if marker.kind is MarkerKind.ELECTION]
    assert len(elections) == len({marker.text for marker in elections})
    assert any("term 99" in marker.text for marker in elections)
    assert recording.meta.run == state.info
    assert recording.meta.cpus == os.cpu_count()
    assert recorder.current is None


@pytest.mark.live
async def test_a_late_recording_has_the_history_and_each_new_event_once(tmp_path: Path) -> None:
    state = make_state()
    recorder = Recorder(state, config())
    state.apply(TargetsChanged(START, targets()))
    advance(state, 0, 30)
    recorder.start(tmp_path / "a.kvtop", past_seconds=inf)
    advance(state, 30, 32)
    await asyncio.sleep(0)
    advance(state, 32, 40)
    async with asyncio.timeout(0):  # A second key press cancels the first wait for the end.
        await recorder.stop()
    await recorder.stop()
    assert_same_state(Recording.open(tmp_path / "a.kvtop").load_state(), state)


@pytest.mark.live
async def test_history_keeps_the_targets_and_nodes_after_their_events_expire(
    tmp_path: Path,
) -> None:
    state = make_state()
    history = EventHistory(10)
    state.hook = history.add
    state.ring.seconds = 10
    state.apply(TargetsChanged(START, targets()))
    advance(state, 0, 40)
    replayed = RunState(state.info, SampleRing(state.table))
    events = list(history.events(state))
    for event in events:
        replayed.apply(event)
    assert resolved_samples(replayed.ring) == resolved_samples(state.ring)
    assert replayed.targets == state.targets
    assert replayed.cluster.nodes == state.cluster.nodes
    assert replayed.collectors.keys() == state.collectors.keys()
    assert all(event.time >= START + 29 for event in events if hasattr(event, "time"))


def test_history_has_the_observations_of_requests() -> None:
    state = make_state()
    history = EventHistory(600)
    state.hook = history.add
    events = list(served())
    for event in events:
        state.apply(event)

    assert list(history.events(state)) == events


@pytest.mark.live
def test_a_full_disk_ends_the_recording_and_leaves_it_readable() -> None:
    async def record() -> None:
        state, disk = make_state(), Path("/mnt")
        recorder = Recorder(state, config())
        recorder.start(disk / "a.kvtop")
        advance(state, 0, 5)
        leave_room(disk, 4096)
        await recorder.stop()
        leave_room(disk, 1 << 20)
        assert recorder.problem.endswith("ended early: No space left on device.")
        assert state.health("recording").health is Health.UNAVAILABLE
        assert recorder.problem in [line.text for line in state.logs.items]
        assert recorder.current is None
        recording = Recording.open(disk / "a.kvtop")
        assert sum(1 for _ in recording.events()) > 0
        assert recording.warning
        advance(state, 5, 6)
        recorder.start(disk / "b.kvtop")
        await recorder.stop()
        assert not recorder.problem

    on_machine({"/mnt": None}, lambda: asyncio.run(record()))


async def test_an_unwritable_path_is_a_recording_error(tmp_path: Path) -> None:
    recorder = Recorder(make_state(), config())
    (tmp_path / "file").touch()
    with pytest.raises(RecordingError, match=r"cannot write .*file/a\.kvtop: Not a directory"):
        recorder.start(tmp_path / "file" / "a.kvtop")
    assert recorder.current is None
    assert await recorder.stop() is None


async def test_an_existing_recording_is_renamed_to_old(tmp_path: Path) -> None:
    path = tmp_path / "a.kvtop"
    back_up_existing(path)
    recorder = Recorder(make_state(), config())
    recorder.start(path)
    await recorder.stop()
    before = path.read_bytes()
    back_up_existing(path)
    assert not path.exists()
    assert (tmp_path / "a.kvtop.old").read_bytes() == before


@pytest.mark.parametrize("kind", ["text", "directory"])
def test_a_file_that_is_not_a_recording_is_never_replaced(kind: str, tmp_path: Path) -> None:
    path = tmp_path / "thesis.txt"
    if kind == "text":
        path.write_text("years of work")
    else:
        path.mkdir()
    with pytest.raises(RecordingError, match="exists and is not a recording"):
        back_up_existing(path)
    assert path.exists()
