"""One replica: connects the Raft core with its disk, the other nodes and the state machine.

`main.Node` makes it; clients reach it through `service.py` and `resp_commands.py`.

Writes wait for the end of this turn of the event loop. Then all are proposed together, as few
entries of the log, which go to the other nodes and to the disk. Once a majority has an entry on
disk, it is committed: each node applies it, and the leader answers its clients. A read makes no
entry: it waits until a majority has confirmed that this node still leads.
"""

from __future__ import annotations

import asyncio
import gc
import os
import random
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import accumulate
from pathlib import Path

from kvtop.workload.node.batch_tracer import BatchTracer
from kvtop.workload.node.expiries import unix_ms
from kvtop.workload.node.limits import (
    MAX_READ_BYTES,
    MAX_SHARED_WRITE_BYTES,
    READ_TOO_LARGE,
    may_share_entry,
    rejection_reason,
)
from kvtop.workload.node.pending import (
    PendingRead,
    PendingReads,
    PendingWrites,
    Proposal,
    Read,
    Respond,
    ResponseBufferFull,
    not_leader,
)
from kvtop.workload.node.state_machine import StateMachine
from kvtop.workload.raft.core import Raft, Settings, bootstrap
from kvtop.workload.raft.entries import EntryCodec
from kvtop.workload.raft.log import EntriesLost, LogCorrupted
from kvtop.workload.raft.membership import majority
from kvtop.workload.raft.types import (
    ConfigChange,
    Entry,
    EntryKind,
    Message,
    NotLeader,
    PreVote,
    RaftRole,
    Ready,
    SnapshotMeta,
    SoftState,
    TimeoutNow,
    Vote,
)
from kvtop.workload.rpc import kv_pb2 as kv
from kvtop.workload.rpc.flow import FlowControlled
from kvtop.workload.rpc.peers import NodeAddress, Peers, members
from kvtop.workload.rpc.raft_messages import MessageCodec
from kvtop.workload.storage.directory import REPLACE_NODE_HINT, Identity, load_or_save_identity
from kvtop.workload.storage.disk import Disk, DiskCallbacks, StorageFailed
from kvtop.workload.storage.persister import Persister, Recovered
from kvtop.workload.storage.wal import SEGMENT_SIZE
from kvtop.workload.tracing import MIN_STALL_SECONDS, Tracer

MAX_PENDING = 50_000
"""So many writes may wait, and so many reads; more are refused as OVERLOADED."""
MAX_PENDING_WRITE_BYTES = 128 << 20
MAX_BYTES_PROPOSED_AT_ONCE = 1 << 20
"""The write that exceeds this is the last of its turn."""
MAX_COMMANDS_OF_ENTRY = 2_000
"""An entry has to be applied in one turn of the loop."""
TURN_SECONDS = 0.02
"""After this time of applying entries and answering reads, the loop does other things first."""
_SECONDS_DEAF_AFTER_LATE_MESSAGE = 1.0


@dataclass(frozen=True, slots=True)
class Options:
    id: int
    peers: dict[int, NodeAddress]
    voters: tuple[int, ...]
    """Of a new cluster; empty for a node that joins one."""
    directory: Path
    cluster: int = 0
    tick: float = 0.01
    """Seconds."""
    election_ticks: int = 25
    heartbeat_ticks: int = 4
    snapshot_entries: int = 100_000
    """Entries between two snapshots."""
    segment_size: int = SEGMENT_SIZE
    snapshot_bytes: int = 64 << 20
    """Log bytes between two snapshots."""
    force_new_cluster: bool = False
    skip_entry: int = 0
    """Index of an entry that cannot be applied."""


class ApplyFailed(Exception):
    """A committed entry cannot be applied; the text says which one, and how to go on."""

    def __init__(self, index: int, data: bytes, error: Exception) -> None:
        super().__init__(
            f"entry {index} of the log ({len(data):,} bytes) cannot be applied: {error!r}. Start it"
            f" again. If all nodes fail so, add --skip-entry {index}: only this command is lost."
        )


