"""Builds the records that the BPF program would report."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable
from typing import Any

from kvtop.collectors.requests import records
from kvtop.collectors.requests.exchange_index import ExchangeIndex
from kvtop.collectors.requests.labels import RequestLabel, Traffic
from kvtop.collectors.requests.records import NS, Exchange
from kvtop.collectors.scheduler.recent import RecentIntervals

SERVER, DATABASE = 100, 200
"""The PIDs of two processes, which are also the TIDs of their main threads."""
DATABASE_ENDPOINT = "127.0.0.1:5432"


def request(began: float, ended: float, name: str = "GET /", **fields: Any) -> Exchange:
    """Return a request that the main thread of its process read at once."""
    pid = fields.get("pid", SERVER)
    defaults: dict[str, Any] = {
        "is_call": False,
        "pid": pid,
        "hop": 0,
        "first_thread": pid,
        "last_thread": pid,
        "message_id": 0,
        "read": began,
        "weight": 1.0,
        "endpoint": "port 80",
        "label": RequestLabel(Traffic.REQUEST, name),
    }
    return Exchange(began=began, ended=ended, **defaults | fields)


def call(began: float, ended: float, name: str = "SELECT ?", **fields: Any) -> Exchange:
    """Return a call to the database, whose response was read at once."""
    defaults = {"is_call": True, "read": ended, "endpoint": DATABASE_ENDPOINT}
    return request(began, ended, name, **defaults | fields)


def raw_exchange(
    began: float,
    ended: float,
    keep: float = 0.0,
    called: tuple[socket.AddressFamily, str] | None = None,
) -> bytes:
    """Return a ``struct exchange`` for port 80: a call if ``called`` has an address."""
    family, host = called or (socket.AF_INET, "0.0.0.1")
    head = b"GET / HTTP/1.1\r\n"
    ids = records.RECORD_CALL if called else 0, SERVER, SERVER, SERVER, 0
    times = (round(time / NS) for time in (began, began, ended, keep))
    rest = 0, 3, len(head), family, 80, 0, 0, len(head), socket.inet_pton(family, host)
    return struct.pack("=4I6Q2I2H2BH16s", *ids, *times, *rest) + head


def recent_of(slices: Iterable[bytes]) -> RecentIntervals:
    """Return a history with these slices, and none in progress."""
    recent = RecentIntervals()
    recent.update(slices, [], forget_before=0.0)
    return recent


def index_of(exchanges: Iterable[Exchange]) -> ExchangeIndex:
    """Return an index of these exchanges."""
    index = ExchangeIndex()
    index.update(exchanges, forget_before=0.0)
    return index
