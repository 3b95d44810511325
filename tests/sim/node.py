"""A simulated node process, which drives its Raft core in the same way as the real one."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from kvtop.workload.raft.core import Raft, Settings
from kvtop.workload.raft.types import (
    Entry,
    NotLeader,
    RaftMessage,
    RaftRole,
    RaftSnapshot,
    ReadState,
    Ready,
    SnapshotMeta,
)
from kvtop.workload.storage.wal import DamagedLog
from tests.sim.disk import Disk
from tests.sim.machine import Machine, Result
from tests.sim.parameters import TICK

if TYPE_CHECKING:
    from tests.sim.cluster import Cluster

Reply = Callable[[bool, Result], None]
"""A callback that takes whether a request succeeded, and its result. A failed write may still take
effect."""

_SYNCS_PER_SNAPSHOT = 3


class Node:
    """A process that can be paused, crash, and restart from its disk."""

    def __init__(self, cluster: Cluster, id: int, meta: SnapshotMeta) -> None:
        self.cluster = cluster
        self.id = id
        self.bootstrap_meta = meta
        """The configuration that the node was first started with."""
        self.disk_count = 0
        """The number of disks that were made for the node, including copies."""
        self.disk = self.new_disk(meta, cluster.backup if meta.config.voters else None)
        self._lost_through: int | None = None
        """The cluster's commit index when the node lost data. None once it has caught up."""
        self.disk_latency = cluster.parameters.disk_latency
        self.tick_interval = TICK
        self.incarnation = 0
        """A counter that increases with every start and crash, which invalidates the node's
        scheduled actions."""
        self.up = False
        self._rng = random.Random(f"node {id} of {cluster.seed}")
        self._backlog: list[Callable[[], None]] | None = None
        self.start()

    @property
    def is_paused(self) -> bool:
        """Whether the process is stopped. Its events pile up until it resumes."""
        return self._backlog is not None

    @property
    def lost_disk(self) -> bool:
        """Whether the node has lost data, and has not yet durably caught up."""
        state = self.disk.state
        if self._lost_through is not None and not state.hard_state.is_unproven:
            has_caught_up = self.up and self.raft.log.committed > self._lost_through
            if has_caught_up and state.base + len(state.entries) > self._lost_through:
                self._lost_through = None
        return self._lost_through is not None

    def start(self) -> None:
        """Recover from the disk and start. The node stays down if its log is corrupted."""
        try:
            self.disk.start()
        except DamagedLog:
            if not self.disk.is_corrupted:
                raise
            return
        parameters = self.cluster.parameters
        self.incarnation += 1
        self.up = True
        stored = self.disk.state
        self.raft: Raft = self.cluster.raft_class(
            Settings(
                self.id,
                parameters.election_ticks,
                parameters.heartbeat_ticks,
                parameters.pre_vote,
                parameters.check_quorum,
                max_message_entries=parameters.max_message_entries,
                max_message_bytes=parameters.max_message_bytes,
                max_inflight_messages=parameters.max_inflight_messages,
                snapshot_chunk_bytes=parameters.snapshot_chunk_bytes,
                keep_entries=parameters.keep_entries,
                replicates_at_once=parameters.replicates_at_once,
            ),
            random.Random(self._rng.random()),
            stored.hard_state,
            stored.snapshot.meta,
            stored.entries,
            len(stored.snapshot.data),
            self._read_snapshot,
        )
        self.machine = Machine.from_snapshot(stored.snapshot.data)
        self._syncing = 0
        """The number of queued writes that the sync in progress covers."""
        self._is_saving_snapshot = False
        self._to_apply: deque[Entry | RaftSnapshot] = deque()
        self._batch: list[tuple[bytes, Reply]] = []
        self._writes: dict[int, tuple[int, list[Reply]]] = {}
        """The term and the waiting clients of each proposed entry, by index."""
        self._reads: dict[int, tuple[str, Reply]] = {}
        self._confirmed_reads: list[ReadState] = []
        self._next_context = 0
        self._later(self._rng.randrange(TICK), self._tick)

    def start_if_down(self) -> None:
        if not self.up:
            self.start()

    def crash(self, power_loss: bool = True) -> None:
        """Kill the process. With ``power_loss``, unsynced data may be lost as well."""
        self.up = False
        self._backlog = None
        self.incarnation += 1
        self.disk.crash(self._syncing, power_loss)

    def new_disk(self, meta: SnapshotMeta, backup: RaftSnapshot | None = None) -> Disk:
        """Return a disk for this node that is empty, or holds only a backup."""
        disk = Disk(self._next_disk_name(), meta)
        if backup is not None:
            disk.restore(backup)
        return disk

    def copy_disk(self) -> Disk:
        """Return a copy of the node's files as they are now."""
        return self.disk.copy(self._next_disk_name(), is_in_use=self.up)

    def _next_disk_name(self) -> str:
        self.disk_count += 1
        return f"node {self.id} of {self.cluster.seed}, disk {self.disk_count}"

    def replace_disk(self, disk: Disk) -> None:
        """Kill the process if it is running, and swap its disk for another one."""
        if self.up:
            self.crash()
        self.disk.close()
        self.disk = disk
        self._lost_through = max(node.raft.log.committed for node in self.cluster.nodes)

    def pause(self) -> None:
        self._backlog = []

    def resume(self) -> None:
        """Continue, and handle the events that piled up."""
        backlog, self._backlog = self._backlog or [], None
        for action in backlog:
            if self._backlog is None:
                action()

    def deliver(self, message: RaftMessage) -> None:
        self._step(lambda: self.raft.step(message))

    def call(self, action: Callable[[Raft], object]) -> None:
        """Run ``action`` on the core as one step. For tests and the nemesis."""
        self._step(lambda: action(self.raft))

    def write(self, data: bytes, reply: Reply) -> None:
        """Add a command to the batch that becomes the next log entry."""

        def add_to_batch() -> None:
            if not self._batch:
                self._later(self.cluster.parameters.batch_window, self._propose)
            self._batch.append((data, reply))

        self._step(add_to_batch)

    def _propose(self) -> None:
        batch, self._batch = self._batch, []
        replies = [reply for _, reply in batch]
        try:
            index = self.raft.propose(b"\n".join(data for data, _ in batch))
        except NotLeader:
            for reply in replies:
                reply(False, None)
        else:
            self._writes[index] = (self.raft.term, replies)

    def read(self, key: str, reply: Reply) -> None:
        """Start a linearizable read with ReadIndex."""

        def request_read_index() -> None:
            self._next_context += 1
            try:
                self.raft.read_index(self._next_context)
            except NotLeader:
                reply(False, None)
                return
            self._reads[self._next_context] = (key, reply)

        self._step(request_read_index)

    # The event loop of a node

    def _step(self, action: Callable[[], object]) -> None:
        """Run an action, handle the core's output, and check the invariants."""
        if not self.up:
            return
        if self._backlog is not None:
            self._backlog.append(self._in_this_incarnation(action))
            return
        action()
        if self.up:
            self._handle_all_ready()
            self.cluster.check(self)

    def _later(self, delay: int, action: Callable[[], None]) -> None:
        self.cluster.after(delay, self._in_this_incarnation(action))

    def _in_this_incarnation(self, action: Callable[[], object]) -> Callable[[], None]:
        """Wrap an action as a step that is skipped if the node has crashed in the meantime."""
        incarnation = self.incarnation

        def step_unless_crashed() -> None:
            if incarnation == self.incarnation:
                self._step(action)

        return step_unless_crashed

    def _tick(self) -> None:
        self.raft.tick()
        self._later(self.tick_interval, self._tick)

    def _handle_all_ready(self) -> None:
        while (ready := self.raft.ready()) is not None:
            self._handle_ready(ready)

    def _handle_ready(self, ready: Ready) -> None:
        if ready.soft_state is not None:
            self._fail_requests()
        self.cluster.send(ready.messages)
        if ready.must_sync or ready.messages_after_sync:
            self.disk.write(ready)
            self._start_sync()
        if ready.snapshot is not None:
            self._to_apply.append(ready.snapshot)
        self._to_apply += ready.committed
        self._confirmed_reads += ready.reads
        if self._to_apply or self._confirmed_reads:
            delay = self.cluster.parameters.apply_delay
            if delay:
                self._later(self._rng.randrange(delay), self._apply)
            else:
                self._apply()

    def _start_sync(self) -> None:
        if not self._syncing and self.disk.queue:
            self._syncing = len(self.disk.queue)
            has_writes = any(ready.must_sync for ready in self.disk.queue)
            delay = self._rng.randint(*self.disk_latency) if has_writes else 0
            self._later(delay, self._finish_sync)

    def _finish_sync(self) -> None:
        finished = self.disk.sync(self._syncing)
        if finished is None:
            # After a disk error, the real node stops serving until it is restarted.
            self.crash(power_loss=False)
            return
        self._syncing = 0
        for ready in finished:
            self.raft.persisted(ready.number)
            self.cluster.send(ready.messages_after_sync)
        self._start_sync()

    def _apply(self) -> None:
        while self._to_apply:
            item = self._to_apply.popleft()
            if isinstance(item, RaftSnapshot):
                self.machine = Machine.from_snapshot(item.data)
                self.cluster.restored(self)
            else:
                results = self.machine.apply(item)
                self.cluster.applied(self, item)
                term, replies = self._writes.pop(item.index, (0, []))
                is_our_entry = term == item.term
                for number, reply in enumerate(replies):
                    reply(is_our_entry, results[number] if is_our_entry else None)
        self.raft.applied(self.machine.applied)
        self._serve_reads()
        self._maybe_save_snapshot()

    def _serve_reads(self) -> None:
        waiting = []
        for read in self._confirmed_reads:
            if read.context not in self._reads:
                continue
            if read.index <= self.machine.applied:
                key, reply = self._reads.pop(read.context)
                reply(True, self.machine.values.get(key))
            else:
                waiting.append(read)
        self._confirmed_reads = waiting

    def _fail_requests(self) -> None:
        """Fail all pending requests, which the core forgets when its role or term changes."""
        requests = [reply for _, replies in self._writes.values() for reply in replies]
        requests += [reply for _, reply in self._reads.values()]
        self._writes, self._reads = {}, {}
        for reply in requests:
            reply(False, None)

    def _maybe_save_snapshot(self) -> None:
        applied = self.machine.applied
        every = self.cluster.parameters.snapshot_every
        if self._is_saving_snapshot or applied - self.disk.state.base < every:
            return
        self._is_saving_snapshot = True
        snapshot = RaftSnapshot(self.raft.snapshot_meta(applied), self.machine.to_snapshot())

        def save() -> None:
            self._is_saving_snapshot = False
            if self.disk.save_snapshot(snapshot):  # Otherwise the log keeps growing.
                self.raft.compact(snapshot.meta, len(snapshot.data))

        self._later(self._rng.randint(*self.disk_latency) * _SYNCS_PER_SNAPSHOT, save)

    def _read_snapshot(self, meta: SnapshotMeta, offset: int, size: int) -> bytes | None:
        snapshot = self.disk.state.snapshot
        return snapshot.data[offset : offset + size] if snapshot.meta == meta else None

    @property
    def is_leader(self) -> bool:
        """Whether the node is running and considers itself the leader."""
        return self.up and self.raft.role is RaftRole.LEADER
