"""The client of the store: finds the leader, retries with back-off, and writes exactly once.

A clerk is one session: its writes carry a number, and a retry repeats it, so that a write whose
answer was lost is not carried out twice. One clerk has one write under way at a time; for more,
use several clerks on one ``Cluster`` (its connections and its idea of the leader are shared).
"""

from __future__ import annotations

import asyncio
import random
import threading
import time
from collections.abc import AsyncIterator, Coroutine, Iterable, Mapping
from typing import Any, TypeVar

from google.protobuf.message import DecodeError

from kvtop.util.async_tasks import cancel
from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.rpc.channel import CallFailed, Channel, DeadlineExceeded, NotConnected, RpcError
from kvtop.workload.rpc.peers import NodeAddress, read_addresses

ATTEMPT_SECONDS = 1.0
"""For so long a clerk waits for one node's answer before it asks another. It doubles after each
timeout, because a long answer may be on its way over a slow link."""
_MIN_BYTES_PER_SECOND = 1 << 20
"""A slower link may not carry a large request in time."""
_MIN_PAUSE_SECONDS, _MAX_PAUSE_SECONDS = 0.01, 0.3
_OPEN_SESSION = kv.Batch(commands=(kv.Command(operation=kv.OPEN_SESSION),)).SerializeToString()

T = TypeVar("T")


class ClerkError(Exception):
    """An operation that brought no result."""


class DeadlinePassed(ClerkError):
    """No node answered in time. A write may have been carried out, or may yet be."""


class OutcomeUnknown(ClerkError):
    """What must not be asked twice lost its answer: it may have been carried out."""


class SessionExpired(ClerkError):
    """The cluster forgot this session while a write had no answer: it may have been carried out."""


class _NewSessionNeeded(Exception):
    """The session is unknown, and the write was not carried out: repeat it in a new session."""


class Refused(ClerkError):
    """The operation is not possible; the text says why."""


class Cluster:
    """The connections to all nodes, and the node that is believed to lead."""

    def __init__(self, addresses: Mapping[int, NodeAddress]) -> None:
        """Call it in the loop that will use it."""
        self.nodes = tuple(sorted(addresses))
        self.leader: int | None = None
        self._channels = {
            node: Channel(address.host, address.port) for node, address in addresses.items()
        }
        self._last_choice = random.randrange(len(self.nodes))

    def channel(self, node: int) -> Channel:
        channel = self._channels[node]
        channel.start()
        return channel

    def choose_node(self) -> int:
        """Return the leader if it is known, else the nodes in turn."""
        if self.leader is not None:
            return self.leader
        self._last_choice = (self._last_choice + 1) % len(self.nodes)
        return self.nodes[self._last_choice]

    def mark_not_leader(self, node: int, hint: int | None = None) -> None:
        """Take note that ``node`` does not lead; ``hint`` is the node that it names as leader."""
        if hint is not None and hint in self._channels and hint != node:
            self.leader = hint
        elif self.leader == node:
            self.leader = None

    async def learn_address(self, new_node: int, known_node: int) -> None:
        """Ask ``known_node`` for the address of a node that has joined the cluster since."""
        body = await self.channel(known_node).call("members", b"", ATTEMPT_SECONDS)
        address = read_addresses(kv.Members.FromString(body)).get(new_node)
        if address is not None and new_node not in self._channels:
            self._channels[new_node] = Channel(address.host, address.port)
            self.nodes = tuple(sorted(self._channels))

    async def close(self) -> None:
        for channel in self._channels.values():
            channel.close()


async def discover(targets: Iterable[NodeAddress], deadline: float = 5.0) -> kv.Members:
    """Ask all for the nodes of their cluster; return the first answer. Raises DeadlinePassed."""
    tasks = [asyncio.create_task(_ask_members(target, deadline)) for target in targets]
    problems = []
    try:
        for answer in asyncio.as_completed(tasks):
            try:
                return await answer
            except DeadlinePassed as error:
                problems.append(str(error))
        raise DeadlinePassed("\n".join(problems))
    finally:
        await cancel(*tasks)


async def _ask_members(target: NodeAddress, deadline: float) -> kv.Members:
    channel = Channel(target.host, target.port)
    try:
        if not await channel.wait_connected(deadline):
            raise DeadlinePassed(f"{target} {channel.problem}")
        return kv.Members.FromString(await channel.call("members", b"", deadline))
    except (RpcError, DecodeError) as error:
        raise DeadlinePassed(f"{target} does not say who its cluster is: {error}") from None
    finally:
        channel.close()


