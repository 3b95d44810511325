"""Measures block I/O latency for the whole machine.

A request lasts from block:block_rq_issue, when the driver receives it, to block:block_rq_complete.
Both fire in arbitrary contexts, so they cannot be filtered by process. Requests are counted when
they are issued, because a completion can be missing: on some kernels (seen in 6.18), perf misses
interrupts on an idle CPU.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import ClassVar

from msgspec import Struct
from msgspec.structs import replace

from kvtop.collectors.perf.trace import GAP, TraceEvent
from kvtop.collectors.trace.base import RollingTotals, TracepointCollector
from kvtop.collectors.trace.tracepoints import TracepointFormat
from kvtop.model.events.trace import BlockRow, TraceView
from kvtop.util.bounded_dict import BoundedDict
from kvtop.util.process_names import safe_name
from kvtop.util.sanitize import safe_text

_ISSUE, _COMPLETE = "block:block_rq_issue", "block:block_rq_complete"
# The letters of the rwbs field: blk_fill_rwbs() in kernel/trace/blktrace.c.
_OPERATIONS = {"R": "read", "W": "write", "D": "discard", "E": "erase", "F": "flush"}
_FLAGS = {"A": "ahead", "S": "sync", "M": "metadata", "F": "through"}
_MAX_PENDING_REQUESTS = 100_000
_MAX_ROWS = 1000
_MINOR_BITS = 20  # in the kernel's internal dev_t


class _Key(Struct, frozen=True):
    device: int
    operation: str
    comm: str


class _Pending(Struct, frozen=True):
    time_ns: int
    key: _Key


class BlockIo(TracepointCollector):
    """Aggregates block requests by device, operation and issuing command."""

    TOOL = TraceView.BLOCK_IO
    EVENTS: ClassVar[tuple[str, ...]] = (_ISSUE, _COMPLETE)
    WHOLE_MACHINE = True

    _totals: RollingTotals[_Key]

    def __init__(self, pids: Sequence[int] = ()) -> None:
        super().__init__(pids)
        self._pending = BoundedDict[tuple[int, int], _Pending](_MAX_PENDING_REQUESTS)

    def prepare(self, formats: dict[str, TracepointFormat]) -> None:
        """Look up the fields of the issue and completion tracepoints."""
        issue, complete = formats[_ISSUE], formats[_COMPLETE]
        self._issue_id, self._complete_id = issue.id, complete.id
        self._issue = issue.reader("dev", "sector", "bytes", "rwbs", "comm")
        self._complete = complete.reader("dev", "sector", "error")

    def take(self, events: list[TraceEvent]) -> None:
        """Count issued requests, and time them by matching completions on device and sector."""
        for time_ns, kind, _, _, raw in events:
            if kind == self._issue_id and len(raw) >= self._issue.size:
                device, sector, size, rwbs, comm = self._issue.unpack_from(raw)
                key = _Key(device, operation(_c_string(rwbs)), safe_name(_c_string(comm)))
                if len(self._totals) >= _MAX_ROWS:
                    key = self.coarser(key)
                totals = self._totals.totals_for(key)
                totals.add(None)
                totals.size += size
                self._pending[device, sector] = _Pending(time_ns, key)
            elif kind == self._complete_id and len(raw) >= self._complete.size:
                device, sector, error = self._complete.unpack_from(raw)
                request = self._pending.pop((device, sector), None)
                if request is not None:
                    self._add_duration(request.key, time_ns - request.time_ns, error)
            elif kind == GAP:
                self._pending.clear()

    def _add_duration(self, key: _Key, duration_ns: int, error: int) -> None:
        totals = self._totals.totals_for(key)
        totals.add_duration(duration_ns)
        if error:
            totals.breakdown[-error] += 1

    def coarser(self, key: _Key) -> _Key:
        """Return a key without the command."""
        return replace(key, comm="(others)")

    def rows(self) -> tuple[BlockRow, ...]:
        """Return one row per device, operation and command."""
        return tuple(
            BlockRow(
                _device_name(key.device),
                key.operation,
                key.comm,
                totals.latency,
                totals.size,
                failed=totals.breakdown.total(),
            )
            for key, totals in self._totals.sums().items()
        )


@cache
def _device_name(number: int) -> str:
    major, minor = divmod(number, 1 << _MINOR_BITS)
    name = f"{major}:{minor}"
    with suppress(OSError):
        name = Path(f"/sys/dev/block/{name}").readlink().name
    return safe_text(name, 40)


def operation(rwbs: str) -> str:
    """Spell out the kernel's rwbs letters. For example, "WS" becomes "write sync"."""
    # An F before another operation means a preceding flush. "FF" is a plain flush.
    has_preflush = rwbs[:1] == "F" and rwbs[1:2] in _OPERATIONS
    letters = rwbs[1:] if has_preflush else rwbs
    words = [_OPERATIONS.get(letters[:1], safe_text(rwbs, 10) or "none")]
    if has_preflush and letters[0] != "F":
        words.insert(0, "flush +")
    words += [word for letter, word in _FLAGS.items() if letter in letters[1:]]
    return " ".join(words)


def _c_string(raw: bytes) -> str:
    return os.fsdecode(raw.partition(b"\0")[0])
