"""Sessions for a Raft cluster: one that kvtop starts and controls, or one that it only watches."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from itertools import filterfalse
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, get_args

from msgspec.structs import asdict, replace

from kvtop.collectors.cluster.status import ClusterCollector, LogStatusCollector
from kvtop.collectors.perf.errors import PerfSupport, probe
from kvtop.config.settings import Config, NoTargetError, UsageError, prepare_store_directory
from kvtop.linux.permission_hints import permission_hint
from kvtop.linux.procfs import process_exists
from kvtop.model.events import (
    Batch,
    ClusterSettings,
    CollectorStatus,
    Event,
    Health,
    Marker,
    MarkerKind,
    NodeState,
    NodeStatus,
    PipelineStats,
    StackSample,
    Target,
    TargetsChanged,
)
from kvtop.session.base import Step
from kvtop.session.cluster_kinds import choose_kind
from kvtop.session.errors import FaultError, StartError
from kvtop.session.jobs import check_options
from kvtop.session.live import LiveSession
from kvtop.session.supervisor import Member, SupervisorProcess
from kvtop.targets.attach import AttachError
from kvtop.util.async_tasks import first_completed
from kvtop.util.formatting import plural
from kvtop.workload.supervisor.protocol import (
    Fault,
    Heal,
    Kill,
    Partition,
    Pause,
    PlantHotspot,
    RemoveHotspot,
    RestoreDisk,
    SetLoad,
    SignalFault,
    SlowDisk,
    Tune,
)

if TYPE_CHECKING:
    from kvtop.collectors.cluster.endpoints import EndpointsCollector
    from kvtop.collectors.cluster.external import ExternalClusterCollector
    from kvtop.collectors.cluster.store_processes import Store
    from kvtop.workload.external.monitor import ExternalStore
from kvtop.collectors.perf.record import Launch
from kvtop.workload.tuning import Tuning, describe_change

MAX_SECONDS_TO_SERVE = 20.0
"""A cluster that has no leader by then has failed to start."""
_WATCHED_WITHOUT_STRESS = "kvtop starts no stress clients on a cluster that it only watches."
_NO_LOCAL_MEMBER = (
    "No endpoint is a local process that kvtop may profile. Run kvtop on a member's host, with "
    "sudo if the member belongs to another user."
)
LOAD_STEPS = (100, 200, 400, 1_000, 2_000, 5_000, 10_000)
"""Operations per second. The step above the last one is unlimited."""
UNLIMITED = 0


def next_load(load: int, faster: bool) -> int:
    """Return the step above or below ``load``, which need not be a step itself."""
    if load == UNLIMITED:
        return UNLIMITED if faster else LOAD_STEPS[-1]
    if faster:
        return min((step for step in LOAD_STEPS if step > load), default=UNLIMITED)
    return max((step for step in LOAD_STEPS if step < load), default=load)


class ClusterSession(LiveSession):
    """A cluster that kvtop starts.

    The supervisor starts first, and perf attaches to it. Only then does it start the nodes as its
    children, so that perf follows them. The profile begins with the load, and that of a restarted
    node when it answers. Only an external store is profiled from its first instruction.
    """

    def __init__(self, config: Config, external_store: ExternalStore | None = None) -> None:
        super().__init__(config)
        self._external_store = external_store
        self.nodes_share_launcher = external_store is not None and external_store.has_launcher
        self.is_example = config.cluster == "raft"
        self._cluster: SupervisorProcess | None = None
        self._status: ClusterCollector | None = None
        self._supervisor_pid = 0
        self._load = config.rate
        self._tuning = config.tuning
        self._profiled_since = inf
        self._node_up_since: dict[int, float] = {}
        """When each node first answered, by PID; infinity while it is starting."""

    async def start(self) -> None:
        """Start the supervisor, perf and the nodes, and wait until the profile begins."""
        await check_options(self.config)
        if self.config.dir is not None:
            prepare_store_directory(self.config.dir)
        kind = await choose_kind(self.config, self._external_store)
        config = self.config = kind.config
        self._status = kind.collector
        external = self._external_store
        cluster = SupervisorProcess(self.emit, self._on_member_changed)
        self._cluster = self._owned = cluster
        supervisor, perf = await asyncio.gather(cluster.spawn(), probe())
        self._supervisor_pid = supervisor
        title = f"{kind.title}, {stress_text(config)}" if external is None else kind.title
        self._create_state(title, perf, has_cluster=True)
        if reason := _why_no_stress(config, external):
            self.emit(CollectorStatus(time.monotonic(), "stress", Health.UNAVAILABLE, reason))
        self.collectors.launch_perf(perf, (supervisor,), Launch(is_start_up=self._is_start_up))
        await self._report_opened()
        self.collectors.launch_tracer(requests=False, launcher=supervisor)
        self.collectors.launch(self._status)
        if config.cluster != "etcd" and config.runtime_frames != "off":
            self.collectors.launch_runtime_samplers()
        await self.wait_attached()
        if external is not None:
            self._begin_profile()
        if config.cluster == "raft":
            cluster.send(Tune(**asdict(self._tuning)))
        self._emit_settings()
        try:
            cluster.start(config)
        except OSError as error:
            raise StartError(f"cannot create a temporary directory: {error}.") from error
        await self._wait_until_ready(cluster)
        if config.hotspot:
            self.inject(PlantHotspot(cluster.leader))
        if external is None:
            await self._wait_for_load(cluster)
            self._begin_profile()

    async def _wait_for_load(self, cluster: SupervisorProcess) -> None:
        """Wait for the stress clients' first report. If they fail, the diagnosis has to tell."""
        if not self.config.no_stress:
            await first_completed(
                cluster.loaded.wait(), cluster.exited.wait(), asyncio.sleep(MAX_SECONDS_TO_SERVE)
            )

    def _begin_profile(self) -> None:
        self._profiled_since = time.monotonic()
        self._retarget(tuple(self.state.targets.values()))
        self.collectors.launch_process_monitors()

    def _retarget(self, targets: tuple[Target, ...]) -> None:
        if self._profiled_since < inf:
            super()._retarget(targets)
        else:
            self.collectors.retarget(targets, counted=())

    def _is_start_up(self, sample: StackSample) -> bool:
        """Return whether a sample is of the supervisor, or of a member that was still starting."""
        since = max(self._profiled_since, self._node_up_since.get(sample.pid, -inf))
        return sample.pid == self._supervisor_pid or sample.time < since

    @property
    def steps(self) -> Sequence[Step]:
        """perf, the nodes, their election and the stress clients."""
        if self._profiled_since < inf or self._cluster is None:
            return ()
        config, has_leader = self.config, self._cluster.serving.is_set()
        nodes = config.nodes if self._external_store is None else len(self._external_store.nodes)
        nodes_up = sum(since < inf for since in self._node_up_since.values())
        steps = [
            *self._perf_steps,
            Step(plural(nodes, "node"), has_leader or nodes_up >= nodes),
            Step("electing a leader", has_leader),
        ]
        if self._external_store is None and not config.no_stress:
            steps.append(Step(stress_text(config), is_done=False))
        return steps

    async def _wait_until_ready(self, cluster: SupervisorProcess) -> None:
        """Wait for a leader, or raise StartError.

        An external store may take long to elect one, so it is enough that a node has started. The
        screen then shows the election; a headless run still waits for it.
        """
        is_external, is_headless = self._external_store is not None, self.config.headless
        required = cluster.started if is_external else cluster.serving
        awaited = cluster.serving if is_headless else required
        await first_completed(
            awaited.wait(),
            cluster.exited.wait(),
            cluster.all_nodes_down.wait(),
            asyncio.sleep(MAX_SECONDS_TO_SERVE),
        )
        has_nothing_to_report = is_headless and cluster.all_nodes_down.is_set()
        if not required.is_set() or has_nothing_to_report:
            reason = self._why_start_failed(cluster).rstrip(".")
            raise StartError(f"the cluster did not start: {reason}.")

    def _why_start_failed(self, cluster: SupervisorProcess) -> str:
        """Return the most specific reason that is known."""
        if cluster.errors:
            return cluster.errors[-1]
        for line in reversed(self.state.logs.items):
            if line.level == "error":
                return f"{line.source}: {line.text}"
        symptom = "its supervisor has ended" if cluster.exited.is_set() else "no leader"
        return f"{symptom} within {MAX_SECONDS_TO_SERVE:g} s"

    def emit(self, event: Event) -> None:
        """Apply an event, without what it says about the start-up."""
        if isinstance(event, Batch):
            event = replace(event, samples=tuple(filterfalse(self._is_start_up, event.samples)))
        elif isinstance(event, PipelineStats):
            seconds = event.time - self._profiled_since
            if seconds < 0:
                return
            event = replace(event, sampled_seconds=min(event.sampled_seconds, seconds))
        elif isinstance(event, NodeStatus) and event.state is NodeState.UP:
            self._note_node_up(event)
        super().emit(event)

    def _note_node_up(self, status: NodeStatus) -> None:
        if status.pid is not None and self._node_up_since.get(status.pid) == inf:
            self._node_up_since[status.pid] = status.time

    def _on_member_changed(self, member: Member) -> None:
        if member.kind == "node" and self._external_store is None:
            self._node_up_since.setdefault(member.pid, inf)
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
                hotspot=member.hotspot,
            )

    @property
    def epilogue(self) -> str:
        """A warning about members that kvtop had no permission to stop."""
        if self._cluster is None:
            return ""
        survivors = [
            str(member.pid)
            for member in self._cluster.members.values()
            if member.state is not NodeState.DOWN and process_exists(member.pid)
        ]
        if not survivors:
            return ""
        command = f"sudo kill {' '.join(survivors)}"
        return f"processes of another user are still running: stop them with {command}"

    @property
    def supported_faults(self) -> frozenset[type]:
        """All faults for kvtop's own store, and only signals for other stores."""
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
        """The target rate of kvtop's stress clients, if they run and may be changed."""
        if self.config.readonly or self.config.no_stress or self._external_store is not None:
            return None
        return self._load

    def change_load(self, faster: bool) -> None:
        """Move the stress clients to the next of the `LOAD_STEPS`."""
        if self.load is None or self._cluster is None:
            return
        load = next_load(self._load, faster)
        if load != self._load:
            self._load = load
            self._cluster.send(SetLoad(load))
            self._emit_settings()

    @property
    def tuning(self) -> Tuning | None:
        """That of kvtop's own store, unless ``--readonly`` is set."""
        return self._tuning if self.config.cluster == "raft" and not self.config.readonly else None

    def tune(self, tuning: Tuning) -> None:
        """Send a tuning to the nodes, and mark the moment."""
        if self.tuning in (None, tuning) or self._cluster is None:
            return
        text, self._tuning = describe_change(self._tuning, tuning), tuning
        self._cluster.send(Tune(**asdict(tuning)))
        self.emit(Marker(time.monotonic(), MarkerKind.TUNING, text))
        self._emit_settings()

    def _emit_settings(self) -> None:
        if self._external_store is not None:
            return
        config = self.config
        values: dict[str, object] = {"cluster": config.cluster, "nodes": config.nodes}
        if config.cluster == "raft":
            values |= asdict(self._tuning)
        if not config.no_stress:
            values |= {"clients": config.clients, "rate": self._load, "keys": config.keys}
            values |= {"mix": ":".join(map(str, config.mix)), "value_size": config.value_size}
        options = ((f"--{name.replace('_', '-')}", str(value)) for name, value in values.items())
        self.emit(ClusterSettings(time.monotonic(), tuple(options)))

    def inject(self, fault: Fault) -> None:
        """Check that a fault applies to its member, and pass it to the supervisor."""
        cluster = self._cluster
        if self.why_no_faults or cluster is None:
            super().inject(fault)
            return
        if type(fault) not in self.supported_faults:
            raise FaultError(f"this cluster does not support the fault {type(fault).__name__}")
        member = cluster.members.get(fault.name)
        if member is None or cluster.exited.is_set():
            raise FaultError(f"{fault.name} no longer exists")
        if reason := _why_not_applicable(fault, member):
            raise FaultError(f"{fault.name} {reason}")
        cluster.send(fault)