class Clerk:
    """One client. ``deadline`` is the most seconds that an operation may take, retries included."""

    def __init__(self, cluster: Cluster, *, deadline: float = 10.0) -> None:
        self._cluster = cluster
        self._deadline = deadline
        self.client_id = 0
        """Number of this clerk's session, 0 for none."""
        self._sequence = 0
        """Number of the last write in the session."""
        self.request_number = 0
        """Number of the last request on its connection."""
        self.retried_at = 0.0
        """When a request was last sent again (CLOCK_MONOTONIC)."""
        self.retry_reason = ""
        """Why it was sent again."""
        self._last_channel: Channel | None = None
        self._writing = asyncio.Lock()
        self._loop = asyncio.get_running_loop()

    @property
    def port(self) -> int:
        """The local port of the connection that carried the last request."""
        return 0 if self._last_channel is None else self._last_channel.local_port

    async def get(self, key: bytes) -> bytes | None:
        result = await self._ask("get", kv.Get(key=key).SerializeToString(), repeatable=True)
        return result.value if result.present else None

    async def scan(
        self, start: bytes = b"", end: bytes | None = None, limit: int = 0
    ) -> list[tuple[bytes, bytes]]:
        """Return pairs with ``start`` <= key < ``end`` in order; ``limit`` 0 means all of them.

        Up to 10,000 pairs come from one moment; a longer range is several reads.
        """
        pairs: list[tuple[bytes, bytes]] = []
        while True:
            left = limit - len(pairs) if limit else 0
            request = kv.Scan(start=start, end=end, limit=left)
            result = await self._ask("scan", request.SerializeToString(), repeatable=True)
            pairs += [(pair.key, pair.value) for pair in result.pairs]
            if not result.more or (limit and len(pairs) >= limit):
                return pairs
            start = result.value

    async def put(self, key: bytes, value: bytes) -> None:
        await self._write(kv.PUT, key=key, value=value)

    async def append(self, key: bytes, value: bytes) -> int:
        """Add to the end of a value (absent: empty), and return its new length."""
        return (await self._write(kv.APPEND, key=key, value=value)).number

    async def delete(self, key: bytes) -> bool:
        return (await self._write(kv.DELETE, key=key)).number > 0

    async def increment(self, key: bytes, delta: int = 1) -> int:
        """Add to a decimal integer (absent: 0), and return its new value."""
        return (await self._write(kv.INCREMENT, key=key, delta=delta)).number

    async def compare_and_set(self, key: bytes, expected: bytes | None, value: bytes) -> bool:
        """Set ``value`` if the present one is ``expected`` (None: no such key); True if it was."""
        condition = kv.IF_ABSENT if expected is None else kv.ALWAYS
        fields = {"key": key, "value": value, "expected": expected, "condition": condition}
        result = await self._write(kv.SET, **fields)
        return result.status != kv.MISMATCH

    async def change(self, kind: kv.Change.Kind, node: int = 0) -> None:
        """Ask the leader for a change of members or of the leadership. Raises Refused."""
        request = kv.Change(kind=kind, node=node)
        await self._ask("change", request.SerializeToString(), repeatable=False)

    async def stream_backup(self) -> AsyncIterator[bytes]:
        """Yield the data of one moment in pieces, with all writes acknowledged before."""
        result = await self._ask("backup", b"", repeatable=True)
        yield result.value
        while result.more:
            # The key of the node's copy, which hands out each piece once.
            result = await self._ask("backup", result.pairs[0].key, repeatable=False)
            yield result.value

    async def _write(self, operation: kv.Operation, **fields: Any) -> kv.Result:
        batch = kv.Batch()
        command = batch.commands.add(operation=operation, **fields)
        async with self._writing:
            while True:
                if not self.client_id:
                    opened = await self._ask("write", _OPEN_SESSION, repeatable=True)
                    self.client_id, self._sequence = opened.client, 0
                self._sequence += 1
                command.client, command.sequence = self.client_id, self._sequence
                try:
                    return await self._ask("write", batch.SerializeToString(), repeatable=True)
                except _NewSessionNeeded:
                    continue

    async def _ask(self, method: str, body: bytes, repeatable: bool) -> kv.Result:
        """Ask one node after the other until there is a result, with longer and longer pauses.

        ``repeatable``: asking twice does no harm. If not, a lost answer is an error.
        """
        cluster = self._cluster
        end = self._loop.time() + self._deadline
        pause = _MIN_PAUSE_SECONDS
        timeout = ATTEMPT_SECONDS + len(body) / _MIN_BYTES_PER_SECOND
        problem = ""
        may_be_carried_out = False
        while (left := end - self._loop.time()) > 0:
            node = cluster.choose_node()
            try:
                result = await self._ask_node(node, method, body, timeout, left, problem)
            except NotConnected as error:  # nothing was sent
                problem = str(error)
                cluster.mark_not_leader(node)
            except CallFailed as error:  # no node would do it
                raise Refused(str(error)) from None
            except (RpcError, DecodeError) as error:  # there is no answer, but it may be done
                cluster.mark_not_leader(node)
                if not repeatable:
                    raise OutcomeUnknown(str(error)) from None
                may_be_carried_out = True
                problem = str(error)
                if isinstance(error, DeadlineExceeded):
                    timeout *= 2
            else:
                if result.status <= kv.MISMATCH:  # OK, NO_KEY or MISMATCH: the node leads
                    cluster.leader = node
                    return result
                if result.status == kv.SESSION_EXPIRED:
                    self.client_id = 0
                    if may_be_carried_out:
                        raise SessionExpired("the session is unknown to the cluster")
                    raise _NewSessionNeeded
                may_be_carried_out |= result.status == kv.UNKNOWN_OUTCOME
                problem = self._why_ask_again(result, node, repeatable)
                if result.status == kv.NOT_LEADER and cluster.leader is not None:
                    pause = _MIN_PAUSE_SECONDS
                    continue  # it has named the leader
            await asyncio.sleep(min(pause * random.uniform(0.5, 1.0), left))
            pause = min(pause * 2, _MAX_PAUSE_SECONDS)
        problem = problem or "no node is connected"
        raise DeadlinePassed(f"no result within {self._deadline:g} s: {problem}")

    async def _ask_node(
        self, node: int, method: str, body: bytes, timeout: float, left: float, problem: str
    ) -> kv.Result:
        """Ask one node, again if the last attempt had a ``problem``. ``left``: seconds for all."""
        channel = self._cluster.channel(node)
        if not channel.connected and not await channel.wait_connected(min(left, 0.1)):
            raise NotConnected(f"node {node} {channel.problem}")
        if problem:
            self.retried_at, self.retry_reason = time.monotonic(), problem
        answer = channel.call(method, body, min(timeout, left))
        self._last_channel, self.request_number = channel, channel.last_number
        result = kv.Result.FromString(await answer)
        if result.HasField("leader") and result.leader not in self._cluster.nodes:
            await self._cluster.learn_address(result.leader, node)
        return result

    def _why_ask_again(self, result: kv.Result, node: int, repeatable: bool) -> str:
        """Return why ``node`` gave no result; raise an error if asking again is of no use."""
        status = result.status
        if status == kv.NOT_LEADER:
            self._cluster.mark_not_leader(
                node, result.leader if result.HasField("leader") else None
            )
            return f"node {node} does not lead"
        if status == kv.OVERLOADED:
            return f"node {node} is overloaded"
        if status == kv.INVALID:
            raise Refused(result.message)
        self._cluster.mark_not_leader(node)
        if status == kv.UNKNOWN_OUTCOME and not repeatable:
            raise OutcomeUnknown(result.message)
        if status in (kv.UNAVAILABLE, kv.UNKNOWN_OUTCOME):
            return f"node {node}: {result.message}"
        raise Refused(f"node {node} answered with unknown status {status}")


