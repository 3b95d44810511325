"""Tables of a report on what ran: the machine, the nodes, the processes, elections and exits."""

from __future__ import annotations

import shlex
from datetime import UTC, datetime

from kvtop.analysis.run_metrics import client_totals
from kvtop.events import Marker, MarkerKind, NodeState, Role, pid_on_host
from kvtop.report.blocks import Block, Mark, Table, Text
from kvtop.report.source import Recorded, ReportInput
from kvtop.util.formatting import (
    MISSING,
    duration_text,
    integer_text,
    moment,
    percent_text,
    plural,
    span_text,
)

SECONDS_COMPARED = 5.0
MOST_EVENTS = 60
LETTERS = {
    MarkerKind.ELECTION: "E",
    MarkerKind.KILL: "K",
    MarkerKind.PAUSE: "P",
    MarkerKind.RESUME: "C",
    MarkerKind.RESTART: "R",
    MarkerKind.EXIT: "X",
    MarkerKind.GAP: "G",
    MarkerKind.NOTE: "N",
    MarkerKind.PARTITION: "I",  # isolated
    MarkerKind.HEAL: "H",
    MarkerKind.SLOW_DISK: "S",
    MarkerKind.DISK_RESTORED: "D",
    MarkerKind.LOAD: "L",
}
_COSTLY = (
    MarkerKind.ELECTION,
    MarkerKind.KILL,
    MarkerKind.PAUSE,
    MarkerKind.RESTART,
    MarkerKind.PARTITION,
    MarkerKind.SLOW_DISK,
)


def environment_blocks(material: ReportInput) -> tuple[Block, ...]:
    """What was measured where, a row each; what is not known is left out."""
    rows = _recorded_rows(material.recorded) if material.recorded else _profile_rows(material)
    rows = [(name, text) for name, text in rows if text]
    return (Table(("What", "Measured here"), "ll", (*rows, ("File", material.name))),)


def _recorded_rows(recorded: Recorded) -> list[tuple[str, str]]:
    meta = recorded.meta
    cpus = plural(meta.cpus, "CPU")
    return [
        ("Target", meta.run.title),
        ("Recorded", f"{date(recorded.wall)}, {span_text(recorded.seconds)}"),
        ("Command", shlex.join(meta.command)),
        ("Host", meta.host),
        ("Kernel", f"Linux {meta.kernel}" if meta.kernel else ""),
        ("CPU", f"{meta.cpu}, {cpus}" if meta.cpu else cpus),
        ("perf", meta.perf),
        ("kvtop", meta.kvtop),
    ]


def _profile_rows(material: ReportInput) -> list[tuple[str, str]]:
    meta = material.profile.meta
    start = material.profile.start
    return [
        ("Profile", meta.title),
        ("Recorded", date(start) if start else ""),
        ("Time covered", span_text(material.seconds) if material.seconds else meta.window),
        ("Command", meta.command),
        ("Host", meta.host),
        ("Kernel", f"Linux {meta.kernel}" if meta.kernel else ""),
        ("Event", " ".join(filter(None, (meta.event, meta.frequency)))),
    ]


def date(wall: float) -> str:
    return f"{datetime.fromtimestamp(wall, UTC):%Y-%m-%d %H:%M:%S} UTC"


def structure_blocks(recorded: Recorded) -> tuple[Block, ...]:
    return (*_nodes(recorded), *_processes(recorded), *_events(recorded))


def _nodes(recorded: Recorded) -> tuple[Block, ...]:
    run_state, rows = recorded.state, []
    for name, last in sorted(run_state.cluster.nodes.items()):
        pids = {pid: None for label, pid in run_state.all_targets if label == name}
        if last.pid is not None:
            pids[last.pid] = None
        spent, well = (
            run_state.cluster.role_seconds.get(name, {}),
            (NodeState.UP, NodeState.STARTING),
        )
        led, whole = spent.get((NodeState.UP, Role.LEADER), 0.0), sum(spent.values())
        down = sum(seconds for (state, _), seconds in spent.items() if state not in well)
        rows.append(
            (
                name,
                f"{last.role}, {last.state}",
                percent_text(led / whole if whole else None),
                span_text(down) if down else MISSING,
                ", ".join(map(str, pids)) or MISSING,
                integer_text(last.term),
                integer_text(last.commit),
                integer_text(last.keys),
            )
        )
    if not rows:
        return ()
    head = ("Node", "At the end", "Led for", "Down", "PIDs", "Term", "Commit", "Keys")
    return (Table(head, "llrrlrrr", tuple(rows), "Nodes of the cluster"),)


def _processes(recorded: Recorded) -> tuple[Block, ...]:
    targets = sorted(
        recorded.state.all_targets.values(), key=lambda t: (t.role is Role.CLIENT, t.label, t.pid)
    )
    shown = targets[:40]
    rows: list[tuple[str, ...]] = [
        (t.label, str(pid_on_host(t.pid)), "named for perf" if t.python_frames else MISSING)
        for t in shown
    ]
    head: tuple[str, ...] = ("Process", "PID", "Python frames")
    align = "lrl"
    # Processes of kvtop's own cluster have no command line here.
    if any(target.command for target in shown):
        commands = [target.command or MISSING for target in shown]
        rows = [(*row, command) for row, command in zip(rows, commands, strict=True)]
        head, align = (*head, "Command"), "lrlc"
    if not rows:
        return ()
    blocks: list[Block] = [Table(head, align, tuple(rows), "Processes")]
    if len(targets) > len(rows):
        blocks.append(Text(f"{len(targets) - len(rows)} more are left out.", quiet=True))
    return tuple(blocks)


def _events(recorded: Recorded) -> tuple[Block, ...]:
    markers = markers_of(recorded)
    if not markers:
        return (Text("No election, kill, pause, restart or exit while it was recorded."),)
    has_clients = bool(recorded.state.stress.intervals)
    rows = []
    for marker in markers[:MOST_EVENTS]:
        row = [
            moment(marker.time - recorded.start, 1),
            f"{LETTERS[marker.kind]} {marker.kind.value}",
            marker.text,
        ]
        if has_clients:
            row += _cost(recorded, marker) if marker.kind in _COSTLY else [MISSING] * 3
        rows.append(tuple(row))
    costs = ("ops/s before", "slowest after", "worst p99 after") if has_clients else ()
    head = ("Time", "Event", "What", *costs)
    table = Table(
        head,
        "lll" + "r" * (len(head) - 3),
        tuple(rows),
        f"What happened; before and after are {SECONDS_COMPARED:.0f} s"
        if has_clients
        else "What happened",
    )
    if len(markers) > MOST_EVENTS:
        return table, Text(f"{len(markers) - MOST_EVENTS} later events are left out.", quiet=True)
    return (table,)


def _cost(recorded: Recorded, marker: Marker) -> list[str]:
    """What the clients saw around a moment."""
    time = marker.time
    before = client_totals(recorded.state, time - SECONDS_COMPARED, time)
    after = client_totals(recorded.state, time, time + SECONDS_COMPARED)
    return [
        integer_text(before.rate) if before is not None else MISSING,
        integer_text(after.min_rate) if after is not None else MISSING,
        duration_text(after.worst_p99) if after is not None else MISSING,
    ]


def markers_of(recorded: Recorded) -> list[Marker]:
    return sorted(recorded.state.markers.items, key=lambda marker: marker.time)


def marks_of(recorded: Recorded) -> tuple[Mark, ...]:
    return tuple(
        Mark(marker.time - recorded.start, LETTERS[marker.kind], marker.text)
        for marker in markers_of(recorded)
    )
