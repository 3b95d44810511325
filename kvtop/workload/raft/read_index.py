"""Bookkeeping for linearizable reads that bypass the log (ReadIndex, dissertation 6.4)."""

from __future__ import annotations

from collections.abc import Collection

from kvtop.workload.raft.membership import has_quorum
from kvtop.workload.raft.types import ReadState


class ReadRounds:
    """Reads that wait for a quorum to confirm that this node is still the leader.

    A round records the commit index and sends one heartbeat for any number of reads. Only one
    round is in flight at a time. A read that arrives meanwhile must wait for the next one, because
    the replies to the current round may have been sent before the read began.

    Each read is identified by a number that the caller chooses, its context.
    """

    def __init__(self) -> None:
        self.waiting: list[int] = []
        self.in_flight: list[int] = []
        """The IDs of the reads in the current ReadIndex round. Empty if no round is in flight."""
        self.round = 0
        """The number of the latest round. Heartbeats carry it, and their replies echo it."""
        self.last_ack = 0
        """The node that most recently acknowledged a round."""
        self._acks: set[int] = set()
        self._read_index = 0

    def add(self, context: int) -> None:
        """Queue a read for the next round."""
        self.waiting.append(context)

    def start(self, commit: int, leader: int) -> None:
        """Start a round for all waiting reads, at the leader's current commit index."""
        self.in_flight, self.waiting = self.waiting, []
        self._read_index = commit
        self.round += 1
        self._acks = {leader}

    def acknowledge(self, node: int, round_number: int) -> None:
        """Record a heartbeat reply, unless it belongs to an earlier ReadIndex round."""
        if self.in_flight and round_number == self.round:
            self._acks.add(node)
            self.last_ack = node

    def forget(self, node: int) -> None:
        """Discard a node's acknowledgment of the current round."""
        self._acks.discard(node)

    def take_confirmed(
        self, voters: Collection[int], unproven: Collection[int]
    ) -> tuple[ReadState, ...]:
        """End the round and return its reads, if a quorum of ``voters`` has acknowledged it."""
        if not self.in_flight or not has_quorum(voters, self._acks, unproven):
            return ()
        confirmed = tuple([ReadState(context, self._read_index) for context in self.in_flight])
        self.in_flight = []
        return confirmed
