"""The client of the store. It finds the leader, retries with back-off, and writes exactly once.

Each `Clerk` has a session (Ongaro's dissertation, section 6.3). Its writes carry a sequence number
that a retry repeats, so a write whose response was lost is not applied twice. A clerk has one write
in flight at a time. For more, use several clerks on one `Cluster`, whose connections they share.
"""

from __future__ import annotations

import asyncio
import json
import math
import random
import threading
import time
from collections.abc import AsyncIterator, Coroutine, Iterable, Mapping
from typing import Any

from google.protobuf.message import DecodeError
from msgspec import Struct

from kvtop.util.async_tasks import cancel
from kvtop.workload.node.limits import MAX_COMMAND_BYTES, SIZE_LIMITS
from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.rpc.addresses import NodeAddress, read_addresses
from kvtop.workload.rpc.channel import CallFailed, Channel, DeadlineExceeded, NotConnected, RpcError
from kvtop.workload.rpc.results import EXECUTED_STATUSES, parse_result
from kvtop.workload.status import NodeReport

ATTEMPT_SECONDS = 1.0
"""The initial timeout of one attempt at a request. It doubles after each timeout, since the
response may be large."""
_MIN_BYTES_PER_SECOND = 1 << 20
"""The slowest link speed that timeouts allow for. Each attempt's timeout is extended by the
request's size divided by this rate.
"""
_CONNECT_SECONDS = 0.1
_MIN_BACKOFF_SECONDS = 0.01
_MAX_BACKOFF_SECONDS = 0.3
_OPEN_SESSION = kv.Batch(commands=(kv.Command(operation=kv.OPEN_SESSION),)).SerializeToString()


class ClerkError(Exception):
    """An operation failed."""


class DeadlinePassed(ClerkError):
    """No node responded in time. A write may have been applied, or may still be."""


class OutcomeUnknown(ClerkError):
    """A request that cannot be retried got no response, so it may or may not have been applied."""


class SessionExpired(ClerkError):
    """The client's session expired during a write, which may or may not have been applied."""


class Refused(ClerkError):
    """The cluster rejected the operation, and a retry would not help."""


class _NewSessionNeeded(Exception):
    """The session has expired, and the write was certainly not applied."""


class Backoff:
    """Exponential back-off with jitter."""

    def __init__(self) -> None:
        self.seconds = _MIN_BACKOFF_SECONDS
        """The upper bound of the next backoff delay, in seconds."""

    async def sleep(self, limit: float = math.inf) -> None:
        """Sleep for the backoff delay, capped at ``limit`` seconds, and double the next delay."""
        await asyncio.sleep(min(self.seconds * random.uniform(0.5, 1.0), limit))
        self.seconds = min(2 * self.seconds, _MAX_BACKOFF_SECONDS)


class _Request(Struct):
    method: str
    body: bytes
    is_retryable: bool
    """Whether the request may be resent after an attempt with an unknown outcome, because applying
    it twice is harmless.
    """
    timeout: float
    last_error: str = ""
    may_be_applied: bool = False
    was_redirected: bool = False


class Cluster:
    """The connections to all nodes, and the last known leader."""

    def __init__(self, addresses: Mapping[int, NodeAddress]) -> None:
        """Create the connection pool. Connections are opened on demand.

        This must be called in the event loop that will use the pool.
        """
        self.nodes = tuple(sorted(addresses))
        self.leader: int | None = None
        self._channels = {
            node: Channel(address.host, address.port) for node, address in addresses.items()
        }
        self._last_choice = random.randrange(len(self.nodes))

    def channel(self, node: int) -> Channel:
        """Return the channel to a node, and start connecting it if necessary."""
        channel = self._channels[node]
        channel.start()
        return channel

    def choose_node(self) -> int:
        """Return the leader if it is known, and otherwise the next node in round-robin order."""
        if self.leader is not None:
            return self.leader
        self._last_choice = (self._last_choice + 1) % len(self.nodes)
        return self.nodes[self._last_choice]

    def mark_not_leader(self, node: int, hint: int | None = None) -> None:
        """Record that ``node`` is not the leader. ``hint`` is the leader that it has named."""
        if hint is not None and hint in self._channels and hint != node:
            self.leader = hint
        elif self.leader == node:
            self.leader = None

    async def learn_address(self, new_node: int, known_node: int) -> None:
        """Ask ``known_node`` for the address of a node that has joined the cluster."""
        body = await self.channel(known_node).call("members", b"", ATTEMPT_SECONDS)
        address = read_addresses(_parse_members(body)).get(new_node)
        if address is not None and new_node not in self._channels:
            self._channels[new_node] = Channel(address.host, address.port)
            self.nodes = tuple(sorted(self._channels))

    async def close(self) -> None:
        """Close all connections."""
        for channel in self._channels.values():
            channel.close()


