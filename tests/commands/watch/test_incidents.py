"""The conditions of ``kvtop watch``, and how their alerts merge into incidents."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from kvtop.commands.watch.command import _describe
from kvtop.commands.watch.incidents import (
    INCIDENT_SECONDS,
    METRICS,
    SECONDS_BETWEEN_INCIDENTS,
    Incident,
    IncidentTracker,
    parse_condition,
)
from kvtop.model.events import Marker, MarkerKind, ServedRequests
from kvtop.model.state.run_state import RunState
from tests.diagnosis.limits.test_failing_routes import failing_with
from tests.factories.run import START, fill, make_state
from tests.factories.server import ITEMS, LONG_POLL, STUCK, route, server_state
from tests.factories.watched_cluster import Watched


def alert_text(condition: str, state: RunState, since: float = START + 50) -> str | None:
    reading = parse_condition(condition).check(state, since)
    return None if reading is None else reading.text


@pytest.fixture(scope="module")
def state() -> RunState:
    return fill(make_state(), 60)


@pytest.mark.parametrize(
    ("condition", "text"),
    [
        ("p99>20ms", "p99 27 ms"),
        ("p99>1s", None),
        ("p50 < 10 ms", "p50 1.7 ms"),
        ("request>4ms", "request 4.2 ms"),
        ("errors>1", None),
        ("cpu>90%", "cpu 178%"),
        ("cpu-wait>1%", "cpu-wait 2%"),
        ("memory>100MiB", "memory 192 MB"),
        ("memory>1GB", None),
        ("election", None),
        ("exit", None),
    ],
)
def test_a_condition_that_is_met_reports_its_value(
    condition: str, text: str | None, state: RunState
) -> None:
    assert alert_text(condition, state) == text


@pytest.mark.parametrize("name", METRICS)
def test_a_metric_has_no_reading_before_it_is_measured(name: str) -> None:
    assert METRICS[name].read(make_state(), START) is None


def test_only_a_change_of_the_leader_counts_as_an_election() -> None:
    state = make_state()

    state.apply(Marker(START + 7, MarkerKind.ELECTION, "node1 is leader in term 7", "node1"))
    assert alert_text("election", state, START) is None

    state.apply(Marker(START + 8, MarkerKind.ELECTION, "node1 is leader in term 8", "node1"))
    assert alert_text("election", state, START) == "election: node1 is leader in term 8"


@pytest.mark.parametrize(
    "text",
    ["", "p99", "p99>50", "p99>x ms", "p98>5ms", "cpu>5ms", "memory>5", "elections", "p99>.s"],
)
def test_an_invalid_condition_gets_a_one_line_explanation(text: str) -> None:
    with pytest.raises(ValueError, match=r".") as error:
        parse_condition(text)
    assert "\n" not in str(error.value) and "invalid" not in str(error.value)


NORMAL_P99, SLOW_P99 = 0.001, 0.03


class Watch:
    """Feeds a tracker one latency report per second, and collects what it returns."""

    def __init__(self, *conditions: str) -> None:
        self.state = make_state(has_cluster=True)
        self.now = START
        self.tracker = IncidentTracker(self.state, map(parse_condition, conditions), START)
        self.incidents: list[tuple[float, str]] = []
        """The start, relative to the run's, and the text."""
        self.streaks: list[tuple[str, float, float]] = []
        self._stats = fill(make_state(), 1).throughput.last

    def run(self, seconds: float, p99: float) -> None:
        assert self._stats is not None
        for _ in range(round(seconds)):
            for condition, start, end in self.tracker.long_conditions(self.now):
                self.streaks.append((condition.text, start - START, end - START))
            self.state.apply(replace(self._stats, time=self.now, p99=p99))
            if (incident := self.tracker.poll(self.now)) is not None:
                self.incidents.append((incident.time - START, incident.text))
            self.now += 1


def test_alerts_merge_into_one_incident_with_the_worst_values() -> None:
    watch = Watch("p99>20ms", "exit")
    watch.run(10, NORMAL_P99)
    watch.run(5, SLOW_P99)
    watch.state.apply(Marker(watch.now, MarkerKind.EXIT, "db(7) exited"))
    watch.run(5, SLOW_P99)
    watch.run(1, p99=0.084)
    watch.run(79, SLOW_P99)
    watch.run(100, NORMAL_P99)

    assert watch.incidents == [(10, "p99 84 ms, db(7) exited")]
    assert watch.streaks == [("p99>20ms", 10, pytest.approx(100, abs=3))]