class SyncClerk:
    """A clerk for code without asyncio: it runs an event loop in a thread of its own."""

    def __init__(self, addresses: Mapping[int, NodeAddress], *, deadline: float = 10.0) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="clerk", daemon=True)
        self._thread.start()
        self._clerk, self._cluster = self._run(self._build(addresses, deadline))

    def __enter__(self) -> SyncClerk:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def get(self, key: bytes) -> bytes | None:
        return self._run(self._clerk.get(key))

    def scan(
        self, start: bytes = b"", end: bytes | None = None, limit: int = 0
    ) -> list[tuple[bytes, bytes]]:
        return self._run(self._clerk.scan(start, end, limit))

    def put(self, key: bytes, value: bytes) -> None:
        self._run(self._clerk.put(key, value))

    def append(self, key: bytes, value: bytes) -> int:
        return self._run(self._clerk.append(key, value))

    def delete(self, key: bytes) -> bool:
        return self._run(self._clerk.delete(key))

    def increment(self, key: bytes, delta: int = 1) -> int:
        return self._run(self._clerk.increment(key, delta))

    def compare_and_set(self, key: bytes, expected: bytes | None, value: bytes) -> bool:
        return self._run(self._clerk.compare_and_set(key, expected, value))

    def close(self) -> None:
        if self._thread.is_alive():
            self._run(self._cluster.close())
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()
            self._loop.close()

    @staticmethod
    async def _build(
        addresses: Mapping[int, NodeAddress], deadline: float
    ) -> tuple[Clerk, Cluster]:
        cluster = Cluster(addresses)
        return Clerk(cluster, deadline=deadline), cluster

    def _run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()
