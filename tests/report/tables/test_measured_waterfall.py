"""The waterfall of a request that the kernel measured."""

from __future__ import annotations

import pytest

from kvtop.analysis.requests.attribution import Attributor
from kvtop.analysis.requests.functions import FunctionFinder
from kvtop.analysis.requests.measured import measured_requests
from kvtop.model.events import Hop, KernelState
from kvtop.model.profile.ring import SampleFilter
from kvtop.report.tables.waterfall import bars, lines, longest_step
from tests.factories.observed import Calling, InState, Part, observed
from tests.factories.shop import QUERY, Shop


def test_recurring_steps_share_a_row_and_tiny_ones_are_summed() -> None:
    query = Calling(Hop("db:5432", 0, "SELECT ?"), seconds=0.01)
    step: list[Part] = [InState(KernelState.RUNNING, 0.00001), query]
    (request,) = Attributor(observed("GET /", step * 3, began=5.0)).requests()

    rows = bars(request)

    assert [(row.name, row.label, len(row.parts)) for row in rows] == [
        ("SELECT ?", "db:5432", 3),
        ("shorter steps", "", 0),
    ]
    assert rows[0].seconds == pytest.approx(0.03)


def test_many_short_calls_outweigh_one_longer_stage() -> None:
    query = Calling(Hop("db:5432", 0, "SELECT ?"), seconds=0.01)
    step: list[Part] = [query, InState(KernelState.RUNNABLE, 0.001)]
    report = observed("GET /", [*step * 5, InState(KernelState.RUNNING, 0.03)], began=5.0)

    name, seconds = longest_step(*Attributor(report).requests())

    assert (name, seconds) == ("SELECT ? db:5432", pytest.approx(0.05))


def test_a_call_has_its_caller_and_cpu_time_has_its_function() -> None:
    state = Shop(seconds=1).state()
    (request,) = measured_requests(state, 0.0, state.newest)

    rows = bars(request, FunctionFinder(state, SampleFilter()))

    assert [row.name for row in rows] == [
        QUERY,
        "from describe (books.py:9)",
        "on CPU",
        "in render (books.py:21)",
    ]


def test_a_long_caption_gets_a_line_of_its_own() -> None:
    text, server = "SELECT title FROM books WHERE author = ?", "192.168.100.200:5432"
    query = Calling(Hop(server, 0, text), seconds=0.01)
    (request,) = Attributor(observed("GET /", [query], began=5.0)).requests()

    _title, caption, bar = lines(request, 78)

    assert caption == f"{text}  {server}"
    assert len(bar) == 78 and bar.endswith("█  10 ms")
