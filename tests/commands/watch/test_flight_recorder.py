"""The flight recorder rotates its files, and pauses while the disk is full."""

from __future__ import annotations

import asyncio
import os
import resource
import shutil
from pathlib import Path

import pytest

from kvtop.commands.watch.flight_recorder import MAX_FILE_SECONDS, OVERLAP_SECONDS, FlightRecorder
from kvtop.formats.recording.files import RecordingFiles, recordings_in
from kvtop.formats.recording.reader import Recording
from kvtop.session.recorder import Recorder
from tests.collectors.helpers import until
from tests.factories.run import START, fill, make_state, play
from tests.factories.session import config
from tests.machine import leave_room, on_machine


async def test_a_rotated_file_repeats_the_recent_history_and_the_state(tmp_path: Path) -> None:
    state, notices = make_state(), list[str]()
    recorder = Recorder(state, config())
    files = RecordingFiles(tmp_path, 1e9, 1e9)
    recording = FlightRecorder(state, recorder, files, notices.append)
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
    replayed = second.load_state()
    assert replayed.targets == state.targets and replayed.cluster.nodes == state.cluster.nodes
    assert not notices


@pytest.mark.live
@pytest.mark.parametrize(
    ("free_bytes", "reason"),
    [(0, "The disk is nearly full"), (16 << 10, "No space left on device")],
)
def test_a_full_disk_and_its_recovery_are_each_reported_once(free_bytes: int, reason: str) -> None:
    """With a little free space, the check passes but the next write fails."""

    async def record() -> list[str]:
        state, notices, disk = make_state(), list[str](), Path("/mnt")
        recorder = Recorder(state, config())
        await asyncio.to_thread(disk.chmod, 0o755)  # root refuses a world-writable directory
        files = RecordingFiles(disk, 1e9, 1e9)
        recording = FlightRecorder(state, recorder, files, notices.append)
        await recording.poll(0.0)
        fill(state, 30)
        leave_room(disk, free_bytes)
        if free_bytes:
            await until(lambda: recorder.current is None)
        for second in range(1, 4):
            await recording.poll(second)
        assert recorder.current is None
        leave_room(disk, 1 << 20)
        for second in (70, 80):
            await recording.poll(second)
        assert recorder.current is not None
        await recorder.stop()
        return notices

    paused, resumed = on_machine({"/mnt": None}, lambda: asyncio.run(record()))
    assert reason in paused
    assert resumed == "Recording has resumed."


async def test_a_full_disk_costs_only_the_segments_that_have_expired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state, files = make_state(), RecordingFiles(tmp_path, 1e9, keep=3600)
    for second in range(4):
        path = files.next_path(second)
        path.touch()
    expired, *recent = sorted(recordings_in(tmp_path))
    os.utime(expired, (0, 0))
    full_disk = os.statvfs_result((4096, 4096, 1000, 0, 0, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda path: full_disk)

    await FlightRecorder(state, Recorder(state, config()), files, print).poll(START)

    assert sorted(recordings_in(tmp_path)) == recent


async def test_recording_goes_on_after_its_directory_is_deleted(tmp_path: Path) -> None:
    state, files = make_state(), RecordingFiles(tmp_path / "data", 1e9, 1e9)
    recorder = Recorder(state, config())
    recording = FlightRecorder(state, recorder, files, print)
    await recording.poll(START)

    shutil.rmtree(files.directory)
    await recording.poll(START + 1)
    await recorder.stop()

    assert len(recordings_in(files.directory)) == 1


async def test_another_write_error_is_not_blamed_on_the_disk(tmp_path: Path) -> None:
    state, notices = make_state(), list[str]()
    files = RecordingFiles(tmp_path, 1e9, 1e9)
    recording = FlightRecorder(state, Recorder(state, config()), files, notices.append)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (10, limits[1]))
    try:
        await recording.poll(START)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)

    (notice,) = notices
    assert "File too large" in notice and "disk" not in notice.replace(str(tmp_path), "")
