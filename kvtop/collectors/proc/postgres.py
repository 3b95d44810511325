"""Finds the query that a PostgreSQL backend is running, and the transaction that blocks it.

The query is read from the backend's memory, through its global variable ``debug_query_string``.
The state of the other backends comes from their process titles, which PostgreSQL keeps current.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Collection
from contextlib import suppress
from functools import lru_cache

from msgspec import Struct

from kvtop.linux.process_owner import owner_of
from kvtop.linux.process_tree import children_of
from kvtop.linux.procfs import Memory, process_title, read_mappings, read_stat, socket_inodes
from kvtop.linux.sock_diag import Connection
from kvtop.model.profile.request_labels import shorten_request
from kvtop.util import redact
from kvtop.util.sanitize import safe_text
lazy from kvtop.symbols.elf import read_object

_MAX_QUERY_LENGTH = 200
MAX_RAW_QUERY_BYTES = 20 * _MAX_QUERY_LENGTH
"""How much of a query is read. This far exceeds what is shown, because literals and column lists
are removed."""
_MAX_BLOCKER_QUERY_LENGTH = 60
_MAX_LISTED_BLOCKERS = 3
_MAX_TITLE_LENGTH = 300
"""Process titles are truncated to this length to keep the regex fast. User and database names have
at most 63 bytes."""
_BACKEND_TITLE = re.compile(r"postgres: .* (?:\[local\]|\S+\((?P<port>\d+)\)) (?P<activity>.+?)\s*")
"""Matches the process title of a PostgreSQL backend that has a client, such as ``postgres:
15/main: anna shop [local] idle in transaction``."""
_ADVISORY_LOCK_EVENT = (0x03000000 | 10).to_bytes(4, sys.byteorder)
"""The wait event of an advisory lock: PG_WAIT_LOCK, combined with LOCKTAG_ADVISORY."""


class _Backend(Struct, frozen=True):
    """A server process that serves a client."""

    pid: int
    client_port: int
    """The client's TCP port, or 0 for a client on a Unix socket."""
    activity: str
    """The status in the backend's process title, such as "SELECT", "UPDATE waiting" or "idle in
    transaction"."""

    @property
    def is_blocked(self) -> bool:
        return self.activity.endswith(" waiting")

    @property
    def is_idle(self) -> bool:
        """Whether the client is neither in a query nor in a transaction."""
        return self.activity == "idle"

    @property
    def is_wal_sender(self) -> bool:
        """Whether the process streams the log to a standby, and so holds no lock."""
        return self.activity.startswith(("streaming ", "START_REPLICATION"))

    def serves(self, clients: Collection[Connection]) -> bool:
        """Return whether this backend has one of the ``clients`` sockets open.

        Matching the client address in the process title is not enough, because another user can
        have the same address, for example in a network namespace.
        """
        port = f":{self.client_port}"
        inodes = {end.inode for end in clients if end.peer.endswith(port)}
        return bool(inodes and inodes & socket_inodes(self.pid))


class PendingQuery(Struct, frozen=True):
    """Identifies a PostgreSQL query that a process is waiting for, so that `read` can fetch it."""

    client_pid: int
    server_pid: int
    connections: Collection[Connection] | None
    """The server's ends of the client's TCP connections. None if ``server_pid`` is the backend."""

    def read(self) -> tuple[str, str]:
        """Return the query, and the transaction that blocks it."""
        if self.connections is None:
            return query_and_blocker(self.server_pid, self.client_pid)
        return query_of_client(self.server_pid, self.client_pid, self.connections)


def query_of(pid: int) -> str:
    """Return a backend's query on one line and without literals; "" if none can be read."""
    query = " ".join(redact.sql(raw_query_of(pid)).split())
    return shorten_request(safe_text(query, MAX_RAW_QUERY_BYTES), _MAX_QUERY_LENGTH)


def raw_query_of(pid: int) -> str:
    """Return the beginning of a backend's query, with its literals; "" if none can be read."""
    query = _read_through(pid, "debug_query_string", MAX_RAW_QUERY_BYTES)
    return query.partition(b"\0")[0].decode(errors="replace")


def is_running_query(pid: int) -> bool:
    """Return whether a backend is currently working for its client."""
    backend = _backend(pid)
    return backend is not None and not backend.activity.startswith("idle")


