"""Builds the records that the BPF program would report."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable, Mapping
from typing import Any

from kvtop.collectors.requests import records
from kvtop.collectors.requests.exchange_index import ExchangeIndex
from kvtop.collectors.requests.labels import RequestLabel, Traffic
from kvtop.collectors.requests.records import NS, WAITS, Exchange
from kvtop.collectors.requests.timelines import Timelines
from kvtop.events import Activity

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


def raw_slice(
    thread: int,
    times: tuple[float, float, float, float],
    wait: Activity,
    waker: int = 0,
    short_waits: Mapping[Activity, float] | None = None,
) -> bytes:
    """Return a ``struct slice``. ``times`` are when it began, slept, was woken and ended."""
    sums = [(short_waits or {}).get(activity, 0.0) for activity in WAITS]
    nanoseconds = (round(seconds / NS) for seconds in (*times, *sums))
    header = records.RECORD_SLICE, thread, thread, thread, WAITS.index(wait), waker
    return struct.pack(f"=6I4Q{len(WAITS)}I", *header, *nanoseconds)


def waiting(thread: int, began: float, ended: float, wait: Activity, waker: int = 0) -> bytes:
    """Return a slice that is a single wait."""
    return raw_slice(thread, (began, began, ended, ended), wait, waker)


def running(thread: int, began: float, ended: float) -> bytes:
    """Return a slice that is spent on a CPU."""
    return raw_slice(thread, (began, ended, ended, ended), Activity.RUNNABLE)


def timelines_of(slices: Iterable[bytes]) -> Timelines:
    """Return timelines with these slices, and none in progress."""
    timelines = Timelines(lambda thread: None)
    timelines.update(slices, now=1000.0, forget_before=0.0)
    return timelines


def index_of(exchanges: Iterable[Exchange]) -> ExchangeIndex:
    """Return an index of these exchanges."""
    index = ExchangeIndex()
    index.update(exchanges, forget_before=0.0)
    return index