def test_an_alert_after_a_quiet_period_is_a_new_incident() -> None:
    watch = Watch("p99>20ms")
    watch.run(1, SLOW_P99)
    watch.run(SECONDS_BETWEEN_INCIDENTS + 10, NORMAL_P99)
    watch.run(1, SLOW_P99)
    watch.run(INCIDENT_SECONDS, NORMAL_P99)

    assert len(watch.incidents) == 2
    assert watch.tracker.end() is None


def test_a_lasting_condition_that_gets_much_worse_is_a_new_incident() -> None:
    watch = Watch("p99>20ms")
    watch.run(80, SLOW_P99)
    watch.run(70, p99=0.2)

    assert watch.incidents == [(0, "p99 30 ms"), (80, "p99 200 ms")]


def test_a_route_that_is_always_slow_does_not_hide_the_incident_of_another() -> None:
    state = make_state(has_cluster=False)
    tracker = IncidentTracker(state, [parse_condition("p99>100ms")], START)
    starts = []

    for second in range(200):
        checkout = route("GET /checkout", 10, 0.3 if second >= 100 else 0.001)
        state.apply(ServedRequests(START + second, 1, 1, (route("GET /export", 1, 5), checkout)))
        if incident := tracker.poll(START + second):
            starts.append(incident.time - START)

    assert starts == [0, 100]


def test_a_slow_server_meets_a_latency_condition() -> None:
    assert alert_text("p99>1s", server_state([route("GET /", 5, 2.0)])) == "p99 2 s"


def test_a_server_that_stops_answering_meets_a_latency_condition() -> None:
    assert alert_text("p99>1s", server_state([STUCK])) == "p99 11 s"


def test_long_polls_do_not_meet_a_latency_condition() -> None:
    assert alert_text("p99.9>1s", server_state([ITEMS, LONG_POLL])) is None


def test_a_measured_request_meets_the_condition_on_single_requests() -> None:
    state = server_state([ITEMS, LONG_POLL, route("GET /report", 1, 2.0)])

    assert alert_text("request>1s", state) == "request 2 s"


@pytest.mark.parametrize("kind", ["errors", "abandoned"])
def test_every_kind_of_failed_request_meets_a_condition_on_errors(kind: str) -> None:
    assert alert_text("errors>1", server_state([replace(ITEMS, **{kind: 5})])) == (
        "errors 5 per second"
    )


def test_a_failing_route_is_the_cause_of_an_incident_of_errors() -> None:
    condition, incident = parse_condition("errors>1"), Incident(START)
    incident.add(condition, condition.check(server_state([replace(ITEMS, errors=5)]), START + 50))

    line = _describe(incident, failing_with("503").diagnose().findings)

    assert line.startswith("errors 5 per second: GET /orders fails")


def test_errors_are_not_missed_if_a_later_interval_arrives_before_the_poll() -> None:
    state = server_state([replace(ITEMS, errors=5)])
    state.apply(ServedRequests(START + 61, 1.0, 1.0, (ITEMS,)))

    assert alert_text("errors>1", state, START + 59) is not None


def test_requests_that_the_nodes_of_a_cluster_fail_are_errors() -> None:
    cluster = Watched()
    cluster.nodes["n1"].failed = 5
    cluster.run(5)

    assert alert_text("errors>1", cluster.state, cluster.now - 3) == "errors 5 per second"


def test_one_fast_second_meets_a_lower_limit_on_a_percentile() -> None:
    state = server_state([route("GET /", 10, 0.05)])
    state.apply(ServedRequests(START + 61, 1.0, 1.0, (ITEMS,)))

    assert alert_text("p99<10ms", state) == "p99 2 ms"


@pytest.mark.parametrize("text", ["request<10ms", "errors<1", "cpu-wait<5%", "cpu<0%"])
def test_a_lower_limit_that_cannot_mean_an_incident_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"only works with >|never be met"):
        parse_condition(text)


@pytest.mark.parametrize(("text", "limit"), [("p99>1min", 60), ("memory>2g", 2e9)])
def test_a_limit_takes_the_units_of_the_options(text: str, limit: float) -> None:
    assert parse_condition(text).limit == limit


def test_memory_that_forks_share_counts_once() -> None:
    state = fill(make_state(), 60)
    for usage in list(state.processes.usage.values()):
        state.apply(replace(usage, shared_bytes=usage.rss - 1_000_000))

    assert alert_text("memory>100MiB", state) is None
    assert alert_text("memory>1MB", state) is not None
