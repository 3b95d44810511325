"""Reads roles and figures of the nodes of somebody's own Raft store, from logs and status pages.

It also runs on other machines, where only the standard library is installed.
"""

from __future__ import annotations

import os
import queue
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from http.client import HTTPException
from pathlib import Path
from typing import Any

from kvtop.util.bounded import to_counter
from kvtop.util.http_fetch import fetch_json
from kvtop.util.timed_regex import SIMPLIFY, search
from kvtop.workload.process import start_thread
from kvtop.workload.supervisor.protocol import Status

FIGURES = "term", "commit", "applied"
ROLES = "leader", "follower", "candidate"
POLL_SECONDS = 0.25
_MAX_LINE = 4096
"""Characters of a log line that are searched: a pattern may take minutes for a megabyte."""
_MAX_OLD_BYTES = 1 << 20
"""Bytes at the end of an old log in which the last election is looked for."""


@dataclass(frozen=True, slots=True)
class ExternalStore:
    """What the store's file says; `own_file` explains the keys."""

    nodes: tuple[str, ...]
    """Names: node0, node1 ..."""
    hosts: tuple[str, ...] = ()
    """The machine of each node; empty if all run on this one."""
    start: str = ""
    find: str = ""
    client: str = ""
    clients: int = 1
    log: Mapping[str, re.Pattern[str]] = field(default_factory=dict)
    """By a role, or "figures" for lines that tell no role."""
    file: str = ""
    status: Mapping[str, str] = field(default_factory=dict)

    @property
    def has_launcher(self) -> bool:
        """Whether one program starts all nodes."""
        return bool(self.start) and "{n}" not in self.start

    def for_node(self, text: str, name: str) -> str:
        """Put the number of a node into a command, a file's name or an address."""
        return text.replace("{n}", name.removeprefix("node"))

    @property
    def reports_commits(self) -> bool:
        groups = (pattern.groupindex for pattern in self.log.values())
        return "commit" in self.status or any("commit" in names for names in groups)


class RoleTracker:
    """The role and figures of every node, from log lines and status pages.

    Give `read` what `lines` yields and what the nodes print, then ask for `statuses`. Raft has one
    leader in a term, so when one node leads, all others follow.
    """

    def __init__(self, store: ExternalStore, directory: Path | None = None) -> None:
        """``directory`` has the log files. Without one, neither they nor status pages are read."""
        self._store = store
        self._files = LogFiles(store, directory) if directory and store.file else None
        self._pages = StatusPages(store) if directory and store.status else None
        self._patterns = dict(store.log)
        self.problem = ""
        """Why a pattern is not used any more: a sentence."""
        self._nodes: dict[str, dict[str, Any]] = {}
        """The fields of `Status` by the name of the node."""
        self._leader_term = 0

    @property
    def leader(self) -> str:
        leaders = [name for name, fields in self._nodes.items() if fields["role"] == "leader"]
        return max(leaders, key=lambda name: self._nodes[name].get("term") or 0, default="")

    @property
    def commit(self) -> int | None:
        """The highest commit index of all nodes."""
        return max((n["commit"] for n in self._nodes.values() if "commit" in n), default=None)

    def started(self, name: str) -> dict[str, Any]:
        return self._nodes.setdefault(name, {"role": "follower" if self.leader else "unknown"})

    def ended(self, name: str) -> None:
        self._nodes.pop(name, None)

    def lines(self) -> Iterator[tuple[str, str]]:
        """Read status pages; yield new log lines, with the node if each has a file, or ''."""
        while self._pages is not None and not self._pages.answers.empty():
            fields = self._pages.answers.get()
            self._update(fields.pop("name"), fields.pop("role"), fields)
        if self._files is not None:
            yield from self._files.read()

    def read(self, source: str, line: str) -> str:
        """Read a log line. Return the node whose role it has changed, or ''."""
        for role, pattern in self._patterns.items():
            try:
                match = search(pattern, line)
            except TimeoutError:
                del self._patterns[role]
                self.problem = f"{role} in [log] takes too long, and is ignored now: {SIMPLIFY}."
                return ""
            if match is None:
                continue
            groups = match.groupdict()
            number = groups.pop("node", None)
            name = source if number is None else f"node{number}"
            before = self._nodes.get(name, {}).get("role")
            self._update(name, "" if role == "figures" else role, groups)
            return "" if role in ("figures", before) else name
        return ""

    def _update(self, name: str, role: str, figures: Mapping[str, Any]) -> None:
        """Take note of a node's role, if it is not '', and of the figures that are numbers."""
        if name not in self._store.nodes:
            return
        fields = self.started(name)
        for key, value in figures.items():
            with suppress(ValueError):
                fields[key] = to_counter(value)
        term = fields.get("term", self._leader_term)
        if role == "leader" and term < self._leader_term:
            role = "follower"  # it has not heard of the newer leader yet
        if role == "leader":
            self._leader_term = term
            for node in self._nodes.values():
                node["role"] = "follower"
        fields["role"] = role or fields["role"]

    def statuses(self, time: float) -> list[Status]:
        leader = self.leader or None
        return [Status(time, name, leader=leader, **fields) for name, fields in self._nodes.items()]


