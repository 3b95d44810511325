"""A cluster of real node processes, with a proxy on every link so that the network can fail."""

from __future__ import annotations

import asyncio
import os
import random
import resource
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from itertools import permutations
from pathlib import Path

from kvtop.util.async_tasks import cancel, first_completed
from kvtop.workload.rpc.addresses import NodeAddress
from kvtop.workload.storage.wal import batch_size, encode_batch
from kvtop.workload.supervisor.plan import free_ports
from kvtop.workload.supervisor.protocol import Tune, to_json

_SLOW_LINK_BYTES_PER_SECOND = 4 << 20
_FREE_BYTES_ON_FULL_DISK = 1024
_SECTOR_BYTES = 512
_TORN_PAYLOAD_BYTES = (600, 5000)
"""The range of payload sizes for a torn write. They exceed one sector, so that part of the batch
can be missing."""


class LinkProxy:
    """A TCP proxy to ``target``. While it is cut, it holds data back without closing anything."""

    def __init__(self, target: NodeAddress) -> None:
        self.slow = False
        self._target = target
        self._is_open = asyncio.Event()
        self._is_open.set()
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def address(self) -> NodeAddress:
        assert self._server is not None
        host, port = self._server.sockets[0].getsockname()
        return NodeAddress(host, port)

    async def start(self) -> None:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)

    def cut(self) -> None:
        self._is_open.clear()

    def heal(self) -> None:
        self._is_open.set()
        self.slow = False

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
        await cancel(*self._tasks)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        try:
            with suppress(OSError):  # The target is down.
                await self._connect_and_relay(reader, writer)
        finally:
            self._tasks.discard(task)
            writer.transport.abort()

    async def _connect_and_relay(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        await self._is_open.wait()
        target = self._target
        target_reader, target_writer = await asyncio.open_connection(target.host, target.port)
        try:
            await first_completed(
                self._relay(reader, target_writer), self._relay(target_reader, writer)
            )
        finally:
            target_writer.transport.abort()

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                await self._is_open.wait()
                if self.slow:
                    await asyncio.sleep(len(data) / _SLOW_LINK_BYTES_PER_SECOND)
                if writer.is_closing():  # uvloop would raise RuntimeError.
                    return
                writer.write(data)
                await writer.drain()


class TortureCluster:
    """The node processes, their data directories and the links between them."""

    def __init__(self, size: int, directory: Path) -> None:
        addresses = [NodeAddress("127.0.0.1", port) for port in free_ports(2 * size)]
        self.size = size
        self.addresses = dict(enumerate(addresses[:size]))
        self.resp_addresses = addresses[size:]
        self.paused: set[int] = set()
        self.start_count = 0
        self._directory = directory
        self._links = {
            (sender, receiver): LinkProxy(self.addresses[receiver])
            for sender, receiver in permutations(range(size), 2)
        }
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._joining: set[int] = set()
        self._guest_addresses: dict[int, NodeAddress] = {}

    @property
    def running(self) -> list[int]:
        """The nodes whose process exists, including paused ones."""
        return [node for node, process in self._processes.items() if process.poll() is None]

    @property
    def dead(self) -> list[int]:
        return [node for node, process in self._processes.items() if process.poll() is not None]

    async def start(self) -> None:
        for link in self._links.values():
            await link.start()
        for node in range(self.size):
            self.start_node(node)

    async def stop(self) -> None:
        for node in self.running:
            self.kill(node)
        for link in self._links.values():
            await link.stop()

    # Processes

    def start_node(self, node: int) -> None:
        with (self._directory / f"node{node}.log").open("ab") as log:
            self._processes[node] = subprocess.Popen(
                self._command(node),
                stdin=subprocess.PIPE,
                bufsize=0,
                stdout=subprocess.DEVNULL,
                stderr=log,
                process_group=0,
            )
        self.start_count += 1

    def start_guest(self) -> int:
        """Start a node with a new ID, which can join and has no proxies, and return the ID."""
        node = self.size + len(self._guest_addresses)
        self._guest_addresses[node] = NodeAddress("127.0.0.1", free_ports(1)[0])
        self._joining.add(node)
        self.start_node(node)
        return node

    def dismiss_guest(self, node: int) -> None:
        self.kill(node)
        del self._processes[node]

    def _command(self, node: int) -> list[str]:
        own_address = self._guest_addresses.get(node) or self.addresses[node]
        peers = self.addresses | {node: own_address}
        peers |= {peer: link.address for (own, peer), link in self._links.items() if own == node}
        command = [
            *(sys.executable, "-m", "kvtop.workload.node.main", "--id", str(node), "--control"),
            *("--peers", _format_addresses(peers), "--listen", str(own_address)),
            *("--resp", _format_addresses(dict(enumerate(self.resp_addresses)))),
            *("--dir", str(self._data_directory(node)), "--parent", str(os.getpid())),
            # Small limits make snapshots and segment rotation frequent.
            *("--snapshot-entries", "500", "--segment-size", str(1 << 20)),
        ]
        if node in self._joining:
            command.append("--join")
        return command

    def kill(self, node: int) -> None:
        process = self._processes[node]
        process.send_signal(signal.SIGKILL)
        process.communicate()
        self.paused.discard(node)

    def tune(self, tuning: Tune) -> None:
        for node in self.running:
            commands = self._processes[node].stdin
            assert commands is not None
            with suppress(BrokenPipeError):  # The node has just exited.
                commands.write(f"{to_json(tuning)}\n".encode())

    def pause(self, node: int) -> None:
        self._processes[node].send_signal(signal.SIGSTOP)
        self.paused.add(node)

    def resume(self, node: int) -> None:
        self._processes[node].send_signal(signal.SIGCONT)
        self.paused.discard(node)

    # Disks

    def fill_disk(self, node: int) -> None:
        """Make the node's writes fail soon, with EFBIG in place of a full disk's ENOSPC."""
        segment = self._last_segment(node)
        limit = _FREE_BYTES_ON_FULL_DISK + (len(_used_bytes(segment)) if segment else 0)
        resource.prlimit(self._processes[node].pid, resource.RLIMIT_FSIZE, (limit, limit))

    def erase_data(self, node: int, join: bool = False) -> None:
        """Delete the data of a dead node. With ``join``, it restarts without initial voters."""
        shutil.rmtree(self._data_directory(node), ignore_errors=True)
        if join:
            self._joining.add(node)

    def copy_data(self, node: int) -> None:
        """Copy the data of a dead node, for `put_back_copy`."""
        shutil.copytree(self._data_directory(node), self._directory / "copy")

    def put_back_copy(self, node: int) -> None:
        self.erase_data(node)
        (self._directory / "copy").rename(self._data_directory(node))

    def flip_bit(self, node: int, rng: random.Random) -> None:
        """Corrupt one bit in the last WAL segment of a dead node."""
        segment = self._last_segment(node)
        if segment is None:
            return
        data = _used_bytes(segment)
        offset = rng.randrange(len(data))
        _overwrite(segment, offset, bytes([data[offset] ^ (1 << rng.randrange(8))]))

    def tear_log(self, node: int, rng: random.Random) -> bool:
        """Append part of a batch to a dead node's WAL, as a power loss during a write would.

        Returns False if the segment has no room for it.
        """
        segment = self._last_segment(node)
        if segment is None:
            return False
        # The last batch may end with zeros, so leave a gap.
        offset = batch_size(len(_used_bytes(segment)))
        batch = encode_batch(0, 0, rng.randbytes(rng.randrange(*_TORN_PAYLOAD_BYTES)))
        if offset + len(batch) > segment.stat().st_size:
            return False
        # A sector is written completely or not at all.
        last_sector = rng.randint(
            offset // _SECTOR_BYTES + 1, (offset + len(batch)) // _SECTOR_BYTES
        )
        _overwrite(segment, offset, batch[: last_sector * _SECTOR_BYTES - offset])
        return True

    def _data_directory(self, node: int) -> Path:
        return self._directory / f"node{node}"

    def _last_segment(self, node: int) -> Path | None:
        return max((self._data_directory(node) / "log").glob("*.wal"), default=None)

    # Network

    def cut(self, senders: set[int], receivers: set[int]) -> None:
        """Hold back everything that ``senders`` send to ``receivers``."""
        for (sender, receiver), link in self._links.items():
            if sender in senders and receiver in receivers:
                link.cut()

    def slow_down(self, node: int) -> None:
        """Limit the bandwidth of all links to and from a node."""
        for endpoints, link in self._links.items():
            link.slow = node in endpoints

    def heal(self) -> None:
        for link in self._links.values():
            link.heal()


def _format_addresses(addresses: dict[int, NodeAddress]) -> str:
    return ",".join(f"{node}={address}" for node, address in addresses.items())


def _used_bytes(segment: Path) -> bytes:
    """Return the contents of a WAL segment without the zeros that it was preallocated with."""
    return segment.read_bytes().rstrip(b"\0")


def _overwrite(path: Path, offset: int, data: bytes) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)
