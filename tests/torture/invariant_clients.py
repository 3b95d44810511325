"""Redis clients that check guarantees which span several keys or depend on time.

The linearizability checker sees one key at a time and has no clock, so it cannot check these:

- Transactions are atomic: transfers keep the sum of all accounts at 0, in reads and in backups.
- A lock has one holder at a time.
- A key with a TTL exists until the TTL has passed, and is gone afterwards.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field

from kvtop.workload.clerk.clerk import Clerk, ClerkError, Cluster
from kvtop.workload.node.state_machine import StateMachine
from tests.torture.cluster import TortureCluster
from tests.torture.redis_connection import RedisConnection, Reply

_ACCOUNTS = [f"account{number}" for number in range(8)]
_LOCK_TTL_MS = 3000
_SHORT_TTL_MS = 800
_ROUNDING_MS = 10
"""Nodes keep time in whole milliseconds, so a key can expire slightly early."""
_UNLOCK_SCRIPT = (
    "if redis.call('get',KEYS[1]) == ARGV[1] then return redis.call('del',KEYS[1]) "
    "else return 0 end"
)


@dataclass(slots=True)
class InvariantLog:
    """The state that all `InvariantClient` instances of a run share."""

    violations: list[str] = field(default_factory=list)
    completed: Counter[str] = field(default_factory=Counter)
    locked_until: float = 0.0
    """The time until which some client certainly holds the lock."""
    expiring_keys: list[str] = field(default_factory=list)


class InvariantClient:
    """Runs a random mix of the workloads. Each raises ValueError if its guarantee is violated."""

    def __init__(self, cluster: TortureCluster, log: InvariantLog, seed: int) -> None:
        self._redis = RedisConnection(cluster.resp_addresses)
        self._connections = Cluster(cluster.addresses)
        self._clerk = Clerk(self._connections, deadline=3.0)
        self._log = log
        self._rng = random.Random(seed)

    async def run(self) -> None:
        """Run workloads until cancelled."""
        weights = {
            self.transfer: 30,
            self.audit: 30,
            self.lock: 30,
            self.expire: 10,
            self.backup: 1,
        }
        while True:
            (workload,) = self._rng.choices(list(weights), list(weights.values()))
            try:
                await workload()
                self._log.completed[workload.__name__] += 1
            except ClerkError:
                await asyncio.sleep(0.05)
            except ValueError as violation:
                self._log.violations.append(f"{workload.__name__}: {violation}")
            await asyncio.sleep(self._rng.uniform(0.0, 0.01))

    async def close(self) -> None:
        self._redis.close()
        await self._connections.close()

    async def transfer(self) -> None:
        source, target = self._rng.sample(_ACCOUNTS, 2)
        amount = str(self._rng.randint(1, 100))
        await self._redis.execute(
            ["MULTI"], ["DECRBY", source, amount], ["INCRBY", target, amount], ["EXEC"]
        )

    async def audit(self) -> None:
        balances = await self._redis.execute(["MGET", *_ACCOUNTS])
        assert isinstance(balances, list)
        _check_balances(balances)

    async def backup(self) -> None:
        snapshot = b"".join([chunk async for chunk in self._clerk.stream_backup()])
        machine = StateMachine.from_snapshot(snapshot)
        _check_balances(machine.get(account.encode()) for account in _ACCOUNTS)

    async def lock(self) -> None:
        token = str(self._rng.getrandbits(62))
        held_until = _earliest_expiry(_LOCK_TTL_MS)
        if await self._redis.execute(["SET", "lock", token, "NX", "PX", str(_LOCK_TTL_MS)]) is None:
            return
        if time.monotonic() < min(held_until, self._log.locked_until):
            raise ValueError("two clients hold the lock")
        self._log.locked_until = held_until
        await asyncio.sleep(self._rng.uniform(0.0, 0.005))
        if time.monotonic() < held_until:
            self._log.locked_until = 0.0
            await self._redis.execute(["EVAL", _UNLOCK_SCRIPT, "1", "lock", token])

    async def expire(self) -> None:
        key = f"expiring{self._rng.getrandbits(62)}"
        self._log.expiring_keys.append(key)
        exists_until = _earliest_expiry(_SHORT_TTL_MS)
        await self._redis.execute(["SET", key, "x", "PX", str(_SHORT_TTL_MS)])
        value = await self._redis.execute(["GET", key])
        if value is None and time.monotonic() < exists_until:
            raise ValueError(f"{key} expired too early")

    async def check_all_expired(self) -> None:
        """Check that no key outlives its TTL. Call it after faults and clients have stopped."""
        await asyncio.sleep(2 * _SHORT_TTL_MS / 1000)
        self._redis.close()  # The node may have been killed since the last command.
        keys = self._log.expiring_keys
        remaining = await self._redis.execute(["EXISTS", "no such key", *keys])
        if remaining != 0:
            self._log.violations.append(f"{remaining!r} of {len(keys)} keys did not expire")


def _earliest_expiry(ttl_ms: int) -> float:
    """Return the earliest time at which a key may expire if it is written from now on."""
    return time.monotonic() + (ttl_ms - _ROUNDING_MS) / 1000


def _check_balances(balances: Iterable[Reply]) -> None:
    total = sum(int(balance) for balance in balances if isinstance(balance, bytes))
    if total != 0:
        raise ValueError(f"the accounts add up to {total}: a transaction was applied partially")
