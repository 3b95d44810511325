"""The waterfall of a request that the kernel measured."""

from __future__ import annotations

import pytest

from kvtop.analysis.requests.stages import from_timed_request
from kvtop.events import Hop, ThreadState
from kvtop.formats.waterfall import bars
from tests.diagnosis.served import part, timed


def test_recurring_steps_share_a_row_and_tiny_ones_are_summed() -> None:
    query = part(ThreadState.UPSTREAM, 0.01, hops=(Hop("postgres", 9, "SELECT ?"),))
    steps = [part(ThreadState.ON_CPU, 0.00001), query] * 3

    rows = bars(from_timed_request("shop", timed("GET /", steps, began=5.0)))

    assert [(row.name, row.label, len(row.parts)) for row in rows] == [
        ("SELECT ?", "postgres", 3),
        ("shorter steps", "", 0),
    ]
    assert rows[0].seconds == pytest.approx(0.03)
