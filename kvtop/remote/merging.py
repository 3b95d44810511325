"""Merges the events of several hosts into those of one run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import reduce
from typing import Any

from kvtop.collectors.cluster.status import ClusterCollector, with_lag
from kvtop.events import (
    CollectorStatus,
    Event,
    Health,
    HostStatus,
    NodeState,
    NodeStatus,
    Overhead,
    PipelineStats,
    Role,
    StackIssue,
    TargetsChanged,
    WaitStats,
)
from kvtop.events.trace import TraceReading, TraceView
from kvtop.profile.ring import host_of
from kvtop.remote.translation import with_unique_ids


class Merger:
    """Turns the events of all hosts into events for one store.

    Figures of the whole run are added up once every host has sent its own, so that no rate is taken
    between two hosts. Hosts that are not connected count only in totals.
    """

    def __init__(self, hosts: Sequence[str]) -> None:
        self._hosts = hosts
        self._connected: set[int] = set()
        self._newest: dict[object, dict[int, Any]] = {}
        """The newest event by its kind, then by the number of the host."""
        self._reported_this_round: dict[object, set[int]] = {}
        self._nodes: dict[str, NodeStatus] = {}

    def take(self, number: int, event: Event) -> Event | None:
        """Return the merged event; None while other hosts' are missing. Hosts count from 1."""
        event = with_unique_ids(event, number, self._hosts[number - 1])
        match event:
            case HostStatus():
                (self._connected.add if event.connected else self._connected.discard)(number)
                return event
            case NodeStatus():
                self._nodes[event.name] = event
                return self._with_leader(event)
            case TargetsChanged():
                self._remember(TargetsChanged, number, event)
                changes = self._newest[TargetsChanged].values()
                targets = tuple(target for change in changes for target in change.targets)
                return replace(event, targets=targets)
            case CollectorStatus():
                if event.collector == ClusterCollector.name and self._is_leader_elsewhere(event):
                    event = replace(event, health=Health.OK, reason="")
                kind = CollectorStatus, event.collector
                return _merge_statuses(self._remember(kind, number, event))
            case TraceReading():
                return _merge_readings(self._remember((TraceReading, event.view), number, event))
            case PipelineStats():
                self._remember(PipelineStats, number, event)
                if self._completes_round(PipelineStats, number):
                    return _merge_streams([*self._newest[PipelineStats].values()])
            case WaitStats():
                waits = self._remember(WaitStats, number, event)
                if self._completes_round(WaitStats, number):
                    return _merge_waits(waits)
            case Overhead():
                costs: list[Overhead] = self._remember(Overhead, number, event)
                return max(costs, key=lambda cost: cost.cpu_percent)
            case _:
                return event
        return None

    @property
    def _leader(self) -> NodeStatus | None:
        up = (node for node in self._nodes.values() if node.state is NodeState.UP)
        leaders = (node for node in up if node.role is Role.LEADER)
        return max(leaders, key=lambda node: node.term or 0, default=None)

    def _with_leader(self, node: NodeStatus) -> NodeStatus:
        """Correct role and leader: a host knows only the roles of its own nodes."""
        leader = self._leader
        if leader is None or node.state is not NodeState.UP:
            return node
        if not {host_of(name) for name in self._nodes}.issuperset(self._hosts):
            return replace(node, role=Role.UNKNOWN)  # another host may have a newer leader
        node = with_lag([node, leader])[0]
        is_outdated = node.name != leader.name and node.role in (Role.LEADER, Role.UNKNOWN)
        return replace(node, role=Role.FOLLOWER if is_outdated else node.role, leader=leader.name)

    def _is_leader_elsewhere(self, status: CollectorStatus) -> bool:
        """Whether a host misses the leader because that is, or may be, on another host."""
        if self._leader is not None:
            return True
        return status.health is Health.DEGRADED and len(self._connected) < len(self._hosts)

    def forget(self, tool: TraceView) -> None:
        self._newest.pop((TraceReading, tool), None)

    def _remember(self, kind: object, number: int, event: Event) -> list[Any]:
        """Return the newest events of the connected hosts, or of all if none is connected."""
        newest = self._newest.setdefault(kind, {})
        newest[number] = event
        return [newest[n] for n in newest if n in self._connected] or [*newest.values()]

    def _completes_round(self, kind: object, number: int) -> bool:
        """Whether all hosts have reported, or this one for the second time as another is late."""
        reported = self._reported_this_round.setdefault(kind, set())
        is_second = number in reported
        if is_second:
            reported.clear()
        reported.add(number)
        is_complete = reported >= self._connected
        if is_complete:
            reported.clear()
        return is_complete or is_second


