"""Injects random faults into the simulated cluster. Faults can overlap."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress

from msgspec.structs import replace

from kvtop.workload.raft.core import Raft, bootstrap
from kvtop.workload.raft.membership import apply_change, majority
from kvtop.workload.raft.types import (
    ChangeKind,
    ChangeRefused,
    ConfigChange,
    Configuration,
    NotLeader,
)
from tests.sim.cluster import Cluster
from tests.sim.disk import Disk
from tests.sim.node import Node
from tests.sim.parameters import TICK, random_quality

_MAX_NODES = 10
_RETRY_DELAY = 20_000


class Nemesis:
    """Injects faults until it is stopped. A fault method returns whether it could be applied."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.counts: Counter[str] = Counter()
        self.stopped = False
        self._rng = random.Random(f"nemesis {cluster.seed}")
        self._is_reusing_number = False
        self._voter_sets = {frozenset(range(cluster.parameters.voters))}
        """The voters of every configuration that was ever proposed."""
        faults: list[tuple[Callable[[], bool], int]] = [
            (self.crash, 4),
            (self.crash_leader, 4),
            (self.crash_all, 1),
            (self.lose_power, 2),
            (self.lose_power_after_restart, 4),
            (self.fail_sync, 2),
            (self.lose_disk, 3),
            (self.restore_again, 6),
            (self.put_back_copy, 3),
            (self.reuse_number, 1),
            (self.flip_bit, 2),
            (self.burst, 2),
            (self.crash_in_burst, 3),
            (self.isolate_in_burst, 2),
            (self.pause, 2),
            (self.pause_leader, 2),
            (self.isolate_leader, 4),
            (self.partition, 4),
            (self.partition_one_way, 2),
            (self.network, 1),
            (self.slow_disk, 2),
            (self.skew_clock, 1),
            (self.transfer, 2),
            (self.change_members, 4),
        ]
        # Each run gets its own mix, in which some faults are frequent and others absent.
        if names := cluster.parameters.faults:
            self._weights = [1 if fault.__name__ in names else 0 for fault, _ in faults]
        else:
            self._weights = [weight * self._rng.choice((0, 1, 1, 4)) for _, weight in faults]
        self._faults = [fault for fault, _ in faults]
        if not any(self._weights):
            self._weights[0] = 1
        self._schedule_next_fault()

    def _schedule_next_fault(self) -> None:
        self.cluster.after(
            self._rng.randint(*self.cluster.parameters.fault_gap), self._inject_fault
        )

    def _inject_fault(self) -> None:
        if self.stopped:
            return
        [fault] = self._rng.choices(self._faults, self._weights)
        if fault():
            self.counts[fault.__name__] += 1
        self._schedule_next_fault()

    def _end_later(self, end: Callable[[], None]) -> bool:
        """Schedule the end of a fault, after half a tick to several election timeouts."""

        def end_unless_stopped() -> None:
            if not self.stopped:
                end()

        ticks = 2 ** self._rng.uniform(-1, 6)
        self.cluster.after(int(ticks * TICK), end_unless_stopped)
        return True

    def _choose(self, nodes: list[Node]) -> Node | None:
        return self._rng.choice(nodes) if nodes else None

    def _running(self) -> list[Node]:
        return [node for node in self.cluster.nodes if node.up]

    # Processes

    def crash(self) -> bool:
        """Kill a node and restart it later."""
        return self._crash(self._choose(self._running()))

    def lose_power(self) -> bool:
        """Cut the power of a node and restart it later."""
        return self._crash(self._choose(self._running()), power_loss=True)

    def crash_leader(self) -> bool:
        return self._crash(self.cluster.leader)

    def crash_all(self) -> bool:
        running = self._running()
        for node in running:
            self._crash(node, power_loss=True)
        return bool(running)

    def lose_power_after_restart(self) -> bool:
        """Kill a node, restart it immediately, and cut its power soon afterwards."""
        running = self._running()
        node = self._choose([node for node in running if node.disk.queue] or running)
        if node is None:
            return False
        node.crash(power_loss=False)
        node.start()
        self.cluster.after(self._rng.randint(0, 20_000), lambda: self._crash_if_running(node, True))
        return True

    def burst(self) -> bool:
        """Propose several entries at once."""
        count = self._rng.randint(2, 12)
        return self._on_leader(lambda raft: raft.propose([b"burst"] * count))

    def crash_in_burst(self) -> bool:
        """Kill the leader while a burst is only partly replicated."""
        leader = self.cluster.leader
        if leader is None or not self.burst():
            return False
        self.cluster.after(self._rng.randint(0, 4_000), lambda: self._crash_if_running(leader))
        return True

    def _crash_if_running(self, node: Node, power_loss: bool = False) -> None:
        if node.up and not self.stopped:
            self._crash(node, power_loss)

    def isolate_in_burst(self) -> bool:
        """Let an isolated leader append entries that nobody else receives."""
        return self.isolate_leader() and self.burst()

    def _crash(self, node: Node | None, power_loss: bool = False) -> bool:
        if node is None:
            return False
        node.crash(power_loss)
        return self._end_later(node.start_if_down)

    def pause(self) -> bool:
        return self._pause(self._choose(self._running()))

    def pause_leader(self) -> bool:
        return self._pause(self.cluster.leader)

    def _pause(self, node: Node | None) -> bool:
        if node is None or node.is_paused:
            return False
        node.pause()
        return self._end_later(node.resume)

    # Network

    def isolate_leader(self) -> bool:
        leader = self.cluster.leader
        return leader is not None and self._cut([leader.id])

    def partition(self) -> bool:
        ids = [node.id for node in self.cluster.nodes]
        return self._cut(self._rng.sample(ids, self._rng.randint(1, len(ids) // 2)))

    def _cut(self, side: list[int]) -> bool:
        network = self.cluster.network
        network.partition(side, {node.id for node in self.cluster.nodes} - set(side))
        return self._end_later(network.heal)

    def partition_one_way(self) -> bool:
        """Let one node receive but not send, or the reverse."""
        ids = [node.id for node in self.cluster.nodes]
        sides = [[self._rng.choice(ids)], ids]
        self._rng.shuffle(sides)
        self.cluster.network.block(*sides)
        return self._end_later(self.cluster.network.heal)

    def network(self) -> bool:
        self.cluster.network.quality = random_quality(self._rng)
        return True

    # Disks and clocks

    def slow_disk(self) -> bool:
        node = self._rng.choice(self.cluster.nodes)
        normal = self.cluster.parameters.disk_latency
        node.disk_latency = (50_000, 300_000)
        return self._end_later(lambda: setattr(node, "disk_latency", normal))

    def fail_sync(self) -> bool:
        """Fail a node's next fsync, which stops the node, and restart it later."""
        node = self._rng.choice(self.cluster.nodes)
        node.disk.files.fail_sync = True
        return self._end_later(node.start_if_down)

    def skew_clock(self) -> bool:
        """Make one clock run at between half and twice the normal speed."""
        node = self._rng.choice(self.cluster.nodes)
        node.tick_interval = int(TICK * 2 ** self._rng.uniform(-1, 1))
        return True

    # Loss of data

    def lose_disk(self) -> bool:
        """Restart a node with an empty disk, with its original configuration or as a joiner."""
        node = self._choose_victim()
        if node is None:
            return False
        meta = self._rng.choice((node.bootstrap_meta, bootstrap(())))
        return self._restart_on(node, node.new_disk(meta))

    def restore_again(self) -> bool:
        """Restart a node of a restored cluster from the same backup."""
        node = self._choose_victim()
        if node is None or self.cluster.backup is None or not node.bootstrap_meta.config.voters:
            return False
        return self._restart_on(node, node.new_disk(node.bootstrap_meta, self.cluster.backup))

    def put_back_copy(self) -> bool:
        """Copy a node's files, whether it is running or not, and later restart it from the copy."""
        node = self._choose_victim()
        if node is None:
            return False
        copy = node.copy_disk()

        def put_back() -> None:
            if self._may_lose_data(node):
                self._restart_on(node, copy)

        return self._end_later(put_back)

    def reuse_number(self) -> bool:
        """Replace a voter while a minority is down, and start an empty node under its ID."""
        leader = self.cluster.leader
        if leader is None or self._is_reusing_number or len(self.cluster.nodes) >= _MAX_NODES:
            return False
        voters = sorted(leader.raft.configuration.voters)
        self._rng.shuffle(voters)
        victim, *absent = (self.cluster.nodes[voter] for voter in voters[: (len(voters) + 1) // 2])
        if not self._may_lose_data(victim):
            return False
        for node in absent:
            if node.up:
                node.crash()
        self._is_reusing_number = True
        self.cluster.add_spare()
        self._keep_trying(self._reuse_number(victim, self.cluster.nodes[-1], absent))
        return True

    def _reuse_number(self, victim: Node, spare: Node, absent: list[Node]) -> Iterator[None]:
        while spare.id not in self._committed_config().members:
            self._change(ConfigChange(ChangeKind.ADD_VOTER, spare.id))
            yield
        while victim.id in self._committed_config().members:
            self._change(ConfigChange(ChangeKind.REMOVE, victim.id))
            yield
        if self._may_lose_data(victim):
            victim.replace_disk(victim.new_disk(bootstrap(())))
            self._change(ConfigChange(ChangeKind.ADD_VOTER, victim.id))
        for node in (victim, *absent):
            node.start_if_down()
        self._cut([node.id for node in (victim, *absent)])
        self._is_reusing_number = False

    def _committed_config(self) -> Configuration:
        raft = max((node.raft for node in self.cluster.nodes), key=lambda raft: raft.log.committed)
        return raft._configs.at(raft.log.committed)

    def _keep_trying(self, steps: Iterator[None]) -> None:
        """Run a fault of several steps, which yields whenever it has to wait."""
        with suppress(StopIteration):
            if not self.stopped:
                next(steps)
                self.cluster.after(_RETRY_DELAY, lambda: self._keep_trying(steps))

    def flip_bit(self) -> bool:
        """Crash a node and corrupt its log. It must not restart with entries missing."""
        node = self._choose_victim()
        if node is None or not node.up:
            return False
        node.crash()
        node.disk.flip_bit()
        node.start()
        return node.up or self._restart_on(node, node.new_disk(bootstrap(())))

    def _restart_on(self, node: Node, disk: Disk) -> bool:
        node.replace_disk(disk)
        return self._end_later(node.start_if_down)

    def _choose_victim(self) -> Node | None:
        return self._choose([node for node in self.cluster.nodes if self._may_lose_data(node)])

    def _may_lose_data(self, node: Node) -> bool:
        return all(self._majority_has_data(voters, node) for voters in self._voter_sets)

    def _majority_has_data(self, voters: frozenset[int], victim: Node | None = None) -> bool:
        """Return whether the store's one assumption holds, even if ``victim`` loses its data."""
        nodes = [self.cluster.nodes[voter] for voter in voters]
        return sum(node is not victim and not node.lost_disk for node in nodes) >= majority(voters)

    # Administration

    def _on_leader(self, request: Callable[[Raft], object]) -> bool:
        """Run a request on the leader's core, and return whether it was accepted."""
        leader = self.cluster.leader
        if leader is None:
            return False
        accepted: list[bool] = []

        def attempt(raft: Raft) -> None:
            with suppress(NotLeader, ChangeRefused):
                request(raft)
                accepted.append(True)

        leader.call(attempt)
        return bool(accepted)

    def transfer(self) -> bool:
        """Ask the leader to transfer its leadership to a random node."""
        target = self._rng.choice(self.cluster.nodes).id
        return self._on_leader(lambda raft: raft.transfer_leadership(target))

    def change_members(self) -> bool:
        """Add, promote, demote or remove a random node."""
        node = self._rng.choice(self.cluster.nodes).id
        kind = self._rng.choice(
            (ChangeKind.ADD_VOTER, ChangeKind.ADD_VOTER, ChangeKind.ADD_LEARNER, ChangeKind.REMOVE)
        )
        return self._change(ConfigChange(kind, node))

    def _change(self, change: ConfigChange) -> bool:
        def propose(raft: Raft) -> None:
            config = replace(raft.configuration, removed=frozenset())  # The leader checks those.
            voters = apply_change(config, change).voters
            if not self._majority_has_data(voters):
                raise ChangeRefused("too many of the new voters have lost data")
            raft.propose_config(change)
            self._voter_sets.add(voters)
            if change.kind is ChangeKind.REMOVE and len(self.cluster.nodes) < _MAX_NODES:
                self.cluster.add_spare()

        return self._on_leader(propose)
