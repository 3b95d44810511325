"""The agent's side of a run: a session that sends its events instead of displaying them."""

from __future__ import annotations

from dataclasses import replace

from kvtop.config.settings import Config
from kvtop.events import (
    Batch,
    Event,
    PipelineStats,
    StackIssue,
    StackIssueKind,
    TargetsChanged,
    ThreadObservations,
)
from kvtop.recording.lines import encode_event
from kvtop.recording.samples import SampleEncoder
from kvtop.remote.messages import RESET, Outbox
from kvtop.session.local import LocalSession

MAX_BACKLOG_BYTES = 4 << 20
"""With more unsent data, the connection is too slow: samples and intervals are dropped."""


class SendingSession(LocalSession):
    """A local session that forwards its events to an outbox, and keeps no samples itself."""

    outbox: Outbox

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self._encoder = SampleEncoder(self._ring.table)
        self._dropped_samples = 0

    def emit(self, event: Event) -> None:
        """Send an event to the other side."""
        self.collectors.note_source_locations(event)
        if isinstance(event, Batch):
            self._send_samples(event)
            return
        if isinstance(event, TargetsChanged):
            self._retarget(event.targets)
        self.state.apply(event)
        if isinstance(event, PipelineStats) and self._dropped_samples:
            event = self._with_dropped_samples(event)
        if isinstance(event, ThreadObservations) and self.outbox.backlog > MAX_BACKLOG_BYTES:
            event = replace(event, intervals=())
        self._send(event)

    def _send(self, event: Event) -> None:
        for line in encode_event(event, self._encoder):
            self.outbox.put(line)

    def _with_dropped_samples(self, stats: PipelineStats) -> PipelineStats:
        issue = StackIssue(
            StackIssueKind.LOST,
            "ssh",
            self._dropped_samples,
            cause="the connection is too slow",
            hint="sample less often (-F)",
        )
        lost = stats.lost + self._dropped_samples
        return replace(stats, lost=lost, stack_issues=(*stats.stack_issues, issue))

    def _send_samples(self, batch: Batch) -> None:
        if self.outbox.backlog > MAX_BACKLOG_BYTES:
            self._dropped_samples += len(batch.samples)
            return
        self._send(batch)
        # When the table drops its unused stacks, both sides drop their definitions too.
        # Otherwise these would grow for as long as the run lasts.
        if self._ring.table.maybe_compact():
            self._encoder = SampleEncoder(self._ring.table)
            self.outbox.put([RESET])
