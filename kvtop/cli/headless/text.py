"""Formats the object that `data.make_report` builds as text, for ``--once`` and ``--batch``."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from typing import Any

from kvtop.analysis.wall_time.rows import UNSYMBOLIZED_CODE
from kvtop.analysis.wall_time.thread_state import ThreadState
from kvtop.diagnosis.model import MAX_FINDINGS_SHOWN
from kvtop.diagnosis.snapshot import MIN_RELEVANT_SHARE
from kvtop.events import Health
from kvtop.formats.routes import NOT_MEASURABLE, method_text, shares_text
from kvtop.profile.labels import shorten
from kvtop.util.formatting import (
    MISSING,
    clock,
    duration_text,
    integer_text,
    plural,
    rounded_number,
    size_text,
)
from kvtop.util.sanitize import safe_text

_COLUMNS = 100
_MAX_FUNCTION_ROWS = 20
_MAX_SYMBOL_ROWS = 8
_MAX_ROUTE_ROWS = 10
_MAX_ROUTE_LENGTH = 64
_MAX_SHARES_PER_ROUTE = 2
_ROUTE_ROW = "{:>7}{:>8}{:>8}{:>8}  {}"
_MIN_ROW_SHARE = 0.005
"""Smaller rows of the wall-time table would be printed as 0%."""
_MAX_HIDDEN_WAIT_SHARE = 0.2
"""If more of the active time is spent waiting, the wall-time table replaces the CPU table."""
_MIN_MISSED_PERCENT = 2.0
"""Less than this is the start-up of the runtime itself, in all but the shortest runs."""
_MIN_STACK_ISSUE_SHARE = 0.05

_Json = dict[str, Any]


def format_report(report: _Json) -> str:
    """Return the report as printable lines of at most 100 columns."""
    lines = [
        f"{clock(report['time'])}  {report['target']}",
        *_diagnosis_lines(report),
        *_command_lines(report["command"]),
        *map(_host_line, report["hosts"]),
        *_node_table(report["nodes"]),
        *_stress_lines(report["stress"]),
        *_request_lines(report["requests"]),
        *_profile_lines(report),
        *_collector_problems(report),
    ]
    lines += list(_stack_issues(report["profile"]["stream"], already_printed="\n".join(lines)))
    if report["explain"]:
        lines += ["", "RULES", *report["explain"]]
    return "".join(f"{part}\n" for line in lines for part in _wrap(safe_text(line)))


def _wrap(line: str) -> list[str]:
    if len(line) <= _COLUMNS:
        return [line]
    return textwrap.wrap(line, _COLUMNS, subsequent_indent="  ")


def _diagnosis_lines(report: _Json) -> Iterator[str]:
    indented = textwrap.TextWrapper(_COLUMNS, initial_indent="   ", subsequent_indent="   ")
    for number, finding in enumerate(report["findings"][:MAX_FINDINGS_SHOWN], 1):
        yield f"{number}. {finding['headline']}"
        yield from indented.wrap(finding["evidence"])
        if finding["recommendation"]:
            yield from indented.wrap(f"Try: {finding['recommendation']}")
    if report["no_findings"]:
        yield report["no_findings"]


def _command_lines(command: _Json | None) -> Iterator[str]:
    if command is None:
        return
    wall, user, system = (
        duration_text(command[f"{kind}_seconds"]) for kind in ("wall", "user", "system")
    )
    cause = f" ({command['signal']})" if command["signal"] else ""
    status = f"exit status {command['exit_status']}{cause}"
    memory = f"; peak RSS: {size_text(command['peak_rss'])}" if command["peak_rss"] else ""
    yield f"ran {wall}, {status}; CPU time: {user} user, {system} system{memory}"


def _host_line(host: _Json) -> str:
    if not host["connected"]:
        return f"{host['host']} IS DISCONNECTED: {host['reason']}"
    return f"{host['host']}: clock error at most {duration_text(host['clock_error'])}"


def _node_table(nodes: list[_Json]) -> Iterator[str]:
    if not nodes:
        return
    name_width = max(8, *(len(node["name"]) + 1 for node in nodes))
    row = "{:<{name_width}}{:>8}  {:<10}{:>5}{:>11}{:>7}  {}"
    yield row.format("NODE", "PID", "ROLE", "TERM", "COMMIT", "LAG", "STATE", name_width=name_width)
    for node in nodes:
        states = [node["state"]]
        if node["partitioned"]:
            states.append("partitioned")
        if node["disk_delay"]:
            states.append("slow disk")
        numbers = (integer_text(node[key]) for key in ("term", "commit", "lag"))
        pid = node["pid"] or MISSING
        yield row.format(
            node["name"], pid, node["role"], *numbers, ", ".join(states), name_width=name_width
        )


def _stress_lines(stress: _Json | None) -> Iterator[str]:
    if stress is None:
        return
    rate = stress["operations"] / stress["interval"] if stress["interval"] else 0.0
    p50, p99, p999 = (duration_text(stress[key]) for key in ("p50", "p99", "p999"))
    errors = stress["total_errors"]
    yield f"stress: {rate:,.0f} ops/s  p50 {p50}  p99 {p99}  p99.9 {p999}  errors {errors:,}"


def _request_lines(requests: _Json | None) -> Iterator[str]:
    """Yield a server's totals and routes. `_collector_problems` says why there are none."""
    if requests is None or requests["total"] is None:
        return
    total, routes = requests["total"], requests["routes"]
    if total["rate"] is not None:
        latencies = (f"{key} {duration_text(total[key])}" for key in ("p50", "p99", "max"))
        parts = f"{rounded_number(total['rate'])} req/s", *latencies, total["remark"]
        method = method_text(requests["traced_share"])
        yield f"requests: {'  '.join(filter(None, parts))}  ({method})"
    for port in requests["not_measurable"]:
        yield f"requests on {port} are {NOT_MEASURABLE}"
    if routes:
        yield _ROUTE_ROW.format(
            "REQ/S", "P50", "P99", "MAX", "ENDPOINT [where slow requests spend time]"
        )
    yield from map(_route_line, routes[:_MAX_ROUTE_ROWS])
    if omitted := routes[_MAX_ROUTE_ROWS:]:
        yield _ROUTE_ROW.format("", "", "", "", f"and {len(omitted):,} more")


