"""What the BPF program has recorded about requests between two readings."""

from __future__ import annotations

from msgspec import Struct, field

from kvtop.collectors.requests import connects
from kvtop.collectors.requests.records import Exchange


class TracerReading(Struct):
    """The exchanges, scheduler records and counts from BPF since the tracer was last read."""

    exchanges: list[Exchange] = field(default_factory=list)
    """The finished exchanges, each reported once."""
    unanswered: list[Exchange] = field(default_factory=list)
    slices: list[bytes] = field(default_factory=list)
    responses: int = 0
    """The exact number of responses that the targets have sent."""
    frames_cpu_seconds: float = 0.0
    """The CPU time that kvtop has spent on decoding HTTP/2 frames."""
    lost_records: int = 0
    skipped_life_events: int = 0
    slices_in_progress: list[bytes] = field(default_factory=list)
    renamed_routes: dict[str, str] = field(default_factory=dict)
    connect_counts: list[connects.Connects] = field(default_factory=list)
    """The counts of connection attempts. Empty unless the targets may have peers."""
    cut_short: list[int] = field(default_factory=list)
    """The IDs of requests in earlier readings whose responses have gone on since."""
