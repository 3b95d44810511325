"""Builds the object that ``--json --full`` prints. The schema ``kvtop-report`` has its keys."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from math import inf
from typing import Any, TypeVar

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.requests.routes import measure_traffic
from kvtop.analysis.wall_time.rows import BreakdownRow, breakdown_rows
from kvtop.cli.headless.missing_samples import reason_for_no_samples
from kvtop.diagnosis.explain import explain
from kvtop.diagnosis.model import Diagnosis, Finding
from kvtop.events import REQUEST_TRACER, CommandExit, Health, PipelineStats, pid_on_host
from kvtop.formats.routes import RouteRow, route_row, total_row
from kvtop.formats.schemas import source_location
from kvtop.profile.frames import Frame
from kvtop.profile.hotspots import Hotspot, hotspots
from kvtop.profile.ring import GroupKey, SampleFilter
from kvtop.profile.scope import Scope
from kvtop.session.base import Session
from kvtop.state.run_state import RunState

_MAX_FUNCTIONS = 100

_Row = TypeVar("_Row")


def make_report(
    session: Session, window: float, diagnosis: Diagnosis | None = None
) -> dict[str, Any]:
    """Return what the UI would show now, as plain data. Values that were not measured are None.

    ``window`` is in seconds, and infinite for the whole run. ``diagnosis`` replaces the live one.
    """
    state = session.state
    diagnosis = diagnosis or session.diagnosis(Scope(window))
    return {
        "time": state.wall_time(time.monotonic()),
        "target": state.title,
        "command": _command(state.command_exit),
        "leader": state.cluster.leader,
        "nodes": [
            asdict(node) | {"pid": node.pid and pid_on_host(node.pid)}
            for _, node in sorted(state.cluster.nodes.items())
        ],
        "hosts": [asdict(host) for host in state.hosts.values()],
        "usage": [
            asdict(usage) | {"pid": pid_on_host(usage.pid)}
            for usage in state.cluster.usage.values()
        ],
        "stress": _stress(state),
        "requests": _requests(state, start=session.measured_until - window),
        "counters": [
            asdict(reading)
            for label in state.counters.labels
            for event in state.counters.events
            if (reading := state.counters.last(label, event)) is not None
        ],
        "profile": _profile(session, window),
        "findings": [finding_row(finding) for finding in diagnosis.findings],
        "summary": finding_row(diagnosis.summary) if diagnosis.summary else None,
        "no_findings": _reason_for_no_findings(diagnosis),
        "explain": explain(diagnosis) if session.config.explain else None,
        "wall_time": [_wall_time_row(row) for row in breakdown_rows(diagnosis.breakdown.active)],
        "overhead": asdict(state.overhead) if state.overhead else None,
        "collectors": {
            name: {"health": status.health, "reason": status.reason}
            for name, status in state.collectors.items()
        },
    }


def _command(ending: CommandExit | None) -> dict[str, Any] | None:
    if ending is None:
        return None
    return {
        "exit_status": ending.exit_status,
        "signal": ending.signal or None,
        "wall_seconds": ending.wall_seconds,
        "user_seconds": ending.user_seconds,
        "system_seconds": ending.system_seconds,
        "peak_rss": ending.peak_rss,
    }


def _stress(state: RunState) -> dict[str, Any] | None:
    if state.stress.last is None or state.serves_requests:
        return None
    stats = asdict(state.stress.last)
    del stats["buckets"], stats["latency_seconds"]  # Only --metrics needs the histogram.
    return stats


def _requests(state: RunState, start: float) -> dict[str, Any] | None:
    """Return a server's requests since a time, or why they are unknown; None without a server."""
    traffic = measure_traffic(state, start, inf) if state.serves_requests else None
    if traffic is not None:
        return {
            "total": _route(total_row(traffic)),
            "routes": [_route(route_row(route)) for route in traffic.routes],
            "not_measurable": list(traffic.multiplexed),
            "traced_share": traffic.traced_share,
            "not_measured": None,
        }
    status = state.health(REQUEST_TRACER)
    if status.health is not Health.UNAVAILABLE:
        return None
    return {
        "total": None,
        "routes": [],
        "not_measurable": [],
        "traced_share": None,
        "not_measured": status.reason,
    }


def _route(row: RouteRow) -> dict[str, Any]:
    return asdict(row) | {"time_shares": dict(row.time_shares)}


