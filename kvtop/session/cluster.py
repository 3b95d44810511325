"""Runs of a Raft cluster: one that kvtop starts and may harm, or one that runs already."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import TYPE_CHECKING, get_args

from kvtop.collectors.cluster.status import ClusterCollector, LogStatusCollector
from kvtop.collectors.perf.errors import PerfSupport, probe
from kvtop.collectors.targets.attach import AttachError
from kvtop.config.settings import Config, UsageError, prepare_store_directory
from kvtop.events import (
    PYTHON_SAMPLER,
    CollectorStatus,
    Event,
    Health,
    LogLine,
    NodeState,
    SampleBatch,
    Target,
)
from kvtop.linux.procfs import process_exists
from kvtop.session.base import FaultError, StartError
from kvtop.session.cluster_kinds import choose_kind
from kvtop.session.jobs import check_options
from kvtop.session.local import LocalSession
from kvtop.session.supervisor import Member, SupervisorProcess
from kvtop.util.async_tasks import first_completed
from kvtop.workload.supervisor.protocol import (
    Fault,
    Heal,
    Kill,
    Partition,
    Pause,
    RestoreDisk,
    SetLoad,
    SignalFault,
    SlowDisk,
)

if TYPE_CHECKING:
    from kvtop.collectors.cluster.endpoints import EndpointsCollector
    from kvtop.collectors.cluster.external import ExternalClusterCollector
    from kvtop.workload.external.monitor import ExternalStore

MAX_SECONDS_TO_SERVE = 20.0
_PYTHON_IS_SAMPLED_SEPARATELY = (
    "Python stacks are sampled separately from native ones: "
    "perf can name Python functions only with Python 3.13 or newer."
)
_NO_STRESS_HERE = "kvtop starts no stress clients on a cluster that it only watches."
_NO_MEMBER_HERE = (
    "No endpoint is a process of this machine that may be profiled: run kvtop where the members "
    "run, with sudo where they belong to another user."
)
LOAD_STEPS = (100, 200, 500, 1_000, 2_000, 5_000, 10_000)
"""Operations per second. The step above the last one is unlimited."""
UNLIMITED = 0


def next_load(load: int, faster: bool) -> int:
    """Return the step above or below ``load``, which need not be a step itself."""
    if load == UNLIMITED:
        return UNLIMITED if faster else LOAD_STEPS[-1]
    if faster:
        return min((step for step in LOAD_STEPS if step > load), default=UNLIMITED)
    return max((step for step in LOAD_STEPS if step < load), default=load)


class ClusterSession(LocalSession):
    """A cluster that kvtop starts.

    First comes the supervisor, to which perf attaches. Only then it starts the nodes, as its
    children, so that perf follows them from their first instruction.
    """

    def __init__(self, config: Config, own_store: ExternalStore | None = None) -> None:
        super().__init__(config)
        self._own_store = own_store
        self.nodes_share_launcher = own_store is not None and own_store.has_launcher
        self._cluster: SupervisorProcess | None = None
        self._status: ClusterCollector | None = None
        self._supervisor_pid = 0
        self._load = config.rate

    async def start(self) -> None:
        await check_options(self.config)
        if self.config.dir is not None:
            prepare_store_directory(self.config.dir)
        kind = await choose_kind(self.config, self._own_store)
        config = self.config = kind.config
        self._status = kind.collector
        own = self._own_store
        cluster = SupervisorProcess(self.emit, self._member_changed, kind.jit)
        self._cluster = self._owned = cluster
        supervisor, facts = await asyncio.gather(cluster.spawn(), probe())
        self._supervisor_pid = supervisor
        title = f"{kind.title}, {stress_text(config)}" if own is None else kind.title
        self._open_store(title, facts, kind.frames, has_cluster=True)
        if reason := _why_no_stress(config, own):
            self.emit(CollectorStatus(time.monotonic(), "stress", Health.UNAVAILABLE, reason))
        self.collectors.launch_perf(facts, (supervisor,))
        await self._report_opened()
        self.collectors.launch(self._status)
        self.collectors.launch_process_monitors()
        await self.wait_attached()
        try:
            cluster.start(config)
        except OSError as error:
            raise StartError(f"no temporary directory can be made: {error}.") from error
        await self._wait_until_ready(cluster)
        if kind.frames == "sampled":
            self.emit(
                LogLine(time.monotonic(), PYTHON_SAMPLER, "info", _PYTHON_IS_SAMPLED_SEPARATELY)
            )
        if kind.frames == "sampled" or (own is not None and config.python_frames != "off"):
            self.collectors.launch_runtime_samplers()

    async def _wait_until_ready(self, cluster: SupervisorProcess) -> None:
        """Wait for a leader. Somebody's own store may take long to elect one, which the screen
        shows: there it is enough that a node has started."""
        is_own, is_headless = self._own_store is not None, self.config.headless
        ready = cluster.started if is_own and not is_headless else cluster.serving
        timeout = asyncio.sleep(MAX_SECONDS_TO_SERVE, False)
        await first_completed(
            ready.wait(), cluster.exited.wait(), cluster.all_nodes_down.wait(), timeout
        )
        has_begun = (cluster.started if is_own else cluster.serving).is_set()
        if has_begun and not (is_headless and cluster.all_nodes_down.is_set()):
            return
        reason = "its supervisor has ended" if cluster.exited.is_set() else "no leader"
        reasons = [f"{reason} within {MAX_SECONDS_TO_SERVE:g} s"]
        logs = self.state.logs.items
        reasons += [f"{line.source}: {line.text}" for line in logs if line.level == "error"]
        reasons += cluster.errors
        raise StartError(f"the cluster did not start: {reasons[-1].rstrip('.')}.")

    def emit(self, event: Event) -> None:
        if isinstance(event, SampleBatch):
            # perf has to be attached to the supervisor, which is no part of the cluster.
            event = SampleBatch(tuple(s for s in event.samples if s.pid != self._supervisor_pid))
        super().emit(event)

    def _member_changed(self, member: Member) -> None:
        if self._status is not None and member.status_port is not None:
            if isinstance(self._status, LogStatusCollector) and member.status is not None:
                self._status.status_by_node[member.name] = member.status
            pid = None if member.state is NodeState.DOWN else member.pid
            self._status.set_process(
                member.name,
                pid,
                member.state,
                host="127.0.0.1",
                status_port=member.status_port,
                partitioned=member.partitioned,
                disk_delay=member.disk_delay,
            )

    @property
    def epilogue(self) -> str:
        members = self._cluster.members.values() if self._cluster is not None else ()
        alive = (member.pid for member in members if member.state is not NodeState.DOWN)
        left = " ".join(str(pid) for pid in alive if process_exists(pid))
        return left and f"what runs as another user goes on: end it with sudo kill {left}"

    @property
    def supported_faults(self) -> frozenset[type]:
        if self.why_no_faults:
            return frozenset()
        if self.config.cluster != "raft":
            return frozenset(get_args(SignalFault))
        faults = frozenset(get_args(Fault))
        if self.config.nodes == 1:
            return faults - {Partition, Heal}  # It has no peers to be cut off from.
        return faults

    @property
    def load(self) -> int | None:
        if self.config.readonly or self.config.no_stress or self._own_store is not None:
            return None
        return self._load

    def change_load(self, faster: bool) -> None:
        if self.load is None or self._cluster is None:
            return
        load = next_load(self._load, faster)
        if load != self._load:
            self._load = load
            self._cluster.send(SetLoad(load))

    def inject(self, fault: Fault) -> None:
        cluster = self._cluster
        if self.why_no_faults or cluster is None:
            super().inject(fault)
            return
        if type(fault) not in self.supported_faults:
            raise FaultError(f"this cluster does not support the fault {type(fault).__name__}")
        member = cluster.members.get(fault.name)
        if member is None or cluster.exited.is_set():
            raise FaultError(f"there is no {fault.name} any more")
        if reason := _why_not_applicable(fault, member):
            raise FaultError(f"{fault.name} {reason}")
        cluster.send(fault)


def _why_not_applicable(fault: Fault, member: Member) -> str:
    """Return why a fault makes no sense in the member's current state, or ''."""
    is_down = member.state is NodeState.DOWN
    match fault:
        case Kill() if is_down:
            return "is down already"
        case Pause() | Partition() | SlowDisk() if is_down:
            return "is down; restart it first"
        case Partition() if member.partitioned:
            return "is partitioned already"
        case Heal() if not member.partitioned:
            return "is not partitioned"
        case SlowDisk() if member.disk_delay:
            return "has a slow disk already"
        case RestoreDisk() if not member.disk_delay:
            return "has no injected disk delay"
        case _:
            return ""