def _why_not_applicable(fault: Fault, member: Member) -> str:
    """Return why a fault makes no sense in the member's current state, or ''."""
    is_down = member.state is NodeState.DOWN
    match fault:
        case Kill() if is_down:
            return "is down already"
        case Pause() | Partition() | SlowDisk() | PlantHotspot() if is_down:
            return "is down; restart it first"
        case Partition() if member.partitioned:
            return "is partitioned already"
        case Heal() if not member.partitioned:
            return "is not partitioned"
        case SlowDisk() if member.disk_delay:
            return "has a slow disk already"
        case RestoreDisk() if not member.disk_delay:
            return "has no injected disk delay"
        case PlantHotspot() if member.hotspot:
            return "has a hotspot already"
        case RemoveHotspot() if not member.hotspot:
            return "has no planted hotspot"
        case _:
            return ""


class WatchedSession(LiveSession):
    """A cluster that is already running. Its members on this machine are profiled."""

    _perf: PerfSupport

    def __init__(self, config: Config, external_store: ExternalStore | None = None) -> None:
        super().__init__(config)
        self._external_store = external_store

    async def start(self) -> None:
        """Contact the members, and launch the collectors for the local ones."""
        await check_options(self.config)
        watch = self._make_status_collector()
        try:
            self._perf, targets = await asyncio.gather(probe(), watch.discover_targets())
        except AttachError as error:
            raise UsageError(f"{error}.") from None
        self._create_state(watch.title, self._perf, has_cluster=True, watched=True)
        now = time.monotonic()
        self.emit(CollectorStatus(now, "stress", Health.UNAVAILABLE, _WATCHED_WITHOUT_STRESS))
        self.collectors.report_perf(Health.UNAVAILABLE, _NO_LOCAL_MEMBER)
        self.collectors.launch(watch)
        self.collectors.launch_tracer(requests=False)
        self.collectors.launch_process_monitors()
        self._on_members_changed(targets)
        if self.config.runtime_frames != "off":
            self.collectors.launch_runtime_samplers()

    def _make_status_collector(self) -> EndpointsCollector | ExternalClusterCollector:
        if self._external_store is None:
            from kvtop.collectors.cluster.endpoints import EndpointsCollector

            return EndpointsCollector(self.config.endpoints, self._on_members_changed)
        from kvtop.collectors.cluster.external import ExternalClusterCollector

        return ExternalClusterCollector(
            self._external_store, Path(self.config.cluster), self._on_members_changed
        )

    def _on_members_changed(self, targets: tuple[Target, ...]) -> None:
        pids = tuple(target.pid for target in targets)
        if self.collectors.record is not None:
            self.collectors.attach(pids)
        elif targets:
            self.collectors.launch_perf(self._perf, pids)

    def _retarget(self, targets: tuple[Target, ...]) -> None:
        """Follow the members that run now. The run continues without any, as they may return."""
        self.collectors.retarget(targets, targets)


