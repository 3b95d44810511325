"""Reads a session into a `RunReport`."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from math import inf
from typing import TypeVar

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.requests.routes import measure_traffic
from kvtop.analysis.run_metrics import client_totals
from kvtop.analysis.wall_time.rows import breakdown_rows
from kvtop.cli.headless.missing_samples import reason_for_no_samples
from kvtop.cli.headless.model import (
    CounterTotal,
    LoadSummary,
    PercentileRange,
    ProfileSummary,
    ReportedFunction,
    RequestSummary,
    RunOutcome,
    RunReport,
)
from kvtop.diagnosis.explain import explain
from kvtop.diagnosis.model import Diagnosis
from kvtop.events import REQUEST_TRACER, Health, pid_on_host
from kvtop.formats.routes import route_row, total_row
from kvtop.profile.frames import Frame
from kvtop.profile.hotspots import Hotspot, hotspots
from kvtop.profile.ring import GroupKey, SampleFilter
from kvtop.profile.scope import Scope
from kvtop.session.base import Session
from kvtop.state.run_state import RunState

_MAX_FUNCTIONS = 100

_Row = TypeVar("_Row")


def make_report(session: Session, window: float, diagnosis: Diagnosis | None = None) -> RunReport:
    """Return what the UI would show now.

    ``window`` is in seconds, and infinite for the whole run. ``diagnosis`` replaces the live one.
    """
    state = session.state
    diagnosis = diagnosis or session.diagnosis(Scope(window))
    return RunReport(
        unix_time=state.wall_time(time.monotonic()),
        target=state.title,
        diagnosis=diagnosis,
        command=state.command_exit,
        leader=state.cluster.leader,
        nodes=[
            replace(node, pid=node.pid and pid_on_host(node.pid))
            for _, node in sorted(state.cluster.nodes.items())
        ],
        hosts=list(state.hosts.values()),
        usage=[
            replace(usage, pid=pid_on_host(usage.pid)) for usage in state.processes.usage.values()
        ],
        stress=None if state.serves_requests else state.throughput.last,
        requests=_requests(state, start=session.measured_until - window),
        counters=[
            reading
            for label in state.counters.labels
            for event in state.counters.events
            if (reading := state.counters.last(label, event)) is not None
        ],
        profile=_profile(session, window),
        explain=explain(diagnosis) if session.config.explain else None,
        wall_time=breakdown_rows(diagnosis.breakdown.active),
        overhead=state.overhead,
        collectors=dict(state.collectors),
    )


def run_outcome(state: RunState, seconds: float, interrupted: bool) -> RunOutcome:
    """Return the totals of a run that has ended."""
    counters = state.counters
    totals = [
        CounterTotal(label, event, total.amount, counters.was_multiplexed(label, event))
        for label in counters.labels
        for event in counters.events
        if (total := counters.total(label, event)) is not None
    ]
    return RunOutcome(state.info, seconds, interrupted, _load(state), totals)


def _load(state: RunState) -> LoadSummary | None:
    clients, history = client_totals(state), state.throughput
    if clients is None or history.last is None or state.serves_requests:
        return None
    return LoadSummary(
        operations=clients.operations,
        errors=history.last.total_errors,
        seconds=clients.seconds,
        rate=clients.rate,
        p50=_percentile_range(clients.p50, history.p50.highest),
        p99=_percentile_range(clients.p99, history.p99.highest),
        p999=_percentile_range(clients.p999, history.p999.highest),
    )


def _percentile_range(median: float | None, worst: float | None) -> PercentileRange | None:
    return None if median is None else PercentileRange(median, worst)


def _requests(state: RunState, start: float) -> RequestSummary | None:
    """Return a server's requests since a time, or why they are unknown; None without a server."""
    traffic = measure_traffic(state, start, inf) if state.serves_requests else None
    if traffic is not None:
        routes = [route_row(route) for route in traffic.routes]
        return RequestSummary(total_row(traffic), routes, traffic.multiplexed, traffic.traced_share)
    status = state.health(REQUEST_TRACER)
    if status.health is not Health.UNAVAILABLE:
        return None
    return RequestSummary(not_measured=status.reason)


def _profile(session: Session, window: float) -> ProfileSummary:
    state, stats = session.state, session.state.pipeline
    counts = session.recent_stacks(window)
    samples = sum(counts.values())
    seconds = _sampled_seconds(session, window)
    cpu = session.cpu_functions(Scope(window))
    functions = _top(cpu.functions, lambda function: function.total_share)
    symbols = _top(hotspots(state.table, counts), lambda symbol: symbol.total)
    return ProfileSummary(
        window=min(window, seconds),
        seconds=seconds,
        samples=samples,
        no_samples=None if samples else reason_for_no_samples(state),
        event=state.ring.event or (stats.event if stats else None),
        events=_samples_by_event(state, window),
        stream=stats,
        functions=[_function_row(state, function) for function in functions],
        runtime_sampled_percent=100 * cpu.runtime_sampled_share,
        runtime_samples=cpu.runtime_samples,
        runtime_missed_percent=100 * cpu.missed_share,
        hot_symbols=[_symbol_row(state, symbol, samples) for symbol in symbols],
    )


def _sampled_seconds(session: Session, window: float) -> float:
    """Return the sampled part of the window. perf also runs before a command and after it."""
    state, start = session.state, session.measured_until - window
    command, last_sample = state.command_exit, state.ring.last_time
    if command is None:
        return state.sampled_seconds(max(start, session.command_started_at))
    # Its children may have been sampled for longer.
    end = command.time if last_sample is None else max(command.time, last_sample)
    return state.sampled_seconds(max(start, command.started_at), end)


def _samples_by_event(state: RunState, window: float) -> dict[str, int]:
    newest = state.ring.last_time
    if newest is None:
        return {}
    all_events = SampleFilter(start=newest - window, events=frozenset(state.ring.events))
    groups = state.ring.stack_counts_by(all_events, GroupKey.EVENT)
    return {event: sum(counts.values()) for event, counts in groups.items()}


def _top(by_self_time: Sequence[_Row], total_time: Callable[[_Row], float]) -> list[_Row]:
    """Return the top functions by self time, followed by the other top ones by total time."""
    top_self = list(by_self_time[:_MAX_FUNCTIONS])
    top_total = sorted(by_self_time, key=total_time, reverse=True)[:_MAX_FUNCTIONS]
    return top_self + [row for row in top_total if row not in top_self]


def _function_row(state: RunState, function: AppFunction) -> ReportedFunction:
    frame = state.table.display_frame(function.frame)
    if frame.file:  # Compiled functions are listed by their object file, as in kvtop diff.
        frame = replace(frame, line=function.line)
    return _row(state, frame, function.samples, function.self_share, function.total_share)


def _symbol_row(state: RunState, spot: Hotspot, samples: int) -> ReportedFunction:
    frame = state.table.display_frame(spot.frame)
    return _row(state, frame, spot.self_weight, spot.self_weight / samples, spot.total / samples)


def _row(
    state: RunState, frame: Frame, samples: int, self_share: float, total_share: float
) -> ReportedFunction:
    return ReportedFunction(
        symbol=frame.symbol,
        object=frame.object,
        file=frame.file,
        line=state.sources.line_number(frame),
        kind=frame.kind.name.lower(),
        samples=samples,
        self_percent=100 * self_share,
        total_percent=100 * total_share,
    )
