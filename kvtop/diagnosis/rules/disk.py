"""Rules for threads that are blocked on storage or on their output."""

from __future__ import annotations

from typing import Self

from kvtop.diagnosis.bottleneck import Bottleneck
from kvtop.diagnosis.messages.base import Message
from kvtop.diagnosis.model import Kind
from kvtop.diagnosis.rules.base import BottleneckRule, FallbackRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import Above, AtLeast, Evaluation, ratio
from kvtop.diagnosis.units import Unit
from kvtop.model.events import KernelState
from kvtop.util.formatting import size_text


class DiskWait(FallbackRule, frozen=True):
    """A function waits for disk I/O."""

    id = "disk-wait"
    kind = Kind.DISK

    def message(self) -> Message:
        return Message()


class OutputBlocked(FallbackRule, frozen=True):
    """A write blocks, because the reader of a pipe, socket or terminal is slow."""

    id = "output-blocked"
    kind = Kind.OUTPUT

    def message(self) -> Message:
        return Message(recommendation="speed up the reader, or write less")


class FsyncWait(BottleneckRule, frozen=True):
    """The program waits for fsync or fdatasync, as it does for every commit."""

    id = "fsync"
    kind = Kind.DISK

    MIN_SYNC_SHARE = Above(
        0.5, Unit.SHARE, "Flushes then cause more of the disk waits than reads do."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Compare the time in flushes with that in other disk I/O."""
        syncs = bottleneck.program.seconds_in(KernelState.SYNC)
        others = bottleneck.program.seconds_in(KernelState.DISK)
        if not checks.passes(cls.MIN_SYNC_SHARE, ratio(syncs, syncs + others)):
            return None
        return cls()

    def message(self) -> Message:
        return Message(
            "Disk flushes (fsync) limit throughput",
            recommendation="commit or flush less often: write a batch, then flush once",
        )


class DiskReads(BottleneckRule, frozen=True):
    """The program reads data that is not in the page cache."""

    id = "disk-reads"
    kind = Kind.DISK

    bytes_per_second: float

    MIN_BYTES_PER_SECOND = AtLeast(
        1e5, Unit.BYTES_PER_SECOND, "Even 25 random reads per second keep a slow disk busy."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Measure the data that is read from block devices."""
        rate = bottleneck.program.disk_read_bytes_per_second
        if not checks.passes(cls.MIN_BYTES_PER_SECOND, rate):
            return None
        return cls(rate)

    def message(self) -> Message:
        return Message(
            f"Uncached disk reads: {size_text(self.bytes_per_second)}/s",
            recommendation=(
                "keep hot data in memory, or check the disk's I/O limits (cgroup, cloud)"
            ),
        )