def read_text(line: bytes) -> str:
    return line[:_MAX_LINE].decode(errors="replace").rstrip()


def _open_nonblocking(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NONBLOCK | os.O_NOCTTY)


class LogFiles:
    """Reads the files that nodes log to; if the nodes run already, also the last old lines."""

    def __init__(self, store: ExternalStore, directory: Path) -> None:
        names = store.nodes if "{n}" in store.file or not store.nodes[1:] else ("",)
        self._paths = {name: directory / store.for_node(store.file, name) for name in names}
        old_bytes = _MAX_OLD_BYTES if store.find else 0
        self._positions = {name: max(0, self._size(name) - old_bytes) for name in names}

    def _size(self, name: str) -> int:
        try:
            return self._paths[name].stat().st_size
        except OSError:
            return 0

    def read(self) -> Iterator[tuple[str, str]]:
        for name, path in self._paths.items():
            size, position = self._size(name), self._positions[name]
            if size < position:  # it was emptied, or another file has its place
                position = self._positions[name] = 0
            if size == position:
                continue
            position = max(position, size - _MAX_OLD_BYTES)
            # Non-blocking, because the log may have been replaced by a FIFO since `_size`.
            with suppress(OSError), open(path, "rb", opener=_open_nonblocking) as file:
                file.seek(position)
                whole_lines, newline, _ = file.read(_MAX_OLD_BYTES).rpartition(b"\n")
                self._positions[name] = position + len(whole_lines) + len(newline)
                for line in whole_lines.splitlines():
                    yield name, read_text(line)


class StatusPages:
    """Asks every node's ``url`` in a thread."""

    def __init__(self, store: ExternalStore) -> None:
        self.answers: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        """The node's name, its role and what else ``[status]`` asks for."""
        self._fields = {key: path for key, path in store.status.items() if key != "url"}
        for name in store.nodes:
            url = store.for_node(store.status["url"], name)
            start_thread(f"ask-{name}", self._ask_always, name, url)

    def _ask_always(self, name: str, url: str) -> None:
        while True:
            with suppress(*_NO_PAGE):
                data = fetch_json(url)
                fields = {key: _field(data, path) for key, path in self._fields.items()}
                role = role_of(fields.pop("role", ""))
                self.answers.put({"name": name, "role": role, **fields})
            time.sleep(POLL_SECONDS)


_NO_PAGE = OSError, ValueError, HTTPException


def why_no_leader(store: ExternalStore, directory: Path) -> str:
    """Return a sentence: what may be wrong in the store's file if no node is known to lead."""
    if "leader" in store.log:
        name = store.for_node(store.file, store.nodes[0])
        if name and not os.access(directory / name, os.R_OK):
            return f"The log file {directory / name} cannot be read: correct file in [log]."
        if "role" not in store.status:
            names = f"{store.nodes[0]} to {store.nodes[-1]}" if store.nodes[1:] else store.nodes[0]
            who = f"who of {names} leads: correct leader in [log]"
            if store.find:
                size = f"The last {_MAX_OLD_BYTES >> 20} MB of the log"
                return f"{size} do not say {who}, or wait for an election."
            return f"No line of the log says {who}, or first."
    url = store.for_node(store.status["url"], store.nodes[0])
    try:
        data = fetch_json(url)
    except _NO_PAGE as error:
        return f"{url} {'is no JSON' if isinstance(error, ValueError) else f'fails: {error}'}."
    path = store.status["role"]
    if (role := _field(data, path)) is None:
        return f"{url} has no {path}: correct role in [status]."
    return f"No status page says that its node leads: {path} is {str(role)[:40]} at {url}."


def _field(data: Any, path: str) -> Any:
    """Return a field of nested objects, "raft.term" for example, or None."""
    for key in path.split("."):
        data = data.get(key) if isinstance(data, dict) else None
    return data if isinstance(data, str | int) else None


def role_of(word: object) -> str:
    """Return "leader" for Leader, StateLeader, LEADER or true; '' for what is no role."""
    if isinstance(word, bool):
        return "leader" if word else "follower"
    return next((role for role in ROLES if role in str(word).lower()), "")
