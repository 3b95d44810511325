"""Tests turning synthetic context switch records into waits."""

from __future__ import annotations

import struct
from collections.abc import Iterable

from hypothesis import given, settings
from hypothesis import strategies as st

from kvtop.collectors.off_cpu.waits import SWITCH, StacklessWait, WaitTracker, split_period
from kvtop.collectors.perf.pipe import EXIT, FORK, HEADER_ATTR, LOST, SAMPLE, Record, read_attr
from tests.collectors.perf.test_jit import event

MS = 1_000_000
S = 1000 * MS
IP, TID, TIME, CALLCHAIN, PERIOD = 1, 2, 4, 32, 256
PID = 70


def attr(sample_type: int = IP | TID | TIME | CALLCHAIN) -> Record:
    flags = 1 << 18  # sample_id_all
    body = struct.pack("=IIQQQQQ", 1, 128, 3, 1, sample_type, 0, flags).ljust(128, b"\0")
    return event(HEADER_ATTR, body)


def switch_out(time: int, tid: int, ready: bool = False) -> Record:
    return event(SWITCH, pid_tid_time(tid, time), 1 << 13 | ready << 14)


def switch_in(time: int, tid: int) -> Record:
    return event(SWITCH, pid_tid_time(tid, time))


def stack(time: int, tid: int, leaf: int = 1) -> Record:
    body = struct.pack("=QIIQQQ", leaf, PID, tid, time - 1000, 1, leaf)
    return event(SAMPLE, body, 2)


def fork(time: int, tid: int) -> Record:
    return event(FORK, struct.pack("=IIIIQ", PID, PID, tid, PID, time) + pid_tid_time(tid, time))


def thread_exit(time: int, tid: int) -> Record:
    return event(EXIT, struct.pack("=IIIIQ", PID, PID, tid, PID, time) + pid_tid_time(tid, time))


def lost(time: int) -> Record:
    return event(LOST, struct.pack("=QQ", 1, 500) + pid_tid_time(0, time))


def pid_tid_time(tid: int, time: int) -> bytes:
    return struct.pack("=IIQ", PID, tid, time)


class Tracked:
    """Feeds a WaitTracker and keeps its output. Samples are (end, tid, leaf, ns, runnable)."""

    def __init__(self, records: Iterable[Record], step: int | None = None) -> None:
        self.waits = WaitTracker()
        self.samples: list[tuple[int, int, int, int, bool]] = []
        self.stackless: list[StacklessWait] = []
        self.others: list[int] = []
        self.now = 0
        self.feed([attr(), *records], step)

    def feed(self, records: list[Record], step: int | None = None) -> None:
        step = step or len(records)
        for start in range(0, len(records), step):
            self._take(self.waits.feed(records[start : start + step], self.now))

    def until(self, now: int) -> Tracked:
        self.now = now
        self._take(self.waits.feed([], now))
        return self

    def _take(self, records: list[Record]) -> None:
        for kind, _, data in records:
            if kind == HEADER_ATTR:
                event_attr = read_attr(data)
                assert event_attr is not None and event_attr.sample_type & PERIOD
            if kind != SAMPLE:
                self.others.append(kind)
                continue
            assert struct.unpack_from("=H", data, 6) == (len(data),)
            leaf, _, tid, time, period, count, ip = struct.unpack_from("=QIIQQQQ", data, 8)
            assert (count, ip) == (1, leaf), "the rest of the sample is intact"
            self.samples.append((time, tid, leaf, *split_period(period)))
        self.stackless += self.waits.take_stackless()


