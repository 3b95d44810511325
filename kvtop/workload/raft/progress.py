"""The leader's view of one peer, and flow control toward it. See tracker/ in etcd-io/raft."""

from __future__ import annotations

from collections import deque
from enum import Enum

from msgspec import Struct

from kvtop.workload.raft.types import SnapshotMeta


class ProgressState(Enum):
    """How the leader sends to a peer."""

    PROBE = "probe"
    """The leader is searching for the last matching entry, with one message at a time."""
    REPLICATE = "replicate"
    """The logs match, and the leader sends entries without waiting (dissertation 10.2.2)."""
    SNAPSHOT = "snapshot"
    """The peer needs entries that were compacted away, and is receiving a snapshot instead."""


class SnapshotTransfer(Struct):
    """A snapshot of ``total`` bytes in transit. Only the chunk at ``offset`` is in flight."""

    meta: SnapshotMeta
    total: int
    offset: int = 0


class _Inflight(Struct, frozen=True):
    last_index: int
    size: int


class Progress:
    """The replication state of one peer. It is replaced in each term, or if the peer loses data."""

    def __init__(self, next_index: int, nonce: int = 0) -> None:
        self.nonce = nonce
        """The `RaftBase.nonce` in the peer's replies."""
        self.match = 0
        """The highest index up to which the peer's log is durable and equal to the leader's. It
        never decreases."""
        self.next = next_index
        """The next index to send. Invariant: ``match < next``. In REPLICATE, the entries between
        the two are in flight."""
        self.state = ProgressState.PROBE
        self.probe_sent = False
        """In PROBE, whether the one allowed message is in flight."""
        self.transfer: SnapshotTransfer | None = None
        """The snapshot transfer in progress. It is set if and only if the state is SNAPSHOT."""
        self.recent_active = False
        """Whether the peer has replied since the leader's last quorum check."""
        self._previously_active = False
        self.stalled = False
        """Whether the peer made no progress in the last heartbeat interval."""
        self._position_at_last_check: tuple[int, int | None] | None = None
        self._inflight: deque[_Inflight] = deque()
        """The unacknowledged messages, oldest first. Empty unless the state is REPLICATE."""
        self.inflight_bytes = 0

    @property
    def inflight(self) -> int:
        """The number of unacknowledged messages."""
        return len(self._inflight)

    @property
    def is_responsive(self) -> bool:
        """Whether the peer has replied in the current or the previous quorum check interval."""
        return self.recent_active or self._previously_active

    def start_quorum_interval(self) -> None:
        """Reset ``recent_active`` after a quorum check."""
        self._previously_active, self.recent_active = self.recent_active, False

    def check_for_stall(self) -> None:
        """Update ``stalled``. The leader calls this once per heartbeat interval."""
        position = (self.match, None if self.transfer is None else self.transfer.offset)
        self.stalled = position == self._position_at_last_check
        self._position_at_last_check = position

    def may_send(self, max_messages: int, max_bytes: int) -> bool:
        """Return whether flow control allows another AppendEntries."""
        if self.state is ProgressState.REPLICATE:
            return len(self._inflight) < max_messages and self.inflight_bytes < max_bytes
        return self.state is ProgressState.PROBE and not self.probe_sent

    def record_sent(self, last_index: int, size: int) -> None:
        """Record an AppendEntries with ``size`` bytes of entries that end at ``last_index``."""
        if self.state is ProgressState.REPLICATE:
            self.next = last_index + 1
            self._inflight.append(_Inflight(last_index, size))
            self.inflight_bytes += size
        else:
            self.probe_sent = True

    def record_ack(self, index: int) -> bool:
        """Record that the peer has stored the log up to ``index``. Return whether that is new."""
        while self._inflight and self._inflight[0].last_index <= index:
            self.inflight_bytes -= self._inflight.popleft().size
        self.next = max(self.next, index + 1)
        if index <= self.match:
            return False
        self.match = index
        self.stalled = False
        return True

    def is_stale_rejection(self, prev_index: int) -> bool:
        """Return whether a rejection of ``prev_index`` is the reply to an outdated message."""
        if prev_index <= self.match or self.state is ProgressState.SNAPSHOT:
            return True
        return self.state is ProgressState.PROBE and prev_index != self.next - 1

    def become_probe(self, next_index: int) -> None:
        """Enter the PROBE state, and search from ``next_index`` for where the logs match."""
        self._enter_state(ProgressState.PROBE)
        self.next = max(next_index, self.match + 1)

    def become_replicate(self) -> None:
        """Start pipelining the entries after ``match``."""
        self._enter_state(ProgressState.REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, transfer: SnapshotTransfer) -> None:
        """Stop sending entries until the peer has received a snapshot."""
        self._enter_state(ProgressState.SNAPSHOT)
        self.transfer = transfer

    def _enter_state(self, state: ProgressState) -> None:
        self.state = state
        self.probe_sent = False
        self.transfer = None
        self._inflight.clear()
        self.inflight_bytes = 0