def _merge_statuses(statuses: Sequence[CollectorStatus]) -> CollectorStatus:
    """One status for all hosts. If they differ, only hosts with a problem give a reason."""
    newest = max(statuses, key=lambda status: status.time)
    states = {status.health for status in statuses}
    health = newest.health
    if len(states) > 1:
        statuses = [s for s in statuses if s.health in (Health.DEGRADED, Health.UNAVAILABLE)]
        health = Health.DEGRADED if statuses else Health.OK
        if not states & {Health.OK, Health.DEGRADED}:
            health = Health.STARTING  # it works nowhere yet
    reasons = dict.fromkeys(status.reason for status in statuses if status.reason)
    return CollectorStatus(newest.time, newest.collector, health, " ".join(reasons))


def _merge_streams(streams: Sequence[PipelineStats]) -> PipelineStats:
    return replace(
        reduce(add_earlier_stream, streams),
        time=max(stream.time for stream in streams),
        delay=max((stream.delay for stream in streams if stream.delay is not None), default=None),
        call_graph=", ".join(dict.fromkeys(stream.call_graph for stream in streams)),
        events=tuple(dict.fromkeys(name for stream in streams for name in stream.events)),
        sampled_seconds=max(stream.sampled_seconds for stream in streams),
    )


def add_earlier_stream(before: PipelineStats | None, now: PipelineStats) -> PipelineStats:
    """Add the counts of the streams ``before`` one that began anew."""
    if before is None:
        return now
    flaws: dict[tuple[str, str], StackIssue] = {}
    for flaw in (*now.stack_issues, *before.stack_issues):
        known = flaws.get((flaw.kind, flaw.object))
        samples = flaw.samples + (known.samples if known is not None else 0)
        flaws[flaw.kind, flaw.object] = replace(known or flaw, samples=samples)
    return replace(
        now,
        samples=before.samples + now.samples,
        lost=before.lost + now.lost,
        truncated=before.truncated + now.truncated,
        unsymbolized=before.unsymbolized + now.unsymbolized,
        copied_bytes=before.copied_bytes + now.copied_bytes,
        throttled=before.throttled + now.throttled,
        stack_issues=tuple(sorted(flaws.values(), key=lambda flaw: -flaw.samples)),
    )


def _merge_waits(hosts: Sequence[WaitStats]) -> WaitStats:
    newest = max(hosts, key=lambda host: host.time)
    counts = "switch_rate", "stack_rate", "threads", "lost", "waits_with_stacks"
    sums = {name: sum(getattr(host, name) for host in hosts) for name in counts}
    flaws = tuple(flaw for host in hosts for flaw in host.stack_issues)
    since, every = min(host.since for host in hosts), max(host.stack_every for host in hosts)
    return replace(newest, since=since, stack_every=every, stack_issues=flaws, **sums)


def _merge_readings(readings: Sequence[TraceReading]) -> TraceReading:
    recordings = [reading.coverage for reading in readings]
    longest = max(recordings, key=lambda recording: recording.seconds)
    events, lost = sum(r.event_rate for r in recordings), sum(r.lost for r in recordings)
    rows = tuple(row for reading in readings for row in reading.rows)
    return TraceReading(readings[0].view, replace(longest, event_rate=events, lost=lost), rows)
