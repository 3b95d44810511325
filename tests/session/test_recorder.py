"""A run in a file: from the start, afterwards, on a full disk, over another file."""

from __future__ import annotations

import asyncio
import os
from math import inf
from pathlib import Path

import pytest

from kvtop.events import Health, MarkerKind, NodeState, NodeStatus, Role, TargetsChanged
from kvtop.profile.ring import ALL_SAMPLES, GroupKey, SampleRing
from kvtop.recording.history import EventHistory
from kvtop.recording.meta import RecordingError
from kvtop.recording.reader import Recording
from kvtop.session.recorder import Recorder, back_up_existing
from kvtop.state.run_state import RunState
from tests.factories.run import START, make_state, play, targets
from tests.factories.session import config
from tests.machine import leave_room, on_machine


def named(ring: SampleRing) -> list[tuple[object, ...]]:
    """The samples of a ring, their stacks by name, in order of time."""
    table = ring.table
    return sorted(
        (*sample[:6], label, role, tuple(table.frame(f) for f in table.frames(sample.stack)))
        for sample, label, role in ring.iter_samples()
    )


def assert_same(one: RunState, two: RunState) -> None:
    assert named(one.ring) == named(two.ring)
    assert named(one.waits.ring) == named(two.waits.ring)
    for key in (GroupKey.LABEL, GroupKey.ROLE):
        sides = [s.ring.stack_counts_by(ALL_SAMPLES, key).items() for s in (one, two)]
        sums = [[(group, sum(fold.values())) for group, fold in side] for side in sides]
        assert sums[0] == sums[1]
    assert list(one.markers.items) == list(two.markers.items)
    assert list(one.logs.items) == list(two.logs.items)
    assert one.cluster.nodes == two.cluster.nodes
    assert one.targets == two.targets
    assert one.pipeline == two.pipeline
    assert one.collectors == two.collectors
    for label in one.counters.labels:
        for event in one.counters.events:
            series = [s.counters.series(label, event) for s in (one, two)]
            points = [None if s is None else s.since(0) for s in series]
            assert points[0] == points[1]
    assert one.stress.rate.since(0) == two.stress.rate.since(0)
    assert one.stress.operations.amount == two.stress.operations.amount


def run_to(state: RunState, start: float, end: float) -> None:
    """Let the made-up run go on."""
    for event in play(state, START + start, START + end):
        state.apply(event)


async def test_from_the_start(tmp_path: Path) -> None:
    """Everything that the store took in, the election that it marked by itself once."""
    state = make_state()
    recorder = Recorder(state, config())
    recorder.start(tmp_path / "a.kvtop")
    state.apply(TargetsChanged(START, targets()))
    run_to(state, 0, 20)
    state.apply(NodeStatus(START + 21, "node2", 4103, NodeState.UP, Role.LEADER, term=99))
    recorded = await recorder.stop()
    assert recorded.size == (tmp_path / "a.kvtop").stat().st_size
    recording = Recording.open(tmp_path / "a.kvtop")
    again = recording.load_state()
    assert not recording.warning
    assert_same(again, state)
    elections = [m for m in again.markers.items if m.kind is MarkerKind.ELECTION]
    assert len(elections) == len({m.text for m in elections})
    assert any("term 99" in m.text for m in elections)
    assert recording.meta.run == state.info
    assert recording.meta.cpus == os.cpu_count()
    assert recorder.current is None


async def test_afterwards(tmp_path: Path) -> None:
    """What is still held comes first, then what comes meanwhile, nothing twice."""
    state = make_state()
    recorder = Recorder(state, config())
    state.apply(TargetsChanged(START, targets()))
    run_to(state, 0, 30)
    recorder.start(tmp_path / "a.kvtop", past_seconds=inf)
    run_to(state, 30, 32)
    await asyncio.sleep(0)
    run_to(state, 32, 40)
    async with asyncio.timeout(0):  # Another key that saves cancels what waits for the end.
        await recorder.stop()
    await recorder.stop()
    assert_same(Recording.open(tmp_path / "a.kvtop").load_state(), state)


async def test_long_afterwards(tmp_path: Path) -> None:
    """Of what is older than the rings the state is kept: whose samples they are, who is well."""
    state = make_state()
    history = EventHistory(10)
    state.hook = history.add
    state.ring.seconds = 10
    state.apply(TargetsChanged(START, targets()))
    run_to(state, 0, 40)
    again = RunState(state.info, SampleRing(state.table))
    told = list(history.events(state))
    for event in told:
        again.apply(event)
    assert named(again.ring) == named(state.ring)
    assert again.targets == state.targets
    assert again.cluster.nodes == state.cluster.nodes
    assert again.collectors.keys() == state.collectors.keys()
    assert all(e.time >= START + 29 for e in told if hasattr(e, "time"))


def test_a_full_disk_is_a_sentence() -> None:
    async def record() -> None:
        state, disk = make_state(), Path("/mnt")
        recorder = Recorder(state, config())
        recorder.start(disk / "a.kvtop")
        run_to(state, 0, 5)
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
        run_to(state, 5, 6)
        recorder.start(disk / "b.kvtop")
        await recorder.stop()
        assert not recorder.problem

    on_machine({"/mnt": None}, lambda: asyncio.run(record()))


async def test_where_nothing_can_be_written(tmp_path: Path) -> None:
    recorder = Recorder(make_state(), config())
    (tmp_path / "file").touch()
    with pytest.raises(RecordingError, match=r"cannot write .*file/a\.kvtop: Not a directory"):
        recorder.start(tmp_path / "file" / "a.kvtop")
    assert recorder.current is None
    assert await recorder.stop() is None


async def test_a_recording_of_that_name_is_kept_as_old(tmp_path: Path) -> None:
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
def test_another_file_is_never_touched(kind: str, tmp_path: Path) -> None:
    path = tmp_path / "thesis.txt"
    if kind == "text":
        path.write_text("years of work")
    else:
        path.mkdir()
    with pytest.raises(RecordingError, match="exists and is no recording"):
        back_up_existing(path)
    assert path.exists()
