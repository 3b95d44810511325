"""Reads a session into a `RunReport`."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from msgspec.structs import replace

from kvtop.analysis.cluster.links import link_figures
from kvtop.analysis.cluster.node_figures import figures_by_node
from kvtop.analysis.cluster.node_metrics import current_metrics
from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.functions.source_locations import SourceLocator
from kvtop.analysis.functions.tables import listed_symbols, located_rows
from kvtop.analysis.profiles import Measure, profile_of, without_clients
from kvtop.analysis.rates import command_cpu_time, cpu_cores
from kvtop.analysis.requests.functions import FunctionFinder
from kvtop.analysis.requests.routes import traffic_in
from kvtop.analysis.run_metrics import client_totals, failed_operations
from kvtop.analysis.services import machine_means
from kvtop.diagnosis.explain import explain
from kvtop.diagnosis.model import Diagnosis
from kvtop.model.events import REQUEST_TRACER, Health
from kvtop.model.events.trace import TRACE_NAMES, TraceView
from kvtop.model.profile.mixed_stacks import mixed_share
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.scope import WHOLE_RUN, Scope
from kvtop.model.state.run_state import RunState
from kvtop.report.once.missing_samples import reason_for_no_samples
from kvtop.report.once.model import (
    CounterTotal,
    LoadTotals,
    PercentileRange,
    ProfileSummary,
    RunOutcome,
    RunReport,
)
from kvtop.report.tables.functions import (
    ReportedFunction,
    function_cell,
    independent_share,
    reported_function,
)
from kvtop.report.tables.route_table import RequestSummary, summarize_requests
from kvtop.report.tables.trace_tables import TraceResult, trace_result
from kvtop.session.base import Session
from kvtop.util.sanitize import safe_text

_MAX_FUNCTIONS = 100
_MAX_SOURCE_LENGTH = 160
_MAX_TABLES = 3
_MAX_TABLE_ROWS = 6


def make_report(session: Session, scope: Scope, diagnosis: Diagnosis | None = None) -> RunReport:
    """Collect the data of a ``--once`` or ``--json`` report from the session's current state.

    ``scope`` is a moving window or the whole run. If ``diagnosis`` is given, it is used instead of
    the session's own.
    """
    state = session.state
    diagnosis = diagnosis or session.diagnosis(scope)
    start, end = scope.span(-inf, state.newest)
    return RunReport(
        unix_time=state.wall_time(session.now),
        target=state.report_title,
        diagnosis=diagnosis,
        command=state.command_exit,
        command_cpu=command_cpu_time(state, state.command_exit) if state.command_exit else None,
        leader=state.cluster.leader,
        nodes=[node for _, node in sorted(state.cluster.nodes.items())],
        usage=list(state.processes.usage.values()),
        stress=None if state.requests.are_seen_by_kernel else state.throughput.last,
        requests=_requests(session, scope, diagnosis),
        counters=[
            reading
            for label in state.counters.labels
            for event in state.counters.events
            if (reading := state.counters.last(label, event)) is not None
        ],
        profile=_profile(session, scope),
        explain=explain(diagnosis) if session.config.explain else None,
        wall_time=located_rows(diagnosis.breakdown.active, SourceLocator(state)),
        overhead=state.overhead,
        collectors=dict(state.collectors),
        clients=client_totals(state, start),
        source_line=_source_line(state, diagnosis),
        node_figures=figures_by_node(state, start),
        node_metrics=current_metrics(state),
        links=link_figures(state),
        cpu_cores=cpu_cores(state, start, end),
        machine=machine_means(state, start),
        traces=_traces(state, scope),
    )


def _traces(state: RunState, scope: Scope) -> dict[TraceView, TraceResult]:
    traces = {}
    for view in TRACE_NAMES.values():
        longest = state.traces.most_complete(view) if scope == WHOLE_RUN else None
        if reading := longest or state.traces.reading(view):
            traces[view] = trace_result(state, reading)
    return traces


def _source_line(state: RunState, diagnosis: Diagnosis) -> str:
    function = diagnosis.shown[0].function if diagnosis.account else None
    if function is None or not (code := state.sources.line(function.file, function.line)):
        return ""
    place = function_cell(function)
    return f"{place}   {safe_text(code.strip(), _MAX_SOURCE_LENGTH)}"


def run_outcome(state: RunState, seconds: float, interrupted: bool) -> RunOutcome:
    """Return the totals of a run that has ended."""
    counters = state.counters
    totals = [
        CounterTotal(label, event, total.amount, counters.is_estimate(label, event))
        for label in counters.labels
        for event in counters.events
        if (total := counters.total(label, event)) is not None
    ]
    return RunOutcome(state.info, seconds, interrupted, _load(state), totals)


def _load(state: RunState) -> LoadTotals | None:
    clients, history = client_totals(state), state.throughput
    if clients is None or history.last is None or state.requests.are_seen_by_kernel:
        return None
    if history.last.counts_commits:  # Commits are not client operations, and have no error count.
        return None
    return LoadTotals(
        operations=clients.operations,
        errors=failed_operations(state),
        seconds=clients.seconds,
        rate=clients.rate,
        p50=_percentile_range(clients.p50, history.p50.highest),
        p99=_percentile_range(clients.p99, history.p99.highest),
        p999=_percentile_range(clients.p999, history.p999.highest),
    )


def _percentile_range(median: float | None, worst: float | None) -> PercentileRange | None:
    return None if median is None else PercentileRange(median, worst)


def _requests(session: Session, scope: Scope, diagnosis: Diagnosis) -> RequestSummary | None:
    """Summarize the served requests, or say why request tracing is unavailable.

    Return None if there are no requests and no such reason to report.
    """
    state = session.state
    if state.requests.has_routes and (traffic := traffic_in(state, scope)) is not None:
        start, _ = scope.span(state.info.started, state.newest)
        functions = FunctionFinder(state, SampleFilter(start))
        findings = diagnosis.findings
        return summarize_requests(traffic, findings, functions, _MAX_TABLES, _MAX_TABLE_ROWS)
    status = state.health(REQUEST_TRACER)
    if status.health is Health.UNAVAILABLE:
        return RequestSummary(not_measured=status.text)
    return None


def _profile(session: Session, scope: Scope) -> ProfileSummary:
    state, stats = session.state, session.state.pipeline
    selection = scope.filter(state.sampled_until)
    native = profile_of(state, selection, Measure.NATIVE)
    samples = native.total
    seconds = _sampled_seconds(session, scope)
    cpu = session.cpu_functions(scope)
    functions = _top(cpu.functions)
    of_targets = profile_of(state, without_clients(state, selection), Measure.NATIVE)
    symbols = _top(listed_symbols(state.table, of_targets.counts))
    return ProfileSummary(
        window=min(scope.window, seconds),
        seconds=seconds,
        samples=samples,
        no_samples=None if samples else reason_for_no_samples(state),
        event=state.perf.event or (stats.event if stats else None),
        events=_samples_by_event(state, selection),
        stream=stats,
        functions=[_function_row(state, function) for function in functions],
        mixed_stack_percent=100 * mixed_share(state.table, native.counts),
        runtime_sampled_percent=100 * cpu.profile.runtime.share,
        runtime_samples=cpu.profile.runtime.samples,
        runtime_missed_percent=100 * cpu.profile.runtime.missed_share,
        hot_symbols=[_function_row(state, symbol) for symbol in symbols],
        independent_share=independent_share(cpu.profile),
    )


def _sampled_seconds(session: Session, scope: Scope) -> float:
    """Return the sampled seconds in the scope, excluding time before and after a command."""
    state = session.state
    start, _ = scope.span(-inf, session.measured_until)
    return state.sampled_seconds(*state.run_span(max(start, session.command_started_at), inf))


def _samples_by_event(state: RunState, selection: SampleFilter) -> dict[str, int]:
    counts = {}
    for event in state.perf.events:
        of_event = replace(selection, events=frozenset([event]))
        if samples := profile_of(state, of_event, Measure.NATIVE).total:
            counts[event] = samples
    return counts


def _top(by_self_time: Sequence[AppFunction]) -> list[AppFunction]:
    top_self = list(by_self_time[:_MAX_FUNCTIONS])
    top_total = sorted(by_self_time, key=lambda row: row.total_share, reverse=True)[:_MAX_FUNCTIONS]
    return top_self + [row for row in top_total if row not in top_self]


def _function_row(state: RunState, function: AppFunction) -> ReportedFunction:
    row = reported_function(state.table, function)
    return row if row.line else replace(row, line=state.sources.line_number(function.frame))
