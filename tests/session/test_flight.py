"""A flight recorder: file after file, and a full disk."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from kvtop.recording.files import RecordingFiles, recordings_in
from kvtop.recording.reader import Recording
from kvtop.session.flight_recorder import MAX_FILE_SECONDS, OVERLAP_SECONDS, FlightRecorder
from kvtop.session.recorder import Recorder
from tests.collectors.helpers import until
from tests.factories.run import START, fill, make_state, play
from tests.factories.session import config
from tests.machine import leave_room, on_machine


async def test_each_file_stands_alone(tmp_path: Path) -> None:
    """It begins with what was before, and with how things stood."""
    state, said = make_state(), list[str]()
    recorder = Recorder(state, config())
    files = RecordingFiles(tmp_path, 1e9, 1e9)
    recording = FlightRecorder(state, recorder, files, said.append)
    await recording.poll(START)
    fill(state, 5)
    for event in play(state, START + 65, START + 70):
        state.apply(event)
    await recording.poll(START + 70)
    assert len(recordings_in(tmp_path)) == 1
    await recording.poll(START + MAX_FILE_SECONDS)
    for event in play(state, START + 70, START + 72):
        state.apply(event)
    await recorder.stop()
    first, second = map(Recording.open, recordings_in(tmp_path))
    assert first.span == pytest.approx((START, START + 70), abs=1)
    assert second.span == pytest.approx((START + 70 - OVERLAP_SECONDS, START + 72), abs=1)
    again = second.load_state()
    assert again.targets == state.targets and again.cluster.nodes == state.cluster.nodes
    assert not said


@pytest.mark.parametrize(
    ("room", "reason"), [(0, "The disk is nearly full"), (16 << 10, "No space left on device")]
)
def test_a_full_disk_is_told_once(room: int, reason: str) -> None:
    """What is free may also be too little for the next second."""

    async def record() -> list[str]:
        state, said, disk = make_state(), list[str](), Path("/mnt")
        recorder = Recorder(state, config())
        await asyncio.to_thread(disk.chmod, 0o755)  # root refuses a world-writable directory
        files = RecordingFiles(disk, 1e9, 1e9)
        recording = FlightRecorder(state, recorder, files, said.append)
        await recording.poll(0.0)
        fill(state, 30)
        leave_room(disk, room)
        if room:
            await until(lambda: recorder.current is None)
        for second in range(1, 4):
            await recording.poll(second)
        assert recorder.current is None
        leave_room(disk, 1 << 20)
        for second in (70, 80):
            await recording.poll(second)
        assert recorder.current is not None
        await recorder.stop()
        return said

    stopped, again = on_machine({"/mnt": None}, lambda: asyncio.run(record()))
    assert reason in stopped
    assert again == "There is room again: recording goes on."
