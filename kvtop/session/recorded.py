"""A finished run that is read from a recording, for a report on all of it."""

from __future__ import annotations

from kvtop.config.settings import Config
from kvtop.formats.recording.reader import Recording
from kvtop.session.base import Collectors, Session


class RecordedSession(Session):
    """A session at the end of a recording. Unlike a replay, it loads in bounded memory."""

    def __init__(self, config: Config, recording: Recording) -> None:
        super().__init__(config)
        self._recording = recording
        self.collectors = Collectors()

    async def start(self) -> None:
        """Read the recording. Raises RecordingError."""
        self.state = self._recording.load_state()
        start, end = self.state.run_span(*self._recording.span)
        self.recorded_seconds = end - start

    async def stop(self) -> None:
        """Do nothing: a recording has no processes."""

    @property
    def now(self) -> float:
        """The end of the recording, on the monotonic clock of the recorded run."""
        return self._recording.span[1]
