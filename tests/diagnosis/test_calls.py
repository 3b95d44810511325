"""The calls of a traced request, as rules see them."""

from __future__ import annotations

import pytest

from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import Row, Times
from kvtop.diagnosis.calls import counted_calls
from kvtop.model.events import Hop


@pytest.mark.parametrize(("call_seconds", "expected"), [(1.29, True), (1.31, False)])
def test_calls_that_overlap_are_not_sequential(call_seconds: float, expected: bool) -> None:
    hops = (Hop("10.0.0.5:80", 0),)
    row = Row(Phase.CALLING, Times(1.0, 1.0), hops, calls=5, call_seconds=call_seconds)

    count = counted_calls(row)

    assert count is not None and count.are_sequential is expected
