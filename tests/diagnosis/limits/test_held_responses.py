"""The tracer finds Nagle's algorithm even if the polls of the sockets miss it."""

from __future__ import annotations

import pytest

from kvtop.model.events import KernelState, ServedRequests
from tests.diagnosis.served import light_server, route
from tests.factories.observed import InState, observed


@pytest.mark.parametrize(("held", "expected"), [(0.003, False), (0.04, True), (0.2, False)])
def test_a_delay_as_long_as_a_delayed_ack_is_blamed_on_nagle(held: float, expected: bool) -> None:
    scenario = light_server()
    states = [InState(KernelState.RUNNING, 0.002), InState(KernelState.EVENTS, held)]
    for second in range(1, scenario.seconds + 1):
        began = second - 0.5
        times = {"time": second, "responded": began + 0.002, "held_seconds": held}
        scenario.event(observed("GET /", states, began, **times))
        scenario.event(ServedRequests(second, 1.0, 1.0, (route("GET /", held + 0.002, 10),)))

    assert ("nagle-responses" in scenario.rule_ids) is expected
