"""Conditions of kvtop watch: what they mean, and that a bad stretch is told once."""

from __future__ import annotations

from dataclasses import replace

import pytest

from kvtop.events import Marker, MarkerKind
from kvtop.session.incidents import (
    INCIDENT_SECONDS,
    METRICS,
    SECONDS_BETWEEN_INCIDENTS,
    Incident,
    IncidentTracker,
    parse_condition,
)
from kvtop.state.run_state import RunState
from tests.factories.run import START, fill, make_state


def text_of(condition: str, state: RunState, since: float = START + 50) -> str | None:
    found = parse_condition(condition).met(state, since)
    return None if found is None else found[1]


@pytest.fixture(scope="module")
def state() -> RunState:
    return fill(make_state(), 60)


@pytest.mark.parametrize(
    ("condition", "text"),
    [
        ("p99>20ms", "p99 27 ms"),
        ("p99>1s", None),
        ("p50 < 10 ms", "p50 2.2 ms"),
        ("request>4ms", "request 4.2 ms"),
        ("errors>1", None),
        ("cpu>90%", "cpu 177%"),
        ("cpu-wait>1%", "cpu-wait 2%"),
        ("memory>100MiB", "memory 192 MB"),
        ("memory>1GB", None),
        ("election", None),
        ("exit", None),
    ],
)
def test_conditions(condition: str, text: str | None, state: RunState) -> None:
    assert text_of(condition, state) == text


def test_without_figures_nothing_is_met() -> None:
    empty = make_state()
    assert not any(figure.read(empty, START) for figure in METRICS.values())


def test_who_leads_at_first_is_no_election() -> None:
    state = make_state()
    for term in (7, 8):
        text = f"node1 is leader in term {term}"
        state.apply(Marker(START + term, MarkerKind.ELECTION, text, "node1"))
        assert text_of("election", state, START) == (f"election: {text}" if term == 8 else None)


@pytest.mark.parametrize(
    "text",
    ["", "p99", "p99>50", "p99>x ms", "p98>5ms", "cpu>5ms", "memory>5", "elections", "p99>.s"],
)
def test_a_bad_one_is_a_sentence(text: str) -> None:
    with pytest.raises(ValueError, match=r".") as error:
        parse_condition(text)
    assert "\n" not in str(error.value) and "invalid" not in str(error.value)


def test_a_bad_stretch_is_one_incident_with_its_worst_figures() -> None:
    state = make_state(has_cluster=True)
    conditions = [parse_condition("p99>20ms"), parse_condition("exit")]
    incidents, found = IncidentTracker(state, conditions, START), list[Incident]()
    stats = fill(make_state(), 1).stress.last
    assert stats is not None

    def second(time: float, p99: float) -> None:
        state.apply(replace(stats, time=time, p99=p99))
        if (one := incidents.poll(time)) is not None:
            found.append(one)

    over = []
    for at in range(200):
        if at == 15:
            state.apply(Marker(START + at, MarkerKind.EXIT, "db(7) exited"))
        over += [(one.text, *times) for one, *times in incidents.long_conditions(START + at)]
        second(START + at, 0.084 if at == 20 else 0.03 if 10 <= at < 100 else 0.001)
    assert [(one.time, one.text) for one in found] == [(START + 10, "p99 84 ms, db(7) exited")]
    assert over == [("p99>20ms", START + 10, pytest.approx(START + 100, abs=3))]
    # After a calm time it is another one, which is told when it has been followed.
    assert SECONDS_BETWEEN_INCIDENTS < 200 - 100
    for at in range(200, 200 + int(INCIDENT_SECONDS) + 1):
        second(START + at, 0.03 if at == 200 else 0.001)
    assert len(found) == 2 and incidents.end() is None


def test_one_that_gets_worse_is_judged_again() -> None:
    state = make_state(has_cluster=True)
    incidents = IncidentTracker(state, [parse_condition("p99>20ms")], START)
    stats = fill(make_state(), 1).stress.last
    assert stats is not None
    found = []
    for at in range(150):
        state.apply(replace(stats, time=START + at, p99=0.2 if at >= 80 else 0.03))
        if (one := incidents.poll(START + at)) is not None:
            found.append((one.time - START, one.text))
    assert found == [(0, "p99 30 ms"), (80, "p99 200 ms")]
