"""The observations of requests survive a recording, and hostile ones do no harm."""

from __future__ import annotations

import json
import math
import zlib
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from kvtop.analysis.requests.attribution import Attributor
from kvtop.formats.recording.codec import MAX_INT, DecodeError, Decoder, dump_line, pack
from kvtop.formats.recording.exchanges import encode_requests
from kvtop.formats.recording.lines import decode_event
from kvtop.formats.recording.samples import Line, SampleDecoder
from kvtop.formats.recording.writer import schema
from kvtop.model.events import (
    Hop,
    KernelState,
    ObservedExchange,
    Precision,
    RequestObservations,
    ServedRequests,
    ThreadInterval,
)
from kvtop.model.profile.stacks import StackTable
from tests.diagnosis.scenario import Scenario
from tests.diagnosis.served import route
from tests.factories.observed import PID, Calling, InState, WaitingFor, observed

POSTGRES = Hop("postgres", 88, "SELECT ?")
REPORT = observed(
    "GET /",
    [
        WaitingFor("worker", InState(KernelState.RUNNING, 0.25)),
        Calling(POSTGRES, InState(KernelState.DISK, 0.5), connecting=10.125, connected=10.25),
    ],
    began=10.0,
    status="200",
    response_bytes=4711,
)
REQUEST = REPORT.exchanges[0]
COLUMNS = 5
"""The position of the exchanges' numbers in a line."""


def decode(line: Line) -> RequestObservations:
    event = decode_event(
        json.loads(dump_line(line)), Decoder(schema()), SampleDecoder(StackTable())
    )
    assert isinstance(event, RequestObservations)
    return event


def test_a_stalled_response_is_read_as_written() -> None:
    report = observed("GET /", [InState(KernelState.EVENTS, 6.0)], 10.0, stalled_seconds=5.5)

    assert decode(encode_requests(report)) == report


def test_a_response_that_was_held_back_is_read_as_written() -> None:
    report = observed("GET /", [InState(KernelState.EVENTS, 0.5)], 10.0, held_seconds=0.25)

    assert decode(encode_requests(report)) == report


def test_a_report_is_read_as_written() -> None:
    assert decode(encode_requests(REPORT)) == REPORT


def test_a_repeated_query_takes_a_few_bytes() -> None:
    queries = [Calling(POSTGRES, InState(KernelState.RUNNING, n / 1e6)) for n in range(100, 1100)]

    line = encode_requests(observed("GET /", queries, began=10.0))

    assert len(zlib.compress(dump_line(line))) < 30 * len(queries)


def test_control_characters_are_escaped_on_reading() -> None:
    hostile = "\x1b[31m\n"
    call = Calling(Hop(hostile, 0, hostile), seconds=1.0)
    report = observed(hostile, [WaitingFor(hostile, call)], began=10.0, status=hostile)

    read = decode(encode_requests(report))

    items = (*read.exchanges, *read.thread_names)
    assert all(str(value).isprintable() for item in items for value in item)


def test_a_report_that_bypasses_the_columns_is_refused() -> None:
    with pytest.raises(DecodeError):
        decode(pack(REPORT))


@pytest.mark.parametrize(
    "fields",
    [
        {"ended": 9.0},
        {"ended": 1e9},
        {"began": -1e9},
        {"read": 9.0},
        {"responded": 11.0},
        {"connecting": 10.5},
        {"connecting": 9.0, "connected": 8.0},
        {"messages": -1},
        {"messages": 10**12},
        {"response_bytes": -1},
        {"client_seconds": -1.0},
        {"client_seconds": 1e9},
        {"pid": -1},
        {"last_thread": -1},
    ],
    ids=str,
)
def test_an_impossible_exchange_is_refused(fields: dict[str, Any]) -> None:
    with pytest.raises(DecodeError):
        decode(encode_requests(replace(REPORT, exchanges=(REQUEST._replace(**fields),))))


@pytest.mark.parametrize("value", [None, math.nan, "x", [None], [[math.nan]], [1 << 70]], ids=str)
@pytest.mark.parametrize("position", range(1, len(encode_requests(REPORT))))
def test_a_damaged_item_is_refused(position: int, value: object) -> None:
    line = encode_requests(REPORT)
    line[position] = value

    with pytest.raises(DecodeError):
        decode(line)


@pytest.mark.parametrize("length", range(1, len(encode_requests(REPORT))))
def test_a_short_line_is_refused(length: int) -> None:
    with pytest.raises(DecodeError):
        decode(encode_requests(REPORT)[:length])


