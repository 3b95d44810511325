"""Gets enough samples of a command that runs for only a fraction of a second.

perf cannot change its frequency. So a second, faster event runs beside the normal one at first, and
the samples of both are held back. If the command exits soon, the fast event's samples are used.
Otherwise that event is disabled and its samples are discarded. Either way, the whole run has one
frequency, so that its start-up does not weigh more than the rest.

Unwinding the fast samples is postponed, because it would compete with the command for CPU time, and
is wasted on a longer run.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable

from msgspec.structs import replace

from kvtop.collectors.perf import pipe
from kvtop.collectors.perf.command import DEFAULT_EVENT
from kvtop.collectors.perf.pipe import EventAttr, Record
from kvtop.model.events import PipelineStats, StackSample
from kvtop.util.detuning import detuned

FAST_FREQUENCY = detuned(400)
"""Sampling frequency in Hz for very short commands: about 100 samples in 0.25 s."""
MAX_NORMAL_SAMPLES = 100
"""Fast sampling stops after this many normal samples. They are enough to estimate a function's
share to within ten percentage points."""
MAX_SECONDS = 2.0
"""The longest that samples are held back to see whether a command is short-lived."""
MIN_BUFFER_BYTES = 2 << 20
"""The smallest ring buffer that allows sampling at `FAST_FREQUENCY`. It holds 0.1 s of one CPU's
stack copies. A smaller buffer would overflow and lose normal samples too.
"""

_MAX_POSTPONED_SAMPLES = 800
"""Cap on the high-frequency samples that wait to be unwound. It is twice what a short-lived command
produces, and takes at most 50 MB.
"""
_FAST_PERIOD_NS = round(1e9 / FAST_FREQUENCY)
_FAST_PERIOD = struct.pack("=Q", _FAST_PERIOD_NS)
"""The high-frequency event's period in nanoseconds, packed as in a sample. It identifies that
event's samples, because the kernel never adjusts a clock event's period.
"""

_NAME = "short_run"
FAST_EVENT = f"{DEFAULT_EVENT}/period={_FAST_PERIOD_NS},name={_NAME}/I"
FAST_EVENT_NAMES = _NAME, f"{_NAME}:u"
"""The fast event's possible names. perf appends ":u" if it may not sample the kernel."""


def is_fast(sample: StackSample) -> bool:
    """Return whether a sample comes from the high-frequency event used for short commands."""
    return sample.event.startswith(_NAME)


class ShortRun:
    """Keeps high-frequency samples if a command exits quickly, and normal samples otherwise."""

    def __init__(self) -> None:
        self.is_undecided = True
        self._may_postpone = True
        self._normal: list[StackSample] = []
        self._fast: list[StackSample] = []
        self._uses_fast_event = False
        self._attr: EventAttr | None = None
        self._postponed: list[Record] = []

    @property
    def has_enough_normal_samples(self) -> bool:
        """Whether there are enough normal samples to stop high-frequency sampling."""
        return len(self._normal) >= MAX_NORMAL_SAMPLES

    def postpone_fast_samples(self, records: list[Record]) -> list[Record]:
        """Return the records to forward now, postponing high-frequency samples to save CPU time.

        Postponed samples are released before an EXIT or exec record, because perf script then
        forgets the mappings that it needs to unwind them.
        """
        forwarded: list[Record] = []
        for record in records:
            if record.type == pipe.HEADER_ATTR:
                self._attr = self._attr or pipe.read_attr(record.data)
            elif record.type == pipe.EXIT or len(self._postponed) >= _MAX_POSTPONED_SAMPLES:
                # Other CPUs' buffers may hold more samples of that thread.
                self._may_postpone = False
            is_exec = record.type == pipe.COMM and record.misc & pipe.MISC_EXEC
            if is_exec or not self._may_postpone:
                forwarded += self._postponed
                self._postponed = []
            if not self._is_fast_sample(record):
                forwarded.append(record)
            elif self.is_undecided:
                (self._postponed if self._may_postpone else forwarded).append(record)
        return forwarded

    def _is_fast_sample(self, record: Record) -> bool:
        if record.type != pipe.SAMPLE or self._attr is None:
            return False
        return record.data.startswith(_FAST_PERIOD, self._attr.period_offset)

    def add(self, samples: Iterable[StackSample]) -> list[StackSample]:
        """Add samples, and return those to emit now. All are held back until `decide` is called."""
        for sample in samples:
            if not is_fast(sample):
                self._normal.append(sample)
            elif self.is_undecided:
                self._fast.append(sample._replace(event=sample.event.replace(_NAME, DEFAULT_EVENT)))
        return [] if self.is_undecided else self._release(self._normal)

    def decide(self, is_short: bool) -> list[StackSample]:
        """Choose which event's samples the whole run uses, and return those collected so far.

        The high-frequency event is chosen only if ``is_short`` is true.
        """
        # Without an exit, as when kvtop was interrupted, the fast samples were never unwound.
        is_short = is_short and not self._postponed
        self.is_undecided, self._uses_fast_event = False, is_short
        return self._release(self._fast if is_short else self._normal)

    def _release(self, samples: list[StackSample]) -> list[StackSample]:
        self._normal, self._fast, self._postponed = [], [], []
        return samples

    def of_chosen_event(self, stats: PipelineStats) -> PipelineStats:
        """Return ``stats``, with the frequency updated if `decide` chose the fast event."""
        return replace(stats, frequency=FAST_FREQUENCY) if self._uses_fast_event else stats
