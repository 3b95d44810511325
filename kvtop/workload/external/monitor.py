"""Tracks the roles and Raft metrics of an external store's nodes, from logs and status pages."""

from __future__ import annotations

import os
import queue
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any

from msgspec import Struct, field

from kvtop.util.bounded_decoders import to_counter
from kvtop.util.http_fetch import fetch_json
from kvtop.util.process import start_thread
from kvtop.util.user_regex import UserPattern
from kvtop.workload.supervisor.protocol import Status

ROLES = ("leader", "follower", "candidate")
METRICS = ("term", "commit", "applied")
METRICS_ONLY = "metrics"
"""The key in ``[log]`` of the pattern for lines that report metrics but no role."""
NODE_NUMBER = "{n}"
"""The placeholder for a node's number in commands, file names and URLs."""

_POLL_SECONDS = 0.25
_MAX_LINE_BYTES = 4096
"""Longer log lines are truncated, which bounds the time for matching them."""
_MAX_LOG_TAIL_BYTES = 1 << 20
"""The most that is read from a log at once, and how far back the last election is searched for."""
_MAX_QUOTED_ROLE_LENGTH = 40
_FETCH_ERRORS = (OSError, ValueError, HTTPException)


class ExternalStore(Struct, frozen=True):
    """The validated description of an external store, as returned by `config.load_store`."""

    nodes: tuple[str, ...]
    """The node names, such as node0 and node1."""
    start: str = ""
    """The command that starts one node or, without ``{n}``, all of them (see `has_launcher`)."""
    find: str = ""
    """Instead of ``start``: a pattern for the command lines of nodes that are already running."""
    client: str = ""
    """The command that starts a load generator."""
    clients: int = 1
    log: Mapping[str, UserPattern] = field(default_factory=dict)
    """Patterns for log lines, by role or `METRICS_ONLY`, with the groups ``node`` and `METRICS`."""
    file: str = ""
    """The log file, if the nodes do not log to their standard output or error."""
    status: Mapping[str, str] = field(default_factory=dict)
    """The ``url`` of a JSON status page, and the dotted paths of ``role`` and `METRICS` in it."""

    @property
    def has_launcher(self) -> bool:
        """Whether ``start`` runs once. Its children are then the nodes, in order of starting."""
        return bool(self.start) and NODE_NUMBER not in self.start

    @property
    def reports_commits(self) -> bool:
        """Whether the commit index is available, from which the throughput is derived."""
        in_log = any("commit" in pattern.group_names for pattern in self.log.values())
        return in_log or "commit" in self.status

    def for_node(self, template: str, name: str) -> str:
        """Substitute a node's number into a command, a file name or a URL."""
        return template.replace(NODE_NUMBER, name.removeprefix("node"))


class NodeObservation(Struct, frozen=True):
    """What one log line or status page says about a node."""

    name: str
    role: str
    """One of `ROLES`, or "" if no role was reported."""
    metrics: Mapping[str, object]
    """Unvalidated values, by their names in `METRICS`."""


class _NodeState(Struct):
    role: str
    metrics: dict[str, int] = field(default_factory=dict)


class RoleTracker:
    """The current role and metrics of every node.

    Pass everything from `lines`, and everything that the nodes print, to `read`. Then call
    `statuses`. Raft has one leader per term, so a new leader makes all other nodes followers.
    """

    def __init__(self, store: ExternalStore, directory: Path | None = None) -> None:
        """Track ``store``. Log files and status pages are read only if ``directory`` is given."""
        self._store = store
        self._files = LogFiles(store, directory) if directory and store.file else None
        self._pages = StatusPages(store) if directory and store.status else None
        self._nodes: dict[str, _NodeState] = {}
        self._leader_term = 0

    @property
    def leader(self) -> str:
        """The name of the leader with the highest term, or "" if there is none."""
        leaders = [name for name, node in self._nodes.items() if node.role == "leader"]
        return max(leaders, key=lambda name: self._nodes[name].metrics.get("term", 0), default="")

    @property
    def commit(self) -> int | None:
        """The highest commit index of any node, or None if no node has reported one."""
        all_metrics = (node.metrics for node in self._nodes.values())
        commits = [metrics["commit"] for metrics in all_metrics if "commit" in metrics]
        return max(commits, default=None)

    def started(self, name: str) -> None:
        """Start tracking a node, unless it is already tracked."""
        if name not in self._nodes:
            self._nodes[name] = _NodeState("follower" if self.leader else "unknown")

    def ended(self, name: str) -> None:
        """Forget a node that has exited."""
        self._nodes.pop(name, None)

    def lines(self) -> Iterator[tuple[str, str]]:
        """Apply the latest status pages, then yield new log lines as `LogFiles.read` does."""
        while self._pages is not None and not self._pages.observations.empty():
            self._apply(self._pages.observations.get())
        if self._files is not None:
            yield from self._files.read()

    def read(self, source: str, line: str) -> str:
        """Apply a log line from ``source``. Return the node whose role it changed, or ""."""
        for key, pattern in self._store.log.items():
            if match := pattern.search(line):
                return self._apply_match(source, key, match.groupdict())
        return ""

    def statuses(self, time: float) -> list[Status]:
        """Return the status of every tracked node, stamped with ``time``."""
        leader = self.leader or None
        return [
            Status(
                time,
                name,
                role=node.role,
                leader=leader,
                term=node.metrics.get("term"),
                commit=node.metrics.get("commit"),
                applied=node.metrics.get("applied"),
            )
            for name, node in self._nodes.items()
        ]

    def _apply_match(self, source: str, key: str, groups: dict[str, Any]) -> str:
        number = groups.pop("node", None)
        name = source if number is None else f"node{number}"
        role = "" if key == METRICS_ONLY else key
        previous_role = self._nodes[name].role if name in self._nodes else ""
        self._apply(NodeObservation(name, role, groups))
        return name if role and role != previous_role else ""

    def _apply(self, observation: NodeObservation) -> None:
        if observation.name not in self._store.nodes:
            return
        self.started(observation.name)
        node = self._nodes[observation.name]
        for metric, value in observation.metrics.items():
            with suppress(ValueError):
                node.metrics[metric] = to_counter(value)
        if observation.role == "leader":
            self._claim_leadership(node)
        elif observation.role:
            node.role = observation.role

    def _claim_leadership(self, claimant: _NodeState) -> None:
        term = claimant.metrics.get("term", self._leader_term)
        if term < self._leader_term:
            claimant.role = "follower"  # It has not heard of the newer leader yet.
            return
        self._leader_term = term
        for node in self._nodes.values():
            node.role = "leader" if node is claimant else "follower"


