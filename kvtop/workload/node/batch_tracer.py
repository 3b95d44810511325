"""Measures how long the leader takes for the requests of one turn of its loop (``--trace``)."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from typing import Any

from kvtop.workload.rpc.provider import Call
from kvtop.workload.status import node_name
from kvtop.workload.tracing import SLOW_SECONDS, Tracer

Requests = Sequence[tuple[Any, ...]]
"""Proposals or pending reads; the last item of each is the function that answers it."""


class BatchTracer:
    """The turns that wait for a majority, with the time when the leader took their requests.

    Writes have a number, the index of their last log entry, and reads the number of their round.
    """

    def __init__(self, tracer: Tracer) -> None:
        self.tracer = tracer
        self._writes: deque[tuple[int, float, Requests]] = deque()
        self._reads: deque[tuple[int, float, Requests]] = deque()

    def take(self, write: bool, number: int, requests: Requests) -> None:
        (self._writes if write else self._reads).append((number, time.monotonic(), requests))

    def answered(self, write: bool, number: int, agreed: float, now: float, by: int) -> None:
        """Record the turns up to ``number``: node ``by`` completed their majority at ``agreed``."""
        tracer = self.tracer
        waiting = self._writes if write else self._reads
        while waiting and waiting[0][0] <= number:
            _, taken, requests = waiting.popleft()
            began = taken
            if taken - tracer.held_until < SLOW_SECONDS:
                # What arrived while the loop was held has waited since then.
                began = min(taken, tracer.held_since)
            if now - began > tracer.slowest.threshold:
                row = (taken, agreed, now, node_name(by), write, _numbers(requests))
                tracer.slowest.add(now - began, row)

    def forget(self) -> None:
        """Forget all turns, because this node does not lead any more."""
        self._writes.clear()
        self._reads.clear()


def _numbers(requests: Requests) -> tuple[tuple[int, int, int], ...]:
    """Return each client's port with the numbers of its first and last call."""
    numbers_by_port: dict[int, tuple[int, int]] = {}
    for request in requests:
        call = getattr(request[-1], "__self__", None)  # the last item of most is ``Call.reply``
        if isinstance(call, Call):
            first, _ = numbers_by_port.get(call.port, (call.number, 0))
            numbers_by_port[call.port] = first, call.number + len(call.bodies) - 1
    return tuple((port, *numbers) for port, numbers in numbers_by_port.items())
