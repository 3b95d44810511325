"""The observations of threads survive a recording, and hostile ones are refused."""

from __future__ import annotations

import json
import zlib

import pytest
from msgspec.structs import replace

from kvtop.formats.recording.codec import DecodeError, Decoder, dump_line, pack
from kvtop.formats.recording.lines import decode_event, encode_event
from kvtop.formats.recording.samples import Line, SampleDecoder, SampleEncoder
from kvtop.formats.recording.thread_backfill import observations_since
from kvtop.formats.recording.threads import MAX_AGE_SECONDS
from kvtop.formats.recording.writer import schema
from kvtop.model.events import (
    KernelState,
    OnFutex,
    Precision,
    ThreadExit,
    ThreadInterval,
    ThreadObservations,
    ThreadRename,
    ThreadStart,
)
from kvtop.model.profile.stacks import StackTable
from kvtop.model.state.threads import ThreadHistory

RUN = ThreadInterval(7, 8, 10.0, 12.0, 2.0, KernelState.RUNNING, Precision.TRACED)
SUMS = (
    replace(RUN, seconds=0.5),
    replace(RUN, seconds=1.25, state=KernelState.MUTEX, waits_on=OnFutex(1 << 46), waker=7),
    replace(RUN, seconds=0.25, state=KernelState.RUNNABLE, longest_delay=0.000123),
)
LIFE = ThreadStart(9.0, 7, 8, "sh", 7), ThreadRename(9.5, 7, 8, "cc", "cc a.c")


def encode(event: ThreadObservations) -> list[Line]:
    return encode_event(event, SampleEncoder(StackTable()))


def decode(line: Line) -> ThreadObservations:
    event = decode_event(
        json.loads(dump_line(line)), Decoder(schema()), SampleDecoder(StackTable())
    )
    assert isinstance(event, ThreadObservations)
    return event


def many_intervals(count: int) -> ThreadObservations:
    ranges = ((index**2, (index + 1) ** 2) for index in range(count))
    intervals = (replace(RUN, start=a / 1e6, end=b / 1e6, seconds=(b - a) / 1e6) for a, b in ranges)
    return ThreadObservations(20.0, tuple(intervals))


def test_sums_and_life_events_are_read_as_written() -> None:
    delay = replace(RUN, tid=9, start=11.0, seconds=1.0, longest_delay=1.0)
    event = ThreadObservations(13.0, (*SUMS, delay), (*LIFE, ThreadExit(12.0, 7, 8, 11)))

    assert list(map(decode, encode(event))) == [event]


def test_a_large_report_is_spread_over_lines() -> None:
    event = replace(many_intervals(2500), life_events=LIFE * 700)

    parts = list(map(decode, encode(event)))

    assert len(parts) == 4
    assert sum((part.intervals for part in parts), ()) == event.intervals
    assert sum((part.life_events for part in parts), ()) == event.life_events


def test_an_interval_takes_a_few_bytes() -> None:
    [line] = encode(many_intervals(1000))

    assert len(zlib.compress(dump_line(line))) < 4 * 1000


@pytest.mark.parametrize(
    "interval",
    [
        replace(RUN, end=9.0),
        replace(RUN, start=-MAX_AGE_SECONDS),
        replace(RUN, end=1e9),
        replace(RUN, seconds=3.0),
        replace(RUN, seconds=-1.0),
        replace(RUN, tid=-1),
    ],
)
def test_an_impossible_interval_is_refused(interval: ThreadInterval) -> None:
    with pytest.raises(DecodeError):
        decode(pack(ThreadObservations(13.0, (interval,))))


@pytest.mark.parametrize("event", [ThreadExit(1e9, 7, 8), ThreadExit(12.0, 7, 8, 1 << 40)])
def test_an_impossible_exit_is_refused(event: ThreadExit) -> None:
    [line] = encode(ThreadObservations(13.0, (), (event,)))

    with pytest.raises(DecodeError):
        decode(line)


@pytest.mark.parametrize("value", [None, [-1 << 40], [1 << 40], [0, 0], ["x"]])
@pytest.mark.parametrize("position", range(1, 9))
def test_a_damaged_column_is_refused(position: int, value: object) -> None:
    [line] = encode(ThreadObservations(13.0, (RUN,)))
    line[position] = value

    with pytest.raises(DecodeError):
        decode(line)


def test_the_past_begins_with_the_threads_that_were_alive() -> None:
    history = ThreadHistory(600.0)
    gone = ThreadStart(9.0, 7, 9, "gone"), ThreadExit(10.0, 7, 9)
    history.add(ThreadObservations(13.0, (RUN,), (*LIFE, *gone)))

    first, second = observations_since(history, 11.0)

    assert first.life_events == (ThreadStart(11.0, 7, 8, "cc"), replace(LIFE[1], time=11.0))
    assert second.intervals == (replace(RUN, start=11.0, seconds=1.0),)


def test_a_recurring_row_is_decoded_once() -> None:
    first, second = Decoder({}).recurring_rows(tuple[int, str], [[1, "a"], [1, "a"]])

    assert first is second


@pytest.mark.parametrize("forged", [True, 1.0])
def test_a_row_that_only_equals_a_known_one_is_still_checked(forged: object) -> None:
    with pytest.raises(DecodeError):
        Decoder({}).recurring_rows(tuple[int, str], [[1, "a"], [forged, "a"]])
