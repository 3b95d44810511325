"""The findings about refused connections, and about a connection for each message."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvtop.model.events import KernelState, RefusedConnections, ServedRequests, TracedLink
from tests.diagnosis.scenario import PID, SECONDS, Scenario, rows
from tests.diagnosis.served import light_server, route, serve
from tests.factories.observed import InState


def with_links(link: TracedLink, latency: float) -> Scenario:
    scenario = light_server()
    for second in range(1, SECONDS + 1):
        scenario.event(
            ServedRequests(second, 1.0, 1.0, (route("SET", latency, 500),), links=(link,))
        )
    return scenario


@pytest.mark.parametrize(
    ("connections", "messages", "latency", "expected"),
    [
        pytest.param(500, 500, 0.001, True, id="costly"),
        pytest.param(500, 5000, 0.001, False, id="many messages for each"),
        pytest.param(20, 20, 0.001, False, id="only heartbeats"),
        pytest.param(500, 500, 0.02, False, id="little of the latency"),
    ],
)
def test_a_connection_for_each_message_is_reported_only_if_it_has_a_cost(
    connections: int, messages: int, latency: float, expected: bool
) -> None:
    link = TracedLink(PID, "shop", "n1", messages, 0, 0, connections, 0.0004 * connections)

    assert ("connection-per-message" in with_links(link, latency).rule_ids) is expected


def refusing(count_at: Callable[[int], int | None]) -> Scenario:
    scenario = light_server()
    for second in range(1, SECONDS + 1):
        count = count_at(second)
        refusals = () if count is None else (RefusedConnections(PID, "shop", "h:7002", count),)
        scenario.event(ServedRequests(second, 1.0, 1.0, refusals=refusals))
    return scenario


def test_an_address_that_keeps_refusing_is_named() -> None:
    headline = refusing(lambda second: 5).headline

    assert headline == "h:7002 refuses the connections of shop"


@pytest.mark.parametrize(
    "count_at",
    [
        pytest.param(lambda second: 1 if second == SECONDS else None, id="only once"),
        pytest.param(lambda second: 5 if second < SECONDS else 0, id="it accepts again"),
        pytest.param(lambda second: 5 if second < 10 else None, id="long ago"),
    ],
)
def test_a_refusal_that_does_not_last_is_no_finding(count_at: Callable[[int], int | None]) -> None:
    assert "peer-refuses" not in refusing(count_at).rule_ids


def test_a_refusal_does_not_hide_where_the_time_goes() -> None:
    scenario = serve(refusing(lambda second: 5), InState(KernelState.SYNC, 0.02))

    refusal, summary = scenario.diagnose().shown

    assert refusal.rule_id == "peer-refuses"
    assert "disk" in " ".join(rows(summary))
