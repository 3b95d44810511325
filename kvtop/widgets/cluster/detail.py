"""The details below the table of a maximized Raft pane: links, log positions, charts and events."""

from __future__ import annotations

from collections.abc import Iterator

from kvtop.analysis.cluster.links import link_figures
from kvtop.model.events import NodeStatus
from kvtop.model.state.run_state import RunState
from kvtop.report.tables.nodes import link_table
from kvtop.report.text import write_text
from kvtop.util.formatting import clock, duration_text, integer_text, size_text
from kvtop.util.sanitize import safe_text
from kvtop.widgets.toolkit.line import Piece, width_of
from kvtop.widgets.toolkit.plot import (
    MARKER_STYLES,
    NAME_CELLS,
    VALUE_CELLS,
    StyleOf,
    Track,
    curve,
    marker_row,
    run_span,
    time_axis,
)
from kvtop.widgets.tracks import node_cpu

_MIN_EVENT_LINES = 3
_LINES_AROUND_CHARTS = 3
"""Lines reserved for the marker row, the time axis and the event list's title."""


def detail_lines(state: RunState, width: int, height: int, style_of: StyleOf) -> list[list[Piece]]:
    """Return about ``height`` lines of cluster details. The charts fill the spare room."""
    dim = style_of("dim")
    axis = run_span(state, width - NAME_CELLS - VALUE_CELLS)
    nodes = [node for _, node in sorted(state.cluster.nodes.items())]
    tracks = {node.name: list(_tracks(state, node.name, axis.start)) for node in nodes}
    links = write_text([link_table(link_figures(state))], width).splitlines()[: height // 2]
    room = height - len(links) - len(nodes) - _LINES_AROUND_CHARTS - _MIN_EVENT_LINES
    rows = max(1, room // max(1, sum(map(len, tracks.values()))))

    markers = list(state.markers.items)
    lines: list[list[Piece]] = [[(text, style_of(""))] for text in links]
    lines.append([(" " * NAME_CELLS, dim), *marker_row(markers, axis, style_of)])
    for node in nodes:
        lines.append(
            [
                (safe_text(node.name), style_of("bold")),
                *_facts(node, width - width_of(node.name), style_of),
            ]
        )
        for track in tracks[node.name]:
            lines += curve(track, rows, axis, None, style_of)
    lines.append([(" " * NAME_CELLS + time_axis(axis, state.info.wall_offset), dim)])
    lines.append([("Events, newest first" if markers else "No events", dim)])
    for marker in markers[::-1][: max(0, height - len(lines))]:
        text = safe_text(marker.text), style_of(MARKER_STYLES[marker.kind])
        lines.append([(f"{clock(state.wall_time(marker.time))}  ", dim), text])
    return lines


def _tracks(state: RunState, node: str, start: float) -> Iterator[Track]:
    cpu = node_cpu(state, start, node)
    if cpu.has_values:
        yield cpu
    if (p99 := state.cluster.fdatasync_p99.get(node)) is not None:
        yield Track("fsync p99", duration_text, p99.since(start), "second", peaks=True)


def _facts(node: NodeStatus, width: int, style_of: StyleOf) -> Iterator[Piece]:
    for name, value, show in (
        ("log ends at", node.last_index, integer_text),
        ("committed", node.commit, integer_text),
        ("applied", node.applied, integer_text),
        ("keys", node.keys, integer_text),
        ("fsyncs", node.fdatasyncs, integer_text),
        ("database", node.db_size, size_text),
        ("leads for", node.leader_seconds, duration_text),
    ):
        if value is None:
            continue
        label, text = f"  {name} ", show(value)
        width -= width_of(label + text)
        if width >= 0:
            yield label, style_of("dim")
            yield text, style_of("")