class KvServer:
    """One replica. All methods are called in its loop's thread."""

    def __init__(self, options: Options, on_change: Callable[[], None]) -> None:
        """``on_change`` is called after role, term, leader, readiness or failure changed.

        Raises DirectoryInUse, DamagedLog, DamagedSnapshot, OSError, ValueError.
        """
        self.machine = StateMachine()
        self.persister = Persister(options.directory, options.segment_size)
        identity = Identity(options.id, options.cluster, options.voters)
        saved = load_or_save_identity(options.directory, identity)
        self.recovered = self._recover()
        if saved != identity and saved.voters and self.recovered.is_empty:
            # It never took part in the cluster that it was first started for.
            saved = load_or_save_identity(options.directory, identity, replace=True)
        self.options = replace(options, cluster=saved.cluster, voters=saved.voters)
        self.raft = self._build_raft()
        if options.force_new_cluster and self.raft.configuration.members != {options.id}:
            # The others may come back. With another number, nobody takes them for members.
            number = int.from_bytes(os.urandom(7), "big")
            saved = replace(saved, cluster=number, replaces=saved.cluster)
            load_or_save_identity(options.directory, saved, replace=True)
            self.options = replace(self.options, cluster=number)
        options = self.options
        self.on_change = on_change
        self.failure = ""
        self.serving = False
        """Whether this node leads and has committed an entry of its term."""
        self.elections = 0
        self.leader_changes = 0
        self.elected_at: float | None = None
        """When this node became leader; None while it is not."""
        self.requests = 0
        self._loop = asyncio.get_running_loop()
        self._codec = EntryCodec()
        self.messages = MessageCodec(options.cluster, self._codec)
        introduction = members(options.cluster, {options.id: options.peers[options.id]})
        introduction.replaces = saved.replaces
        self.peers = Peers(options.id, options.peers, introduction, self.messages)
        # Requests on their way.
        self.writes = PendingWrites()
        self.reads = PendingReads(self._schedule_turn)
        self._turns: BatchTracer | None = None
        self._proposals: list[Proposal] = []
        """Writes that wait for the end of this turn."""
        self._proposed_bytes = 0
        self._committed: deque[Entry] = deque()
        """Entries that are yet to be applied."""
        self._turn_ends_at = 0.0
        self._turn_scheduled = False
        self._tick_timer: asyncio.TimerHandle | None = None
        self._next_tick_at = 0.0
        self._deaf_until = 0.0
        """A node that joins ignores messages for the lost node whose place it takes."""
        self._leaderless_since = time.monotonic()
        outcomes = DiskCallbacks(
            self._durable, self._send_all, self.raft.compact, self._fail, self._troubled
        )
        self.disk = Disk(self.persister, self._codec, outcomes)
        self._soft_state = SoftState(RaftRole.FOLLOWER, None, self.raft.term)

    def start(self) -> None:
        self.disk.start()
        self.peers.start()
        if self.options.force_new_cluster:
            self.raft.forget_other_members()
        self._next_tick_at = self._loop.time()
        if self.raft.term == 0:
            # The cluster never ran, so there is no leader to wait for: half a timeout is enough.
            for _ in range(self.options.election_ticks // 2):
                self.raft.tick()
        self._tick()

    def trace(self, tracer: Tracer) -> None:
        """Keep what slows requests down; call it after ``start``."""
        self._turns = BatchTracer(tracer)
        self.persister.trace(tracer)

    async def stop(self) -> None:
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        self.on_change = lambda: None
        self._fail("the node is stopping")
        self.disk.stop()
        self.peers.close()

    # --- requests ------------------------------------------------------------------------------

    def write(
        self, data: bytes, commands: Sequence[kv.Command], respond: Callable[..., None]
    ) -> None:
        """Replicate one command, or several that may share an entry.

        ``data`` has them as a serialised ``Batch``. Once they are applied, ``respond`` is called
        with a serialised ``Result`` for each.
        """
        self.requests += len(commands)
        is_full = (
            self.writes.count + len(self._proposals) >= MAX_PENDING
            or self.writes.size + self._proposed_bytes >= MAX_PENDING_WRITE_BYTES
        )
        is_short = len(data) <= MAX_SHARED_WRITE_BYTES
        shares_entry = len(commands) > 1 or (is_short and may_share_entry(commands[0]))
        proposal = Proposal(data, commands, shares_entry, respond)
        if is_full or self.failure or self.disk.full_reason:
            self._refuse(is_full, proposal.answer, self.disk.full_reason)
            return
        if not shares_entry and (reason := rejection_reason(commands[0], len(data))):
            respond(kv.Result(status=kv.INVALID, message=reason).SerializeToString())
            return
        self._proposals.append(proposal)
        self._proposed_bytes += len(data)
        self._schedule_turn()

    def read(self, read: Read, client: FlowControlled, respond: Respond, fail: Respond) -> None:
        """Call ``respond`` with the result of ``read`` once that sees every acknowledged write.

        If this node cannot say, ``fail`` is called with a serialised ``Result`` instead.
        """
        self.requests += 1
        if self._refuse(self.reads.count >= MAX_PENDING, fail):
            return
        if self.raft.role is not RaftRole.LEADER:
            fail(not_leader(self.raft.leader))
            return
        self.reads.gather(PendingRead(read, client, respond, fail))
        self._schedule_turn()

    def get_values(self, keys: Iterable[bytes], max_bytes: int) -> list[bytes | None]:
        """Return the present values.

        Raises ValueError or ResponseBufferFull if they exceed ``max_bytes``.
        """
        machine = self.machine
        now = unix_ms() if machine.expiries.times else 0
        values = [machine.get(key, now) for key in keys]
        size = sum([len(value) for value in values if value is not None])
        if size > max_bytes:
            raise ResponseBufferFull if size <= MAX_READ_BYTES else ValueError(READ_TOO_LARGE)
        return values

    def change_membership(self, change: ConfigChange, respond: Respond) -> None:
        """Change one member; answered when committed. Raises NotLeader, ChangeRefused."""
        index = self.raft.propose_config(change)
        self.writes.add(index, self.raft.term, [Proposal(b"", (kv.Command(),), False, respond)])
        self._schedule_turn()

    def transfer_leadership(self, to: int) -> None:
        """Begin to hand over. Raises NotLeader, ChangeRefused."""
        self.raft.transfer_leadership(to)
        self._schedule_turn()

    def step(self, message: Message) -> None:
        """Handle a Raft message from another node."""
        if self.failure or (self._deaf_until and self._loop.time() < self._deaf_until):
            return
        if self.disk.full_reason and isinstance(message, (PreVote, Vote, TimeoutNow)):
            return  # its vote would not be durable
        try:
            self.raft.step(message)
        except EntriesLost as error:
            if self.options.voters or self._deaf_until:
                self._fail(f"{error}. {REPLACE_NODE_HINT}")
            else:
                self._deaf_until = self._loop.time() + _SECONDS_DEAF_AFTER_LATE_MESSAGE
        except LogCorrupted as error:
            self._fail(f"{error}. {REPLACE_NODE_HINT}")
        else:
            self._schedule_turn()

    def on_announcement(self, node: kv.Members) -> None:
        """Take note of a node that introduces itself. ValueError if its cluster is another."""
        if node.replaces and node.replaces == self.options.cluster:
            self.peers.cluster = node.cluster  # nodes that join ask any node which cluster it is
            self._fail(
                "a new cluster has taken the place of this one (--force-new-cluster). Empty this "
                "node's directory, and start it with --join."
            )
        # A learner may be in the configuration before its address is known.
        self.peers.learn_addresses(node, self.raft.configuration.voters)

    def take_snapshot(self) -> None:
        """Save the state machine, unless that is under way already or nothing is new."""
        saved_index = self.persister.snapshot.meta.index if self.persister.snapshot else 0
        applied = self.raft.applied_index
        if self.disk.saving_snapshot or self.failure or applied <= saved_index:
            return
        meta = self.raft.snapshot_meta(applied)
        began = time.monotonic()
        self.disk.save_snapshot(meta, self.machine.snapshot_chunks())
        if self._turns is not None:
            self._turns.tracer.record_stall("snapshot", began, time.monotonic())

    def yield_leadership(self) -> None:
        """Let the node with the longest log lead: this one lacks space, memory or a fast disk."""
        voters, log = self.raft.configuration.voters, self.raft.log
        # Who has not stored what this node could not store may have a full disk, too, and then it
        # cannot vote. Without a majority of others, this node leads on, so that it can be read.
        needed = log.last_index if self.disk.full_reason else min(log.last_index, log.persisted + 1)
        others = [
            (progress.match, node)
            for node, progress in self.raft.peers.items()
            if progress.is_responsive and node in voters and progress.match >= needed
        ]
        if len(others) >= majority(voters):
            with suppress(NotLeader):  # it hands over already
                self.transfer_leadership(max(others)[1])

    def _refuse(self, full: bool, respond: Respond, trouble: str = "") -> bool:
        """Answer a request that this node cannot take now; return False if it can."""
        if self.failure or trouble:
            text = self.failure or trouble
            respond(kv.Result(status=kv.UNAVAILABLE, message=text).SerializeToString())
        elif full:
            respond(kv.Result(status=kv.OVERLOADED).SerializeToString())
        else:
            return False
        return True

    # --- time ----------------------------------------------------------------------------------

    def _tick(self) -> None:
        if self.failure:
            return
        now = self._loop.time()
        if self._turns is not None:
            self._turns.tracer.tick(self._next_tick_at, now)
        tick = self.options.tick
        missed = max(0, int((now - self._next_tick_at) / tick))
        # Time in which this process did not run does not count: a leader's message may have come
        # meanwhile, and must be read before an election begins.
        self._next_tick_at = max(self._next_tick_at + tick, now + tick / 2)
        self._tick_timer = self._loop.call_at(self._next_tick_at, self._tick)
        if self.raft.role is RaftRole.LEADER and self.disk.full_reason:
            self.yield_leadership()
        if self.raft.role is RaftRole.LEADER or not self.disk.full_reason:
            self.raft.tick(missed)
        self.machine.free_cleared_keys()
        if not self._turn_scheduled:
            self._do_turn()

    # --- a turn of the loop --------------------------------------------------------------------

    def _schedule_turn(self) -> None:
        if not self._turn_scheduled:
            self._loop.call_soon(self._do_turn)
            self._turn_scheduled = True

    def _do_turn(self) -> None:
        """Do what has come up since the last turn: propose, send and store, apply, answer."""
        self._turn_scheduled = False
        if self.failure:
            return
        self._turn_ends_at = time.monotonic() + TURN_SECONDS
        try:
            if self.machine.expiries.times or (self._proposals and not self.serving):
                self._propose_time()
            if self._proposals:
                self._propose_gathered()
            if self.reads.gathered:
                self._start_read_round()
            ready = self.raft.ready()
            if ready is not None:
                self._send_and_store(ready)
            if self._committed:
                self._apply_committed()
            if self.reads.confirmed or self.reads.due:
                self._answer_reads()
            if ready is not None and ready.soft_state is not None:
                self._role_changed(ready.soft_state)
                self._schedule_turn()
            if self._committed or self.reads.due or self.raft.has_more_committed:
                self._schedule_turn()
        except (ApplyFailed, StorageFailed) as error:
            self._fail(str(error))
        except Exception as error:
            self._fail(f"internal error: {error!r}. Start this node again.")
            raise

    def _propose_time(self) -> None:
        """Write to the log that keys have expired, before any write that comes after that."""
        if self.disk.full_reason or (self.writes.count and not self._proposals):
            return  # a write that is under way may have the time already
        now = unix_ms()
        # Until this node serves, entries that are yet to be applied may have keys that expire.
        may_have_expired = (
            self.machine.expiries.any_expired(now) if self.serving else self._proposals
        )
        if may_have_expired:
            batch = kv.Batch()
            batch.commands.add(operation=kv.REMOVE_EXPIRED, expires=now)
            data = batch.SerializeToString()
            self._proposals.insert(0, Proposal(data, batch.commands, False, lambda result: None))

    def _propose_gathered(self) -> None:
        """Propose all writes of this turn of the loop together."""
        proposals, self._proposals = self._proposals, []
        if self._proposed_bytes > MAX_BYTES_PROPOSED_AT_ONCE:
            # Twenty large values in one turn would hold the loop for longer than an election takes.
            sizes = accumulate(len(proposal.data) for proposal in proposals)
            count = 1 + sum(1 for total in sizes if total <= MAX_BYTES_PROPOSED_AT_ONCE)
            proposals, self._proposals = proposals[:count], proposals[count:]
            self._schedule_turn()
        self._proposed_bytes = sum([len(proposal.data) for proposal in self._proposals])
        groups = _group_by_entry(proposals)
        entries = [b"".join([proposal.data for proposal in group]) for group in groups]
        try:
            first_index = self.raft.propose(entries)
        except NotLeader as error:
            answer = not_leader(error.leader)
            for proposal in proposals:
                proposal.answer(answer)
            return
        for index, group in enumerate(groups, first_index):
            self.writes.add(index, self.raft.term, group)
        if self._turns is not None:
            self._turns.take(True, index, proposals)

    def _start_read_round(self) -> None:
        context = self.reads.next_round()
        try:
            self.raft.read_index(context)
        except NotLeader as error:
            self.reads.fail_unconfirmed(not_leader(error.leader))
            return
        if self._turns is not None:
            self._turns.take(False, context, self.reads.asked(context))

    def _send_and_store(self, ready: Ready) -> None:
        if ready.messages:
            self._send_all(ready.messages)
        if ready.snapshot is not None:
            self._committed.clear()
            self.machine = StateMachine.from_snapshot(ready.snapshot.data)
            self.raft.applied(ready.snapshot.meta.index)
        if ready.must_sync:
            self.disk.store(ready)
            if self.disk.bytes_unsynced > MAX_PENDING_WRITE_BYTES:
                self.yield_leadership()  # the followers commit without this disk, even if it hangs
        elif ready.messages_after_sync:
            self.disk.send_after(ready.messages_after_sync)
        self._committed += ready.committed
        for state in ready.reads:
            self.reads.confirm(state)

    def _apply_committed(self) -> None:
        """Apply at least one committed entry, and more until this turn of the loop ends."""
        take_proposals = self.writes.take
        began = now = time.monotonic()
        skipped = False
        while True:
            index, term, kind, data = self._committed.popleft()
            proposals = take_proposals(index, term)
            if index == self.options.skip_entry:
                skipped = True
            elif kind is EntryKind.NORMAL:
                self._apply_entry(index, data, proposals)
            else:
                for change in proposals:
                    change.answer(_OK)
                if term == self.raft.term and self.raft.role is RaftRole.LEADER:
                    self._now_serving()
            now = time.monotonic()
            if not self._committed or now > self._turn_ends_at:
                break
        self.raft.applied(index)
        if self._turns is not None:
            if now - began >= MIN_STALL_SECONDS:
                self._turns.tracer.record_stall("apply", began, now)
            if self.serving:
                self._turns.answered(True, index, began, now, self.raft.committed_by)
        if skipped or self._is_snapshot_due():
            self.take_snapshot()  # later starts need not skip it again

    def _answer_reads(self) -> None:
        began = time.monotonic()
        self.reads.serve(self.raft.applied_index, self._turn_ends_at)
        if self._turns is not None:
            round_, now = self.reads.last_confirmed, time.monotonic()
            self._turns.answered(False, round_, began, now, self.raft.confirmed_by)

    def _apply_entry(self, index: int, data: bytes, proposals: Sequence[Proposal]) -> None:
        """Apply an entry, and answer the clients that proposed it. Raises ApplyFailed."""
        apply = self.machine.apply_command
        try:
            if not proposals:
                self.machine.apply_batch(data)
                return
            results = [[apply(command) for command in proposal.commands] for proposal in proposals]
        except MemoryError:
            raise
        except Exception as error:
            raise ApplyFailed(index, data, error) from error
        for proposal, answers in zip(proposals, results, strict=True):
            try:
                proposal.respond(*answers)
            except Exception as error:
                # What is wrong with one answer must not end the node.
                context = {"message": "an answer failed", "exception": error}
                self._loop.call_exception_handler(context)

    def _is_snapshot_due(self) -> bool:
        snapshot = self.persister.snapshot
        written = self.disk.bytes_since_snapshot
        if snapshot is not None and written < snapshot.size:
            # A snapshot never costs more than the log that led to it.
            return False
        behind = self.raft.applied_index - (snapshot.meta.index if snapshot else 0)
        return behind >= self.options.snapshot_entries or written >= self.options.snapshot_bytes

    def _send_all(self, messages: tuple[Message, ...]) -> None:
        for message in messages:
            if not self.peers.send(message):
                self.raft.report_unreachable(message.receiver)

    def _role_changed(self, state: SoftState) -> None:
        before, self._soft_state = self._soft_state, state
        leading = state.role is RaftRole.LEADER
        self.writes.fail_other_terms(state.term if leading else None, "the leader changed")
        if leading and self.elected_at is None:
            self.elected_at = time.monotonic()
        if not leading:
            self.elected_at = None
            self.serving = False
            self.reads.fail_unconfirmed(not_leader(state.leader))
            if self._turns is not None:
                self._turns.forget()
        if state.role is RaftRole.CANDIDATE and before.role is not RaftRole.CANDIDATE:
            self.elections += 1
        if state.leader is not None and state.leader != before.leader:
            self.leader_changes += 1
        if state.leader is None and before.leader is not None:
            timeout = self.options.election_ticks * self.options.tick
            self._leaderless_since = time.monotonic() - timeout
        self.on_change()

    def _now_serving(self) -> None:
        if not self.serving:
            self.serving = True
            if self._turns is not None:
                since, now = self._leaderless_since, time.monotonic()
                self._turns.tracer.record_stall("no leader", since, now, loop=False)
            self.on_change()

    # --- the disk ------------------------------------------------------------------------------

    def _durable(self, number: int) -> None:
        self.raft.persisted(number)
        if self.raft.has_more_committed:
            self._schedule_turn()

    def _troubled(self) -> None:
        if self.disk.full_reason:
            self.writes.fail_other_terms(None, self.disk.full_reason)
        self.on_change()

    def _fail(self, text: str) -> None:
        """Stop serving for good, and tell everybody who waits."""
        if self.failure:
            return
        self.failure = text
        self.serving = False
        self.disk.node_failed = True
        unavailable = kv.Result(status=kv.UNAVAILABLE, message=text).SerializeToString()
        for proposal in self._proposals:
            proposal.answer(unavailable)
        self._proposals.clear()
        self.writes.fail_other_terms(None, text)
        self.reads.fail_unconfirmed(unavailable)
        self.on_change()

    # --- recovery ------------------------------------------------------------------------------

    def _recover(self) -> Recovered:
        # Recovery makes millions of objects, none of them garbage. To look through them again and
        # again would take a third of the time.
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            recovered = self.persister.recover()
            snapshot = recovered.snapshot
            if snapshot is not None:
                self.machine = StateMachine.from_snapshot(snapshot.read(0, snapshot.size))
        finally:
            if was_enabled:
                gc.enable()
        return recovered

    def _build_raft(self) -> Raft:
        options, recovered = self.options, self.recovered
        snapshot = recovered.snapshot
        return Raft(
            Settings(
                options.id,
                election_ticks=options.election_ticks,
                heartbeat_ticks=options.heartbeat_ticks,
                keep_entries=min(10_000, options.snapshot_entries),
            ),
            random.Random(),
            recovered.hard_state,
            snapshot.meta if snapshot is not None else bootstrap(options.voters),
            recovered.entries,
            snapshot.size if snapshot is not None else 0,
            self._read_snapshot,
        )

    def _read_snapshot(self, meta: SnapshotMeta, offset: int, size: int) -> bytes | None:
        file = self.persister.snapshot
        with suppress(OSError):
            if file is not None and file.meta == meta:
                return file.read(offset, size)
        return None


_OK = kv.Result(status=kv.OK).SerializeToString()


def _group_by_entry(proposals: Sequence[Proposal]) -> list[list[Proposal]]:
    """Decide which proposals share a log entry; their order stays."""
    groups: list[list[Proposal]] = []
    room = 0
    """Commands that the last group can still take."""
    for proposal in proposals:
        if not proposal.shares_entry or room < len(proposal.commands):
            groups.append([])
            room = MAX_COMMANDS_OF_ENTRY if proposal.shares_entry else 0
        room -= len(proposal.commands)
        groups[-1].append(proposal)
    return groups