def is_idle_in_transaction(pid: int) -> bool:
    """Return whether a backend waits for its client, and holds a transaction open meanwhile."""
    backend = _backend(pid)
    return backend is not None and backend.activity == "idle in transaction"


def query_and_blocker(
    pid: int, target_pid: int, clients: Collection[Connection] = ()
) -> tuple[str, str]:
    """Return a backend's query, and its `session_holding_lock` if it is waiting for a lock."""
    backend = _backend(pid)
    if backend is None or not backend.is_blocked:
        return query_of(pid), ""
    return query_of(pid), session_holding_lock(pid, target_pid, clients)


def query_of_client(
    server_pid: int, target_pid: int, clients: Collection[Connection]
) -> tuple[str, str]:
    """Return the query and blocker of a PostgreSQL backend that serves one of ``clients``."""
    for backend in _backends(server_pid):
        if not backend.is_idle and backend.serves(clients):
            query, blocker = query_and_blocker(backend.pid, target_pid, clients)
            if query:
                return query, blocker
    return "", ""


def session_holding_lock(pid: int, target_pid: int, clients: Collection[Connection] = ()) -> str:
    """Describe the session that a blocked PostgreSQL backend is waiting for; "" if it is unknown.

    Process titles do not say who holds a lock, so every session that may hold it and is not blocked
    itself is a candidate: ``PID 12 (idle in transaction)``, ``PID 12 or PID 15``, ``one of 4
    sessions``. An advisory lock can outlast its transaction, so an idle session may hold it.

    For privacy, the holder's query is shown only if the holder has the same owner as
    ``target_pid``, or serves one of ``clients``. These are the server-side sockets of the target's
    connections (see `kvtop.collectors.privacy`).
    """
    stat = read_stat(pid)
    backends = [] if stat is None else _backends(stat.parent)
    may_be_idle = _may_await_advisory_lock(pid)
    candidates = [
        backend
        for backend in backends
        if not (backend.is_blocked or backend.is_wal_sender)
        and (may_be_idle or not backend.is_idle)
    ]
    if len(candidates) == 1:
        holder = candidates[0]
        owner = owner_of(holder.pid)
        is_own = holder.serves(clients) or (owner is not None and owner == owner_of(target_pid))
        query = query_of(holder.pid) if is_own else ""
        detail = query or safe_text(redact.text(holder.activity))
        return f"PID {holder.pid} ({shorten_request(detail, _MAX_BLOCKER_QUERY_LENGTH)})"
    if len(candidates) <= _MAX_LISTED_BLOCKERS:
        return " or ".join(f"PID {candidate.pid}" for candidate in candidates)
    return f"one of {len(candidates)} sessions"


def _may_await_advisory_lock(pid: int) -> bool:
    """Return whether a backend's wait event is Lock/advisory, or unknown as before version 14."""
    event = _read_through(pid, "my_wait_event_info", len(_ADVISORY_LOCK_EVENT))
    return event in (_ADVISORY_LOCK_EVENT, b"")


def _read_through(pid: int, pointer: str, size: int) -> bytes:
    """Return the bytes that a global variable of a backend points to; empty if unreadable."""
    executable = next(read_mappings(pid), None)
    if executable is None:
        return b""
    variable = _find_variable(pid, executable.file, pointer)
    if variable is None:
        return b""
    with suppress(OSError), Memory(pid) as memory:
        return memory.at(memory.number(executable.address_of(variable)), size)
    return b""


def _backend(pid: int) -> _Backend | None:
    title = process_title(pid).decode(errors="replace")
    match = _BACKEND_TITLE.fullmatch(title[:_MAX_TITLE_LENGTH])
    if match is None:
        return None
    return _Backend(pid, int(match["port"] or 0), match["activity"])


def _backends(server_pid: int) -> list[_Backend]:
    children = children_of(server_pid, [server_pid])
    return [backend for backend in map(_backend, children) if backend is not None]


@lru_cache(maxsize=32)
def _find_variable(pid: int, executable: str, name: str) -> int | None:
    variables = read_object(pid, executable, lambda elf: dict(elf.variables(name.encode())))
    return (variables or {}).get(name)
