"""Clients that run random operations and record them for the linearizability checker."""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import Counter
from collections.abc import Mapping
from typing import ClassVar, Protocol

from kvtop.workload.clerk.clerk import Clerk, ClerkError, Cluster
from kvtop.workload.rpc.addresses import NodeAddress
from tests.torture.cluster import TortureCluster
from tests.torture.linearizability import Operation, OpKind, Result, State
from tests.torture.redis_connection import RedisConnection

_KEY_LIFETIME_SECONDS = 2.0
"""Clients move on to fresh keys this often, which keeps the history of each key short."""
_DEADLINE_SECONDS = 3.0
_MAX_THINK_SECONDS = 0.01
_SHORT_DEADLINES_SECONDS = (0.001, 0.002, 0.005, 0.02, 0.1)
"""The impatient reader's deadlines. They range from less than a read takes on an idle machine to
more than it takes on a busy one."""


class Reachable(Protocol):
    """A cluster, real or simulated."""

    @property
    def addresses(self) -> Mapping[int, NodeAddress]: ...


class RecordingClient:
    """A client of the store's own protocol that appends every operation to a shared history."""

    weights: ClassVar = {
        OpKind.GET: 40,
        OpKind.PUT: 20,
        OpKind.APPEND: 20,
        OpKind.CAS: 15,
        OpKind.DELETE: 5,
    }

    def __init__(
        self, client_id: int, cluster: Reachable, history: list[Operation], seed: int
    ) -> None:
        self.errors: Counter[str] = Counter()
        self._id = client_id
        self._connections = Cluster(cluster.addresses)
        self._clerk = Clerk(self._connections, deadline=_DEADLINE_SECONDS)
        self._history = history
        self._rng = random.Random(seed)
        self._operation_count = 0
        self._last_seen: dict[str, State] = {}
        """The expected value for the next compare-and-set of each key."""

    async def run(self, started_at: float, key_count: int) -> None:
        """Run operations until cancelled. Fewer keys mean more contention and a slower check."""
        kinds, weights = list(self.weights), list(self.weights.values())
        while True:
            epoch = int((time.monotonic() - started_at) / _KEY_LIFETIME_SECONDS)
            key = f"{epoch}-{self._rng.randrange(key_count)}"
            (kind,) = self._rng.choices(kinds, weights)
            await self._run_and_record(key, kind)
            await asyncio.sleep(self._rng.uniform(0.0, _MAX_THINK_SECONDS))

    async def read_all(self, keys: list[str]) -> None:
        for key in keys:
            await self._run_and_record(key, OpKind.GET)

    async def close(self) -> None:
        await self._connections.close()

    async def _run_and_record(self, key: str, kind: OpKind) -> None:
        self._operation_count += 1
        has_value = kind not in (OpKind.GET, OpKind.DELETE)
        value = f"<{self._id}.{self._operation_count}>" if has_value else ""  # unique in the run
        expected = self._last_seen.get(key) if kind is OpKind.CAS else None
        called = time.monotonic()
        returned = math.inf
        result: Result = None
        try:
            result = await self._execute(key, kind, value, expected)
            returned = time.monotonic()
        except ClerkError as error:
            self.errors[type(error).__name__] += 1
        finally:
            # A failed or cancelled write may still take effect. A failed read says nothing.
            operation = Operation(self._id, key, kind, called, returned, value, expected, result)
            if kind is not OpKind.GET or not operation.is_pending:
                self._history.append(operation)

    async def _execute(self, key: str, kind: OpKind, value: str, expected: State) -> Result:
        clerk, raw_key, raw_value = self._clerk, key.encode(), value.encode()
        match kind:
            case OpKind.GET:
                stored = await clerk.get(raw_key)
                self._last_seen[key] = None if stored is None else stored.decode()
                return self._last_seen[key]
            case OpKind.CAS:
                raw_expected = None if expected is None else expected.encode()
                swapped = await clerk.compare_and_set(raw_key, raw_expected, raw_value)
                if swapped:
                    self._last_seen[key] = value
                return swapped
            case OpKind.PUT:
                await clerk.put(raw_key, raw_value)
            case OpKind.APPEND:
                await clerk.append(raw_key, raw_value)
            case OpKind.DELETE:
                await clerk.delete(raw_key)
        return None


class ImpatientReader(RecordingClient):
    """A client whose read deadlines often expire while the leader is working on the read.

    With the usual deadline, only a fault makes a read overdue, and such a fault also deposes the
    leader, which then rejects the read. This client does not write, because each write without a
    response multiplies the checker's work.
    """

    weights: ClassVar = {OpKind.GET: 1}

    async def _execute(self, key: str, kind: OpKind, value: str, expected: State) -> Result:
        self._clerk = Clerk(self._connections, deadline=self._rng.choice(_SHORT_DEADLINES_SECONDS))
        return await super()._execute(key, kind, value, expected)


class RecordingRedisClient(RecordingClient):
    """A `RecordingClient` that uses the RESP port.

    It retries rejected commands, so the check fails if a node executes a command that it rejects.
    """

    weights = RecordingClient.weights | {OpKind.REPLACE: 15}

    def __init__(
        self, client_id: int, cluster: TortureCluster, history: list[Operation], seed: int
    ) -> None:
        super().__init__(client_id, cluster, history, seed)
        self._redis = RedisConnection(cluster.resp_addresses)

    async def close(self) -> None:
        self._redis.close()
        await super().close()

    async def _execute(self, key: str, kind: OpKind, value: str, expected: State) -> Result:
        execute = self._redis.execute
        match kind:
            case OpKind.GET:
                stored = await execute(["GET", key])
                return stored.decode() if isinstance(stored, bytes) else None
            case OpKind.CAS:
                # This client never fills `_last_seen`, so it always expects a missing key.
                return await execute(["SET", key, value, "NX"]) is not None
            case OpKind.REPLACE:
                return await execute(["SET", key, value, "XX"]) is not None
            case OpKind.PUT:
                await execute(["SET", key, value])
            case OpKind.APPEND:
                await execute(["APPEND", key, value])
            case OpKind.DELETE:
                await execute(["DEL", key])
        return None