async def discover(targets: Iterable[NodeAddress], deadline: float = 5.0) -> kv.Members:
    """Ask all targets for their cluster's members, and return the first response.

    Raises DeadlinePassed, with one line per target, if none responds.
    """
    tasks = [asyncio.create_task(_fetch_members(target, deadline)) for target in targets]
    errors = []
    try:
        for response in asyncio.as_completed(tasks):
            try:
                return await response
            except DeadlinePassed as error:
                errors.append(str(error))
        raise DeadlinePassed("\n".join(errors))
    finally:
        await cancel(*tasks)


async def _fetch_members(target: NodeAddress, deadline: float) -> kv.Members:
    channel = Channel(target.host, target.port)
    try:
        if not await channel.wait_connected(deadline):
            raise DeadlinePassed(f"{target} {channel.problem}")
        return _parse_members(await channel.call("members", b"", deadline))
    except (RpcError, DecodeError) as error:
        raise DeadlinePassed(f"{target} did not list its cluster's members: {error}") from None
    finally:
        channel.close()


async def fetch_report(address: NodeAddress) -> NodeReport:
    """Ask one node for its status. Raises ClerkError."""
    channel = Channel(address.host, address.port)
    try:
        if not await channel.wait_connected(ATTEMPT_SECONDS):
            raise ClerkError(f"{address} {channel.problem}")
        response = await channel.call("status", b"", ATTEMPT_SECONDS)
        return NodeReport.from_json(json.loads(response))
    except (RpcError, ValueError) as error:
        raise ClerkError(f"{address}: {error}") from None
    finally:
        channel.close()


def _parse_members(body: bytes) -> kv.Members:
    """Parse a node's response. Raises DecodeError if it is malformed, empty or truncated."""
    members = kv.Members.FromString(body)
    if not members.HasField("cluster"):
        raise DecodeError("the response has no cluster ID")
    return members


