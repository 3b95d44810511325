"""Simulate the whole path of a request: ``python -m tests.sim.full_stack --seeds 200``.

`runner` replaces everything above the Raft core with models, so it misses bugs in those layers,
such as a wrong response to a correct read. Here the real clerk, RPC layer, server and state machine
run on a `VirtualLoop`, under the torture test's clients. Crashes and disk faults are left to
`runner`. Times are seconds.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from kvtop.util.async_tasks import cancel
from kvtop.workload.clerk.clerk import ATTEMPT_SECONDS
from kvtop.workload.node.kvserver import Options
from kvtop.workload.node.main import Node
from kvtop.workload.rpc.addresses import NodeAddress
from tests.sim.runner import Failure
from tests.sim.virtual_loop import VirtualLoop
from tests.torture.clients import ImpatientReader, RecordingClient
from tests.torture.linearizability import Operation, check
from tests.torture.nemesis import random_tuning

_VOTERS = (0, 1, 2)
_CLIENTS = (RecordingClient, RecordingClient, RecordingClient, ImpatientReader)
_KEYS = 2
_FAULTS = 5
_FAULT_GAP_SECONDS = (0.1, 0.5)
_SEGMENT_BYTES = 4 << 20
"""A WAL segment size that holds a whole run. Until a segment is full, a node with a fast disk
writes without threads."""


class _Simulation:
    def __init__(self, loop: VirtualLoop, seed: int) -> None:
        self.addresses = {node: NodeAddress("simulated", node) for node in _VOTERS}
        self.history: list[Operation] = []
        self._loop = loop
        self._rng = loop.rng
        self._tuning_rng = random.Random(f"tuning {seed}")
        self._nodes: list[Node] = []

    async def run(self, directory: Path) -> None:
        self._nodes = [self._start_node(node, directory / str(node)) for node in _VOTERS]
        clients = [
            client_type(number, self, self.history, self._rng.getrandbits(32))
            for number, client_type in enumerate(_CLIENTS)
        ]
        tasks = [asyncio.create_task(client.run(0.0, _KEYS)) for client in clients]
        tasks.append(asyncio.create_task(self._inject_faults()))
        try:
            ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in ended:
                task.result()  # A client ends only with an exception.
            await cancel(*tasks)
            reader = clients[0]
            reader.errors.clear()
            await reader.read_all(sorted({operation.key for operation in self.history}))
            assert not reader.errors, "the cluster did not recover"
        finally:
            for client in clients:
                await client.close()
            for node in self._nodes:
                await node.stop()

    def _start_node(self, node_id: int, directory: Path) -> Node:
        address = self.addresses[node_id]
        options = Options(node_id, self.addresses, _VOTERS, directory, segment_size=_SEGMENT_BYTES)
        node = Node(options, address, status_port=0, resp={})
        self._loop.listeners[address.port] = node.provider._create_connection
        node.server.on_change = lambda: None  # It would print events for the supervisor.
        node.server.start()
        return node

    async def _inject_faults(self) -> None:
        faults = (self._freeze, self._isolate_node, self._reset_connections, self._move_leadership)
        for fault in self._rng.choices(faults, k=_FAULTS):
            await asyncio.sleep(self._rng.uniform(*_FAULT_GAP_SECONDS))
            self._tune_some_nodes()
            await fault()

    def _tune_some_nodes(self) -> None:
        """Give random settings to only some nodes, because a change does not reach all at once."""
        tuning = random_tuning(self._tuning_rng)
        for node in self._tuning_rng.sample(self._nodes, self._tuning_rng.randint(0, len(_VOTERS))):
            node.server.tune(tuning)

    async def _freeze(self) -> None:
        self._loop.freeze(self._rng.uniform(0.0, 2 * ATTEMPT_SECONDS))

    async def _isolate_node(self) -> None:
        peers = self._rng.choice(self._nodes).server.peers
        peers.partitioned = True
        await asyncio.sleep(self._rng.uniform(0.0, ATTEMPT_SECONDS))
        peers.partitioned = False

    async def _reset_connections(self) -> None:
        transports = self._loop.transports
        for transport in self._rng.sample(transports, len(transports) // 2):
            transport.abort()

    async def _move_leadership(self) -> None:
        for node in self._nodes:
            if node.server.serving:
                node.server.yield_leadership()


def simulate_full_stack(seed: int) -> list[Operation]:
    """Run one seed and return the clients' history. Raises Failure."""
    rng = random.Random(f"full stack {seed}")
    loop = VirtualLoop(rng)
    errors: list[object] = []
    loop.set_exception_handler(lambda _, context: errors.append(context))
    simulation = _Simulation(loop, seed)
    with (
        tempfile.TemporaryDirectory(prefix="kvtop-sim-") as directory,
        patch("time.monotonic", loop.time),
        patch("os.fdatasync", lambda descriptor: None),
        patch("os.fsync", lambda descriptor: None),
        patch("kvtop.workload.clerk.clerk.random", rng),
        patch("kvtop.workload.rpc.channel.random", rng),
        patch("kvtop.workload.node.kvserver.random", SimpleNamespace(Random=lambda: rng)),
        asyncio.Runner(loop_factory=lambda: loop) as runner,
    ):
        try:
            runner.run(simulation.run(Path(directory)))
        except Exception as error:
            raise Failure(seed, f"{type(error).__name__}: {error}") from error
    if errors:
        raise Failure(seed, f"Exception: {errors[0]}")
    verdict = check(simulation.history)
    if verdict.violated or verdict.undecided:
        raise Failure(seed, f"Linearizability: {verdict}")
    return simulation.history


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.full_stack", description=__doc__)
    parser.add_argument("--seeds", type=int, default=200, help="number of seeds (default 200)")
    parser.add_argument("--first", type=int, default=0, help="the first seed (default 0)")
    options = parser.parse_args()
    operations = failures = 0
    for seed in range(options.first, options.first + options.seeds):
        try:
            operations += len(simulate_full_stack(seed))
        except Failure as failure:
            failures += 1
            print(f"FAILED {failure}", flush=True)
    print(f"seeds: {options.seeds}, operations: {operations}, failed: {failures}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
