"""Tests the lock view, on synthetic waits and on a program with a contended lock."""

from __future__ import annotations

import struct
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.perf.pipe import HEADER_ATTR, LOST, SAMPLE, Record
from kvtop.collectors.perf.rewriter.substitute_files import SubstituteFiles
from kvtop.collectors.trace.lock_waits import FUTEX, MUTEX_FUTEX, LockPoint, LockWaits, split_period
from kvtop.collectors.trace.locks import Locks, _Key, futex_caller, kernel_caller, kernel_kind
from kvtop.model.events import Event
from kvtop.model.events.trace import CONDITION, USER_MUTEX, LockRow, TraceReading
from kvtop.model.profile.frames import Frame, make_frame
from kvtop.model.profile.stacks import StackTable
from tests.collectors.helpers import processes, running, until
from tests.environment import TRACEPOINTS, needs

BEGIN, END, ENTER, EXIT = 408, 407, 522, 521
FIELDS = 1 << 16 | 1 | 2 | 4 | 1 << 7 | 1 << 8 | 1 << 10
POINTS = {
    BEGIN: LockPoint(True, struct.Struct("=8xQI")),
    END: LockPoint(False, struct.Struct("=8xQ")),
    ENTER: LockPoint(True, struct.Struct("=8xQQQQ"), is_futex=True),
    EXIT: LockPoint(False, None, is_futex=True),
}
MS = 1_000_000


def declare_events(waits: LockWaits) -> list[int]:
    """Declare all events, with their tracepoint IDs as event IDs. Return the forwarded ones."""
    records = []
    for point in POINTS:
        body = struct.pack("=IIQQQQQ", 2, 128, point, 1, FIELDS, 0, 1 << 18).ljust(128, b"\0")
        body += struct.pack("=Q", point)
        head = struct.pack("=IHH", HEADER_ATTR, 0, 8 + len(body))
        records.append(Record(HEADER_ATTR, 0, head + body))
    forwarded = waits.feed(records, 0)
    return [int.from_bytes(record.data[16:24], "little") for record in forwarded]


def event(
    point: int, time_ns: int, tid: int, lock: int = 0, flags: int = 0, value: int = 0
) -> Record:
    """For a futex, ``flags`` is the operation, and ``value`` is what the futex must hold."""
    raw = struct.pack("=8xQQQQ", lock, flags, value, 0)
    body = struct.pack("=QQIIQQQI", point, 0, 1, tid, time_ns, 0, 1, len(raw)) + raw
    return Record(SAMPLE, 2, struct.pack("=IHH", SAMPLE, 2, 8 + len(body)) + body)


def decode(records: list[Record]) -> list[tuple[int, int, int, int]]:
    """Return the thread, end time, length and flags of each sample."""
    results = []
    for record in records:
        tid, end = struct.unpack_from("=IQ", record.data, 28)
        (period,) = struct.unpack_from("=Q", record.data, 48)
        results.append((tid, end, *split_period(period)))
    return results


def test_a_wait_is_reported_at_its_end_with_its_length_and_flags() -> None:
    waits = LockWaits(POINTS)
    assert declare_events(waits) == [BEGIN, ENTER]
    records = [
        event(ENTER, 0, 7),
        event(BEGIN, 1 * MS, 8, 0xA0, 1),
        # One wait for a mutex, which first spins and then sleeps.
        event(BEGIN, 2 * MS, 9, 0xB0, 33),
        event(BEGIN, 3 * MS, 9, 0xB0, 32),
        event(END, 4 * MS, 8, 0xA0),
        event(EXIT, 5 * MS, 8),
        event(EXIT, 6 * MS, 7),
        event(END, 9 * MS, 9, 0xB0),
        event(END, 10 * MS, 9, 0xC0),
    ]
    results = decode(waits.feed(records, 0) + waits.feed([], 5_000 * MS))
    assert results == [(8, 4 * MS, 3 * MS, 1), (7, 6 * MS, 6 * MS, FUTEX), (9, 9 * MS, 7 * MS, 32)]
    assert waits.seen == 4


def test_a_wait_whose_end_may_be_lost_is_dropped() -> None:
    waits = LockWaits(POINTS)
    declare_events(waits)
    lost = Record(LOST, 0, struct.pack("=IHHQQ", LOST, 0, 24, 1, 5))
    waits.feed([event(ENTER, 0, 7), lost, event(EXIT, MS, 7)], 0)
    assert waits.lost == 5 and waits.feed([], 5_000 * MS) == []


def test_a_loss_does_not_drop_the_waits_that_had_ended() -> None:
    waits = LockWaits(POINTS)
    declare_events(waits)
    lost = Record(LOST, 0, struct.pack("=IHHQQ", LOST, 0, 24, 1, 5))

    waits.feed([event(ENTER, MS, 7), event(EXIT, 3 * MS, 7), lost], 0)

    assert decode(waits.feed([], 5_000 * MS)) == [(7, 3 * MS, 2 * MS, FUTEX)]