class LogFiles:
    """Follows the nodes' log files, like ``tail -F``.

    For nodes that were already running, it starts before the end, to find the last election.
    """

    def __init__(self, store: ExternalStore, directory: Path) -> None:
        is_shared = NODE_NUMBER not in store.file and len(store.nodes) > 1
        names = ("",) if is_shared else store.nodes
        self._paths = {name: directory / store.for_node(store.file, name) for name in names}
        history_bytes = _MAX_LOG_TAIL_BYTES if store.find else 0
        self._positions = {
            name: max(0, _file_size(path) - history_bytes) for name, path in self._paths.items()
        }

    def read(self) -> Iterator[tuple[str, str]]:
        """Yield the node and the text of each new complete line. A shared log has the node ""."""
        for name, path in self._paths.items():
            size = _file_size(path)
            if size < self._positions[name]:  # The file was truncated or rotated.
                self._positions[name] = 0
            if size == self._positions[name]:
                continue
            position = max(self._positions[name], size - _MAX_LOG_TAIL_BYTES)
            # Non-blocking, because the log may have been replaced by a FIFO in the meantime.
            with suppress(OSError), open(path, "rb", opener=_open_nonblocking) as file:
                file.seek(position)
                complete_lines, newline, _ = file.read(_MAX_LOG_TAIL_BYTES).rpartition(b"\n")
                self._positions[name] = position + len(complete_lines) + len(newline)
                for line in complete_lines.splitlines():
                    yield name, decode_line(line)


class StatusPages:
    """Polls each node's status page in a thread of its own, for the lifetime of the process."""

    def __init__(self, store: ExternalStore) -> None:
        self.observations: queue.SimpleQueue[NodeObservation] = queue.SimpleQueue()
        self._field_paths = {key: path for key, path in store.status.items() if key != "url"}
        for name in store.nodes:
            url = store.for_node(store.status["url"], name)
            start_thread(f"poll-{name}", self._poll_forever, name, url)

    def _poll_forever(self, name: str, url: str) -> None:
        while True:
            with suppress(*_FETCH_ERRORS):
                page = fetch_json(url)
                fields = {key: _lookup(page, path) for key, path in self._field_paths.items()}
                role = _parse_role(fields.pop("role", ""))
                self.observations.put(NodeObservation(name, role, fields))
            time.sleep(_POLL_SECONDS)


def decode_line(line: bytes) -> str:
    """Decode a log line, truncated to a length that is safe to match."""
    return line[:_MAX_LINE_BYTES].decode(errors="replace").rstrip()


def why_no_leader(store: ExternalStore, directory: Path) -> str:
    """Suggest what to fix in the store's file if no leader was found. May block for a second."""
    if "leader" in store.log:
        log_file = store.for_node(store.file, store.nodes[0])
        if log_file and not os.access(directory / log_file, os.R_OK):
            return f"Cannot read the log file {directory / log_file}: check file in [log]."
        if "role" not in store.status:
            return _why_no_leader_in_log(store)
    return _why_no_leader_on_status_page(store)


def _why_no_leader_in_log(store: ExternalStore) -> str:
    first, last = store.nodes[0], store.nodes[-1]
    candidates = first if first == last else f"any of {first} to {last}"
    if store.find:
        return (
            f"The last {_MAX_LOG_TAIL_BYTES >> 20} MB of the log do not identify {candidates} as "
            "the leader: check leader in [log], or wait for an election."
        )
    return (
        f"No log line identifies {candidates} as the leader: check leader in [log], "
        "and first if the nodes are numbered differently."
    )


def _why_no_leader_on_status_page(store: ExternalStore) -> str:
    url = store.for_node(store.status["url"], store.nodes[0])
    try:
        page = fetch_json(url)
    except ValueError:
        return f"{url} does not return JSON."
    except (OSError, HTTPException) as error:
        return f"Cannot fetch {url}: {error}."
    path = store.status["role"]
    role = _lookup(page, path)
    if role is None:
        return f"{url} has no field {path}: check role in [status]."
    quoted_role = str(role)[:_MAX_QUOTED_ROLE_LENGTH]
    return f"No status page reports a leader: {path} is {quoted_role} at {url}."


def _lookup(document: Any, path: str) -> str | int | None:
    """Return the string, integer or boolean at a dotted path such as "raft.term", or None."""
    value = document
    for key in path.split("."):
        value = value.get(key) if isinstance(value, dict) else None
    return value if isinstance(value, str | int) else None


def _parse_role(value: object) -> str:
    """Map values such as "StateLeader", "LEADER" or true to one of `ROLES`, and others to ""."""
    if isinstance(value, bool):
        return "leader" if value else "follower"
    text = str(value).lower()
    return next((role for role in ROLES if role in text), "")


def _file_size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0


def _open_nonblocking(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NONBLOCK | os.O_NOCTTY)
