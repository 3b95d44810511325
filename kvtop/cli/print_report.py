"""kvtop without a screen: tables or JSON lines on standard output, one report a refresh."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import os
import sys
import textwrap
import time
from collections.abc import Callable, Sequence
from math import inf
from typing import Any, TypeVar

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.wall_time.rows import UNSYMBOLIZED_CODE, breakdown_rows
from kvtop.analysis.wall_time.thread_state import ThreadState
from kvtop.config.settings import DEFAULT_ONCE_SECONDS, Config
from kvtop.diagnosis.explain import explain
from kvtop.diagnosis.model import MAX_FINDINGS_SHOWN, Diagnosis, Finding
from kvtop.diagnosis.snapshot import MIN_RELEVANT_SHARE
from kvtop.events import (
    EVENT_MODIFIERS,
    TASK_CLOCK,
    Health,
    StackIssueKind,
    is_cpu_time,
    pid_on_host,
)
from kvtop.profile.frames import Frame
from kvtop.profile.hotspots import Hotspot, hotspots
from kvtop.profile.labels import shorten
from kvtop.profile.ring import GroupKey, SampleFilter
from kvtop.profile.scope import WHOLE_RUN, Scope
from kvtop.session.base import Session
from kvtop.state.run_state import RunState
from kvtop.util.formatting import clock, duration_text, plural
from kvtop.util.sanitize import safe_text

COLUMNS = 100
MAX_SECONDS_TO_START = 60.0
TABLE_ROWS = 20
DETAIL_ROWS = 8
JSON_ROWS = 100
MAX_SHARE_OF_HIDDEN_WAITS = 0.2
"""With more waits in the active time, the account of time replaces the table of CPU time."""
_POLL_SECONDS = 0.1
_MIN_SECONDS_TO_BE_IDLE = 2.0
_MAX_MISSED_SAMPLES = 5

Row = TypeVar("Row")


async def print_reports(session: Session, config: Config) -> int:
    if config.once:
        await sample_for(session, config.duration or DEFAULT_ONCE_SECONDS)
        await session.finish()
        diagnosis = await session.final_diagnosis(WHOLE_RUN)
        _print(make_report(session, WHOLE_RUN.window, diagnosis), config)
        return report_missing_samples(session)
    await wait_for_first_data(session)
    deadline = inf if config.duration is None else time.monotonic() + config.duration
    printed, is_last = 0, False
    while not is_last:
        # Nobody reads more than one table a second; scripts may ask for more JSON.
        await asyncio.sleep(config.refresh if config.json else max(config.refresh, 1.0))
        printed += 1
        is_last = printed == config.count or session.ended or time.monotonic() >= deadline
        if is_last and session.state.ring.last_time is None:
            await session.finish()
        _print(make_report(session, config.window), config)
    return report_missing_samples(session)


async def sample_for(
    session: Session,
    seconds: float | None,
    show_progress: Callable[[float], None] = lambda elapsed_seconds: None,
) -> float:
    """Let perf sample for so long, or until the last target has exited; return the seconds it took.

    They count from the first data on: a cluster takes long to start on a busy machine.
    """
    show_progress(0.0)
    await wait_for_first_data(session)
    started_at = time.monotonic()
    while not (session.ended or session.failed):
        seconds_left = inf if seconds is None else started_at + seconds - time.monotonic()
        if seconds_left <= 0 or (session.recorder is not None and session.recorder.problem):
            break
        show_progress(time.monotonic() - started_at)
        await asyncio.sleep(min(_POLL_SECONDS, seconds_left))
    return time.monotonic() - started_at


async def wait_for_first_data(session: Session) -> None:
    """Wait until perf samples and clients work, or cannot, or have had their time."""
    state, deadline = session.state, time.monotonic() + MAX_SECONDS_TO_START
    while not (session.ended or session.failed) and time.monotonic() < deadline:
        first_data: dict[str, object] = {"perf_record": state.pipeline}
        if state.info.has_cluster:
            first_data["stress"] = state.stress.last
        if all(
            data or state.health(collector).health is Health.UNAVAILABLE
            for collector, data in first_data.items()
        ):
            return
        await asyncio.sleep(_POLL_SECONDS)


def report_missing_samples(session: Session) -> int:
    """Say on stderr why perf brought no samples where it should have; return the exit code."""
    state = session.state
    ended_too_soon = session.ended and state.sampled_seconds() < _MIN_SECONDS_TO_BE_IDLE
    if ended_too_soon and len(state.ring) < _MAX_MISSED_SAMPLES and not len(state.runtime_samples):
        print("kvtop: no samples: the program ended too soon.", file=sys.stderr)
        return 1
    has_samples = state.ring.last_time is not None or state.runtime_samples.last_time is not None
    if has_samples or _idle_reason(state):
        return 0
    print(f"kvtop: no samples: {_fault_reason(state)}", file=sys.stderr)
    return 1


def _reason_for_no_samples(state: RunState) -> str:
    if state.ring.last_time is not None:
        return "none in this time"
    return _idle_reason(state) or _fault_reason(state)


def _idle_reason(state: RunState) -> str:
    """How little the targets did, if that explains why there is no sample; else ''."""
    stats, first_sampled_at = state.pipeline, state.sampled_spans.first
    if stats is None or first_sampled_at is None:
        return ""
    event = EVENT_MODIFIERS.sub("", (stats.events or (stats.event,))[0])
    counted = TASK_CLOCK if is_cpu_time(event) else event
    if counted not in state.counters.events:
        return ""
    totals = [state.counters.total(label, counted) for label in state.counters.labels]
    amount = sum(total.since(first_sampled_at) for total in totals if total is not None)
    if counted == event and not is_cpu_time(event):
        return f"no {event} took place" if amount <= stats.period else ""
    # A thread has its first sample after it ran for one sampling interval. Some of the CPU time was
    # used before perf had attached.
    threads = sum(usage.threads for usage in state.cluster.usage.values())
    sampling_interval_ms = stats.period / 1e6 if stats.period else 1000 / stats.frequency
    if amount > _MAX_MISSED_SAMPLES * max(1, threads) * sampling_interval_ms:
        return ""
    return f"idle, {amount:.1f} ms of CPU were used" if amount else "idle, no CPU was used"


def _fault_reason(state: RunState) -> str:
    # While perf starts again, its last reason is still the right one.
    for status in reversed(state.collector_log):
        if status.collector == "perf_record" and status.reason:
            return status.reason
    if state.pipeline is None:
        if not state.targets:
            return "every target had exited before perf began to sample."
        return f"perf did not begin to sample within {MAX_SECONDS_TO_START:g} s."
    for flaw in state.pipeline.stack_issues:
        if flaw.kind is StackIssueKind.LOST:
            return f"{flaw.cause}: {flaw.hint}."
    if not state.targets:
        return "every target had exited before perf took a sample."
    event = state.pipeline.event
    if is_cpu_time(event) and (plain := event.removesuffix(":u")) != event:
        remedy = "start kvtop with sudo" if os.geteuid() else f"try -e {plain}"
        return f"the targets ran in the kernel only, which {event} leaves out: {remedy}."
    return "perf delivered none, although the targets ran: see kvtop doctor."


def _print(report: dict[str, Any], config: Config) -> None:
    print(json.dumps(report) if config.json else format_report(report), flush=True)


def make_report(
    session: Session, window: float, diagnosis: Diagnosis | None = None
) -> dict[str, Any]:
    """What the screen shows at this moment, as plain data; absent figures are null.

    An infinite ``window`` is the whole run. ``diagnosis`` replaces the session's live one.
    """
    state = session.state
    diagnosis = diagnosis or session.diagnosis(Scope(window))
    return {
        "time": state.wall_time(time.monotonic()),
        "target": state.info.title,
        "leader": state.cluster.leader,
        "nodes": [
            dataclasses.asdict(node) | {"pid": node.pid and pid_on_host(node.pid)}
            for _, node in sorted(state.cluster.nodes.items())
        ],
        "hosts": [dataclasses.asdict(host) for host in state.hosts.values()],
        "usage": [
            dataclasses.asdict(usage) | {"pid": pid_on_host(usage.pid)}
            for usage in state.cluster.usage.values()
        ],
        "stress": dataclasses.asdict(state.stress.last) if state.stress.last else None,
        "counters": [
            dataclasses.asdict(reading)
            for label in state.counters.labels
            for event in state.counters.events
            if (reading := state.counters.last(label, event)) is not None
        ],
        "profile": _profile(session, window),
        "findings": [_finding(finding) for finding in diagnosis.findings],
        "summary": _finding(diagnosis.summary) if diagnosis.summary else None,
        "no_findings": _why_no_findings(diagnosis),
        "explain": explain(diagnosis) if session.config.explain else None,
        "account": [
            {
                "function": entry.function and entry.function.symbol,
                "file": entry.function and entry.function.file,
                "line": entry.function and entry.function.line,
                "other": entry.other,
                "state": entry.state,
                "threads": entry.threads,
                "seconds": entry.seconds,
                "share": entry.share,
            }
            for entry in breakdown_rows(diagnosis.breakdown.active)
        ],
        "own": dataclasses.asdict(state.overhead) if state.overhead else None,
        "collectors": {
            name: {"health": status.health, "reason": status.reason}
            for name, status in state.collectors.items()
        },
    }


def _profile(session: Session, window: float) -> dict[str, Any]:
    state, start = session.state, session.measured_until - window
    counts = session.recent_stacks(window)
    samples = sum(counts.values())
    cpu = session.cpu_functions(Scope(window))
    functions = _leading(cpu.functions, lambda function: function.total_share)
    symbols = _leading(hotspots(state.table, counts), lambda symbol: symbol.total)
    pipeline = state.pipeline
    seconds = state.sampled_seconds(start)
    return {
        "window": min(window, seconds),
        "seconds": seconds,
        "samples": samples,
        "no_samples": None if samples else _reason_for_no_samples(state),
        "event": state.ring.event or (pipeline.event if pipeline else None),
        "events": _samples_by_event(state, window),
        "stream": dataclasses.asdict(pipeline) if pipeline else None,
        "functions": [_function_row(state, function) for function in functions],
        "spied_percent": 100 * cpu.runtime_sampled_share,
        "runtime_samples": cpu.runtime_samples,
        "hot_symbols": [_symbol_row(state, symbol, samples) for symbol in symbols],
    }


def _finding(finding: Finding) -> dict[str, Any]:
    function = finding.function
    return {
        "rule": finding.rule_id,
        "kind": finding.kind,
        "severity": finding.severity.name.lower(),
        "text": finding.text,
        "headline": finding.headline,
        "detail": finding.detail,
        "recommendation": finding.recommendation,
        "cost": finding.cost,
        "host": finding.host,
        "function": function.symbol if function else "",
        "file": function.file if function else "",
        "line": function.line if function else 0,
    }


def _why_no_findings(diagnosis: Diagnosis) -> str | None:
    if diagnosis.findings:
        return None
    return diagnosis.summary.text if diagnosis.summary else diagnosis.pending


def _samples_by_event(state: RunState, window: float) -> dict[str, int]:
    newest = state.ring.last_time
    if newest is None:
        return {}
    all_events = SampleFilter(start=newest - window, events=frozenset(state.ring.events))
    groups = state.ring.stack_counts_by(all_events, GroupKey.EVENT)
    return {event: sum(counts.values()) for event, counts in groups.items()}


def format_report(report: dict[str, Any]) -> str:
    profile = report["profile"]
    lines = [f"{clock(report['time'])}  {report['target']}"]
    for number, finding in enumerate(report["findings"][:MAX_FINDINGS_SHOWN], 1):
        lines += _finding_lines(number, finding)
    if report["no_findings"]:
        lines.append(report["no_findings"])
    for host in report["hosts"]:
        if host["connected"]:
            lines.append(
                f"{host['host']}: times wrong by {duration_text(host['clock_error'])} at most"
            )
        else:
            lines.append(f"{host['host']} IS MISSING: {host['reason']}")
    if report["nodes"]:
        lines += _node_table(report["nodes"])
    if stress := report["stress"]:
        rate = stress["operations"] / stress["interval"] if stress["interval"] else 0.0
        lines.append(
            f"stress: {rate:,.0f} ops/s  p50 {_ms(stress['p50'])}  p99 {_ms(stress['p99'])}  "
            f"p99.9 {_ms(stress['p999'])}  errors {stress['total_errors']:,}"
        )
    # Waits for a CPU are left out, as on the screen.
    account = [entry for entry in report["account"] if entry["state"] != ThreadState.RUNNABLE]
    waited = sum(entry["seconds"] for entry in account if entry["state"] != ThreadState.ON_CPU)
    active = sum(entry["seconds"] for entry in account)
    waits = waited > max(
        MAX_SHARE_OF_HIDDEN_WAITS * active, MIN_RELEVANT_SHARE * profile["seconds"]
    )
    lines += _account_table(account) if waits else []
    lines.append(_sample_count(profile))
    if profile["functions"] and not waits:
        lines += _hotspot_table("FUNCTION", profile["functions"][:TABLE_ROWS])
    if profile["hot_symbols"]:
        symbols = profile["hot_symbols"][:DETAIL_ROWS]
        lines += _hotspot_table("OF EVERYTHING: C, KERNEL ...", symbols)
    reasons = {profile["no_samples"]}
    for name, status in report["collectors"].items():
        works = status["health"] not in (Health.DEGRADED, Health.UNAVAILABLE)
        if not works and status["reason"] not in reasons:
            reasons.add(status["reason"])
            lines.append(f"{name}: {status['reason']}")
    if profile["stream"]:
        lines += _flaws(profile["stream"], "\n".join(lines))
    if report["explain"]:
        lines += ["", "RULES", *report["explain"]]
    return "\n".join(part for line in lines for part in _wrapped(safe_text(line))) + "\n"


def _finding_lines(number: int, finding: dict[str, Any]) -> list[str]:
    """Return the headline, with the evidence and the recommendation indented below it."""
    lines, indent = [f"{number}. {finding['headline']}"], "   "
    recommendation = f"Try: {finding['recommendation']}" if finding["recommendation"] else ""
    for text in (finding["detail"], recommendation):
        lines += textwrap.wrap(text, COLUMNS, initial_indent=indent, subsequent_indent=indent)
    return lines


def _node_table(nodes: list[dict[str, Any]]) -> list[str]:
    width = max(8, *(len(node["name"]) + 1 for node in nodes))
    title = f"{'NODE':<{width}}{'PID':>8}  {'ROLE':<10}{'TERM':>5}{'COMMIT':>11}{'LAG':>7}  STATE"
    return [title] + [
        f"{node['name']:<{width}}{_cell(node['pid']):>8}  {node['role']:<10}"
        f"{_cell(node['term']):>5}{_cell(node['commit']):>11}{_cell(node['lag']):>7}  "
        f"{_node_state(node)}"
        for node in nodes
    ]


def _node_state(node: dict[str, Any]) -> str:
    parts = [node["state"]]
    if node["partitioned"]:
        parts.append("partitioned")
    if node["disk_delay"]:
        parts.append("slow disk")
    return ", ".join(parts)


def _sample_count(profile: dict[str, Any]) -> str:
    samples, seconds = profile["samples"], profile["seconds"]
    if samples:
        text = f"{plural(samples, 'sample')} of {profile['event']} in {seconds:.1f} s"
    else:
        time_span = f" in {seconds:.1f} s" if seconds else ""
        text = f"no samples of perf{time_span}: {profile['no_samples']}"
    others = [
        f"{n:,} of {name}" for name, n in profile["events"].items() if name != profile["event"]
    ]
    if others:
        text += f" (beside them {', '.join(others)})"
    if profile["spied_percent"]:
        source = plural(profile["runtime_samples"], "runtime stack sample")
        text = f"{text.removesuffix('.')}; function names from {source}"
    return text


def _account_table(account: list[dict[str, Any]]) -> list[str]:
    lines = [f"{'TIME':>7}{'THREADS':>8}  WHERE THE ACTIVE TIME GOES"]
    whole = sum(entry["seconds"] for entry in account)
    for entry in account[:TABLE_ROWS]:
        name = shorten(entry["function"] or entry["other"] or UNSYMBOLIZED_CODE, 30)
        file = safe_text((entry["file"] or "").rpartition("/")[2], 20)
        place = file and (f"  [{file}:{entry['line']}]" if entry["line"] else f"  [{file}]")
        if (percent := 100 * entry["seconds"] / whole) >= 0.5:
            lines.append(f"{percent:>6.0f}%{entry['threads']:>8}  {name} {entry['state']}{place}")
    return lines


def _hotspot_table(title: str, hotspots: list[dict[str, Any]]) -> list[str]:
    lines = [f"{'SELF':>7}{'TOTAL':>8}{'SAMPLES':>9}  {title}"]
    for spot in hotspots:
        place = spot["object"].rsplit("/", 1)[-1]
        if spot["line"]:
            place = f"{safe_text(place, 20)}:{spot['line']}"
        lines.append(
            f"{spot['self_percent']:>6.2f}%{spot['total_percent']:>7.2f}%{spot['samples']:>9}  "
            f"{shorten(spot['symbol'], 44)}  [{safe_text(place, 26)}]"
        )
    return lines


def _flaws(stream: dict[str, Any], text_above: str) -> list[str]:
    """Flaws of more than one sample in twenty, whose cause is not in the text above."""
    return [
        f"{plural(flaw['samples'], 'sample')} {flaw['kind']}: {flaw['cause']}; {flaw['hint']}"
        for flaw in stream["stack_issues"]
        if 20 * flaw["samples"] > stream["samples"] and flaw["cause"] not in text_above
    ]


def _wrapped(line: str) -> list[str]:
    return textwrap.wrap(line, COLUMNS, subsequent_indent="  ") if len(line) > COLUMNS else [line]


def _leading(by_self: Sequence[Row], total: Callable[[Row], float]) -> list[Row]:
    """Return the functions with the most self samples, then those with the most total samples."""
    by_total = sorted(by_self, key=total, reverse=True)[:JSON_ROWS]
    leading = list(by_self[:JSON_ROWS])
    return leading + [row for row in by_total if row not in leading]


def _function_row(state: RunState, function: AppFunction) -> dict[str, Any]:
    frame = state.table.display_frame(function.frame)
    if frame.file:  # Compiled functions are listed by their object file, as in kvtop diff.
        frame = dataclasses.replace(frame, line=function.line)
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


def _cell(value: object) -> str:
    return "-" if value is None else f"{value:,}" if isinstance(value, int) else str(value)


def _ms(seconds: float | None) -> str:
    return "-" if seconds is None else f"{seconds * 1000:.2f} ms"
