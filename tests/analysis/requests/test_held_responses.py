"""The time in which TCP holds back a response is not charged to the server's thread."""

from __future__ import annotations

import pytest

from kvtop.analysis.requests.attribution import Attributor
from kvtop.analysis.requests.stages import Phase
from kvtop.model.events import KernelState
from tests.factories.observed import InState, observed


def test_what_the_thread_does_after_its_last_write_does_not_explain_the_delay() -> None:
    states = [InState(KernelState.RUNNING, 0.004), InState(KernelState.SLEEP, 0.04)]
    report = observed("GET /", states, began=10.0, responded=10.004, held_seconds=0.04)

    [request] = Attributor(report).requests()

    last = request.stages[-1]
    assert (last.phase, last.seconds) == (Phase.HELD, pytest.approx(0.04))
