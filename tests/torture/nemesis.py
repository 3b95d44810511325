"""Injects random faults into a `TortureCluster`, one at a time."""

from __future__ import annotations

import asyncio
import json
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import cycle, islice

from kvtop.workload.clerk.clerk import ATTEMPT_SECONDS, Clerk, ClerkError, Cluster
from kvtop.workload.resp.types import array, bulk
from kvtop.workload.rpc.channel import RpcError
from kvtop.workload.rpc.kv_pb2 import Change
from kvtop.workload.status import NodeReport
from kvtop.workload.supervisor.protocol import Tune
from kvtop.workload.tuning import (
    AT_ONCE,
    ELECTION_TIMEOUT_RANGE,
    HEARTBEAT_RANGE,
    OFF,
    ON,
    WITH_HEARTBEAT,
)
from tests.torture.cluster import TortureCluster

_LONGER_THAN_AN_ELECTION = (0.7, 2.0)
"""The range of seconds for faults that must outlast the election timeout of 0.25 to 0.5 s."""
_FAILURE_DETECTION_SECONDS = 5.0
"""The time that a node gets to notice a full disk."""
_MAX_FAULT_SECONDS = 45.0
"""The timeout for a single fault. Replacing a node, the longest fault, takes about 3 s on an idle
machine."""
_STATUS_TIMEOUT_SECONDS = 0.5
_ABUSIVE_CLIENTS = 100
_ABUSIVE_REQUESTS = (
    b"",
    b"*500000000\r\n",
    b"*1\r\n$9999999999\r\n",
    array([bulk(b"ECHO"), bulk(bytes(60_000))]) * 20,
)


def random_tuning(rng: random.Random) -> Tune:
    return Tune(
        group_commit=rng.choice((ON, OFF)),
        pipelining=rng.choice((ON, OFF)),
        replicate=rng.choice((AT_ONCE, WITH_HEARTBEAT)),
        heartbeat=rng.randint(*HEARTBEAT_RANGE),
        election_timeout=rng.randint(*ELECTION_TIMEOUT_RANGE),
    )