class AttachedStoreSession(WatchedSession):
    """The user has attached to ``raft_server`` or a node: shows that whole cluster."""

    def __init__(self, config: Config, store: Store) -> None:
        super().__init__(config)
        self._store = store

    async def start(self) -> None:
        """Find the nodes, and launch the collectors."""
        from kvtop.collectors.cluster.attached import AttachedStoreCollector

        await check_options(self.config)
        nodes = AttachedStoreCollector(self._store, self._on_members_changed)
        self._perf, targets = await asyncio.gather(probe(), nodes.discover_targets())
        if not targets:
            raise NoTargetError(f"no node of this cluster may be profiled: {permission_hint()}.")
        self._create_state(nodes.title, self._perf, has_cluster=True, watched=True)
        self.emit(TargetsChanged(time.monotonic(), targets))
        self.collectors.launch(nodes)
        if self.config.runtime_frames != "off":
            self.collectors.launch_runtime_samplers()
            if self.config.once:  # Earlier samples of perf would stay without function names.
                await self.collectors.wait_for_runtime_samplers()
        self._on_members_changed(targets)
        self.collectors.launch_tracer(requests=False)
        self.collectors.launch_process_monitors()

    def _retarget(self, targets: tuple[Target, ...]) -> None:
        """End with the last node, like any other run that is attached to processes."""
        self.ended = not targets
        super()._retarget(targets)


def _why_no_stress(config: Config, external: ExternalStore | None) -> str:
    if config.no_stress:
        return "The stress clients are disabled by --no-stress."
    if external is None or external.reports_commits:
        return ""
    return f"{Path(config.cluster).name} has no source for the commit index."


def stress_text(config: Config) -> str:
    """Describe the stress clients for the title of the run."""
    return "no stress" if config.no_stress else plural(config.clients, "client")
