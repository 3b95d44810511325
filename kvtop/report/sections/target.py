"""The section on the target: its nodes, its processes, and events such as elections and exits."""

from __future__ import annotations

from kvtop.analysis.cluster.links import link_figures
from kvtop.analysis.cluster.node_figures import figures_by_node
from kvtop.analysis.crashes import as_at_exit
from kvtop.analysis.run_metrics import client_totals
from kvtop.model.events import Marker, MarkerKind, NodeState, Role
from kvtop.model.state.run_state import RunState
from kvtop.report.blocks import Block, Mark, Table, Text, code_columns, number_columns, text_columns
from kvtop.report.inputs import RecordedRun
from kvtop.report.tables.nodes import link_table, node_figure_table
from kvtop.util.formatting import (
    MISSING,
    duration_text,
    integer_text,
    moment,
    percent_text,
    span_text,
)

_MAX_PROCESSES = 40
_MAX_EVENTS = 60
_IMPACT_SECONDS = 5.0
"""The length of the windows before and after an event that are compared to show its impact."""
_IMPACT_COLUMNS = number_columns("ops/s before", "Min ops/s after", "Worst p99 after")
_DISRUPTIVE_EVENTS = (
    MarkerKind.ELECTION,
    MarkerKind.KILL,
    MarkerKind.PAUSE,
    MarkerKind.RESTART,
    MarkerKind.PARTITION,
    MarkerKind.SLOW_DISK,
    MarkerKind.HOTSPOT,
)
LETTERS = {
    MarkerKind.ELECTION: "E",
    MarkerKind.KILL: "K",
    MarkerKind.PAUSE: "P",
    MarkerKind.RESUME: "C",  # continued
    MarkerKind.RESTART: "R",
    MarkerKind.EXIT: "X",
    MarkerKind.GAP: "G",
    MarkerKind.NOTE: "N",
    MarkerKind.PARTITION: "I",  # isolated
    MarkerKind.HEAL: "H",
    MarkerKind.SLOW_DISK: "S",
    MarkerKind.DISK_RESTORED: "D",
    MarkerKind.LOAD: "L",
    MarkerKind.HOTSPOT: "B",  # burns CPU time
    MarkerKind.HOTSPOT_REMOVED: "U",  # undone
    MarkerKind.TUNING: "T",
    MarkerKind.OOM_KILL: "O",
}


def target_blocks(recorded: RecordedRun) -> list[Block]:
    """Return the tables of nodes, processes and events."""
    return [*_nodes(recorded.state), *_processes(recorded.state), *_events(recorded)]


def chart_marks(recorded: RecordedRun) -> list[Mark]:
    """Return the events as marks for the charts."""
    return [
        Mark(marker.time - recorded.start, LETTERS[marker.kind], marker.text, marker.kind.value)
        for marker in _sorted_markers(recorded.state)
    ]


def _sorted_markers(state: RunState) -> list[Marker]:
    markers = (as_at_exit(state, marker) for marker in state.markers.items)
    return sorted(markers, key=lambda marker: marker.time)


def _nodes(state: RunState) -> list[Block]:
    if not state.cluster.nodes:
        return []
    columns = [
        *text_columns("Node", "Final state"),
        *number_columns("Time as leader", "Downtime"),
        *text_columns("PIDs"),
        *number_columns("Term", "Commit", "Keys"),
    ]
    rows = [_node_row(state, name) for name in sorted(state.cluster.nodes)]
    tables: list[Block] = [] if state.cluster.is_undescribed else [Table(columns, rows, "Nodes")]
    if figures := figures_by_node(state):
        nodes = [state.cluster.nodes[name] for name in figures]
        links = link_figures(state)
        tables.append(
            node_figure_table(
                nodes,
                figures,
                links,
                "Req/s and CPU of the whole run, and the rest of the last seconds",
            )
        )
        if links:
            tables.append(link_table(links, "Links in the last seconds"))
    return tables


def _node_row(state: RunState, name: str) -> list[str]:
    final = state.cluster.nodes[name]
    pids = [pid for label, pid in state.all_targets if label == name]
    if final.pid is not None and final.pid not in pids:
        pids.append(final.pid)
    seconds = state.cluster.role_seconds.get(name, {})
    total = sum(seconds.values())
    as_leader = sum(duration for (_, role), duration in seconds.items() if role is Role.LEADER)
    downtime = sum(
        duration
        for (node_state, _role), duration in seconds.items()
        if node_state not in (NodeState.UP, NodeState.STARTING, NodeState.UNSEEN)
    )
    return [
        name,
        f"{final.role}, {final.state}",
        percent_text(as_leader / total if total else None),
        span_text(downtime) if downtime else MISSING,
        ", ".join(map(str, pids)) or MISSING,
        *map(integer_text, (final.term, final.commit, final.keys)),
    ]


def _processes(state: RunState) -> list[Block]:
    nodes = state.cluster.nodes
    targets = sorted(
        (
            target
            for target in state.all_targets.values()
            if target.command or target.label not in nodes
        ),
        key=lambda target: (target.role is Role.CLIENT, target.label, target.pid),
    )
    if not targets:
        return []
    shown = targets[:_MAX_PROCESSES]
    columns = text_columns("Process") + number_columns("PID") + code_columns("Command")
    rows = [[target.label, str(target.pid), target.command or MISSING] for target in shown]
    return [Table(columns, rows, "Processes"), *_omitted(len(targets) - len(shown), "processes")]


def _events(recorded: RecordedRun) -> list[Block]:
    markers = _sorted_markers(recorded.state)
    if not markers:
        return []
    shown = markers[:_MAX_EVENTS]
    columns, caption = text_columns("Time", "Event", "Description"), "Events"
    rows = [
        [
            moment(marker.time - recorded.start, 1),
            f"{LETTERS[marker.kind]} {marker.kind.value}",
            marker.text,
        ]
        for marker in shown
    ]
    if recorded.state.throughput.intervals and not recorded.state.requests.are_seen_by_kernel:
        columns += _IMPACT_COLUMNS
        caption += f", with the {_IMPACT_SECONDS:.0f} s before and after each"
        for row, marker in zip(rows, shown, strict=True):
            row.extend(_client_impact(recorded.state, marker))
    return [Table(columns, rows, caption), *_omitted(len(markers) - len(shown), "events")]


def _client_impact(state: RunState, marker: Marker) -> list[str]:
    if marker.kind not in _DISRUPTIVE_EVENTS:
        return [MISSING] * len(_IMPACT_COLUMNS)
    before = client_totals(state, marker.time - _IMPACT_SECONDS, marker.time)
    after = client_totals(state, marker.time, marker.time + _IMPACT_SECONDS)
    return [
        integer_text(before.rate) if before is not None else MISSING,
        integer_text(after.min_rate) if after is not None else MISSING,
        duration_text(after.worst_p99) if after is not None else MISSING,
    ]


def _omitted(count: int, noun: str) -> list[Block]:
    return [Text(f"Further {noun} not shown: {count:,}.", muted=True)] if count else []
