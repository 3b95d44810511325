"""The cluster that a torture run breaks: real nodes, with a relay on every link between two."""

from __future__ import annotations

import asyncio
import os
import random
import resource
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from kvtop.util.async_tasks import cancel, first_completed
from kvtop.workload.rpc.peers import NodeAddress
from kvtop.workload.supervisor.plan import free_ports

_SLOW_BYTES_A_SECOND = 4 << 20


class LinkProxy:
    """Relays connections to ``target`` in both directions until ``cut``."""

    def __init__(self, target: NodeAddress) -> None:
        self._target = target
        self._open = asyncio.Event()
        self._open.set()
        self.slow = False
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
        self._open.clear()

    def heal(self) -> None:
        self._open.set()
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
            await self._open.wait()
            far_reader, far_writer = await asyncio.open_connection(
                self._target.host, self._target.port
            )
        except OSError:
            writer.transport.abort()
            return
        finally:
            self._tasks.discard(task)
        self._tasks.add(task)
        try:
            await first_completed(self._relay(reader, far_writer), self._relay(far_reader, writer))
        finally:
            self._tasks.discard(task)
            writer.transport.abort()
            far_writer.transport.abort()

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(1 << 16):
                await self._open.wait()
                if self.slow:
                    await asyncio.sleep(len(data) / _SLOW_BYTES_A_SECOND)
                writer.write(data)
                await writer.drain()
        except OSError:
            pass  # either side has gone: the other is dropped too


_BYTES_UNTIL_FULL = 1024


class TortureCluster:
    """Nodes as child processes. ``links[i, j]`` carries what node i sends to node j."""

    def __init__(self, nodes: int, directory: Path) -> None:
        self.count = nodes
        self._directory = directory
        ports = free_ports(2 * nodes)
        self.resp = [NodeAddress("127.0.0.1", port) for port in ports[nodes:]]
        self.addresses = {node: NodeAddress("127.0.0.1", ports[node]) for node in range(nodes)}
        self.links = {
            (near, far): LinkProxy(self.addresses[far])
            for near in range(nodes)
            for far in range(nodes)
            if near != far
        }
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self.paused: set[int] = set()
        self._joining: set[int] = set()
        self.starts = 0

    async def start(self) -> None:
        for link in self.links.values():
            await link.start()
        for node in range(self.count):
            self.start_node(node)

    def start_node(self, node: int) -> None:
        book = {n: self.links[node, n].address for n in range(self.count) if n != node}
        book[node] = self.addresses[node]
        peers = ",".join(f"{n}={address}" for n, address in sorted(book.items()))
        log = (self._directory / f"node{node}.log").open("ab")
        with log:
            self._processes[node] = subprocess.Popen(
                [
                    *(sys.executable, "-m", "kvtop.workload.node.main", "--id", str(node)),
                    *("--peers", peers, "--listen", str(self.addresses[node])),
                    *("--dir", str(self._directory / f"node{node}")),
                    *("--snapshot-entries", "500", "--segment-size", str(1 << 20)),
                    *("--resp", ",".join(f"{n}={address}" for n, address in enumerate(self.resp))),
                    *("--parent", str(os.getpid()), *["--join"] * (node in self._joining)),
                ],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=log,
                process_group=0,
            )
        self.starts += 1

    @property
    def running(self) -> list[int]:
        return [n for n, process in self._processes.items() if process.poll() is None]

    @property
    def dead(self) -> list[int]:
        return [n for n, process in self._processes.items() if process.poll() is not None]

    def kill(self, node: int) -> None:
        process = self._processes[node]
        process.send_signal(signal.SIGKILL)
        process.wait()
        self.paused.discard(node)

    def pause(self, node: int) -> None:
        self._processes[node].send_signal(signal.SIGSTOP)
        self.paused.add(node)

    def resume(self, node: int) -> None:
        self._processes[node].send_signal(signal.SIGCONT)
        self.paused.discard(node)

    def fill_disk(self, node: int) -> None:
        """Let all that this node writes soon fail, as on a full disk (setrlimit(2): EFBIG)."""
        pid = self._processes[node].pid
        segments = self._segments(node)
        written = len(segments[-1].read_bytes().rstrip(b"\0")) if segments else 0
        limit = written + _BYTES_UNTIL_FULL
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (limit, limit))

    def lose_data(self, node: int, join: bool = False) -> None:
        """Empty the directory of a dead node; ``join``: it then starts as a new member."""
        shutil.rmtree(self._directory / f"node{node}", ignore_errors=True)
        if join:
            self._joining.add(node)

    def flip_bit(self, node: int, chance: random.Random) -> None:
        """Anywhere in what a dead node wrote to its log last."""
        segments = self._segments(node)
        if not segments:
            return
        with segments[-1].open("r+b") as file:
            written = file.read().rstrip(b"\0")
            at = chance.randrange(len(written))
            file.seek(at)
            file.write(bytes([written[at] ^ 1 << chance.randrange(8)]))

    def _segments(self, node: int) -> list[Path]:
        return sorted((self._directory / f"node{node}" / "log").glob("*.wal"))

    def cut(self, near: set[int], far: set[int], both_ways: bool) -> None:
        for (a, b), link in self.links.items():
            if (a in near and b in far) or (both_ways and a in far and b in near):
                link.cut()

    def slow_down(self, node: int) -> None:
        for ends, link in self.links.items():
            link.slow = node in ends

    def heal(self) -> None:
        for link in self.links.values():
            link.heal()

    async def stop(self) -> None:
        for node in self.running:
            self.kill(node)
        for link in self.links.values():
            await link.stop()