class WatchedSession(LocalSession):
    """A cluster that runs already, whose members on this machine are profiled."""

    _facts: PerfSupport

    def __init__(self, config: Config, own_store: ExternalStore | None = None) -> None:
        super().__init__(config)
        self._own_store = own_store

    async def start(self) -> None:
        await check_options(self.config)
        watch = self._watch()
        try:
            self._facts, targets = await asyncio.gather(probe(), watch.discover_targets())
        except AttachError as error:
            raise UsageError(f"{error}.") from None
        frames = "on" if any(target.python_frames for target in targets) else "off"
        self._open_store(watch.title, self._facts, frames, has_cluster=True, watched=True)
        now = time.monotonic()
        self.emit(CollectorStatus(now, "stress", Health.UNAVAILABLE, _NO_STRESS_HERE))
        self.collectors.report_perf(Health.UNAVAILABLE, _NO_MEMBER_HERE)
        self.collectors.launch(watch)
        self.collectors.launch_process_monitors()
        self._members_moved(targets)
        if self._own_store is not None and self.config.python_frames != "off":
            self.collectors.launch_runtime_samplers()

    def _watch(self) -> EndpointsCollector | ExternalClusterCollector:
        if self._own_store is None:
            from kvtop.collectors.cluster.endpoints import EndpointsCollector

            return EndpointsCollector(self.config.endpoints, self._members_moved)
        from kvtop.collectors.cluster.external import ExternalClusterCollector

        return ExternalClusterCollector(
            self._own_store, Path(self.config.cluster), self._members_moved
        )

    def _members_moved(self, targets: tuple[Target, ...]) -> None:
        pids = tuple(target.pid for target in targets)
        if self.collectors.record is not None:
            self.collectors.attach(pids)
        elif targets:
            self.collectors.launch_perf(self._facts, pids)

    def _retarget(self, targets: tuple[Target, ...]) -> None:
        """Follow the members that run now. Others may come back, so the run goes on."""
        self.collectors.retarget(targets, targets)


def _why_no_stress(config: Config, own: ExternalStore | None) -> str:
    if config.no_stress:
        return "No stress clients run, as --no-stress asks."
    if own is None or own.reports_commits:
        return ""
    return f"{Path(config.cluster).name} does not say who tells the commit index."


def stress_text(config: Config) -> str:
    if config.no_stress:
        return "no stress"
    return f"{config.clients} client{'' if config.clients == 1 else 's'}"
