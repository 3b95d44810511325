"""Tests finding the thread that ended a wait, on synthetic events and with the real perf."""

from __future__ import annotations

import struct
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.off_cpu.wakers import (
    INTERRUPT,
    STILL_WAITING,
    WAKER_UNKNOWN,
    Wakers,
    waking_filter,
)
from kvtop.collectors.perf.trace import GAP, TraceEvent
from kvtop.events import StackSample, WaitState
from kvtop.profile.stacks import StackTable
from tests.collectors.helpers import needs_tracepoints, processes, until
from tests.collectors.off_cpu.test_collector import FIXTURES, live

S = 1_000_000_000


def wakeup(time_ns: int, woken: int, tid: int = 7, flags: int = 0) -> TraceEvent:
    raw = struct.pack("=HBBi16sii", 1, flags, 0, tid, b"comm", woken, 120)
    return TraceEvent(time_ns, 1, tid, tid, raw)


def make_wakers(delivered: list[StackSample] | None = None) -> tuple[StackTable, Wakers]:
    table = StackTable()
    wakers = Wakers(table, [50, 51], (delivered if delivered is not None else []).extend)
    wakers._reader = struct.Struct("=24xi")
    wakers._known_from_ns = 1 * S
    wakers._names.learn(7, "seven")
    wakers._names.learn(8, "eight")
    return table, wakers


def test_the_last_wakeup_within_the_wait_counts() -> None:
    _, wakers = make_wakers()
    wakers._add_wakeups([wakeup(10 * S, 50), wakeup(11 * S, 51, 8), wakeup(12 * S, 50, 8)])
    assert wakers.waker(50, 10 * S + 5, S).symbol == "woken by seven (7)"
    assert wakers.waker(50, 12 * S + 5, S).symbol == "woken by eight (8)"
    assert wakers.waker(50, 11 * S + 500, S) == STILL_WAITING
    # A wait shorter than a segment has ended, so its wake-up is missing.
    assert wakers.waker(50, 11 * S, S // 2) == WAKER_UNKNOWN
    assert wakers.waker(50, 2 * S, 3 * S) == WAKER_UNKNOWN
    assert wakers.waker(99, 10 * S, S) == WAKER_UNKNOWN
    # The stream has not been read this far yet.
    assert wakers.waker(50, 13 * S, S // 2) == WAKER_UNKNOWN
    wakers._add_wakeups([TraceEvent(20 * S, GAP, 0, 0, b"")])
    assert wakers.waker(50, 20 * S, S) == WAKER_UNKNOWN


def test_threads_interrupted_by_the_waker_are_not_blamed() -> None:
    _, wakers = make_wakers()
    wakers._add_wakeups([wakeup(10 * S, 50, flags=0x08), wakeup(11 * S, 50, flags=0x10)])
    assert wakers.waker(50, 10 * S, S) == INTERRUPT
    assert wakers.waker(50, 11 * S, S // 2).symbol == "woken in softirq, on seven (7)"
    wakers._add_wakeups([wakeup(12 * S, 50, tid=0)])
    assert wakers.waker(50, 12 * S, S // 2) == INTERRUPT


def test_only_blocked_waits_get_a_waker_frame() -> None:
    delivered: list[StackSample] = []
    table, wakers = make_wakers(delivered)
    stack = table.stack_id([table.frame_id("main", "app")])
    wakers._add_wakeups([wakeup(10 * S - 5, 50)])
    blocked = StackSample(10.0, 50, 50, "app", WaitState.BLOCKED, S, stack)
    wakers.add([blocked, blocked._replace(event=WaitState.READY)])
    wakers.flush(10.1)
    assert delivered == []
    wakers._add_wakeups([wakeup(11 * S, 51)])
    wakers.flush(10.2)
    names = [[table.frame(f).symbol for f in table.frames(s.stack)] for s in delivered]
    assert names == [["main", "woken by seven (7)"], ["main"]]


@given(st.sets(st.integers(1, 5000), min_size=1, max_size=300))
def test_the_filter_is_short_and_matches_every_thread(tids: set[int]) -> None:
    text = waking_filter(tids)
    assert len(text) < 1200
    allowed = text.replace("||", " or ").replace("&&", " and ")
    assert all(eval(allowed, {}, {"pid": tid}) for tid in tids)


@pytest.mark.e2e
@needs_tracepoints
async def test_wakeups_by_a_thread_and_by_a_timer_are_distinguished() -> None:
    with processes([sys.executable, str(FIXTURES / "python_waits.py")]) as (program,):
        async with live(program.pid) as run:
            run.collector.follow_wakers(True)

            def woken(sample: StackSample) -> str:
                return run.symbols(sample)[-1]

            def wakers() -> dict[str, int]:
                return {
                    name: sum(
                        s.period for s in run.waits if s.tid == program.pid and woken(s) == name
                    )
                    for name in {woken(s) for s in run.waits if s.tid == program.pid}
                }

            def enough() -> bool:
                by_thread, by_timer = split_by_waker()
                return by_thread > S // 2 and by_timer > S

            def split_by_waker() -> tuple[int, int]:
                time_by_waker = wakers()
                named = [n for name, n in time_by_waker.items() if f"({program.pid})" in name]
                # Some kernels record no timer wake-ups on an idle CPU.
                unattributed = [
                    time_by_waker.get(frame.symbol, 0) for frame in (INTERRUPT, WAKER_UNKNOWN)
                ]
                return sum(named), sum(unattributed)

            await until(enough)
            before = split_by_waker()
            # The first waits started before wake-ups were being recorded.
            await until(lambda: sum(split_by_waker()) - sum(before) > 2 * S)
            by_thread, by_timer = (b - a for a, b in zip(before, split_by_waker(), strict=True))
            # The program waits 30 ms for the other thread, and 60 ms for a timer.
            assert 0.25 < by_thread / by_timer < 0.9
            assert STILL_WAITING.symbol not in wakers()