@given(st.lists(st.tuples(st.sampled_from([SAMPLE, HEADER_ATTR, LOST, 99]), st.binary())))
def test_arbitrary_records_never_give_a_negative_length(records: list[tuple[int, bytes]]) -> None:
    waits = LockWaits(POINTS)
    declare_events(waits)
    for kind, body in records:
        data = struct.pack("=IHH", kind, 0, 8 + len(body)) + body
        waits.feed([Record(kind, 0, data)], 0)
    for _, _, length, _ in decode([r for r in waits.feed([], 1 << 62) if r.type == SAMPLE]):
        assert length >= 0


def stack(*symbols: str, kernel: bool = False) -> list[Frame]:
    where = "[kernel.kallsyms]" if kernel else "/lib/libc.so.6"
    return [make_frame(symbol, where) for symbol in symbols]


def test_the_kernel_caller_is_the_innermost_function_outside_the_lock() -> None:
    caller = kernel_caller(
        stack("do_syscall_64", "ksys_write", "mutex_lock", "__mutex_lock.constprop.0", kernel=True)
    )

    assert caller is not None and caller.symbol == "ksys_write"


def test_the_futex_caller_is_the_innermost_function_outside_the_lock() -> None:
    kind, caller = futex_caller(stack("main", "work", "pthread_mutex_lock", "__GI___lll_lock_wait"))

    assert (kind, caller and caller.symbol) == ("futex", "work")


def test_a_wait_for_the_gil_is_attributed_to_the_python_function() -> None:
    frames = [make_frame("py::put:/srv/q.py", "/tmp/jitted-1.so"), *stack("take_gil", "futex_wait")]

    kind, caller = futex_caller(frames)

    assert (kind, caller and caller.symbol) == ("GIL (futex)", "put")


@pytest.mark.parametrize(("value", "flags"), [(2, MUTEX_FUTEX), (0, FUTEX)])
def test_a_mutex_is_known_by_the_arguments_of_its_futex(value: int, flags: int) -> None:
    waits = LockWaits(POINTS)
    declare_events(waits)
    records = [event(ENTER, MS, 7, lock=64, flags=128, value=value), event(EXIT, 3 * MS, 7)]
    ended = waits.feed(records, 10_000 * MS) + waits.feed([], 20_000 * MS)
    assert decode(ended) == [(7, 3 * MS, 2 * MS, flags)]


@pytest.mark.parametrize(("is_mutex", "kind"), [(False, CONDITION), (True, USER_MUTEX)])
def test_a_condition_is_apart_from_the_mutex_that_it_retakes(is_mutex: bool, kind: str) -> None:
    assert futex_caller(stack("main", "pthread_cond_wait"), is_mutex)[0] == kind


def test_an_empty_stack_has_no_caller() -> None:
    assert futex_caller([]) == ("futex", None)
    assert kernel_caller([]) is None


def test_kernel_locks_are_named_by_their_flags() -> None:
    assert [kernel_kind(flags) for flags in (0, 1, 3, 4, 18, 32, 33)] == [
        *("semaphore", "spinlock", "rwlock, read", "rwsem, write"),
        *("percpu-rwsem, read", "mutex", "mutex"),
    ]


HOLDER = """
import threading, time
lock = threading.Lock()
def hold():
    while True:
        with lock: time.sleep(0.05)
        time.sleep(0.001)
for _ in range(2): threading.Thread(target=hold).start()
"""


@pytest.mark.live
@needs(TRACEPOINTS)
async def test_a_contended_lock_shows_long_waits() -> None:
    events: list[Event] = []

    def longest() -> float:
        readings = [event for event in events if isinstance(event, TraceReading)]
        results = [
            row.waits.longest or 0.0
            for row in (readings[-1].rows if readings else ())
            if isinstance(row, LockRow) and row.kind == "futex"
        ]
        return max(results, default=0.0)

    with processes([sys.executable, "-c", HOLDER]) as (program,):
        tasks = Path(f"/proc/{program.pid}/task")
        await until(lambda: len(list(tasks.iterdir())) == 3)
        collector = Locks(StackTable(), [program.pid], SubstituteFiles(), "fp")
        async with running(collector, events.append):
            # One thread sleeps for 50 ms while it holds the lock.
            await until(lambda: longest() > 0.04, 30)


@pytest.mark.live
def test_counted_futex_waits_are_divided_as_before_if_a_burst_is_lost() -> None:
    collector = Locks(StackTable(), [1], SubstituteFiles())
    caller = make_frame("work", "app")
    for kind in ("futex", "futex", "futex", "condition", "spinlock"):
        collector._totals.totals_for(_Key(kind, caller, 1, "app")).add(1000)

    for _ in range(2):
        collector.scale_slice(400)
        collector.end_slice(0.1, 1.0)

    counts = {row.kind: row.waits.count for row in collector.rows()}
    assert counts == {"futex": 6000, "condition": 2000, "spinlock": 10}
