"""Throughput, latency, CPU, counters and the disk: figures of the whole run, and over time."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf

from kvtop.analysis.run_metrics import (
    ClientLoad,
    client_totals,
    cpu_cores,
    event_rate,
    fdatasync_p99,
    median_of_known,
)
from kvtop.events import Role
from kvtop.report.blocks import Block, Chart, Line, Points, Table, Text, Tile
from kvtop.report.source import Recorded, ReportInput
from kvtop.report.structure import marks_of
from kvtop.state.run_state import RunState
from kvtop.util.formatting import (
    MISSING,
    amount,
    duration_text,
    integer_text,
    moment,
    number,
    percent_text,
    span_text,
)

_CHARTED = ("context-switches", "page-faults", "cycles", "instructions")
_MAX_LINES = 8


def per_operation(recorded: Recorded) -> float | None:
    """CPU seconds of everything but the clients per operation, by /proc."""
    clients, used = client_totals(recorded.state), serving_cores(recorded)
    return used / clients.rate if clients and clients.rate and used is not None else None


def serving(state: RunState) -> list[str]:
    labels = {label for (label, _), t in state.all_targets.items() if t.role is not Role.CLIENT}
    return sorted(labels | set(state.cluster.nodes))


def serving_cores(recorded: Recorded) -> float | None:
    """CPU seconds a second of everything but the clients."""
    return cpu_cores(recorded.state, serving(recorded.state))


def figure_blocks(recorded: Recorded) -> tuple[Block, ...]:
    clients = client_totals(recorded.state)
    return (
        *([load_table(recorded, clients)] if clients is not None else []),
        *_stress_charts(recorded),
        *_cpu(recorded),
        *_disk(recorded),
        *_counters(recorded),
    )


def load_table(recorded: Recorded, clients: ClientLoad) -> Table:
    worst_at = MISSING if clients.worst_at is None else moment(clients.worst_at - recorded.start)
    requests = clients.operations + clients.errors
    error_share = f"{percent_text(clients.errors / requests, 2)} of all" if requests else ""
    reads_and_writes = f"{clients.reads:,} reads, {clients.writes:,} writes"
    cost = per_operation(recorded)
    rows = [
        ("Operations", f"{clients.operations:,}", reads_and_writes),
        (
            "Throughput",
            f"{integer_text(clients.rate)}/s",
            f"{integer_text(clients.min_rate)} to {integer_text(clients.max_rate)} in an interval",
        ),
        ("Errors", f"{clients.errors:,}", error_share),
        ("p50", duration_text(clients.p50), "median of the intervals"),
        (
            "p99",
            duration_text(clients.p99),
            f"median; worst {duration_text(clients.worst_p99)} at {worst_at}",
        ),
        ("p99.9", duration_text(clients.p999), "median of the intervals"),
    ]
    if cost is not None:
        rows.append(("CPU per operation", duration_text(cost), "of all nodes together, by /proc"))
    return Table(("Clients", "Figure", ""), "lrl", tuple(rows))


def _chart(
    recorded: Recorded,
    title: str,
    quantity: str,
    show: Callable[[float], str],
    lines: Iterable[Line],
    log: bool = False,
) -> tuple[Block, ...]:
    drawable = [line for line in lines if any(value is not None for _, value in line.points)]
    if not drawable:
        return ()
    left_out = len(drawable) - _MAX_LINES
    return (
        Chart(
            title,
            quantity,
            show,
            tuple(drawable[:_MAX_LINES]),
            start=0.0,
            end=max(recorded.seconds, 1e-3),
            marks=marks_of(recorded),
            log=log,
            note=f"{left_out} more are not drawn." if left_out > 0 else "",
        ),
    )


def _points(recorded: Recorded, points: Iterable[tuple[float, float | None]]) -> Points:
    return tuple((time - recorded.start, value) for time, value in points)


def _stress_charts(recorded: Recorded) -> tuple[Block, ...]:
    stress = recorded.state.stress.intervals

    def line(name: str, field: str) -> Line:
        return Line(name, _points(recorded, ((one.time, getattr(one, field)) for one in stress)))

    latencies = [line("p50", "p50"), line("p99", "p99"), line("p99.9", "p999")]
    values = [v for line in latencies for _, v in line.points if v]
    # With a linear axis small latencies would lie on the zero line.
    log = bool(values) and max(values) > 12.0 * min(values)
    scale = "latency, logarithmic" if log else "latency"
    return (
        *_chart(recorded, "Throughput", "operations/s", number, [line("throughput", "rate")]),
        *_chart(recorded, "Latency of the clients", scale, duration_text, latencies, log),
    )


def _megabytes(value: float) -> str:
    return f"{number(value / 1e6)} MB"


def _cpu(recorded: Recorded) -> tuple[Block, ...]:
    state, servers = recorded.state, serving(recorded.state)
    usage = sorted(
        state.cluster.usage_over_time.items(), key=lambda item: (item[0] not in servers, item[0])
    )
    rows = []
    for label, process in usage:
        busiest = process.cpu.highest
        rows.append(
            (
                label,
                percent_text(cpu_cores(state, [label])),
                percent_text(None if busiest is None else busiest / 100),
                _megabytes(process.rss.highest or 0.0),
                integer_text(process.threads.highest),
            )
        )
    if not rows:
        return ()
    cpu = [
        Line(label, _points(recorded, ((t, v and v / 100) for t, v in process.cpu.since(-inf))))
        for label, process in usage
    ]
    memory = [Line(label, _points(recorded, process.rss.since(-inf))) for label, process in usage]
    head = ("Process", "CPU, mean", "CPU, most", "Memory, most", "Threads, most")
    return (
        *_chart(recorded, "CPU", "share of one core", percent_text, cpu),
        *_chart(recorded, "Memory", "resident", _megabytes, memory),
        Table(head, "lrrrr", tuple(rows), "CPU in percent of one core, resident memory"),
    )


def _disk(recorded: Recorded) -> tuple[Block, ...]:
    nodes = sorted(recorded.state.cluster.fdatasync_p99.items())
    lines = [Line(name, _points(recorded, series.since(-inf))) for name, series in nodes]
    rows = [
        (
            name,
            duration_text(median_of_known(v for _, v in series.since(-inf))),
            duration_text(series.highest),
        )
        for name, series in nodes
    ]
    if not rows:
        return ()
    return (
        *_chart(recorded, "fdatasync of the nodes", "p99", duration_text, lines),
        Table(("Node", "p99, median", "p99, worst"), "lrr", tuple(rows), "fdatasync"),
    )


def _counters(recorded: Recorded) -> tuple[Block, ...]:
    state = recorded.state
    lost = set(state.counters.unsupported)
    events = [event for event in state.counters.events if event not in lost]
    labels = [
        label
        for label in state.counters.labels
        if any(event_rate(state, [label], event) is not None for event in events)
    ]
    servers = serving(state)
    labels = [label for label in labels if label in servers] or labels
    if not labels or not events:
        return ()
    clients = client_totals(state)
    if clients is not None and not clients.rate:
        clients = None
    head = ["Counter", *labels[:_MAX_LINES], *(["per operation"] if clients else [])]
    rows = [_counter_row(recorded, event, labels, clients) for event in events]
    if "cycles" in events and "instructions" in events:
        rows.append(_ipc_row(recorded, labels, clients is not None))
    charts: list[Block] = []
    for event in [event for event in _CHARTED if event in events][:3]:
        lines = [
            Line(label, _points(recorded, series.since(-inf)))
            for label in labels
            if (series := state.counters.series(label, event)) is not None
        ]
        charts += _chart(recorded, event, "a second", number, lines)
    note = "Means per second of the time that a process ran; of clocks, CPU seconds a second. "
    if clients:
        note += "Per operation: the counts of all servers, shown here or not, by all operations."
    table = Table(tuple(head), "c" + "r" * (len(head) - 1), tuple(rows), "Counters")
    return (*charts, table, Text(note.strip(), quiet=True))


def _counter_row(
    recorded: Recorded, event: str, labels: list[str], clients: ClientLoad | None
) -> tuple[str, ...]:
    rates = [event_rate(recorded.state, [label], event) for label in labels]
    # Clocks are counted in ms.
    is_clock = event.endswith("-clock")
    scaled = [None if rate is None else rate / 1e3 if is_clock else rate for rate in rates]
    row = [event, *map(number, scaled[:_MAX_LINES])]
    if clients is not None:
        totals = [recorded.state.counters.total(label, event) for label in labels]
        amount = sum(total.amount for total in totals if total is not None)
        per_operation = amount / clients.operations
        row.append(duration_text(per_operation / 1e3) if is_clock else number(per_operation))
    return tuple(row)


def _ipc_row(recorded: Recorded, labels: list[str], per_operation: bool) -> tuple[str, ...]:
    row = ["instructions per cycle"]
    for label in labels[:_MAX_LINES]:
        cycles, instructions = (
            event_rate(recorded.state, [label], event) for event in ("cycles", "instructions")
        )
        ipc = instructions / cycles if cycles and instructions is not None else None
        row.append(number(ipc))
    return (*row, MISSING) if per_operation else tuple(row)


def tiles(material: ReportInput) -> tuple[Tile, ...]:
    tiles: list[Tile] = []
    recorded = material.recorded
    if recorded is not None:
        tiles += _load_tiles(recorded)
        cores = serving_cores(recorded)
        if cores is not None and not tiles:
            tiles.append(Tile("CPU", f"{number(cores)}", "CPU seconds a second"))
        tiles += _disk_tile(recorded)
    total = sum(material.counts.values())
    note = f"over {span_text(material.seconds)}" if material.seconds else "in this file"
    if recorded is not None:
        samples, lost = recorded.state.samples_and_lost
        if samples + lost:
            note = f"{percent_text(lost / (samples + lost), 2)} lost" if lost else "none lost"
    weight, _, unit = amount(total, material.unit).partition(" ")
    tiles.append(Tile(unit.capitalize() if unit == "samples" else unit, weight, note))
    return tuple(tiles)


def _load_tiles(recorded: Recorded) -> list[Tile]:
    clients = client_totals(recorded.state)
    if clients is None:
        return []
    tiles = [
        Tile("Throughput", f"{integer_text(clients.rate)}/s", f"{clients.operations:,} operations")
    ]
    if clients.p99 is not None:
        tiles.append(
            Tile("p99", duration_text(clients.p99), f"worst {duration_text(clients.worst_p99)}")
        )
    cost = per_operation(recorded)
    if cost is not None:
        tiles.append(Tile("CPU per operation", duration_text(cost), "all nodes together"))
    return tiles


def _disk_tile(recorded: Recorded) -> list[Tile]:
    nodes = recorded.state.cluster.nodes
    p99 = fdatasync_p99(recorded.state, nodes)
    whose = "median" if len(nodes) == 1 else f"median, mean of {len(nodes)} nodes"
    return [] if p99 is None else [Tile("fdatasync p99", duration_text(p99), whose)]
