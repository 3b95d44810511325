"""A table with a row for each node of a cluster, or process: its state and what it costs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from kvtop.events import NodeState, NodeStatus, ProcessUsage, Role, pid_on_host
from kvtop.profile.ring import HOST_SEPARATOR
from kvtop.util.formatting import duration, in_bytes, percent, plural, whole
from kvtop.util.sanitize import safe_text
from kvtop.widgets.toolkit.table import Cell, Column, LiveTable, Row, figure, widened
from kvtop.widgets.viewer import RunViewer

_ROLES = {Role.LEADER: "good", Role.FOLLOWER: "", Role.CANDIDATE: "warn"}
_BAD_STATES = {"stopped", "zombie", "dead", "tracing-stop", "EXITED", "NO HOST"}
_COMMON = (
    Column("cpu", "CPU %", 6),
    Column("cpu_wait", "waits for CPU %", 15, rank=4),
    Column("memory", "memory", 6, rank=2),
)


class Members(LiveTable[str]):
    """The nodes or processes by label. Exited ones stay, so that their end is not missed."""

    NAME = "Processes"
    COLLECTORS = ("activity", "supervisor", "cluster")
    NODES: ClassVar[tuple[Column, ...]] = (
        Column("name", "node", 8, right=False, descending=False, middle=True),
        Column("state", "", 10, right=False, descending=False),
        *_COMMON,
        Column("disk", "disk p99", 8, rank=1),
        Column("behind", "behind", 11, rank=1),
        Column("pid", "PID", 7, rank=3),
        Column("term", "term", 6, rank=5),
        Column("commit", "commit", 9, rank=6),
        Column("keys", "keys", 8, rank=7, grow=1),
    )
    PROCESSES: ClassVar[tuple[Column, ...]] = (
        Column("name", "process", 12, right=False, descending=False, middle=True),
        Column("state", "", 10, rank=1, right=False, descending=False),
        *_COMMON,
        Column("threads", "threads", 7, rank=3),
        Column(
            "command", "command", 16, rank=5, right=False, grow=1, descending=False, middle=True
        ),
    )
    flows = True

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer.store, classes="bare")
        self._viewer = viewer
        self._commands: dict[str, str] = {}  # label -> command of the processes that were chosen
        if not self.store.info.has_cluster:
            self.sort_key = "cpu"

    def data_revision(self) -> object:
        return self.store.cluster.revision, tuple(self.store.targets), self._viewer.label

    def columns(self) -> Sequence[Column]:
        first, *others = self.NODES if self.store.info.has_cluster else self.PROCESSES
        return [widened(first, map(safe_text, self.items)), *others]

    def update_data(self) -> None:
        store = self.store
        if store.info.has_cluster:
            self.update_items(sorted(store.cluster.nodes))
            return
        roots = {label: t.command for label, t in store.targets.items() if t.parent is None}
        self._commands |= roots
        ended = [label for label in self._commands if label not in store.targets]
        self.update_items([*store.targets, *ended])

    def identity(self, item: str) -> str:
        return item

    def sort_value(self, item: str, key: str) -> float | str | None:
        if key == "cpu":
            usage = self._usage(item)
            return (usage.cpu_percent or 0.0) if usage is not None else -1.0
        return super().sort_value(item, key)

    def _usage(self, label: str) -> ProcessUsage | None:
        """The newest reading of /proc, unless it is of an earlier process of this name."""
        usage, target = self.store.cluster.usage.get(label), self.store.targets.get(label)
        return usage if usage is not None and target and usage.pid == target.pid else None

    def row(self, item: str) -> Row:
        store = self.store
        is_missing = any(item.startswith(f"{host}{HOST_SEPARATOR}") for host in store.missing)
        usage = None if is_missing else self._usage(item)
        pid = usage.pid if usage else None
        shown = "accent" if item == self._viewer.label else "bold"
        row = {
            "name": Cell(safe_text(item), shown),
            "cpu": figure(lambda value: percent(value, 0), usage.cpu_percent if usage else None),
            "cpu_wait": figure(
                lambda value: percent(value, 0), store.activity.cpu_wait(pid) if usage else None
            ),
            "memory": figure(in_bytes, usage.rss if usage else None),
        }
        node = store.cluster.nodes.get(item)
        if node is not None and store.info.has_cluster:
            return row | self._node_cells(node)
        status = usage.status if usage else "EXITED" if item not in store.targets else ""
        if is_missing:
            status = "NO HOST"
        target = store.targets.get(item)
        command = target.command if target else self._commands.get(item, "")
        return row | {
            "state": Cell(status, "bad" if status in _BAD_STATES else "dim"),
            "threads": figure(whole, usage.threads if usage else None),
            "command": Cell(safe_text(command), "dim"),
        }

    def _node_cells(self, node: NodeStatus) -> Row:
        if node.state is NodeState.UP:
            state = Cell(node.role.value, _ROLES.get(node.role, ""))
        else:
            state = Cell(node.state.value.upper(), "bad")
        lag = node.lag
        behind = "" if lag is None or node.role is Role.LEADER else plural(lag, "entry", "entries")
        return {
            "state": state,
            "disk": figure(duration, node.fdatasync_p99),
            "behind": Cell(
                "up to date" if lag == 0 and behind else behind,
                "warn" if (lag or 0) > 1000 else "dim",
                value=lag,
            ),
            "pid": figure(whole, None if node.pid is None else pid_on_host(node.pid), "dim"),
            "term": figure(whole, node.term, "dim"),
            "commit": figure(whole, node.commit, "dim"),
            "keys": figure(whole, node.keys, "dim"),
        }

    def look_closer(self) -> None:
        """Show the samples of this target alone, or of all again."""
        self._viewer.set_label(None if self.chosen == self._viewer.label else self.chosen)
