"""Reads roles and figures from the logs of a store that has no status page."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from kvtop.collectors.cluster.description import LOG_FIGURES, LOG_ROLES, Description
from kvtop.collectors.cluster.figures import Figures
from kvtop.model.events import Role
from kvtop.util.bounded_decoders import to_counter
from kvtop.workload.supervisor.commands import NODE_NUMBER, decode_line

_MAX_TAIL_BYTES = 1 << 20
"""The most that is read from a log at once, and how far back the last election is searched for."""


class RoleTracker:
    """What the logs have said about each node that runs.

    Raft has one leader per term, so a new leader makes all other nodes followers.
    """

    def __init__(self, description: Description) -> None:
        self._patterns = description.log
        self._nodes: dict[str, Figures] = {}
        self._leader_term = 0

    @property
    def leader(self) -> str:
        """The name of the leader, or "" if there is none."""
        return next((name for name, node in self._nodes.items() if node.role is Role.LEADER), "")

    def started(self, name: str) -> None:
        """Start tracking a node, unless it is tracked already."""
        self._nodes.setdefault(name, Figures(Role.FOLLOWER if self.leader else Role.UNKNOWN))

    def ended(self, name: str) -> None:
        """Forget a node that has exited."""
        self._nodes.pop(name, None)

    def figures(self, name: str) -> Figures:
        """Return what is known about a node."""
        return replace(self._nodes.get(name, Figures(Role.UNKNOWN)), leader=self.leader)

    def read(self, source: str, line: str, names: Iterable[str]) -> str:
        """Apply a line from ``source``, if it is about one of ``names``.

        Returns the node whose role it has changed, or "".
        """
        for key, pattern in self._patterns.items():
            if match := pattern.search(line):
                groups = match.groupdict()
                number = groups.get("node")
                name = source if number is None else f"node{number}"
                return self._apply(name, key, groups) if name in names else ""
        return ""

    def _apply(self, name: str, key: str, groups: dict[str, str | None]) -> str:
        self.started(name)
        before = node = self._nodes[name]
        for figure in LOG_FIGURES:
            with suppress(ValueError):
                node = replace(node, **{figure: to_counter(groups.get(figure))})
        role = Role(key) if key in LOG_ROLES else node.role
        if key == Role.LEADER:
            role = self._claim_leadership(node)
        self._nodes[name] = replace(node, role=role)
        return "" if role is before.role else name

    def _claim_leadership(self, claimant: Figures) -> Role:
        term = self._leader_term if claimant.term is None else claimant.term
        if term < self._leader_term:
            return Role.FOLLOWER  # It has not heard of the newer leader yet.
        self._leader_term = term
        self._nodes = {
            name: replace(node, role=Role.FOLLOWER) for name, node in self._nodes.items()
        }
        return Role.LEADER


class LogFiles:
    """Follows the nodes' log files, like ``tail -F``."""

    def __init__(self, template: str, directory: Path, reads_history: bool) -> None:
        """With ``reads_history``, it starts before the end, to find the last election."""
        self._template = template
        self._directory = directory
        self._history_bytes = _MAX_TAIL_BYTES if reads_history else 0
        self._positions: dict[Path, int] = {}

    def path_of(self, name: str) -> Path:
        """Return the log of a node."""
        return self._directory / self._template.replace(NODE_NUMBER, name.removeprefix("node"))

    def read(self, names: Iterable[str]) -> Iterator[tuple[str, str]]:
        """Yield the node and the text of each new complete line."""
        for path, name in {self.path_of(name): name for name in names}.items():
            size = _file_size(path)
            known = self._positions.setdefault(path, max(0, size - self._history_bytes))
            if size == known:
                continue
            was_truncated = size < known
            position = self._positions[path] = max(
                0 if was_truncated else known, size - _MAX_TAIL_BYTES
            )
            # Non-blocking, because the log may have been replaced by a FIFO in the meantime.
            with suppress(OSError), open(path, "rb", opener=_open_nonblocking) as file:
                file.seek(position)
                complete_lines, newline, _ = file.read(_MAX_TAIL_BYTES).rpartition(b"\n")
                self._positions[path] = position + len(complete_lines) + len(newline)
                for line in complete_lines.splitlines():
                    yield name, decode_line(line)


def why_no_leader(files: LogFiles | None, names: list[str]) -> str:
    """Suggest what to fix in a description whose log patterns have found no leader."""
    if files is not None and not os.access(path := files.path_of(names[0]), os.R_OK):
        return f"Cannot read the log file {path}: check file in [log]."
    candidates = names[0] if len(names) == 1 else f"any of {names[0]} to {names[-1]}"
    return (
        f"No recent log line identifies {candidates} as the leader: check leader in [log], "
        "and first if the nodes are numbered differently."
    )


def _file_size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0


def _open_nonblocking(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NONBLOCK | os.O_NOCTTY)
