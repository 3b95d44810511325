"""Block I/O of the whole machine: how long devices take for requests.

From block:block_rq_issue, when the driver is given the request, to block:block_rq_complete. Both
come about in whatever context, so that they cannot be told apart by process. Requests are counted
when they are issued: perf misses what interrupts do on an idle CPU of some kernels (seen on 6.18),
so that a completion may be missing.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import ClassVar, NamedTuple

from kvtop.collectors.perf.trace import GAP, TraceEvent
from kvtop.collectors.trace.base import RollingTotals, TracepointCollector
from kvtop.collectors.trace.tracepoints import TracepointFormat
from kvtop.events.trace import BlockRow, TraceView
from kvtop.util.sanitize import safe_text

_ISSUE, _COMPLETE = "block:block_rq_issue", "block:block_rq_complete"
_BUCKET_OF_FAILED = 1000
"""The mark of a request that failed; those below are buckets."""
# Letters of rwbs, blk_fill_rwbs() in kernel/trace/blktrace.c.
_OPERATIONS = {"R": "read", "W": "write", "D": "discard", "E": "erase", "F": "flush"}


class _Key(NamedTuple):
    device: int
    operation: str
    comm: str


class _Pending(NamedTuple):
    time_ns: int
    key: _Key


class BlockIo(TracepointCollector):
    TOOL = TraceView.BLOCK_IO
    EVENTS: ClassVar[tuple[str, ...]] = (_ISSUE, _COMPLETE)
    WHOLE_MACHINE = True

    _totals: RollingTotals[_Key]

    def __init__(self, pids: Sequence[int] = ()) -> None:
        super().__init__(pids)
        self._pending: dict[tuple[int, int], _Pending] = {}

    def prepare(self, formats: dict[str, TracepointFormat]) -> None:
        issue, complete = formats[_ISSUE], formats[_COMPLETE]
        self._issue_id, self._complete_id = issue.id, complete.id
        self._issue = issue.reader("dev", "sector", "bytes", "rwbs", "comm")
        self._complete = complete.reader("dev", "sector", "error")

    def take(self, events: list[TraceEvent]) -> None:
        for time_ns, kind, _, _, raw in events:
            if kind == self._issue_id and len(raw) >= self._issue.size:
                device, sector, size, rwbs, comm = self._issue.unpack_from(raw)
                if len(self._pending) >= 100_000:
                    self._pending.clear()
                key = _Key(device, operation(_text(rwbs)), safe_text(_text(comm), 40))
                if len(self._totals) >= 1000:
                    key = key._replace(comm="(others)")
                totals = self._totals.totals_for(key)
                totals.add(None)
                totals.size += size
                self._pending[device, sector] = _Pending(time_ns, key)
            elif kind == self._complete_id and len(raw) >= self._complete.size:
                device, sector, error = self._complete.unpack_from(raw)
                began = self._pending.pop((device, sector), None)
                if began is not None:
                    self._add_duration(began.key, time_ns - began.time_ns, error)
            elif kind == GAP:
                self._pending.clear()

    def _add_duration(self, key: _Key, duration_ns: int, error: int) -> None:
        totals = self._totals.totals_for(key)
        totals.time(duration_ns)
        totals.marks[bucket_of(duration_ns)] += 1
        if error:
            totals.marks[_BUCKET_OF_FAILED] += 1

    def rows(self) -> tuple[BlockRow, ...]:
        rows = []
        for key, totals in self._totals.sums().items():
            failed = totals.marks.pop(_BUCKET_OF_FAILED, 0)
            columns = _device_name(key.device), key.operation, key.comm, totals.latency, totals.size
            rows.append(BlockRow(*columns, failed, tuple(sorted(totals.marks.items()))))
        return tuple(rows)


@cache
def _device_name(number: int) -> str:
    name = f"{number >> 20}:{number & 0xFFFFF}"
    with suppress(OSError):
        name = Path(f"/sys/dev/block/{name}").readlink().name
    return safe_text(name, 40)


def bucket_of(nanoseconds: int) -> int:
    """Return N for a duration of 2**N to 2**(N+1) microseconds; 0 also for less."""
    return max(0, (nanoseconds // 1000).bit_length() - 1)


def operation(rwbs: str) -> str:
    """The kernel's letters in words: "WS" is a write that somebody waits for, "write sync"."""
    # In front of another operation an F stands for a flush before it.
    letters = rwbs[1:] if rwbs[:1] == "F" and rwbs[1:2] in _OPERATIONS else rwbs
    # "FF" is a flush alone.
    words = [_OPERATIONS.get(letters[:1], safe_text(rwbs, 10) or "none")]
    if letters is not rwbs and letters[0] != "F":
        words.insert(0, "flush +")
    rest = letters[1:]
    words += [
        word
        for letter, word in (("A", "ahead"), ("S", "sync"), ("M", "metadata"), ("F", "through"))
        if letter in rest
    ]
    return " ".join(words)


def _text(raw: bytes) -> str:
    return raw.partition(b"\0")[0].decode(errors="replace")
