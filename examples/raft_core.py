"""Drive three Raft cores by hand, without sockets, disks or clocks: elect, replicate and read.

    python examples/raft_core.py

A core takes ticks, messages and proposals, and returns the resulting work as ``Ready`` objects.
Here messages are delivered instantly and nothing is stored. ``kvtop/workload/node/kvserver.py``
does the same with a real network and disk.
"""

from __future__ import annotations

import random

from kvtop.workload.raft.core import Raft, Settings, bootstrap
from kvtop.workload.raft.types import EntryKind, HardState, RaftMessage, RaftRole, Ready


class Network:
    """Delivers messages between the cores and records the commands that each one applies."""

    def __init__(self, nodes: int, seed: int = 1) -> None:
        members = bootstrap(range(nodes))
        self.cores = {
            node: Raft(Settings(node), random.Random(seed + node), HardState(), members)
            for node in range(nodes)
        }
        self.applied: dict[int, list[bytes]] = {node: [] for node in range(nodes)}
        self.reads: list[int] = []

    def tick(self) -> None:
        """Advance every core by one tick, and deliver the resulting messages."""
        for core in self.cores.values():
            core.tick()
        self.settle()

    def settle(self) -> None:
        """Handle the output of all cores until there is none left."""
        busy = True
        while busy:
            busy = False
            for node, core in self.cores.items():
                while (ready := core.ready()) is not None:
                    busy = True
                    self._deliver(self._handle_ready(node, core, ready))

    def leader(self) -> Raft | None:
        """Return the leader, if there is one."""
        leaders = [core for core in self.cores.values() if core.role is RaftRole.LEADER]
        return max(leaders, key=lambda core: core.term) if leaders else None

    def _handle_ready(self, node: int, core: Raft, ready: Ready) -> tuple[RaftMessage, ...]:
        if ready.must_sync:
            core.persisted(ready.number)  # a real node writes and syncs here
        for entry in ready.committed:
            if entry.kind is EntryKind.NORMAL:
                self.applied[node].append(entry.data)
            core.applied(entry.index)
        self.reads += [state.context for state in ready.reads]
        return ready.messages + ready.messages_after_sync

    def _deliver(self, messages: tuple[RaftMessage, ...]) -> None:
        for message in messages:
            self.cores[message.receiver].step(message)


def main() -> None:
    """Show one election, three commands and a linearizable read."""
    network = Network(3)
    ticks = 0
    while (leader := network.leader()) is None:
        network.tick()
        ticks += 1
    print(f"after {ticks} ticks, node {leader.id} is the leader in term {leader.term}")
    leader.propose([b"x = 1", b"y = 2", b"x = 3"])
    leader.read_index(42)
    network.settle()
    network.tick()
    for _ in range(leader.settings.heartbeat_ticks):
        network.tick()  # The next heartbeat tells the followers the commit index.
    for node, commands in network.applied.items():
        print(f"node {node} applied {[command.decode() for command in commands]}")
    print(f"reads served: {network.reads}")


if __name__ == "__main__":
    main()
