"""What the BPF program has recorded about requests between two readings."""

from __future__ import annotations

from collections.abc import Container, Sequence

from msgspec import Struct, field

from kvtop.collectors.requests import connects
from kvtop.collectors.requests.records import Exchange, is_front_request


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
    open_ended: list[Exchange] = field(default_factory=list)
    """The requests of this and earlier readings whose responses may yet go on."""
    cut_short: list[Exchange] = field(default_factory=list)
    """The requests of this and earlier readings whose end has turned out to be unknown."""


def with_foreign_as_followed(
    exchanges: Sequence[Exchange], foreign_pids: Container[int], reading: TracerReading
) -> list[Exchange]:
    """Give the exchanges of other users' processes a hop, as if a target had called them.

    The kernel takes every descendant of a target for a target. Their responses are subtracted from
    those of ``reading``.
    """
    pids = {pid for pid in {each.pid for each in exchanges if not each.hop} if pid in foreign_pids}
    responses = sum(
        request.weight
        for request in filter(is_front_request, exchanges)
        if request.pid in pids and not (request.is_unanswered or request.is_abandoned)
    )
    reading.responses = max(0, reading.responses - round(responses))
    return [each._replace(hop=each.hop or 1) if each.pid in pids else each for each in exchanges]