class Nemesis:
    """Injects faults. Each fault method lets its fault last, and returns whether it took effect."""

    def __init__(self, cluster: TortureCluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._connections = Cluster(cluster.addresses)
        self._clerk = Clerk(self._connections, deadline=3.0)
        self.injected: Counter[str] = Counter()
        self.faults: dict[str, Callable[[], Awaitable[bool]]] = {
            "kill": self.kill_node,
            "kill leader": self.kill_leader,
            "kill all": self.kill_all,
            "pause": self.pause_node,
            "pause leader": self.pause_leader,
            "pause all": self.pause_all,
            "partition": self.partition,
            "one-way partition": self.partition_one_way,
            "slow link": self.slow_link,
            "abusive clients": self.abusive_clients,
            "torn log": self.tear_log,
            "full disk": self.fill_disk,
            "lost disk": self.lose_disk,
            "old copy": self.put_back_copy,
            "flipped bit": self.flip_bit,
            "member change": self.change_member,
            "transfer": self.transfer_leadership,
            "tune": self.tune,
        }

    async def run(self, names: list[str]) -> None:
        """Inject the named faults until cancelled, and recover after each.

        Raises TimeoutError if a fault does not end, because the rest of the run would test nothing.
        """
        while True:
            await self._sleep(0.3, 1.5)
            name = self._rng.choice(names)
            try:
                async with asyncio.timeout(_MAX_FAULT_SECONDS):
                    if await self.faults[name]():
                        self.injected[name] += 1
            except TimeoutError as error:
                raise TimeoutError(f"the fault {name!r} did not end") from error
            self.recover()

    def recover(self) -> None:
        """Heal the network, resume paused nodes and restart dead ones."""
        self._cluster.heal()
        for node in list(self._cluster.paused):
            self._cluster.resume(node)
        for node in self._cluster.dead:
            self._cluster.start_node(node)

    async def close(self) -> None:
        await self._connections.close()

    # Processes

    async def kill_node(self) -> bool:
        self._cluster.kill(self._random_node())
        await self._sleep(0.2, 1.5)
        return True

    async def kill_leader(self) -> bool:
        self._cluster.kill(self._leader())
        await self._sleep(0.2, 1.5)
        return True

    async def kill_all(self) -> bool:
        for node in self._cluster.running:
            self._cluster.kill(node)
        await self._sleep(0.0, 0.3)
        return True

    async def pause_node(self) -> bool:
        self._cluster.pause(self._random_node())
        await self._sleep(*_LONGER_THAN_AN_ELECTION)
        return True

    async def pause_leader(self) -> bool:
        """Stop the leader until it is replaced. It wakes up believing that it still leads."""
        self._cluster.pause(self._leader())
        await self._sleep(*_LONGER_THAN_AN_ELECTION)
        return True

    async def pause_all(self) -> bool:
        """Freeze the whole cluster. The leader stays in office, and finds its requests overdue."""
        for node in self._cluster.running:
            self._cluster.pause(node)
        await asyncio.sleep(ATTEMPT_SECONDS)
        return True

    async def tune(self) -> bool:
        """Change all settings. They last through the next faults, until a node is restarted."""
        self._cluster.tune(random_tuning(self._rng))
        return True

    # Network

    async def partition(self) -> bool:
        minority, majority = self._random_split()
        self._cluster.cut(minority, majority)
        self._cluster.cut(majority, minority)
        await self._sleep(*_LONGER_THAN_AN_ELECTION)
        return True

    async def partition_one_way(self) -> bool:
        """Let a minority receive but not send, or the reverse."""
        senders, receivers = self._rng.sample(self._random_split(), 2)
        self._cluster.cut(senders, receivers)
        await self._sleep(*_LONGER_THAN_AN_ELECTION)
        return True

    async def slow_link(self) -> bool:
        """Replicate a large value while the links of one node are slow."""
        self._cluster.slow_down(self._random_node())
        with suppress(ClerkError):
            await self._clerk.put(b"large", bytes(2 << 20))
        await self._sleep(0.2, 1.0)
        return True

    async def abusive_clients(self) -> bool:
        """Connect many clients that stay silent, announce gigabytes, or never read replies."""
        address = self._cluster.resp_addresses[self._random_node()]
        writers = []
        try:
            for request in islice(cycle(_ABUSIVE_REQUESTS), _ABUSIVE_CLIENTS):
                _, writer = await asyncio.open_connection(address.host, address.port)
                writers.append(writer)
                writer.write(request)
            await self._sleep(0.5, 1.5)
        except OSError:
            return False
        finally:
            for writer in writers:
                writer.transport.abort()
        return True

    # Disks

    async def tear_log(self) -> bool:
        """Kill a node as if in the middle of a write."""
        node = self._random_node()
        self._cluster.kill(node)
        is_torn = self._cluster.tear_log(node, self._rng)
        await self._sleep(0.0, 0.5)
        return is_torn

    async def fill_disk(self) -> bool:
        """Make a node's writes fail. It has space again after its restart."""
        node = self._random_node()
        self._cluster.fill_disk(node)
        has_failed = await self._wait_for_failure(node)
        await self._sleep(0.0, 1.0)
        self._cluster.kill(node)
        return has_failed

    async def lose_disk(self) -> bool:
        """Restart a node without its data, and wait until it has caught up."""
        node = self._random_node()
        self._cluster.kill(node)
        self._cluster.erase_data(node)
        await self._start_and_catch_up(node)
        return True

    async def put_back_copy(self) -> bool:
        """Restart a node from an outdated copy of its data, and wait until it has caught up."""
        node = self._random_node()
        self._cluster.kill(node)
        self._cluster.copy_data(node)
        await self._start_and_catch_up(node)
        await self._sleep(0.2, 1.0)
        self._cluster.kill(node)
        self._cluster.put_back_copy(node)
        await self._start_and_catch_up(node)
        return True

    async def flip_bit(self) -> bool:
        """Corrupt a node's log. If the node refuses to start, it joins again without data."""
        node = self._random_node()
        self._cluster.kill(node)
        self._cluster.flip_bit(node, self._rng)
        self._cluster.start_node(node)
        while await self._fetch_status(node) is None:
            if node in self._cluster.dead:
                self._cluster.erase_data(node, join=True)
                await self._start_and_catch_up(node)
                return True
        return False

    # Administration

    async def change_member(self) -> bool:
        """Add a voter with a new ID, and remove it again."""
        node = self._cluster.start_guest()
        await self._change(Change.ADD_LEARNER, node)
        await self._change(Change.ADD_VOTER, node)
        await self._sleep(0.2, 1.0)
        await self._change(Change.REMOVE, node)
        self._cluster.dismiss_guest(node)
        return True

    async def transfer_leadership(self) -> bool:
        return await self._try_change(Change.TRANSFER, self._random_node())

    async def _change(self, kind: Change.Kind, node: int) -> None:
        while not await self._try_change(kind, node):  # noqa: ASYNC110
            await asyncio.sleep(0.1)

    async def _try_change(self, kind: Change.Kind, node: int) -> bool:
        try:
            await self._clerk.change(kind, node)
        except ClerkError as error:
            return "no effect" in str(error)  # An earlier attempt succeeded without a response.
        return True

    # Helpers

    async def _start_and_catch_up(self, node: int) -> None:
        self._cluster.start_node(node)
        while (status := await self._fetch_status(node)) is None or status.unproven:
            await self._sleep(0.1, 0.3)

    async def _wait_for_failure(self, node: int) -> bool:
        """Return whether the node reports a failure, or exits, within the allowed time."""
        deadline = time.monotonic() + _FAILURE_DETECTION_SECONDS
        while True:
            status = await self._fetch_status(node)
            if node in self._cluster.dead or (status is not None and status.failure):
                return True
            if time.monotonic() >= deadline:
                return False
            await self._sleep(0.1, 0.3)

    async def _fetch_status(self, node: int) -> NodeReport | None:
        channel = self._connections.channel(node)
        if not await channel.wait_connected(_STATUS_TIMEOUT_SECONDS):
            return None
        try:
            body = await channel.call("status", b"", _STATUS_TIMEOUT_SECONDS)
        except RpcError:
            return None
        return NodeReport.from_json(json.loads(body))

    async def _sleep(self, min_seconds: float, max_seconds: float) -> None:
        await asyncio.sleep(self._rng.uniform(min_seconds, max_seconds))

    def _random_node(self) -> int:
        return self._rng.choice(self._cluster.running)

    def _leader(self) -> int:
        """Return the last known leader, or a random node if that one is not running."""
        leader = self._connections.leader
        return leader if leader in self._cluster.running else self._random_node()

    def _random_split(self) -> tuple[set[int], set[int]]:
        nodes = range(self._cluster.size)
        minority = set(self._rng.sample(nodes, self._rng.randint(1, (len(nodes) - 1) // 2)))
        return minority, set(nodes) - minority