def test_a_wait_lasts_from_switch_out_to_switch_in_and_is_dated_to_its_end() -> None:
    tracked = Tracked(
        [
            *(stack(10 * MS, 1, 7), switch_out(10 * MS, 1), switch_in(25 * MS, 1)),
            *(stack(30 * MS, 1, 8), switch_out(30 * MS, 1, ready=True), switch_in(31 * MS, 1)),
        ]
    ).until(2 * S)
    assert tracked.samples == [(25 * MS, 1, 7, 15 * MS, False), (31 * MS, 1, 8, 1 * MS, True)]
    assert (tracked.waits.switches, tracked.waits.stacks) == (2, 2)
    assert SWITCH not in tracked.others and HEADER_ATTR in tracked.others


def test_records_of_two_cpus_are_put_in_order() -> None:
    tracked = Tracked([switch_in(25 * MS, 1), stack(10 * MS, 1, 7), switch_out(10 * MS, 1)]).until(
        2 * S
    )
    assert tracked.samples == [(25 * MS, 1, 7, 15 * MS, False)]
    assert not tracked.stackless


def test_nothing_is_reported_while_earlier_records_may_still_arrive() -> None:
    tracked = Tracked([stack(10 * MS, 1), switch_out(10 * MS, 1), switch_in(25 * MS, 1)]).until(
        300 * MS
    )
    assert tracked.samples == []


def test_a_wait_keeps_its_stack_if_the_cpu_is_paused_before_the_switch() -> None:
    records = [stack(10 * MS, 1, 7), switch_out(60 * MS, 1), switch_in(260 * MS, 1)]
    assert Tracked(records).until(2 * S).samples == [(260 * MS, 1, 7, 200 * MS, False)]


def test_sampled_short_waits_are_scaled_to_the_total() -> None:
    records = [switch_in(0, 1)]
    for iteration in range(12):
        start = 10 * MS * iteration + MS
        # Every third wait has a stack, alternately a long one (leaf 1) and a short one (leaf 2).
        leaf, length = (1, 6 * MS) if iteration % 2 else (2, 2 * MS)
        if iteration % 3 == 0:
            records.append(stack(start, 1, leaf))
        records += [switch_out(start, 1), switch_in(start + length, 1)]
    tracked = Tracked(records).until(2 * S)
    by_leaf: dict[int, int] = {}
    for _, _, leaf, length, _ in tracked.samples:
        by_leaf[leaf] = by_leaf.get(leaf, 0) + length
    assert by_leaf == {1: 36 * MS, 2: 12 * MS}


def test_a_long_wait_without_a_stack_is_reported_as_stackless() -> None:
    tracked = Tracked(
        [
            *(stack(1 * MS, 1, 7), switch_out(1 * MS, 1), switch_in(5 * MS, 1)),
            *(switch_out(10 * MS, 1), switch_in(510 * MS, 1)),
        ]
    ).until(2 * S)
    assert tracked.samples == [(5 * MS, 1, 7, 4 * MS, False)]
    assert tracked.stackless == [StacklessWait(510 * MS, PID, 1, 500 * MS, False, True)]


def test_an_ongoing_wait_is_reported_in_segments_that_add_up() -> None:
    tracked = Tracked([stack(1 * MS, 1, 7), switch_out(1 * MS, 1)])
    for tick in range(1, 35):
        tracked.until(tick * 100 * MS)
    before = sum(length for *_, length, _ in tracked.samples)
    assert len(tracked.samples) >= 2 and 2 * S <= before <= 3 * S
    tracked.feed([switch_in(3300 * MS, 1)])
    tracked.until(5 * S)
    assert sum(length for *_, length, _ in tracked.samples) == 3299 * MS
    assert {leaf for _, _, leaf, _, _ in tracked.samples} == {7}


def test_no_segment_is_reported_while_there_is_a_backlog() -> None:
    tracked = Tracked([stack(1 * MS, 1, 7), switch_out(1 * MS, 1)])
    tracked.now = 60 * S
    # After a stall, the backlog shows that the thread woke up long ago.
    tracked.feed([switch_in(4 * MS, 1)])
    assert sum(length for *_, length, _ in tracked.until(61 * S).samples) == 3 * MS


