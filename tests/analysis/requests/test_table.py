"""Tests extrapolating a route's latency breakdown from the sampled requests to all of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.analysis.requests.attribution import Attributor
from kvtop.analysis.requests.stages import Phase, Request
from kvtop.analysis.requests.table import RouteTable, Row, tabulate
from kvtop.diagnosis.wording.rows import row_title
from kvtop.model.events import Hop, KernelState, ThreadState
from kvtop.util.histogram import GROWTH, Histogram
from tests.factories.observed import Calling, InState, Part, Queued, WaitingFor, observed

BUCKET_ERROR = GROWTH**0.5 - 1 + 1e-6
AUTHOR = Hop("10.0.0.5:5432", 0, "SELECT * FROM author")
BOOK = Hop("10.0.0.5:5432", 0, "SELECT * FROM book")
TAX = Hop("10.0.0.6:80", 0, "GET /v1/tax")


def request(*parts: Part, **fields: Any) -> Request:
    [result] = Attributor(observed("GET /", parts, began=1.0, **fields)).requests()
    return result


def computing(seconds: float) -> InState:
    return InState(KernelState.RUNNING, seconds)


def histogram_of(latencies: Mapping[float, int]) -> Histogram:
    histogram = Histogram()
    for seconds, count in latencies.items():
        histogram.add(seconds, count)
    return histogram


def table_of(*requests: Request, latencies: Mapping[float, int] | None = None) -> RouteTable:
    """By default, each of the requests stands for one."""
    histogram = histogram_of(latencies or {observed.seconds: 1 for observed in requests})
    return tabulate(requests, histogram, slow_seconds=0.05)


def about(seconds: float) -> Any:
    return pytest.approx(seconds, rel=BUCKET_ERROR)


def row_in(table: RouteTable, state: ThreadState) -> Row:
    [row] = (row for row in table.rows if row.state is state)
    return row


SECONDS = st.integers(1, 20_000).map(lambda count: count / 1e4)
DOING = st.builds(InState, st.sampled_from(list(KernelState)), SECONDS)
WORK = st.one_of(
    DOING,
    st.builds(Calling, st.sampled_from([AUTHOR, BOOK, TAX]), seconds=SECONDS),
    st.builds(Calling, st.just(Hop("postgres", 88, "SELECT ?")), DOING),
)
PARTS = st.lists(WORK | st.builds(WaitingFor, st.just("worker"), WORK), min_size=1, max_size=5)
QUEUE = st.lists(st.builds(Queued, st.just("GET /report"), WORK), max_size=1)


@given(
    st.lists(st.tuples(QUEUE, PARTS), max_size=4),
    st.dictionaries(SECONDS, st.integers(1, 1000), min_size=1, max_size=5),
    st.booleans(),
)
def test_the_rows_add_up_to_the_mean_latency_of_all_requests(
    scripts: list[tuple[Sequence[Part], Sequence[Part]]],
    latencies: dict[float, int],
    is_by_server: bool,
) -> None:
    table = table_of(*(request(*queue, *parts) for queue, parts in scripts), latencies=latencies)
    table = table.with_calls_by_server() if is_by_server else table

    mean = sum(seconds * count for seconds, count in latencies.items()) / sum(latencies.values())
    assert sum(row.times.mean for row in table.rows) == about(mean)
    for column in (0, 1):
        assert sum(row.times[column] for row in table.rows) == pytest.approx(table.total[column])
        for row in (row for row in table.rows if row.phase is not Phase.UNKNOWN):
            parts = [reason.times[column] for reason in row.reasons]
            assert min(parts) >= 0 and sum(parts) == pytest.approx(row.times[column])
    assert table.total.mean <= table.total.slowest * (1 + 1e-9) <= max(latencies) * (1 + 1e-6)


def test_a_waterfall_names_an_idle_thread_as_the_table_does() -> None:
    idle = request(InState(KernelState.EVENTS, 0.1))
    table = table_of(idle)

    assert idle.stages[0].name == row_title(table.rows[0]) == "waiting (epoll or select)"


def test_a_route_without_requests_has_no_rows() -> None:
    assert tabulate([request(computing(0.1))], Histogram(), 0.05) == RouteTable()


def test_that_mostly_slow_requests_are_observed_does_not_bias_the_mean() -> None:
    slow = [request(InState(KernelState.DISK, 0.5)) for _ in range(10)]

    table = table_of(*slow, request(computing(0.01)), latencies={0.01: 990, 0.5: 10})

    assert row_in(table, ThreadState.ON_CPU).times == (about(0.0099), 0)
    assert row_in(table, ThreadState.DISK).times == (about(0.005), about(0.5))
    assert table.slowest_share == 0.01


@pytest.mark.parametrize(("seconds", "phase"), [(0.29, Phase.WORKING), (0.31, Phase.UNKNOWN)])
def test_a_much_faster_request_does_not_explain_a_latency(seconds: float, phase: Phase) -> None:
    [row] = table_of(request(computing(0.1)), latencies={seconds: 1}).rows

    assert (row.phase, row.times.mean) == (phase, about(seconds))


def test_each_query_has_a_row_with_its_number_per_request() -> None:
    authors = [Calling(AUTHOR, seconds=0.001, response_bytes=100)] * 150

    many, one = table_of(request(Calling(BOOK, seconds=0.01), *authors)).rows

    assert (many.hops, many.calls, many.call_bytes) == ((AUTHOR,), 150, 15_000)
    assert (one.hops, one.calls) == ((BOOK,), 1)
    assert (many.times.mean, one.times.mean) == (about(0.15), about(0.01))


def test_a_pipelined_call_counts_with_all_of_its_commands() -> None:
    [row] = table_of(request(*[Calling(AUTHOR, seconds=0.01, messages=10)] * 5)).rows

    assert row.calls == 50


def test_the_number_of_calls_is_a_mean_over_all_requests() -> None:
    few, many = (request(*[Calling(AUTHOR, seconds=0.01)] * calls) for calls in (2, 102))

    [row] = table_of(few, many, latencies={0.02: 99, 1.02: 1}).rows

    assert (row.calls, row.slowest_calls) == pytest.approx((3, 102))


def test_the_calls_to_one_server_can_be_added_up() -> None:
    calls = (Calling(hop, seconds=0.1) for hop in (AUTHOR, BOOK, TAX))

    database, tax = table_of(request(*calls)).with_calls_by_server().rows

    assert (database.hops, database.calls) == ((Hop(AUTHOR.server, 0),), 2)
    assert (tax.hops, tax.calls) == ((TAX,), 1)


def test_a_wait_is_kept_apart_from_the_work_of_the_thread_that_is_waited_for() -> None:
    held = WaitingFor("worker", Calling(TAX, seconds=0.107))

    wait, own = table_of(request(held, Calling(TAX, seconds=0.02))).rows

    assert (wait.phase, wait.hops, wait.calls) == (Phase.BLOCKED, (), None)
    assert [(reason.hops, reason.times.mean) for reason in wait.reasons] == [((TAX,), about(0.107))]
    assert (own.hops, own.calls, own.times.mean) == ((TAX,), 1, about(0.02))


def test_queueing_is_kept_apart_from_the_work_of_the_request_in_front() -> None:
    queued, own = table_of(request(Queued("GET /report", computing(0.3)), computing(0.1))).rows

    assert (queued.phase, queued.behind) == (Phase.QUEUED, "GET /report")
    assert (own.state, own.times.mean) == (ThreadState.ON_CPU, about(0.1))


def test_the_time_of_a_slow_client_is_in_no_row() -> None:
    blocked = InState(KernelState.PIPE, 5.0)
    slowly_read = request(computing(0.01), blocked, responded=1.01, client_seconds=5.0)

    [row] = table_of(slowly_read, latencies={0.01: 1}).rows

    assert (row.state, row.times.mean) == (ThreadState.ON_CPU, about(0.01))


@pytest.mark.parametrize(("writes", "phase"), [(10, Phase.SENDING), (9, Phase.WORKING)])
def test_sending_has_a_row_if_a_response_takes_many_writes(writes: int, phase: Phase) -> None:
    table = table_of(request(computing(0.3), responded=1.0, response_parts=writes))

    assert [row.phase for row in table.rows] == [phase]
    assert ("10 writes" in row_title(table.rows[0])) is (phase is Phase.SENDING)


def test_calls_share_a_row_before_and_after_their_server_is_followed() -> None:
    unknown, followed = Hop("127.0.0.1:5432", 0, "SELECT ?"), Hop("postgres", 88, "SELECT ?")
    early = request(Calling(unknown, seconds=0.1))
    late = request(Calling(followed, InState(KernelState.RUNNING, 0.1), endpoint=unknown.server))

    [row] = table_of(early, late).rows

    assert (row.hops, row.calls) == ((followed,), 1)


def calls_per_request(*requests: Request) -> float | None:
    [row] = (row for row in table_of(*requests).rows if row.phase is Phase.CALLING)
    return row.calls


def with_calls(count: int) -> Request:
    return request(computing(0.01), *[Calling(TAX, seconds=0.04 / count)] * count)


def test_the_number_of_calls_is_the_mean_of_all_requests() -> None:
    assert calls_per_request(with_calls(4), request(computing(0.005))) == 2
