"""Records a session for days: one file after the other, as long as there is room on the disk."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace

from kvtop.recording.files import RecordingFiles
from kvtop.recording.meta import RecordingError
from kvtop.session.recorder import Recorder, SavedRecording
from kvtop.state.run_state import RunState

MAX_FILE_SECONDS = 1800.0  # `kvtop replay` reads the whole of a file
OVERLAP_SECONDS = 60.0
"""A new file begins with the end of the one before, so that no moment lacks its past."""
_SECONDS_UNTIL_RETRY = 60.0
_SECONDS_UNTIL_SURE = 5.0  # after so long a recording there is room indeed
_FULL = "The disk is nearly full."


class FlightRecorder:
    """Records one file after the other, and calls ``say`` when it stops or goes on."""

    def __init__(
        self, state: RunState, recorder: Recorder, files: RecordingFiles, say: Callable[[str], None]
    ) -> None:
        self._state = state
        self._recorder = recorder
        self._files = files
        self._say = say
        self._problem = ""
        """Why recording stopped; '' again once it surely goes on."""
        self._file_started_at = self._file_ended_at = self._retry_at = 0.0

    async def poll(self, now: float) -> None:
        """Start, end or replace the file; call this about once a second."""
        if self._recorder.current is None:
            self._start_if_possible(now)
        elif not self._files.has_room():
            await self._recorder.stop()
            self._stopped(_FULL, now)
        elif self._is_complete(self._recorder.current, now):
            await self._recorder.stop()
            self._file_ended_at = now
            self._start(now)
        elif self._problem and now - self._file_started_at > _SECONDS_UNTIL_SURE:
            self._problem = ""
            self._say("There is room again: recording goes on.")

    def _start_if_possible(self, now: float) -> None:
        recorder = self._recorder
        if recorder.problem:
            self._stopped(recorder.problem, now)
            recorder.problem, self._retry_at = "", now + _SECONDS_UNTIL_RETRY
        elif not self._files.has_room(2 if self._problem else 1):
            self._stopped(_FULL, now)
        elif now >= self._retry_at:
            self._start(now)

    def _is_complete(self, file: SavedRecording, now: float) -> bool:
        clock_was_set = abs(_wall_offset() - self._state.info.wall_offset) > 1.0
        is_long = now - self._file_started_at >= MAX_FILE_SECONDS
        return is_long or clock_was_set or file.size >= self._files.max_file_size

    def _start(self, now: float) -> None:
        self._file_started_at = now
        past = OVERLAP_SECONDS + now - self._file_ended_at
        self._state.info = replace(self._state.info, wall_offset=_wall_offset())
        try:
            self._recorder.start(self._files.next_path(time.time()), past)
        except (RecordingError, OSError) as error:
            self._stopped(f"{error}.", now)
            self._retry_at = now + _SECONDS_UNTIL_RETRY

    def _stopped(self, reason: str, now: float) -> None:
        if not self._problem:
            self._file_ended_at = now
            self._problem = reason
            self._say(f"{reason} Recording stops until there is room again.")


def _wall_offset() -> float:
    return time.time() - time.monotonic()
