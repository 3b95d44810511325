"""Records a session for days, into a series of files, and pauses while it cannot write."""

from __future__ import annotations

import time
from collections.abc import Callable

from msgspec.structs import replace

from kvtop.formats.recording.files import RecordingFiles
from kvtop.formats.recording.meta import RecordingError
from kvtop.model.state.run_state import RunState
from kvtop.session.recorder import Recorder, SavedRecording

MAX_FILE_SECONDS = 1800.0
"""Maximum duration of one recording file. ``kvtop FILE`` reads the whole file, so a longer one
would be slow to open."""
OVERLAP_SECONDS = 60.0
"""Seconds of the previous recording file that each new file repeats, so that an incident at the
start of a file still has the data that led up to it.
"""
_FIRST_RETRY_SECONDS, _MAX_RETRY_SECONDS = 2.0, 60.0
"""Bounds of the exponential backoff for resuming a paused recording. Each attempt writes the recent
history to disk again, so the delay is reset only when a file is completed, not when one is started.
"""
_SECONDS_TO_CONFIRM_RECOVERY = 5.0
"""How long recording must have worked again before its recovery is announced."""
_MAX_CLOCK_STEP_SECONDS = 1.0
"""Wall-clock jump above which a new file is started, because each file stores a single offset to
the wall clock."""


class FlightRecorder:
    """Records continuously, and rotates the recording files.

    It calls ``notify`` with a message when recording pauses, as on a full disk, and when it
    resumes.
    """

    def __init__(
        self,
        state: RunState,
        recorder: Recorder,
        files: RecordingFiles,
        notify: Callable[[str], None],
    ) -> None:
        self._state = state
        self._recorder = recorder
        self._files = files
        self._notify = notify
        self._disk_full = (
            f"The disk is nearly full; free some space. If {files.directory} has filled it, "
            "lower --max-size."
        )
        self._pause_reason = ""
        self._file_started_at = self._file_ended_at = self._retry_at = 0.0
        self._retry_seconds = _FIRST_RETRY_SECONDS

    async def poll(self, now: float) -> None:
        """Start, end or rotate the file as needed. Call this about once a second."""
        if self._recorder.current is None:
            self._start_if_possible(now)
        elif not self._files.has_room():
            await self._recorder.stop()
            self._pause(self._disk_full, now)
        elif self._should_rotate(self._recorder.current, now):
            await self._recorder.stop()
            self._file_ended_at = now
            self._retry_seconds = _FIRST_RETRY_SECONDS
            self._start_file(now)
        elif self._pause_reason and now - self._file_started_at > _SECONDS_TO_CONFIRM_RECOVERY:
            self._pause_reason = ""
            self._notify("Recording has resumed.")

    def _start_if_possible(self, now: float) -> None:
        if self._recorder.problem:
            self._pause(self._recorder.problem, now)
        elif not self._files.has_room():
            self._report_pause(self._disk_full, now)
            self._files.enforce_limits()
        elif now >= self._retry_at:
            self._start_file(now)

    def _should_rotate(self, file: SavedRecording, now: float) -> bool:
        if now - self._file_started_at >= MAX_FILE_SECONDS:
            return True
        if file.size >= self._files.max_file_size or not file.path.exists():
            return True
        return abs(_wall_offset() - self._state.info.wall_offset) > _MAX_CLOCK_STEP_SECONDS

    def _start_file(self, now: float) -> None:
        self._file_started_at = now
        history_seconds = OVERLAP_SECONDS + now - self._file_ended_at
        self._state.info = replace(self._state.info, wall_offset=_wall_offset())
        try:
            self._recorder.start(self._files.next_path(time.time()), history_seconds)
        except (RecordingError, OSError) as error:
            self._pause(f"{error}.", now)

    def _pause(self, reason: str, now: float) -> None:
        self._report_pause(reason, now)
        self._recorder.problem = ""
        self._retry_at = now + self._retry_seconds
        self._retry_seconds = min(2 * self._retry_seconds, _MAX_RETRY_SECONDS)

    def _report_pause(self, reason: str, now: float) -> None:
        if not self._pause_reason:
            self._file_ended_at = now
            self._pause_reason = reason
            self._notify(f"{reason} Recording is paused, and resumes when that is fixed.")


def _wall_offset() -> float:
    return time.time() - time.monotonic()