def test_overreported_time_is_subtracted_from_later_waits() -> None:
    tracked = Tracked([stack(1 * MS, 1, 7), switch_out(1 * MS, 1)]).until(2 * S)
    assert sum(length for *_, length, _ in tracked.samples) == 1499 * MS
    tracked.feed(
        [
            switch_in(1490 * MS, 1),
            stack(1491 * MS, 1, 8),
            switch_out(1491 * MS, 1),
            switch_in(1521 * MS, 1),
        ]
    )
    assert sum(length for *_, length, _ in tracked.until(4 * S).samples) == (1489 + 30) * MS


def test_waits_across_lost_records_are_dropped() -> None:
    tracked = Tracked(
        [
            *(stack(1 * MS, 1, 7), switch_out(1 * MS, 1)),
            lost(2 * MS),
            *(
                switch_in(900 * MS, 1),
                stack(901 * MS, 1, 8),
                switch_out(901 * MS, 1),
                switch_in(911 * MS, 1),
            ),
        ]
    ).until(3 * S)
    assert tracked.samples == [(911 * MS, 1, 8, 10 * MS, False)]
    assert not tracked.stackless


def test_a_thread_asleep_since_before_the_recording_is_reported_when_it_wakes() -> None:
    tracked = Tracked([switch_out(5 * MS, 1), switch_in(6 * MS, 1), switch_in(105 * MS, 2)]).until(
        2 * S
    )
    assert tracked.stackless == [StacklessWait(105 * MS, PID, 2, 100 * MS, False, False)]


def test_a_new_thread_did_not_sleep_before() -> None:
    tracked = Tracked(
        [switch_out(5 * MS, 1), switch_in(6 * MS, 1), fork(50 * MS, 2), switch_in(90 * MS, 2)]
    ).until(2 * S)
    assert not tracked.stackless
    assert FORK in tracked.others


def test_an_exited_thread_does_not_wait() -> None:
    tracked = Tracked(
        [stack(1 * MS, 1), switch_out(1 * MS, 1), switch_in(2 * MS, 1), thread_exit(3 * MS, 1)]
    ).until(2 * S)
    assert [length for *_, length, _ in tracked.until(60 * S).samples] == [MS]


def test_a_stack_belongs_to_the_switch_right_after_it() -> None:
    earlier_wait = [stack(1 * MS, 1, 7), switch_in(3 * MS, 1)]
    tracked = Tracked([*earlier_wait, switch_out(5 * MS, 1), switch_in(60 * MS, 1)]).until(2 * S)
    assert tracked.samples == []


@settings(max_examples=60)
@given(
    st.lists(
        st.tuples(
            st.sampled_from((1, 2, 3)),
            st.integers(2000, 400 * MS),
            st.integers(2000, 5 * MS),
            st.booleans(),
        ),
        max_size=60,
    ),
    st.integers(1, 20),
)
def test_every_nanosecond_off_cpu_is_reported_once(
    waits: list[tuple[int, int, int, bool]], step: int
) -> None:
    clock = dict.fromkeys((1, 2, 3), 1 * MS)
    timed = [(1 * MS, switch_in(1 * MS, tid)) for tid in clock]
    truth = dict.fromkeys(clock, 0)
    for tid, length, busy, ready in waits:
        start = clock[tid] = clock[tid] + busy
        timed += [(start, stack(start, tid, tid)), (start, switch_out(start, tid, ready))]
        timed.append((start + length, switch_in(start + length, tid)))
        clock[tid] += length
        truth[tid] += length
    timed.sort(key=lambda pair: pair[0])
    tracked = Tracked([record for _, record in timed], step).until(3600 * S)
    sums = dict.fromkeys(clock, 0)
    for _, tid, leaf, length, _ in tracked.samples:
        assert leaf == tid
        sums[tid] += length
    # Shares are rounded down to whole nanoseconds, one per wait at most.
    assert all(0 <= truth[tid] - sums[tid] <= len(waits) for tid in truth)
