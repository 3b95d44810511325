"""Merges the events of several hosts into the events of one run."""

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
)
from kvtop.events.trace import TraceReading, TraceView
from kvtop.profile.ring import host_of
from kvtop.remote.translation import with_unique_ids


class Merger:
    """Combines events that describe a whole run, and passes all others through.

    Cumulative statistics are emitted in rounds, once every host has sent its own. Otherwise a rate
    would be computed over the short gap between two hosts' reports. A disconnected host still
    counts towards totals, but not towards current values. Hosts are numbered from 1.
    """

    def __init__(self, hosts: Sequence[str]) -> None:
        self._hosts = hosts
        self._connected: set[int] = set()
        self._latest: dict[object, dict[int, Any]] = {}
        """The latest event by topic (its type, plus a name if needed) and by host number."""
        self._reported_this_round: dict[object, set[int]] = {}
        self._nodes: dict[str, NodeStatus] = {}

    def merge(self, host: int, event: Event) -> Event | None:
        """Return the event to apply to the run, or None if it has to wait for other hosts."""
        event = with_unique_ids(event, host, self._hosts[host - 1])
        match event:
            case HostStatus(connected=True):
                self._connected.add(host)
            case HostStatus():
                self._connected.discard(host)
            case NodeStatus():
                self._nodes[event.name] = event
                return self._with_cluster_wide_leader(event)
            case TargetsChanged():
                changes = self._remember(TargetsChanged, host, event).values()
                targets = tuple(target for change in changes for target in change.targets)
                return replace(event, targets=targets)
            case CollectorStatus():
                return self._merge_collector_status(host, event)
            case TraceReading():
                readings = self._remember((TraceReading, event.view), host, event)
                return _merge_trace_readings(self._of_connected(readings))
            case PipelineStats():
                streams = self._remember(PipelineStats, host, event)
                is_due = self._completes_round(PipelineStats, host)
                return _merge_pipeline_stats(list(streams.values())) if is_due else None
            case Overhead():
                latest: list[Overhead] = self._of_connected(self._remember(Overhead, host, event))
                return max(latest, key=lambda overhead: overhead.cpu_percent)
        return event

    def forget(self, view: TraceView) -> None:
        """Drop the readings of a trace view, because its trace is being restarted."""
        self._latest.pop((TraceReading, view), None)

    def _remember(self, topic: object, host: int, event: Event) -> dict[int, Any]:
        """Store an event, and return the latest one of each host on its topic."""
        latest = self._latest.setdefault(topic, {})
        latest[host] = event
        return latest

    def _of_connected(self, events_by_host: dict[int, Any]) -> list[Any]:
        """Return the events of the connected hosts, or all of them if no host is connected."""
        events = [event for host, event in events_by_host.items() if host in self._connected]
        return events or list(events_by_host.values())

    def _completes_round(self, topic: object, host: int) -> bool:
        """Return whether all hosts have now reported, or this one twice because another is late."""
        reported = self._reported_this_round.setdefault(topic, set())
        is_repeat = host in reported
        if is_repeat:
            reported.clear()
        reported.add(host)
        is_complete = reported >= self._connected
        if is_complete:
            reported.clear()
        return is_complete or is_repeat

    @property
    def _leader(self) -> NodeStatus | None:
        up = (node for node in self._nodes.values() if node.state is NodeState.UP)
        leaders = (node for node in up if node.role is Role.LEADER)
        return max(leaders, key=lambda node: node.term or 0, default=None)

    def _with_cluster_wide_leader(self, node: NodeStatus) -> NodeStatus:
        """Correct a node's role, leader and lag. Its host sees only part of the cluster."""
        leader = self._leader
        if leader is None or node.state is not NodeState.UP:
            return node
        if not {host_of(name) for name in self._nodes}.issuperset(self._hosts):
            # A host that has not reported yet may have a leader with a higher term.
            return replace(node, role=Role.UNKNOWN)
        node = with_lag([node, leader])[0]
        is_outdated = node.name != leader.name and node.role in (Role.LEADER, Role.UNKNOWN)
        return replace(node, role=Role.FOLLOWER if is_outdated else node.role, leader=leader.name)

    def _merge_collector_status(self, host: int, status: CollectorStatus) -> CollectorStatus:
        if status.collector == ClusterCollector.name and self._may_have_leader_elsewhere(status):
            status = replace(status, health=Health.OK, reason="")
        statuses = self._remember((CollectorStatus, status.collector), host, status)
        return _merge_statuses(self._of_connected(statuses))

    def _may_have_leader_elsewhere(self, status: CollectorStatus) -> bool:
        """Return whether a host's complaint about a missing leader should be ignored."""
        if self._leader is not None:
            return True
        return status.health is Health.DEGRADED and len(self._connected) < len(self._hosts)


def add_earlier_stream(earlier: PipelineStats | None, current: PipelineStats) -> PipelineStats:
    """Return ``current`` with the cumulative counts of another stream added to it."""
    if earlier is None:
        return current
    issues: dict[tuple[str, str], StackIssue] = {}
    for issue in (*current.stack_issues, *earlier.stack_issues):
        key = issue.kind, issue.object
        known = issues.get(key)
        issues[key] = replace(known, samples=known.samples + issue.samples) if known else issue
    return replace(
        current,
        samples=earlier.samples + current.samples,
        lost=earlier.lost + current.lost,
        truncated=earlier.truncated + current.truncated,
        unsymbolized=earlier.unsymbolized + current.unsymbolized,
        copied_bytes=earlier.copied_bytes + current.copied_bytes,
        throttled=earlier.throttled + current.throttled,
        stack_issues=tuple(sorted(issues.values(), key=lambda issue: -issue.samples)),
    )


def _merge_statuses(statuses: Sequence[CollectorStatus]) -> CollectorStatus:
    """Return one status for all hosts. If they differ, only those with a problem give a reason."""
    newest = max(statuses, key=lambda status: status.time)
    healths = {status.health for status in statuses}
    health = newest.health
    if len(healths) > 1:
        unhealthy = Health.DEGRADED, Health.UNAVAILABLE
        statuses = [status for status in statuses if status.health in unhealthy]
        if not healths & {Health.OK, Health.DEGRADED}:
            health = Health.STARTING  # It does not work anywhere yet, but still may.
        else:
            health = Health.DEGRADED if statuses else Health.OK
    reasons = dict.fromkeys(status.reason for status in statuses if status.reason)
    return CollectorStatus(newest.time, newest.collector, health, " ".join(reasons))


def _merge_pipeline_stats(streams: Sequence[PipelineStats]) -> PipelineStats:
    return replace(
        reduce(add_earlier_stream, streams),
        time=max(stream.time for stream in streams),
        delay=max((stream.delay for stream in streams if stream.delay is not None), default=None),
        call_graph=", ".join(dict.fromkeys(stream.call_graph for stream in streams)),
        events=tuple(dict.fromkeys(name for stream in streams for name in stream.events)),
        sampled_seconds=max(stream.sampled_seconds for stream in streams),
    )


def _merge_trace_readings(readings: Sequence[TraceReading]) -> TraceReading:
    coverages = [reading.coverage for reading in readings]
    coverage = replace(
        max(coverages, key=lambda coverage: coverage.seconds),
        event_rate=sum(coverage.event_rate for coverage in coverages),
        lost=sum(coverage.lost for coverage in coverages),
    )
    rows = tuple(row for reading in readings for row in reading.rows)
    return TraceReading(readings[0].view, coverage, rows)
