"""What the first line of a recording says of the run, and which versions can be read."""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from kvtop.config.settings import UsageError
from kvtop.recording.codec import DecodeError, Decoder
from kvtop.state.run_state import RunInfo

MAGIC = "kvtop-recording"
VERSION = (2, 0)
"""A reader refuses a higher first number, and skips what a higher second one has brought."""


class RecordingError(UsageError):
    """A file that cannot be read as a recording, or not be written: one sentence."""


@dataclass(frozen=True, slots=True)
class RecordingMeta:
    """What ran on what. ``event``, ``frequency`` and ``call_graph`` are as they were asked for.

    What perf made of them is in the recorded ``PipelineStats``. ``wall`` is Unix time.
    """

    kvtop: str
    host: str
    kernel: str
    perf: str
    """Version of perf, empty if there is none."""
    cpu: str
    """Model of the CPU, empty if the kernel does not say."""
    cpus: int
    event: str
    """Empty where the choice was left to kvtop."""
    frequency: int
    """Hz; 0 if ``period`` decides."""
    call_graph: str
    command: tuple[str, ...]
    """kvtop's own command line."""
    targets: tuple[str, ...]
    """The command lines that were profiled when the recording began."""
    wall: float
    """When the recording began, Unix time."""
    run: RunInfo
    period: int = 0
    version: tuple[int, int] = VERSION

    def header(self) -> dict[str, Any]:
        meta = asdict(self)
        del meta["version"]
        return {MAGIC: list(self.version), "run": meta.pop("run"), "meta": meta}

    @classmethod
    def from_header(cls, head: dict[str, Any]) -> RecordingMeta:
        raw = head.get("meta")
        if isinstance(raw, dict):
            raw |= {"run": head.get("run"), "version": head[MAGIC]}
        meta: RecordingMeta = Decoder().value(cls, raw)
        started = meta.run.started
        for wall in (started, started + meta.run.wall_offset, meta.wall):
            if not 0 <= wall <= 1e10:  # in the year 2286
                raise DecodeError("its start is no time")
        return meta
