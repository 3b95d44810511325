"""Writes a `RunReport` as JSON, in the schema ``kvtop-report``.

The short form has the diagnosis, and what is needed to judge whether it can be trusted. It leaves
keys out, but never renames one or shortens a list, so a script also works with ``--full``.
"""

from __future__ import annotations

import json
from collections import defaultdict
from typing import Any

from msgspec import Struct, to_builtins
from msgspec.structs import replace

from kvtop import __version__
from kvtop.analysis.cluster.node_figures import NodeFigures
from kvtop.analysis.requests.routes import QUEUES
from kvtop.analysis.wall_time.rows import BreakdownRow
from kvtop.diagnosis.model import Diagnosis, Finding
from kvtop.model.events import (
    GET,
    PUT,
    CommandExit,
    MachineActivity,
    NodeMetrics,
    NodeStatus,
    PipelineStats,
    ServiceActivity,
    StressStats,
)
from kvtop.model.events.store_metrics import MetricDifference
from kvtop.report.once.model import ProfileSummary, RunOutcome, RunReport
from kvtop.report.once.trace_json import traces_as_json
from kvtop.report.schemas import REPORT, finding_keys, source_location
from kvtop.report.tables.route_table import RequestSummary, TableLine, TableOfRoute
from kvtop.report.tables.routes import RouteRow

_MACHINE_KEYS = (
    *("cpus", "busy_cores", "user_cores", "system_cores", "iowait_cores", "steal_cores"),
    *("own_cores", "memory_total", "memory_used", "memory_cached", "swap_used"),
    *("disk_busy_share", "disk_read_rate", "disk_write_rate", "receive_rate", "send_rate"),
)
_SERVICE_KEYS = "cpu_cores", "exited_cores", "memory", "start_rate", "throttled_share"
_IO_KEYS = "disk_read_rate", "disk_write_rate", "tcp_rate"


def format_json(report: RunReport, is_full: bool) -> str:
    """Return the report as a single line of JSON, using only ASCII."""
    diagnosis = report.diagnosis
    content = {
        "time": report.unix_time,
        "target": report.target,
        "command": _command(report.command),
        "findings": [_finding(finding) for finding in diagnosis.findings],
        "no_findings": report.no_findings,
        "summary": _summary(diagnosis),
        "requests": _requests(report.requests, is_full) if report.requests else None,
        "cpu_cores": report.cpu_cores,
        "profile": _profile(report.profile, is_full),
        "collectors": {
            name: {"health": status.health, "reason": status.text}
            for name, status in report.collectors.items()
        },
        "explain": report.explain,
    }
    if report.machine is not None:
        content["machine"] = _machine(report.machine, is_full)
    if report.node_figures:
        content["cluster"] = [
            _member(node, report.node_figures[node.name]) for node in report.nodes
        ]
    if report.links:
        content["links"] = [_fields(link) for link in report.links]
    if traces := traces_as_json(report.traces, report.collectors):
        content["traces"] = traces
    if report.outcome is not None:
        content["run"] = _run(report.outcome)
    if is_full:
        content |= _measurements(report)
    return json.dumps(REPORT.document(content, is_full))


def _measurements(report: RunReport) -> dict[str, Any]:
    content = {
        "leader": report.leader,
        "nodes": [_fields(node) for node in report.nodes],
        "usage": [_fields(usage) for usage in report.usage],
        "stress": _stress(report.stress) if report.stress else None,
        "counters": [_fields(reading) for reading in report.counters],
        "wall_time": [_wall_time_row(row) for row in report.wall_time],
        "overhead": _fields(report.overhead) if report.overhead else None,
    }
    if compared := report.node_metrics:
        content["node_metrics"] = {name: _metrics(metrics) for name, metrics in compared.items()}
    if outcome := report.outcome:
        content["load"] = _fields(outcome.load) if outcome.load else None
        content["totals"] = [_fields(total) for total in outcome.totals]
    return content


def _member(node: NodeStatus, figures: NodeFigures) -> dict[str, Any]:
    return {
        "name": node.name,
        "state": node.state,
        "role": node.role,
        "lag": node.lag,
        "request_rate": figures.request_rate,
        "sync_seconds": figures.sync_seconds,
        "slowest_sync": figures.slowest_sync,
        "has_stale_role": figures.has_stale_role,
        "cpu_cores": figures.cpu_cores,
        "cpu_wait": figures.runnable_threads,
        "round_trip": figures.round_trip,
        "late_share": figures.late_share,
        "test_read": figures.test_read,
        "failure_rate": figures.failure_rate,
        "db_size": node.db_size,
        "db_limit": node.db_limit,
    }


def _metrics(metrics: NodeMetrics) -> dict[str, Any]:
    return {
        "differences": [_difference(difference) for difference in metrics.differences],
        "call_rates": dict(metrics.call_rates),
    }