def diagnose(report: RequestObservations) -> None:
    """Fail unless each request is covered by its stages, and the diagnosis has no error."""
    for request in Attributor(report).requests():
        assert all(earlier.ended == later.began for earlier, later in pairwise(request.stages))
    longest = max((exchange.seconds for exchange in report.exchanges), default=0.0)
    routes = (route("GET /", seconds, 10) for seconds in (REQUEST.seconds, longest))
    scenario = Scenario(seconds=11).process({KernelState.PEER: 20}, polls=5).event(report)
    scenario.event(ServedRequests(report.time, 1.0, 1.0, tuple(routes))).diagnose()


NUMBERS = st.integers(-1, 4) | st.sampled_from([250_000, 10**6, 10**9, 10**10, MAX_INT, -MAX_INT])


@given(st.lists(st.tuples(st.integers(0, 13), st.integers(0, 2), NUMBERS), max_size=4))
def test_any_numbers_are_either_refused_or_diagnosed(changes: list[tuple[int, int, int]]) -> None:
    line: list[Any] = encode_requests(REPORT)
    for column, exchange, number in changes:
        line[COLUMNS][column][exchange] = number

    try:
        report = decode(line)
    except DecodeError:
        return
    diagnose(report)


IDS, THREADS = st.integers(0, 4), st.integers(PID, PID + 1)
TIMES = st.integers(80, 86).map(lambda count: count / 8)


@st.composite
def tangled_exchanges(draw: st.DrawFn) -> ObservedExchange:
    began, responded, ended = sorted(draw(st.tuples(TIMES, TIMES, TIMES)))
    threads = draw(st.tuples(THREADS, THREADS))
    times = began, max(began, draw(TIMES)), responded, ended
    kind, references = (draw(IDS), draw(st.booleans())), draw(st.tuples(IDS, IDS))
    return ObservedExchange(*kind, PID, *threads, *times, "10.0.0.5:80", "GET /", *references)


@st.composite
def tangled_intervals(draw: st.DrawFn) -> ThreadInterval:
    start, end = sorted(draw(st.tuples(TIMES, TIMES)))
    state = draw(st.sampled_from([KernelState.FUTEX, KernelState.EVENTS, KernelState.PEER]))
    times = start, end, end - start
    return ThreadInterval(PID, draw(THREADS), *times, state, Precision.TRACED, None, draw(THREADS))


@given(st.lists(tangled_exchanges(), max_size=6), st.lists(tangled_intervals(), max_size=6))
def test_ids_may_repeat_be_missing_or_form_cycles(
    exchanges: list[ObservedExchange], intervals: list[ThreadInterval]
) -> None:
    report = RequestObservations(REPORT.time, (1, 2, 3, 1), tuple(exchanges), tuple(intervals))

    diagnose(decode(encode_requests(report)))


MANY = 300


@pytest.fixture
def few_lookups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvtop.analysis.requests.observed.MAX_LOOKUPS", 10 * MANY)


def crowded(exchanges: list[ObservedExchange], requests: range) -> RequestObservations:
    """Return a report in which `REQUEST`'s thread changes its state `MANY` times."""
    states, step = (KernelState.RUNNING, KernelState.PEER), REQUEST.seconds / MANY
    times = [REQUEST.began + index * step for index in range(MANY + 1)]
    intervals = (
        ThreadInterval(PID, PID, start, end, step, states[index % 2], Precision.TRACED)
        for index, (start, end) in enumerate(pairwise(times))
    )
    return RequestObservations(REPORT.time, tuple(requests), tuple(exchanges), tuple(intervals))


@pytest.mark.usefixtures("few_lookups")
def test_the_work_is_bounded_if_all_requests_share_all_intervals() -> None:
    numbers = range(1, MANY)
    report = crowded([REQUEST._replace(id=number) for number in numbers], numbers)

    assert 0 < len(Attributor(report).requests()) <= 10


@pytest.mark.usefixtures("few_lookups")
def test_the_work_is_bounded_if_all_calls_share_all_intervals() -> None:
    call = REQUEST._replace(is_call=True, parent=REQUEST.id)
    calls = [call._replace(id=number) for number in range(2, MANY)]
    report = crowded([REQUEST, *calls], range(1, 2))
    running = (replace(interval, state=KernelState.RUNNING) for interval in report.intervals)

    assert Attributor(replace(report, intervals=tuple(running))).requests() == []