def _route_line(route: _Json) -> str:
    latencies = (duration_text(route[key]) for key in ("p50", "p99", "max"))
    text = safe_text(route["name"], _MAX_ROUTE_LENGTH)
    largest_shares = list(route["time_shares"].items())[:_MAX_SHARES_PER_ROUTE]
    notes = route["remark"], shares_text(largest_shares)
    if any(notes):
        text += f"  [{'; '.join(filter(None, notes))}]"
    return _ROUTE_ROW.format(rounded_number(route["rate"]), *latencies, text)


def _profile_lines(report: _Json) -> Iterator[str]:
    profile = report["profile"]
    # As in the UI, run-queue delay is not attributed to functions.
    wall_time = [row for row in report["wall_time"] if row["state"] != ThreadState.RUNNABLE]
    mostly_waits = _has_relevant_waits(wall_time, profile["seconds"])
    if mostly_waits:
        yield from _wall_time_table(wall_time)
    yield _sample_count(profile)
    if not mostly_waits:
        yield from _function_table("FUNCTION", profile["functions"][:_MAX_FUNCTION_ROWS])
    symbols = profile["hot_symbols"][:_MAX_SYMBOL_ROWS]
    yield from _function_table("SYMBOL (including libraries and kernel)", symbols)


def _has_relevant_waits(wall_time: list[_Json], sampled_seconds: float) -> bool:
    active: float = sum(row["seconds"] for row in wall_time)
    waiting: float = sum(row["seconds"] for row in wall_time if row["state"] != ThreadState.ON_CPU)
    return waiting > max(_MAX_HIDDEN_WAIT_SHARE * active, MIN_RELEVANT_SHARE * sampled_seconds)


def _wall_time_table(rows: list[_Json]) -> Iterator[str]:
    yield f"{'TIME':>7}{'THREADS':>8}  WALL TIME (excluding idle)"
    total_seconds = sum(row["seconds"] for row in rows)
    for row in rows[:_MAX_FUNCTION_ROWS]:
        share = row["seconds"] / total_seconds
        if share < _MIN_ROW_SHARE:
            continue
        name = shorten(row["function"] or row["other"] or UNSYMBOLIZED_CODE, 30)
        location = _location(row["file"] or "", row["line"])
        yield f"{share:>7.0%}{row['threads']:>8}  {name} {row['state']}{location}"


def _function_table(heading: str, rows: list[_Json]) -> Iterator[str]:
    if rows:
        yield f"{'SELF':>7}{'TOTAL':>8}{'SAMPLES':>9}  {heading}"
    for row in rows:
        yield (
            f"{row['self_percent']:>6.2f}%{row['total_percent']:>7.2f}%{row['samples']:>9}  "
            f"{shorten(row['symbol'], 44)}{_location(row['object'], row['line'])}"
        )


def _location(path: str, line: int | None) -> str:
    name = path.rpartition("/")[2].strip("[]")
    if not name:
        return ""
    return f"  [{safe_text(name, 20)}:{line}]" if line else f"  [{safe_text(name, 26)}]"


def _sample_count(profile: _Json) -> str:
    samples, seconds, event = profile["samples"], profile["seconds"], profile["event"]
    span = duration_text(seconds) if seconds < 1 else f"{seconds:.1f} s"
    if samples:
        text = f"{plural(samples, 'sample')} of {event} in {span}"
    elif seconds:
        text = f"no perf samples in {span}: {profile['no_samples']}"
    else:
        text = f"no perf samples: {profile['no_samples']}"
    others = [f"{count:,} of {name}" for name, count in profile["events"].items() if name != event]
    if others:
        text += f" (also {', '.join(others)})"
    if profile["runtime_sampled_percent"]:
        source = plural(profile["runtime_samples"], "runtime stack sample")
        text = f"{text.removesuffix('.')}; function names from {source}"
        if profile["runtime_missed_percent"] >= _MIN_MISSED_PERCENT:
            text += f", which missed {profile['runtime_missed_percent']:.0f}% of the CPU time"
    return text


def _collector_problems(report: _Json) -> Iterator[str]:
    """Yield each distinct reason for which a collector does not work."""
    printed = {report["profile"]["no_samples"]}
    for name, status in report["collectors"].items():
        has_problem = status["health"] in (Health.DEGRADED, Health.UNAVAILABLE)
        if has_problem and status["reason"] not in printed:
            printed.add(status["reason"])
            yield f"{name}: {status['reason']}"


def _stack_issues(stream: _Json | None, already_printed: str) -> Iterator[str]:
    if stream is None:
        return
    for issue in stream["stack_issues"]:
        is_common = issue["samples"] > _MIN_STACK_ISSUE_SHARE * stream["samples"]
        if is_common and issue["cause"] not in already_printed:
            kind, samples = issue["kind"].replace("_", " "), plural(issue["samples"], "sample")
            yield f"{kind} ({samples}): {issue['cause']}; {issue['hint']}"