def _difference(difference: MetricDifference) -> dict[str, Any]:
    content = _fields(difference) | {"labels": dict(difference.labels)}
    # The list is already sorted by score, and belongs to one node.
    del content["score"], content["node"]
    return content


def _run(outcome: RunOutcome) -> dict[str, Any]:
    recording = outcome.recording
    return {
        "kvtop": __version__,
        "host": outcome.info.host,
        "kernel": outcome.info.kernel,
        "perf": outcome.info.perf_version,
        "seconds": outcome.seconds,
        "interrupted": outcome.interrupted,
        "recording": {"file": str(recording.path), "bytes": recording.size} if recording else None,
        "recording_error": outcome.recording_error or None,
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
        "cores_used": ending.cores_used,
        "cores": ending.cpus,
        "kvtop_seconds": ending.kvtop_seconds or None,
    }


def _summary(diagnosis: Diagnosis) -> dict[str, Any] | None:
    """Return the diagnosis's summary as JSON, omitting a time breakdown that a finding repeats."""
    if (summary := diagnosis.summary) is None:
        return None
    is_repeated = any(finding.outline[:1] == summary.outline[:1] for finding in diagnosis.findings)
    return _finding(replace(summary, outline=()) if is_repeated else summary)


def _finding(finding: Finding) -> dict[str, Any]:
    return finding_keys(finding) | {
        "kind": finding.kind,
        "severity": finding.severity.name.lower(),
    }


def _machine(machine: MachineActivity, is_full: bool) -> dict[str, Any]:
    content = {name: getattr(machine, name) for name in _MACHINE_KEYS} | {
        "seconds": machine.interval,
        "disk": machine.disk or None,
        "link_rate": machine.link_rate or None,
    }
    if is_full:
        content["services"] = [_service(activity) for activity in machine.services]
    return content


def _service(activity: ServiceActivity) -> dict[str, Any]:
    service = activity.service
    return {
        **{name: value for name, value in _fields(service).items() if name != "screen_command"},
        **{name: getattr(activity, name) for name in _SERVICE_KEYS},
        **{name: getattr(activity, name) if activity.has_io else None for name in _IO_KEYS},
    }


def _stress(stats: StressStats) -> dict[str, Any]:
    content = _fields(stats)
    del content["buckets"], content["latency_seconds"]  # Only --metrics needs the histogram.
    del content["is_partial"]  # The collector's status already reports this.
    return content


def _requests(requests: RequestSummary, is_full: bool) -> dict[str, Any]:
    # Each table of the built-in store lists all Raft phases, so the short form keeps only the
    # first.
    is_of_store = {table.name for table in requests.tables} == {PUT, GET}
    tables = requests.tables[:1] if is_of_store and not is_full else requests.tables
    content: dict[str, Any] = {
        "total": _route(requests.total) if requests.total else None,
        "not_measurable": requests.not_measurable,
        "traced_share": requests.traced_share,
        "not_measured": requests.not_measured,
        "tables": [_route_table(route) for route in tables],
    }
    if is_full:
        content["routes"] = [_route(route) for route in requests.routes]
    return content


def _route(row: RouteRow) -> dict[str, Any]:
    shares = defaultdict[str, float](float)
    for category, share in row.time_shares:
        # The schema has one key for all queues.
        shares["queued" if category in QUEUES else category] += share
    return _fields(row) | {"time_shares": dict(shares)}


def _route_table(route: TableOfRoute) -> dict[str, Any]:
    table = route.table
    return {
        "route": route.name,
        "rate": route.rate,
        **_times(table.total),
        "calls": table.total.calls,
        "slowest_share": table.slowest_share,
        "examined": table.observed_requests,
        "rows": [_table_line(row) | {"phase": row.phase, "calls": row.calls} for row in table.rows],
    }


def _table_line(line: TableLine) -> dict[str, Any]:
    parts = [_table_line(part) for part in line.parts]
    state = {} if line.state is None else {"state": line.state}
    return {
        "text": line.texts[0],
        **state,
        **_times(line),
        **source_location(line.function),
        "parts": parts,
    }


def _times(line: TableLine) -> dict[str, float | None]:
    mean, slowest = line.known_times
    return {"mean": mean, "slowest": slowest}


def _profile(profile: ProfileSummary, is_full: bool) -> dict[str, Any]:
    if is_full:
        fields = _fields(profile)
        del fields["independent_share"]
        return fields | {"stream": _stream(profile.stream) if profile.stream else None}
    return {
        "seconds": profile.seconds,
        "samples": profile.samples,
        "event": profile.event,
        "no_samples": profile.no_samples,
    }


def _stream(stats: PipelineStats) -> dict[str, Any]:
    # The enum's values are the older terms that recordings store.
    issues = [_fields(issue) | {"kind": issue.kind.name.lower()} for issue in stats.stack_issues]
    return _fields(stats) | {"stack_issues": issues}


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


def _fields(record: Struct) -> dict[str, Any]:
    content: dict[str, Any] = to_builtins(record)
    return content
