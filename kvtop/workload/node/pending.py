"""Writes and reads that the leader has taken and not answered yet. `KvServer` owns both."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from kvtop.workload.node.limits import MAX_READ_BYTES
from kvtop.workload.raft.types import ReadState
from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.rpc.flow import FlowControlled

Respond = Callable[[bytes], None]
"""Takes a serialised ``Result``."""
Read = Callable[[int], bytes]
"""Reads at most the given number of bytes from the state machine. Raises ResponseBufferFull."""
MAX_BYTES_ANSWERED_AT_ONCE = 1 << 20


class ResponseBufferFull(Exception):
    """The answer has to wait until clients have read others."""


def not_leader(leader: int | None) -> bytes:
    return kv.Result(status=kv.NOT_LEADER, leader=leader).SerializeToString()


class PendingRead(NamedTuple):
    read: Read
    client: FlowControlled
    respond: Respond
    """Takes what ``read`` returns."""
    fail: Respond


class Proposal(NamedTuple):
    """What came in one request: a batch of commands, or a change of members."""

    data: bytes
    commands: Sequence[kv.Command]
    shares_entry: bool
    respond: Callable[..., None]
    """Takes a serialised ``Result`` for each command."""

    def answer(self, result: bytes) -> None:
        self.respond(*[result] * len(self.commands))


class PendingWrites:
    """Proposals by the index and term of the entry that they share; each is answered once."""

    def __init__(self) -> None:
        self._waiting: dict[int, tuple[int, Sequence[Proposal]]] = {}
        self.count = 0
        """Commands that wait."""
        self.size = 0
        """Bytes of these commands."""

    def add(self, index: int, term: int, proposals: Sequence[Proposal]) -> None:
        self._waiting[index] = term, proposals
        self._count(proposals, 1)

    def take(self, index: int, term: int) -> Sequence[Proposal]:
        """Return the proposals of the committed entry at ``index``; none if it was not ours."""
        if index not in self._waiting:
            return ()
        proposed_in, proposals = self._waiting[index]
        if proposed_in == term:
            del self._waiting[index]
            self._count(proposals, -1)
            return proposals
        self._fail(index, "another leader's entry took its place")
        return ()

    def fail_other_terms(self, term: int | None, why: str) -> None:
        """Fail all writes but those of ``term`` (None: all): their outcome is not known."""
        for index, (proposed_in, _) in list(self._waiting.items()):
            if proposed_in != term:
                self._fail(index, why)

    def _fail(self, index: int, why: str) -> None:
        _, proposals = self._waiting.pop(index)
        self._count(proposals, -1)
        result = kv.Result(status=kv.UNKNOWN_OUTCOME, message=why).SerializeToString()
        for proposal in proposals:
            proposal.answer(result)

    def _count(self, proposals: Sequence[Proposal], sign: int) -> None:
        for proposal in proposals:
            self.count += sign * len(proposal.commands)
            self.size += sign * len(proposal.data)


class PendingReads:
    """The reads of one turn of the loop share a round: a majority confirms that this node leads.

    They are due once this node has applied all that was committed when the round began.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        """``wake`` is called when a read that waited for its client is due again."""
        self._wake = wake
        self.gathered: list[PendingRead] = []
        self._rounds: dict[int, list[PendingRead]] = {}
        """By number: those that are not confirmed yet."""
        self.confirmed: deque[tuple[int, list[PendingRead]]] = deque()
        """With the index that has to be applied first."""
        self.due: deque[PendingRead] = deque()
        self._last_round = 0
        self.last_confirmed = 0
        """The newest round that a quorum has confirmed."""
        self.count = 0
        """Reads, without those that wait for their client."""

    def gather(self, read: PendingRead) -> None:
        self.gathered.append(read)
        self.count += 1

    def next_round(self) -> int:
        self._last_round += 1
        self._rounds[self._last_round] = self.gathered
        self.gathered = []
        return self._last_round

    def asked(self, context: int) -> list[PendingRead]:
        return self._rounds[context]

    def confirm(self, state: ReadState) -> None:
        reads = self._rounds.pop(state.context, None)
        if reads is not None:
            self.confirmed.append((state.index, reads))
            self.last_confirmed = state.context

    def serve(self, applied: int, until: float) -> None:
        """Answer reads, one at least, until CLOCK_MONOTONIC is ``until``; the rest stays due."""
        while self.confirmed and self.confirmed[0][0] <= applied:
            self.due += self.confirmed.popleft()[1]
        size = 0
        while self.due:
            size += self._answer(self.due.popleft())
            if size > MAX_BYTES_ANSWERED_AT_ONCE or time.monotonic() > until:
                break

    def _answer(self, pending: PendingRead) -> int:
        read, client, respond, fail = pending
        self.count -= 1
        if client.congested:
            client.call_when_writable(partial(self._resume, pending))
            return 0
        if client.transport is None:
            return 0
        try:
            answer = read(client.max_response_size(MAX_READ_BYTES))
        except ResponseBufferFull:
            client.call_when_writable(partial(self._resume, pending))
            return 0
        except Exception as error:
            # One read that fails must not end the node.
            text = f"internal error: {type(error).__name__}: {error}"
            answer, respond = kv.Result(status=kv.INVALID, message=text).SerializeToString(), fail
            problem = {"message": "a read failed", "exception": error}
            asyncio.get_running_loop().call_exception_handler(problem)
        respond(answer)
        return len(answer)

    def _resume(self, read: PendingRead) -> None:
        self.due.append(read)
        self.count += 1
        self._wake()

    def fail_unconfirmed(self, result: bytes) -> None:
        """Answer what no quorum has confirmed with ``result``; a confirmed read stays good."""
        lost = [read for reads in self._rounds.values() for read in reads] + self.gathered
        self._rounds.clear()
        self.gathered = []
        self.count -= len(lost)
        for read in lost:
            read.fail(result)
