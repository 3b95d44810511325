"""What is known now: a session puts every event into the `RunState`, screens and reports read it.

All parts are bounded. Each has a ``revision`` that grows when its data changes, so that a pane
redraws only then. No I/O and no screen.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, replace
from math import inf

from kvtop.events import (
    ON_CPU,
    PIDS_PER_HOST,
    CollectorStatus,
    CounterReading,
    Emit,
    Event,
    FunctionLocation,
    FunctionSource,
    Health,
    HostStatus,
    LogLine,
    MachineActivity,
    Marker,
    MarkerKind,
    NodeStatus,
    Overhead,
    PipelineStats,
    ProcessActivity,
    ProcessUsage,
    RequestTrace,
    Role,
    RuntimeSampleBatch,
    SampleBatch,
    SourceExcerpt,
    StackSample,
    StressStats,
    Target,
    TargetsChanged,
    WaitBatch,
    WaitStats,
    pid_on_host,
)
from kvtop.events.trace import TraceReading
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.ring import HOST_SEPARATOR, SampleRing
from kvtop.profile.series import Series
from kvtop.profile.stacks import StackTable
from kvtop.state import history as parts
from kvtop.state.leadership import Election, describe_election
from kvtop.state.sources import SourceIndex


@dataclass(frozen=True, slots=True)
class RunInfo:
    title: str
    host: str
    kernel: str
    perf_version: str
    python_frames: str
    """"on", "off", "sampled" (apart from perf's), or one sentence on why they cannot be had."""
    started: float
    wall_offset: float
    """Wall clock minus monotonic clock at the start, seconds."""
    has_cluster: bool
    readonly: bool = False
    watched: bool = False
    """Whether the cluster ran already: kvtop only looks at it."""
    remote: str = ""
    """The machines of ``--ssh`` that all figures are of; '' for this one."""
    hosts: tuple[str, ...] = ()
    """All machines of ``--ssh`` if there are several; the first has number 1 in PIDs."""
    cpus: int | None = None
    """The number of CPUs of another machine; None for this one."""
    cpu: str = ""
    """The model of these CPUs."""

    def name_process(self, comm: str, pid: int) -> str:
        """The label of a process that is no target."""
        number = pid // PIDS_PER_HOST
        host = self.hosts[number - 1] + HOST_SEPARATOR if 0 < number <= len(self.hosts) else ""
        return f"{host}{comm}({pid_on_host(pid)})"


_MAX_POINTS = 2400  # 20 minutes of two a second
_MAX_LABELS = _MAX_PLACES = 5000


_FORMER_NAME_OF_ON_CPU = "py-spy"


def _with_current_event_names(samples: Iterable[StackSample]) -> tuple[StackSample, ...]:
    """Translate the runtime stack samples of older recordings."""
    return tuple(
        sample._replace(event=ON_CPU) if sample.event == _FORMER_NAME_OF_ON_CPU else sample
        for sample in samples
    )


class RunState:
    """Everything the screen shows. ``apply`` takes one event; it is called in one thread only.

    ``points`` figures of each kind are kept. ``hook``, if there is one, gets each event first.
    """

    def __init__(self, info: RunInfo, ring: SampleRing, points: int = _MAX_POINTS) -> None:
        self.info = info
        self.ring = ring
        ring.separate_events()
        self.hook: Emit | None = None
        self.counters = parts.CounterHistory(points)
        self.stress = parts.StressHistory(points)
        self.requests = parts.EventList[RequestTrace](2 * points)
        """Ten minutes of a cluster with two processes of clients."""
        self.waits = parts.WaitHistory(ring.table)
        self.runtime_samples = SampleRing(ring.table, max_samples=500_000)
        """Stacks that were read from a runtime. They are never added to perf's samples."""
        self.runtime_samples.separate_events()
        self.runtime_samples.show_event(ON_CPU)
        self.activity = parts.ActivityHistory(max(1, len(info.hosts)), points // 4)
        self.traces = parts.TraceReadings()
        self.cluster = parts.ClusterHistory(points)
        self.markers = parts.EventList[Marker](500)
        self.logs = parts.EventList[LogLine](2000)
        self.collectors: dict[str, CollectorStatus] = {}
        self.collector_log: deque[CollectorStatus] = deque(maxlen=1000)
        self.hosts: dict[str, HostStatus] = {}
        """The machines of ``--ssh``, if there are several."""
        self.pipeline: PipelineStats | None = None
        self.streams: deque[PipelineStats] = deque(maxlen=1000)
        """The last figures of each sample stream; a new stream counts from 0."""
        self.sample_rate = Series(points)
        self.sampled_spans = parts.TimeSpans()
        self.overhead: Overhead | None = None
        self.overhead_history: deque[Overhead] = deque(maxlen=points)
        self.locations: dict[tuple[str, str], FunctionLocation] = {}
        """Compiled functions by name and object."""
        self.sources = SourceIndex()
        self.targets: dict[str, Target] = {}
        self.all_targets: dict[tuple[str, int], Target] = {}
        """Also those that have ended, by label and PID."""
        self.revision = 0
        """Of the header's data: collectors, hosts, pipeline, own and targets."""
        self._labels: dict[int, tuple[str, Role]] = {}
        self._gap_at = float("-inf")
        """When samples were missed for the last time."""

    @property
    def table(self) -> StackTable:
        return self.ring.table

    def apply(self, event: Event) -> None:
        if self.hook is not None:
            self.hook(event)
        match event:
            case SampleBatch():
                self._add_samples(self.ring, event.samples)
                if event.samples and (stats := self.pipeline) is not None:
                    self.sampled_spans.add(
                        stats.time - stats.sampled_seconds, event.samples[-1].time
                    )
            case RuntimeSampleBatch():
                self._add_samples(self.runtime_samples, _with_current_event_names(event.samples))
            case WaitBatch():
                self._add_samples(self.waits.ring, event.samples)
            case WaitStats():
                self.waits.add(event)
            case TraceReading():
                self.traces.add(event)
            case CounterReading():
                self.counters.add(event)
            case NodeStatus():
                self._add_status(event)
            case ProcessUsage():
                self.cluster.add_usage(event)
            case ProcessActivity():
                self.activity.add(event)
            case MachineActivity():
                self.activity.machine.append(event)
            case StressStats():
                self.stress.add(event)
            case RequestTrace():
                self.requests.add(event)
                while self.requests.items[0].time < event.time - self.ring.seconds:
                    self.requests.items.popleft()
            case FunctionLocation():
                self._add_place(event)
            case FunctionSource():
                self.sources.add_function(event)
            case SourceExcerpt():
                self.sources.add_excerpt(event)
            case Marker():
                self._add_marker(event)
            case LogLine():
                self.logs.add(event)
            case PipelineStats():
                self._add_pipeline(event)
            case Overhead():
                self.overhead = event
                self.overhead_history.append(event)
                self.revision += 1
            case CollectorStatus():
                self.collectors[event.collector] = event
                self.collector_log.append(event)
                self.revision += 1
            case HostStatus():
                self.hosts[event.host] = event
                self.revision += 1
            case TargetsChanged():
                self.table.object_aliases |= event.object_aliases
                self._set_targets(event.targets, event.time)

    def source_of(self, frame: Frame) -> str:
        """``file:line`` of a compiled function, '' if it was not looked up yet."""
        place = self.locations.get((frame.symbol, frame.object))
        return "" if place is None else f"{place.file}:{place.line}"

    def sampled_as(self, frame: Frame) -> Frame:
        """The function that samples name: that into which this one is inlined, or itself."""
        place = self.locations.get((frame.symbol, frame.object))
        return (
            frame
            if place is None or not place.inlined_into
            else replace(frame, symbol=place.inlined_into)
        )

    def health(self, collector: str) -> CollectorStatus:
        """The newest status of a collector; STARTING before its first."""
        starting = CollectorStatus(self.info.started, collector, Health.STARTING)
        return self.collectors.get(collector, starting)

    @property
    def is_perf_starting(self) -> bool:
        has_begun = self.pipeline is not None or self.ring.last_time is not None
        return not has_begun and self.health("perf_record").health is Health.STARTING

    @property
    def ended(self) -> float | None:
        """When the last target was seen alive; None while there is one."""
        seen = [intervals[-1].time for intervals in self.activity.processes.values()]
        return max(seen, default=None) if not self.targets else None

    @property
    def newest(self) -> float:
        """The end of what views show. Time stands still when the last target has ended."""
        if self.ended is not None:
            return self.ended + 1.0  # with the marker of the end
        latest = self.pipeline, self.stress.last, self.overhead
        times = [self.info.started, *(event.time for event in latest if event is not None)]
        times += [reading.time for reading in self.cluster.usage.values()]
        times += [status.time for status in self.cluster.nodes.values()]
        return max(times)

    @property
    def disconnected_hosts(self) -> list[str]:
        """Hosts without a connection."""
        return [status.host for status in self.hosts.values() if not status.connected]

    @property
    def samples_and_lost(self) -> tuple[int, int]:
        """How many samples perf delivered and lost since the run began."""
        return sum(one.samples for one in self.streams), sum(one.lost for one in self.streams)

    def sampled_seconds(self, start: float = -inf, end: float = inf) -> float:
        """Of the stretch, in how much perf sampled what the ring still holds."""
        ring = self.ring
        if ring.first_time is None or ring.last_time is None:
            return self.sampled_spans.within(start, end)
        start = max(start, ring.first_time if ring.dropped else ring.last_time - ring.seconds)
        # Old recordings do not tell.
        held = min(end, ring.last_time) - max(start, ring.first_time)
        return self.sampled_spans.within(start, end) or max(0.0, held)

    def wall_time(self, time: float) -> float:
        return time + self.info.wall_offset

    def _add_samples(self, ring: SampleRing, samples: tuple[StackSample, ...]) -> None:
        for sample in samples:
            label_and_role = self._labels.get(sample.pid)
            if label_and_role is None:
                label_and_role = self.info.name_process(sample.comm, sample.pid), Role.OTHER
            ring.append(sample, *label_and_role)

    def _add_place(self, place: FunctionLocation) -> None:
        self.locations[place.symbol, place.object] = place
        if place.inlined:
            self.table.inlined[Frame(place.symbol, place.object, FrameKind.NATIVE)] = place.inlined
        if len(self.locations) > _MAX_PLACES:
            oldest = next(iter(self.locations))
            del self.locations[oldest]
            self.table.inlined.pop(Frame(*oldest, FrameKind.NATIVE), None)

    def _add_marker(self, marker: Marker) -> None:
        if marker.kind is MarkerKind.GAP and not marker.label:
            self._gap_at = max(marker.time, self.sample_rate.last_time or marker.time)
            self.sample_rate.append(self._gap_at, None)
        self.cluster.leadership.add_marker(marker)
        self.markers.add(marker)

    def _add_status(self, status: NodeStatus) -> None:
        before = self.cluster.nodes.get(status.name)
        election_before = self.cluster.leadership.election
        self.cluster.add_status(status)
        if status.pid is not None and (before is None or before.role is not status.role):
            self._labels[status.pid] = (status.name, status.role)
        election = self.cluster.leadership.election
        if election is not None and election is not election_before:
            self._mark_election(election)

    def _mark_election(self, election: Election) -> None:
        key = election.time, MarkerKind.ELECTION, election.leader
        # A recording that began later has the marker itself.
        if not any(
            (marker.time, marker.kind, marker.label) == key for marker in self.markers.items
        ):
            text = describe_election(election)
            self._add_marker(Marker(election.time, MarkerKind.ELECTION, text, election.leader))

    def _add_pipeline(self, stats: PipelineStats) -> None:
        """Keep the counts of a stream of samples: they grow until perf starts a new stream at 0."""
        before = self.pipeline
        if before is not None and stats.samples >= before.samples:
            self.streams.pop()  # the same stream, a little earlier
            if before.time > self._gap_at and stats.time > before.time:
                rate = (stats.samples - before.samples) / (stats.time - before.time)
                self.sample_rate.append(stats.time, rate)
        self.streams.append(stats)
        events_before = before.events if before is not None else ()
        if stats.events and stats.events != events_before:
            self._follow_event(events_before, stats.events)
        self.sampled_spans.add(stats.time - stats.sampled_seconds, stats.time)
        self.pipeline = stats
        self.revision += 1

    def _follow_event(self, before: tuple[str, ...], events: tuple[str, ...]) -> None:
        """Show the first of the new events, unless the user has chosen another one of them."""
        ring = self.ring
        is_chosen = ring.event in events and before and ring.event != before[0]
        if len(ring.events) > 1 and not is_chosen:
            ring.show_event(events[0])

    def _set_targets(self, targets: tuple[Target, ...], time: float) -> None:
        self.targets = {t.label: t for t in targets}
        for target in targets:
            self.all_targets[target.label, target.pid] = target
            node = self.cluster.nodes.get(target.label)
            role = node.role if node is not None and node.pid == target.pid else target.role
            self._labels[target.pid] = (target.label, role)
        self._forget_ended(time - self.ring.seconds)
        self.revision += 1

    def _forget_ended(self, since: float) -> None:
        """Forget most processes that ended long ago: in days many come and go."""
        self.counters.forget_ended(self.targets, since)
        usages, labels = self.cluster.usage, self._labels
        for label in [label for label, usage in usages.items() if usage.time < since]:
            if label not in self.targets:
                del usages[label], self.cluster.usage_over_time[label]
        if len(labels) > _MAX_LABELS:
            alive = {target.pid for target in self.targets.values()}
            for pid in list(labels)[: _MAX_LABELS // 2]:
                if pid not in alive:
                    del labels[pid]