class Clerk:
    """An asyncio client. All operations are linearizable, and raise `ClerkError` on failure."""

    def __init__(self, cluster: Cluster, *, deadline: float = 10.0) -> None:
        """Create a client. ``deadline`` is each request's timeout in seconds, retries included."""
        self._cluster = cluster
        self._deadline = deadline
        self._loop = asyncio.get_running_loop()
        self.client_id = 0
        """The ID of this clerk's session, or 0 before the first write."""
        self._sequence = 0
        self._write_lock = asyncio.Lock()

        # For tracing
        self.request_number = 0
        """The RPC call number of the last request within its connection. Tracing uses it to find
        the request on the server.
        """
        self.retried_at = 0.0
        """When the last retry was sent (CLOCK_MONOTONIC)."""
        self.retry_reason = ""
        self._last_channel: Channel | None = None

    @property
    def port(self) -> int:
        """The local port of the connection that carried the last request."""
        return 0 if self._last_channel is None else self._last_channel.local_port

    async def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None if it does not exist."""
        result = await self._call("get", kv.Get(key=key).SerializeToString(), retryable=True)
        return None if result.status == kv.NO_KEY else result.value

    async def scan(
        self, start: bytes = b"", end: bytes | None = None, limit: int = 0
    ) -> list[tuple[bytes, bytes]]:
        """Return the pairs with ``start`` <= key < ``end`` in order. A ``limit`` of 0 means all.

        A range of more than 10,000 pairs takes several reads, so it is not one consistent view.
        """
        return [pair async for page in self.scan_pages(start, end, limit) for pair in page]

    async def scan_pages(
        self, start: bytes = b"", end: bytes | None = None, limit: int = 0
    ) -> AsyncIterator[list[tuple[bytes, bytes]]]:
        """Yield the pairs of `scan` one read at a time, so that any range fits in memory."""
        count = 0
        while True:
            request = kv.Scan(start=start, end=end, limit=limit - count if limit else 0)
            result = await self._call("scan", request.SerializeToString(), retryable=True)
            yield [(pair.key, pair.value) for pair in result.pairs]
            count += len(result.pairs)
            if not result.more or (limit and count >= limit):
                return
            start = result.value

    async def put(self, key: bytes, value: bytes) -> None:
        """Set the value of a key."""
        await self._write(kv.PUT, key=key, value=value)

    async def append(self, key: bytes, value: bytes) -> int:
        """Append to a value, and return its new length. A missing key counts as empty."""
        return (await self._write(kv.APPEND, key=key, value=value)).number

    async def delete(self, key: bytes) -> bool:
        """Delete a key, and return whether it existed."""
        return (await self._write(kv.DELETE, key=key)).number > 0

    async def increment(self, key: bytes, delta: int = 1) -> int:
        """Add to a decimal integer, and return its new value. A missing key counts as 0."""
        return (await self._write(kv.INCREMENT, key=key, delta=delta)).number

    async def compare_and_set(self, key: bytes, expected: bytes | None, value: bytes) -> bool:
        """Set a key if its value is ``expected`` (None: missing). Return whether it was set."""
        condition = kv.IF_ABSENT if expected is None else kv.ALWAYS
        result = await self._write(
            kv.SET, key=key, value=value, expected=expected, condition=condition
        )
        return result.status == kv.OK

    async def change(self, kind: kv.Change.Kind, node: int = 0) -> None:
        """Request a membership change or a leadership transfer."""
        request = kv.Change(kind=kind, node=node)
        await self._call("change", request.SerializeToString(), retryable=False)

    async def stream_backup(self) -> AsyncIterator[bytes]:
        """Yield the chunks of a consistent backup that has every write acknowledged so far."""
        result = await self._call("backup", b"", retryable=True)
        yield result.value
        while result.more:
            token = result.pairs[0].key
            # A retry would skip a chunk, because the node sends each only once.
            result = await self._call("backup chunk", token, retryable=False)
            yield result.value

    async def _write(self, operation: kv.Operation, **fields: Any) -> kv.Result:
        batch = kv.Batch()
        command = batch.commands.add(operation=operation, **fields)
        async with self._write_lock:
            while True:
                if not self.client_id:
                    opened = await self._call("write", _OPEN_SESSION, retryable=True)
                    self.client_id, self._sequence = opened.client, 0
                self._sequence += 1
                command.client, command.sequence = self.client_id, self._sequence
                try:
                    return await self._call("write", batch.SerializeToString(), retryable=True)
                except _NewSessionNeeded:
                    continue

    async def _call(self, method: str, body: bytes, retryable: bool) -> kv.Result:
        if len(body) > MAX_COMMAND_BYTES:
            # The node checks the limits, but closes the connection if a request exceeds a frame.
            raise Refused(SIZE_LIMITS)
        timeout = ATTEMPT_SECONDS + len(body) / _MIN_BYTES_PER_SECOND
        request = _Request(method, body, retryable, timeout)
        deadline = self._loop.time() + self._deadline
        backoff = Backoff()
        while (seconds_left := deadline - self._loop.time()) > 0:
            result = await self._attempt(request, seconds_left)
            if result is not None:
                return result
            if request.was_redirected:
                backoff = Backoff()
            else:
                await backoff.sleep(seconds_left)
        reason = request.last_error or "no node is connected"
        raise DeadlinePassed(f"no result within {self._deadline:g} s: {reason}")

    async def _attempt(self, request: _Request, seconds_left: float) -> kv.Result | None:
        """Send a request to the presumed leader. Return the result, or None to retry."""
        node = self._cluster.choose_node()
        request.was_redirected = False
        try:
            result = await self._send(node, request, seconds_left)
        except NotConnected as error:  # Nothing was sent.
            self._cluster.mark_not_leader(node)
            request.last_error = str(error)
            return None
        except CallFailed as error:  # The request itself is invalid.
            raise Refused(str(error)) from None
        except (RpcError, DecodeError) as error:  # It was sent, but the response is lost.
            self._cluster.mark_not_leader(node)
            if not request.is_retryable:
                raise OutcomeUnknown(str(error)) from None
            request.may_be_applied = True
            request.last_error = str(error)
            if isinstance(error, DeadlineExceeded):
                request.timeout *= 2
            return None
        if result.status in EXECUTED_STATUSES:
            self._cluster.leader = node
            return result
        self._handle_error_status(node, request, result)
        return None

    async def _send(self, node: int, request: _Request, seconds_left: float) -> kv.Result:
        channel = self._cluster.channel(node)
        connect_timeout = min(seconds_left, _CONNECT_SECONDS)
        if not channel.connected and not await channel.wait_connected(connect_timeout):
            raise NotConnected(f"node {node} {channel.problem}")
        if request.last_error:
            self.retried_at, self.retry_reason = time.monotonic(), request.last_error
        response = channel.call(request.method, request.body, min(request.timeout, seconds_left))
        self._last_channel, self.request_number = channel, channel.last_number
        result = parse_result(await response)
        if result.HasField("leader") and result.leader not in self._cluster.nodes:
            await self._cluster.learn_address(result.leader, node)
        return result

    def _handle_error_status(self, node: int, request: _Request, result: kv.Result) -> None:
        match result.status:
            case kv.NOT_LEADER:
                hint = result.leader if result.HasField("leader") else None
                self._cluster.mark_not_leader(node, hint)
                request.was_redirected = self._cluster.leader is not None
                problem = "knows no leader" if hint is None else "is not the leader"
                request.last_error = f"node {node} {problem}"
            case kv.OVERLOADED:
                request.last_error = f"node {node} is overloaded"
            case kv.OVERDUE:
                request.last_error = f"node {node} could not serve the read in time"
                request.timeout *= 2
            case kv.UNAVAILABLE | kv.UNKNOWN_OUTCOME:
                self._cluster.mark_not_leader(node)
                request.last_error = f"node {node}: {result.message}"
                if result.status == kv.UNKNOWN_OUTCOME:
                    if not request.is_retryable:
                        raise OutcomeUnknown(result.message)
                    request.may_be_applied = True
            case kv.SESSION_EXPIRED:
                self.client_id = 0
                if request.may_be_applied:
                    raise SessionExpired("the session expired before the write was acknowledged")
                raise _NewSessionNeeded
            case kv.INVALID:
                raise Refused(result.message)
            case _:
                self._cluster.mark_not_leader(node)
                raise Refused(f"node {node} responded with unknown status {result.status}")


class SyncClerk:
    """A blocking `Clerk` for code without asyncio. It runs an event loop in its own thread."""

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
        """Return the value of a key. See `Clerk.get`."""
        return self._run(self._clerk.get(key))

    def scan(
        self, start: bytes = b"", end: bytes | None = None, limit: int = 0
    ) -> list[tuple[bytes, bytes]]:
        """Return a range of pairs. See `Clerk.scan`."""
        return self._run(self._clerk.scan(start, end, limit))

    def put(self, key: bytes, value: bytes) -> None:
        """Set the value of a key. See `Clerk.put`."""
        self._run(self._clerk.put(key, value))

    def append(self, key: bytes, value: bytes) -> int:
        """Append to a value. See `Clerk.append`."""
        return self._run(self._clerk.append(key, value))

    def delete(self, key: bytes) -> bool:
        """Delete a key. See `Clerk.delete`."""
        return self._run(self._clerk.delete(key))

    def increment(self, key: bytes, delta: int = 1) -> int:
        """Add to an integer. See `Clerk.increment`."""
        return self._run(self._clerk.increment(key, delta))

    def compare_and_set(self, key: bytes, expected: bytes | None, value: bytes) -> bool:
        """Set a key conditionally. See `Clerk.compare_and_set`."""
        return self._run(self._clerk.compare_and_set(key, expected, value))

    def close(self) -> None:
        """Close the connections and stop the thread."""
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

    def _run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()
