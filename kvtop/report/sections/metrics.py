"""The metrics of a report: throughput, latency, CPU, memory, fdatasync and perf counters."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from math import inf

from kvtop.analysis import time_series
from kvtop.analysis.load import load_of_run
from kvtop.analysis.rates import cpu_cores, event_rate, event_ratio, own_cpu_cores
from kvtop.analysis.requests.routes import Route, served_traffic
from kvtop.analysis.run_metrics import ClientLoad, client_totals, failed_operations, fdatasync_p99
from kvtop.formats.model import measures_cpu_time
from kvtop.model.events import Role
from kvtop.model.events.perf_names import RATIOS, parse_event
from kvtop.model.profile.scope import is_clock_event
from kvtop.model.profile.units import SAMPLES_UNIT
from kvtop.model.state.run_state import RunState
from kvtop.report.blocks import (
    Block,
    Chart,
    Line,
    Table,
    Text,
    Tile,
    code_columns,
    number_columns,
    text_columns,
)
from kvtop.report.inputs import RecordedRun, ReportInput
from kvtop.report.sections.target import chart_marks
from kvtop.report.tables.routes import method_text, pauses_text, total_row
from kvtop.util.formatting import (
    MISSING,
    amount,
    duration_text,
    integer_text,
    moment,
    number,
    percent_text,
    plural,
    size_text,
    span_text,
)

_CHARTED_EVENTS = ("context-switches", "page-faults", "cycles")
_MAX_SERIES = 8
"""The most lines in a chart. The style sheet has this many colors."""
_MAX_LINEAR_LATENCY_RANGE = 12.0
"""Above this ratio of highest to lowest latency, the chart uses a log scale. A linear axis would
flatten p50 onto zero."""
_MIN_CHART_SECONDS = 1e-3


def metric_blocks(recorded: RecordedRun) -> list[Block]:
    """Return the tables and charts of everything that the recording measured."""
    return [*_load(recorded), *_cpu_and_memory(recorded), *_disk(recorded), *_counters(recorded)]


def tiles(source: ReportInput) -> list[Tile]:
    """Return the key metrics."""
    if source.recorded is None:
        return [_samples_tile(source)]
    state = source.recorded.state
    load_tiles = (
        _request_tiles(state) if state.requests.are_seen_by_kernel else _client_tiles(state)
    )
    return [*(load_tiles or _cpu_tiles(state)), *_fdatasync_tiles(state), _samples_tile(source)]


def _server_labels(state: RunState) -> list[str]:
    targets = state.all_targets.values()
    labels = {target.label for target in targets if target.role is not Role.CLIENT}
    return sorted(labels | set(state.cluster.nodes))


def _per_operation(state: RunState, per_second: float | None) -> float | None:
    """Convert a per-second rate to a per-request value; None unless all requests are counted.

    This divides rates instead of totals, because counters start before the first request is traced.
    """
    traffic, load = served_traffic(state), load_of_run(state)
    if per_second is None or load is None or (traffic is not None and traffic.multiplexed):
        return None
    return per_second / load.rate if load.rate else None


def _client_tiles(state: RunState) -> list[Tile]:
    clients, load = client_totals(state), load_of_run(state)
    if clients is None or load is None:
        return []
    throughput = f"{integer_text(load.rate)}/s"
    result = [Tile("Throughput", throughput, f"{clients.operations:,} operations")]
    if load.p99 is not None:
        worst = f"worst interval {duration_text(clients.worst_p99)}"
        result.append(Tile("p99", duration_text(load.p99), worst))
    if (cost := _per_operation(state, cpu_cores(state))) is not None:
        result.append(Tile("CPU per operation", duration_text(cost), "all nodes together"))
    return result


def _request_tiles(state: RunState) -> list[Tile]:
    traffic = served_traffic(state)
    if traffic is None:
        return []
    total = total_row(traffic)
    if not total.count or not total.rate:
        return []
    measured = f"{plural(total.count, 'request')} measured"
    if pauses_text(traffic.traced_share):
        measured += f", {method_text(traffic)}"
    latencies = f"p50 {total.latency_text(total.p50)}, max {total.latency_text(total.max)}"
    result = [
        Tile("Throughput", f"{total.rate_text} req/s", measured),
        Tile("p99", total.latency_text(total.p99), latencies),
    ]
    cores = cpu_cores(state)
    if (cost := _per_operation(state, cores)) is not None:
        note = f"{number(cores)} cores on average"
        result.append(Tile("CPU per request", duration_text(cost), note))
    return result


def _cpu_tiles(state: RunState) -> list[Tile]:
    cores = cpu_cores(state)
    return [] if cores is None else [Tile("CPU", number(cores), "cores on average")]


def _fdatasync_tiles(state: RunState) -> list[Tile]:
    nodes = state.cluster.nodes
    p99 = fdatasync_p99(state, nodes)
    if p99 is None:
        return []
    note = "median" if len(nodes) == 1 else f"median, mean of {len(nodes)} nodes"
    return [Tile("fdatasync p99", duration_text(p99), note)]


def _samples_tile(source: ReportInput) -> Tile:
    note = f"over {span_text(source.seconds)}" if source.seconds else "in this file"
    if source.recorded is not None:
        lost, records = source.recorded.state.lost_of_records
        if lost:
            note = f"{percent_text(lost / records, 2)} of records lost"
        elif records:
            note = "none lost"
    total = amount(sum(source.profile.counts.values()), source.unit)
    if source.profile.is_time:
        name = "CPU time" if measures_cpu_time(source.profile.meta.event) else "Time"
        return Tile(name, total, note)
    weight, _, unit = total.partition(" ")
    return Tile("Samples" if unit == SAMPLES_UNIT else unit, weight, note)


def _line(recorded: RecordedRun, name: str, points: Iterable[tuple[float, float | None]]) -> Line:
    return Line(name, tuple((time - recorded.start, value) for time, value in points))


def _chart(
    recorded: RecordedRun,
    title: str,
    axis_label: str,
    format_value: Callable[[float], str],
    lines: Iterable[Line],
    log_scale: bool = False,
    has_table: bool = False,
) -> list[Block]:
    drawable = [line for line in lines if line.values]
    if not any(any(line.values) for line in drawable):
        return []
    omitted = len(drawable) - _MAX_SERIES
    chart = Chart(
        title,
        axis_label,
        format_value,
        drawable[:_MAX_SERIES],
        start=0.0,
        end=max(recorded.end - recorded.start, _MIN_CHART_SECONDS),
        marks=chart_marks(recorded),
        log_scale=log_scale,
        has_table=has_table,
        note=f"Further series not shown: {omitted}." if omitted > 0 else "",
    )
    return [chart]


def _load(recorded: RecordedRun) -> list[Block]:
    intervals = recorded.state.throughput.intervals
    times = [interval.time for interval in intervals]

    def line(name: str, values: Iterable[float | None]) -> Line:
        return _line(recorded, name, zip(times, values, strict=True))

    throughput = line("throughput", (interval.rate for interval in intervals))
    percentiles = [
        line("p50", (interval.p50 for interval in intervals)),
        line("p99", (interval.p99 for interval in intervals)),
        line("p99.9", (interval.p999 for interval in intervals)),
    ]
    latencies = [value for percentile in percentiles for value in percentile.values if value]
    log_scale = bool(latencies) and max(latencies) > _MAX_LINEAR_LATENCY_RANGE * min(latencies)
    axis_label = "percentiles, log scale" if log_scale else "percentiles"
    if recorded.state.requests.are_seen_by_kernel:
        return [
            *_chart(recorded, "Throughput", "requests/s", number, [throughput]),
            *_chart(recorded, "Latency", axis_label, duration_text, percentiles, log_scale),
        ]
    clients, load = client_totals(recorded.state), load_of_run(recorded.state)
    return [
        *([_client_table(recorded, clients, load)] if clients and load else []),
        *_chart(recorded, "Throughput", "operations/s", number, [throughput], has_table=True),
        *_chart(
            recorded,
            "Client latency",
            axis_label,
            duration_text,
            percentiles,
            log_scale,
            has_table=True,
        ),
    ]


def _client_table(recorded: RecordedRun, clients: ClientLoad, load: Route | ClientLoad) -> Table:
    worst_at = MISSING if clients.worst_at is None else moment(clients.worst_at - recorded.start)
    worst_p99 = f"worst {duration_text(clients.worst_p99)} at {worst_at}"
    basis = "of all requests" if isinstance(load, Route) else "median of the intervals"
    errors = failed_operations(recorded.state)
    requests = clients.operations + clients.errors
    error_rate = "not seen" if errors is None else ""
    if errors is not None and requests:
        error_rate = f"{percent_text(errors / requests, 2)} of requests"
    rate_range = f"{integer_text(clients.min_rate)} to {integer_text(clients.max_rate)}"
    reads_and_writes = f"{clients.reads:,} reads, {clients.writes:,} writes"
    rows = [
        ("Operations", f"{clients.operations:,}", reads_and_writes),
        ("Throughput", f"{integer_text(load.rate)}/s", f"intervals range from {rate_range}"),
        ("Errors", integer_text(errors), error_rate),
        ("p50", duration_text(load.p50), basis),
        ("p99", duration_text(load.p99), f"{basis}; {worst_p99}"),
        ("p99.9", duration_text(load.p999), basis),
    ]
    return Table(text_columns("Clients") + number_columns("Value") + text_columns(""), rows)


def _cpu_and_memory(recorded: RecordedRun) -> list[Block]:
    state = recorded.state
    history, servers = state.processes.usage_over_time, _server_labels(state)
    if not history:
        return []
    rows, cpu_lines, memory_lines = [], [], []
    for label in sorted(history, key=lambda label: (label not in servers, label)):
        usage = history[label]
        cores = time_series.own_cpu_cores(state, -inf, label)
        peak = max((value for _, value in cores if value is not None), default=None)
        cpu_lines.append(_line(recorded, label, cores))
        memory_lines.append(_line(recorded, label, usage.rss.since(-inf)))
        rows.append(
            (
                label,
                percent_text(own_cpu_cores(state, label)),
                percent_text(peak),
                size_text(usage.rss.highest),
                integer_text(usage.threads.highest),
            )
        )
    columns = text_columns("Process")
    columns += number_columns("Mean CPU", "Peak CPU", "Peak RSS", "Peak threads")
    return [
        *_chart(recorded, "CPU", "share of one core", percent_text, cpu_lines, has_table=True),
        *_chart(recorded, "Memory", "RSS", size_text, memory_lines, has_table=True),
        Table(columns, rows, "CPU (100% is one core) and memory, without child processes"),
    ]


def _disk(recorded: RecordedRun) -> list[Block]:
    nodes = sorted(recorded.state.cluster.fdatasync_p99.items())
    lines = [_line(recorded, name, series.since(-inf)) for name, series in nodes]
    return _chart(recorded, "fdatasync latency", "p99", duration_text, lines)


def _counters(recorded: RecordedRun) -> list[Block]:
    state, counters = recorded.state, recorded.state.counters
    events = [event for event in counters.events if event not in counters.unsupported]
    counted = [
        label
        for label in counters.labels
        if any(event_rate(state, event, labels=[label]) for event in events)
    ]
    if not counted:
        return []
    servers = _server_labels(state)
    labels = [label for label in counted if label in servers] or counted

    blocks: list[Block] = []
    for event in events:
        if parse_event(event).base in _CHARTED_EVENTS:
            lines = [
                _line(recorded, label, series.since(-inf))
                for label in labels
                if (series := counters.series(label, event)) is not None
            ]
            blocks += _chart(recorded, event, "per second", number, lines, has_table=True)
    return [*blocks, *_counter_table(state, events, labels)]


def _counter_table(state: RunState, events: Sequence[str], labels: Sequence[str]) -> list[Block]:
    shown = labels[:_MAX_SERIES]
    columns = code_columns("Counter") + number_columns(*shown)
    rows = [[event, *(number(_rate(state, [label], event)) for label in shown)] for event in events]
    for scope in "", ":u", ":k":
        if f"cycles{scope}" in events and f"instructions{scope}" in events:
            ratios = (event_ratio(state, RATIOS[f"IPC{scope}"], labels=[label]) for label in shown)
            rows.append([f"instructions per cycle{scope}", *map(number, ratios)])
    note = "Mean rates per second while each process ran. Clocks are in CPU seconds per second."

    costs = {event: _per_operation_text(state, labels, event) for event in events}
    if any(cost != MISSING for cost in costs.values()):
        unit = "request" if state.requests.are_seen_by_kernel else "operation"
        columns += number_columns(f"per {unit}")
        for row in rows:
            row.append(costs.get(row[0], MISSING))
        note += f" The values per {unit} are of all watched processes together."
    return [Table(columns, rows, "Counters"), Text(note, muted=True)]


def _rate(state: RunState, labels: Sequence[str], event: str) -> float | None:
    """Return a counter's rate per second. Clock events are converted to seconds."""
    rate = event_rate(state, event, labels=labels)
    return rate / 1e3 if rate is not None and is_clock_event(event) else rate


def _per_operation_text(state: RunState, labels: Sequence[str], event: str) -> str:
    cost = _per_operation(state, _rate(state, labels, event))
    return duration_text(cost) if is_clock_event(event) else number(cost)
