"""The simulated cluster: its nodes, its network, and the event queue that drives them."""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Iterable, Sequence

from kvtop.workload.raft.core import Raft, bootstrap
from kvtop.workload.raft.types import Entry, RaftMessage, RaftSnapshot, SnapshotMeta
from tests.sim.invariants import ALL, Invariant, Violation
from tests.sim.machine import Machine
from tests.sim.network import Network
from tests.sim.node import Node
from tests.sim.parameters import NORMAL_DISK_LATENCY, TICK, NetworkQuality, Parameters

_MAX_EVENTS = 300_000
"""The number of events at which a run fails as a probable message storm."""


class Cluster:
    """A discrete-event simulation that checks the invariants after every step of a node."""

    def __init__(
        self,
        seed: int = 0,
        parameters: Parameters | None = None,
        raft_class: type[Raft] = Raft,
        invariants: Sequence[type[Invariant]] = ALL,
    ) -> None:
        self.seed = seed
        self.parameters = parameters or Parameters()
        self.raft_class = raft_class
        self.now = 0
        self.events = 0
        self.first_applied: dict[bytes, int] = {}
        """The time at which each command was first applied on any node."""
        self._queue: list[tuple[int, int, Callable[[], None]]] = []
        """A heap of scheduled actions, as (time, sequence number, action)."""
        self._scheduled = 0
        self.rng = random.Random(f"cluster {seed}")
        self.network = Network(
            random.Random(f"network {seed}"), self.parameters.network, self._deliver_after
        )
        self.invariants = [invariant(self) for invariant in invariants]
        self._on_event = [invariant.after_event for invariant in self.invariants]
        self._on_message = [invariant.on_message for invariant in self.invariants]
        self._on_apply = [invariant.on_apply for invariant in self.invariants]
        self._on_restore = [invariant.on_restore for invariant in self.invariants]
        self.nodes: list[Node] = []
        voters = range(self.parameters.voters)
        self.backup: RaftSnapshot | None = None
        """The snapshot that the voters were restored from, if any."""
        if self.parameters.is_restored:
            meta = SnapshotMeta(1, 0, bootstrap(voters).config)
            self.backup = RaftSnapshot(meta, Machine(applied=1).to_snapshot())
        for node_id in voters:
            self.nodes.append(Node(self, node_id, bootstrap(voters)))
        for _ in range(self.parameters.spares):
            self.add_spare()

    def add_spare(self) -> None:
        """Start an empty node with a new ID, which is not a member yet."""
        self.nodes.append(Node(self, len(self.nodes), bootstrap(())))

    # Virtual time

    def after(self, delay: int, action: Callable[[], None]) -> None:
        """Schedule ``action``. Actions that are due at the same time run in scheduling order."""
        self._scheduled += 1
        heapq.heappush(self._queue, (self.now + delay, self._scheduled, action))

    def run(self, duration: int) -> None:
        """Advance the simulation by ``duration``."""
        end = self.now + duration
        self.run_until(lambda: False, duration)
        self.now = end

    def run_until(self, condition: Callable[[], bool], limit: int = 3_000_000) -> bool:
        """Run until the condition holds. Return False if that takes longer than ``limit``."""
        end = self.now + limit
        while not condition():
            if not self._queue or self._queue[0][0] > end:
                return False
            self.now, _, action = heapq.heappop(self._queue)
            self.events += 1
            if self.events > _MAX_EVENTS:
                raise Violation(f"more than {_MAX_EVENTS} events: probably a message storm")
            action()
        return True

    # Called by nodes

    def send(self, messages: Iterable[RaftMessage]) -> None:
        for message in messages:
            for hook in self._on_message:
                hook(message)
            self.network.send(message)

    def check(self, node: Node) -> None:
        """Check the invariants after a step of ``node``."""
        for hook in self._on_event:
            hook(node)

    def applied(self, node: Node, entry: Entry) -> None:
        """Record that ``node`` applied an entry."""
        for command in entry.data.splitlines():
            self.first_applied.setdefault(command, self.now)
        for hook in self._on_apply:
            hook(node, entry)

    def restored(self, node: Node) -> None:
        """Record that ``node`` restored its state machine from a snapshot."""
        for hook in self._on_restore:
            hook(node)

    def _deliver_after(self, delay: int, message: RaftMessage) -> None:
        self.after(delay, lambda: self.nodes[message.receiver].deliver(message))

    # Called by tests and the nemesis

    @property
    def leader(self) -> Node | None:
        """The running leader with the highest term, if there is one."""
        leaders = [node for node in self.nodes if node.is_leader]
        return max(leaders, key=lambda node: node.raft.term, default=None)

    def form(self) -> None:
        """Run on a reliable network until the voters of the new cluster are durably proven."""
        quality, self.network.quality = self.network.quality, NetworkQuality()
        voters = self.nodes[: self.parameters.voters]
        self.run_until(lambda: not any(node.disk.state.hard_state.is_unproven for node in voters))
        self.network.quality = quality

    def isolate(self, node: int) -> None:
        self.network.partition([node], [other.id for other in self.nodes])

    def close(self) -> None:
        for node in self.nodes:
            node.disk.close()

    def end_faults(self) -> None:
        """Repair the network, the disks and the clocks, and restart or resume all nodes."""
        self.network.heal()
        self.network.quality = NetworkQuality()
        for node in self.nodes:
            node.tick_interval = TICK
            node.disk_latency = NORMAL_DISK_LATENCY
            node.disk.files.fail_sync = False
            if not node.up:
                node.start()
            elif node.is_paused:
                node.resume()