def _profile(session: Session, window: float) -> dict[str, Any]:
    state, stats = session.state, session.state.pipeline
    counts = session.recent_stacks(window)
    samples = sum(counts.values())
    seconds = _sampled_seconds(session, window)
    cpu = session.cpu_functions(Scope(window))
    functions = _top(cpu.functions, lambda function: function.total_share)
    symbols = _top(hotspots(state.table, counts), lambda symbol: symbol.total)
    return {
        "window": min(window, seconds),
        "seconds": seconds,
        "samples": samples,
        "no_samples": None if samples else reason_for_no_samples(state),
        "event": state.ring.event or (stats.event if stats else None),
        "events": _samples_by_event(state, window),
        "stream": _stream(stats) if stats else None,
        "functions": [_function_row(state, function) for function in functions],
        "runtime_sampled_percent": 100 * cpu.runtime_sampled_share,
        "runtime_samples": cpu.runtime_samples,
        "runtime_missed_percent": 100 * cpu.missed_share,
        "hot_symbols": [_symbol_row(state, symbol, samples) for symbol in symbols],
    }


def _sampled_seconds(session: Session, window: float) -> float:
    """Return the sampled part of the window. perf also runs before a command and after it."""
    state, start = session.state, session.measured_until - window
    command, last_sample = state.command_exit, state.ring.last_time
    if command is None:
        return state.sampled_seconds(max(start, session.command_started_at))
    # Its children may have been sampled for longer.
    end = command.time if last_sample is None else max(command.time, last_sample)
    return state.sampled_seconds(max(start, command.started_at), end)


def _stream(stats: PipelineStats) -> dict[str, Any]:
    # The enum's values are the older terms that recordings store.
    issues = [asdict(issue) | {"kind": issue.kind.name.lower()} for issue in stats.stack_issues]
    return asdict(stats) | {"stack_issues": issues}


def _samples_by_event(state: RunState, window: float) -> dict[str, int]:
    newest = state.ring.last_time
    if newest is None:
        return {}
    all_events = SampleFilter(start=newest - window, events=frozenset(state.ring.events))
    groups = state.ring.stack_counts_by(all_events, GroupKey.EVENT)
    return {event: sum(counts.values()) for event, counts in groups.items()}


def finding_row(finding: Finding) -> dict[str, Any]:
    """Return a finding or a summary as plain data."""
    return {
        "rule": finding.rule_id,
        "kind": finding.kind,
        "severity": finding.severity.name.lower(),
        "text": finding.text,
        "headline": finding.headline,
        "evidence": finding.detail,
        "recommendation": finding.recommendation,
        **source_location(finding.function),
        "host": finding.host or None,
        "cost": finding.cost,
        "hot_path": [_hot_path_row(step) for step in finding.hot_path],
    }


def _hot_path_row(function: AppFunction) -> dict[str, Any]:
    return {**source_location(function), "share": function.total_share}


def _reason_for_no_findings(diagnosis: Diagnosis) -> str | None:
    if diagnosis.findings:
        return None
    return diagnosis.summary.text if diagnosis.summary else diagnosis.pending


def _wall_time_row(row: BreakdownRow) -> dict[str, Any]:
    function = row.function
    return {
        "function": function.symbol if function else None,
        "file": function.file if function else None,
        "line": function.line if function else None,
        "other": row.other,
        "state": row.state,
        "threads": row.threads,
        "seconds": row.seconds,
        "share": row.share,
    }


def _top(by_self_time: Sequence[_Row], total_time: Callable[[_Row], float]) -> list[_Row]:
    """Return the top functions by self time, followed by the other top ones by total time."""
    top_self = list(by_self_time[:_MAX_FUNCTIONS])
    top_total = sorted(by_self_time, key=total_time, reverse=True)[:_MAX_FUNCTIONS]
    return top_self + [row for row in top_total if row not in top_self]


def _function_row(state: RunState, function: AppFunction) -> dict[str, Any]:
    frame = state.table.display_frame(function.frame)
    if frame.file:  # Compiled functions are listed by their object file, as in kvtop diff.
        frame = replace(frame, line=function.line)
    return _row(state, frame, function.samples, function.self_share, function.total_share)


def _symbol_row(state: RunState, spot: Hotspot, samples: int) -> dict[str, Any]:
    frame = state.table.display_frame(spot.frame)
    return _row(state, frame, spot.self_weight, spot.self_weight / samples, spot.total / samples)


def _row(
    state: RunState, frame: Frame, samples: int, self_share: float, total_share: float
) -> dict[str, Any]:
    return {
        "symbol": frame.symbol,
        "object": frame.object,
        "file": frame.file,
        "line": state.sources.line_number(frame),
        "kind": frame.kind.name.lower(),
        "samples": samples,
        "self_percent": 100 * self_share,
        "total_percent": 100 * total_share,
    }
