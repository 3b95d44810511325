"""What a server process of PostgreSQL runs, and for whose transaction it waits; for `activity`.

The query is read from the process's memory, at the address in its variable debug_query_string.
What the other processes do is in their titles, which PostgreSQL keeps up to date.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from functools import lru_cache

from kvtop.linux.procfs import Memory, proc_text, process_title, read_mappings, read_stat
from kvtop.symbols.elf import read_object
from kvtop.util import redact
from kvtop.util.sanitize import safe_text

_MAX_QUERY_LENGTH = 200
_MAX_TITLE_LENGTH = 300
"""User and database names have 63 bytes at most. A longer title would only slow the regex down."""
_COLUMNS = re.compile(r"(?i)(?<=^select ).{60,}?(?= from )")


def query_of(pid: int) -> str:
    """The query in one line, without literals; '' if there is none or the memory is unreadable."""
    program = next(read_mappings(pid), None)
    variable_at = None if program is None else _find_variable(pid, program.file)
    if program is None or variable_at is None:
        return ""
    with suppress(OSError), Memory(pid) as memory:
        query_at = memory.number(program.address_of(variable_at))
        query = memory.at(query_at, 20 * _MAX_QUERY_LENGTH).partition(b"\0")[0]
        words = redact.sql(query.decode(errors="replace")).split()
        return safe_text(_COLUMNS.sub("…", " ".join(words)), _MAX_QUERY_LENGTH)
    return ""


_TITLE_OF_BUSY_CLIENT = re.compile(
    r"postgres: .* (?:\[local\]|\S+\((?P<port>\d+)\)) (?!idle\s*$)(?P<state>.+?)\s*"
)
"""The title of a process that serves a client and is not idle, with what it does, as in
``postgres: 15/main: anna shop [local] idle in transaction``."""


def _busy_client(pid: int) -> re.Match[str] | None:
    title = process_title(pid).decode(errors="replace")
    return _TITLE_OF_BUSY_CLIENT.fullmatch(title[:_MAX_TITLE_LENGTH])


def _busy_clients(server: int) -> dict[int, re.Match[str]]:
    """The titles of the server's processes whose clients are in a query or a transaction."""
    children = map(int, proc_text(f"{server}/task/{server}/children").split())
    return {child: title for child in children if (title := _busy_client(child)) is not None}


def runs_query(pid: int) -> bool:
    """Whether a process works for its client at the moment."""
    title = _busy_client(pid)
    return title is not None and not title["state"].startswith("idle")


def query_for(server: int, ports: Collection[int]) -> tuple[str, str]:
    """`query_and_holder` of the process that serves a client at one of these ports."""
    clients = _busy_clients(server).items()
    found = (query_and_holder(one) for one, title in clients if int(title["port"] or 0) in ports)
    return next((one for one in found if one[0]), ("", ""))


def query_and_holder(pid: int) -> tuple[str, str]:
    """The query, and `transaction_holder` if it waits for a lock."""
    title = _busy_client(pid)
    waits = title is not None and title["state"].endswith(" waiting")
    return query_of(pid), transaction_holder(pid) if waits else ""


def transaction_holder(pid: int) -> str:
    """``PID 12 (idle in transaction)``: who is in a transaction and does not wait for another.

    ``PID 12 or PID 15`` where it may be any of a few.
    """
    stat = read_stat(pid)
    clients = _busy_clients(0 if stat is None else stat.parent)
    states = {child: title["state"] for child, title in clients.items()}
    busy = {child: state for child, state in states.items() if not state.endswith(" waiting")}
    if len(busy) == 1:
        ((holder, state),) = busy.items()
        return f"PID {holder} ({safe_text(query_of(holder) or redact.text(state), 60)})"
    if not busy:
        return "one that waits as well (deadlock)" if len(states) > 1 else ""
    few = " or ".join(f"PID {holder}" for holder in busy)
    return few if len(busy) <= 3 else f"one of {len(busy)} transactions"


@lru_cache(maxsize=16)
def _find_variable(pid: int, executable: str) -> int | None:
    """The address of debug_query_string in PostgreSQL's executable."""
    found = read_object(pid, executable, lambda elf: dict(elf.variables(b"debug_query_string")))
    return (found or {}).get("debug_query_string")
