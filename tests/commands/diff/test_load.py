"""What ``kvtop diff`` credits to a server, and what to its clients."""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from kvtop.analysis.requests.stages import Phase
from kvtop.commands.diff.comparison import compare
from kvtop.commands.diff.headline import headline
from kvtop.commands.diff.host_load import HostLoad
from kvtop.commands.diff.json_output import write_json
from kvtop.commands.diff.metrics import Judgment
from kvtop.commands.diff.model import OPS
from kvtop.commands.diff.text import comparison_blocks
from kvtop.model.profile.model import Profile
from kvtop.report.text import write_text
from tests.commands.diff.runs import Service, compared, judgments, serving


@pytest.mark.parametrize(
    ("slow", "fast"),
    [
        pytest.param(Service(40, 0.050), Service(80, 0.025), id="two clients"),
        pytest.param(Service(20, 0.050), Service(200, 0.005), id="one client"),
        pytest.param(Service(40, 0.050), Service(10_000, 0.0001), id="clients that need time too"),
    ],
)
def test_the_throughput_of_waiting_clients_is_judged(slow: Service, fast: Service) -> None:
    assert judgments(compared(slow, fast))["req/s"] is Judgment.BETTER
    assert judgments(compared(fast, slow))["req/s"] is Judgment.WORSE


@pytest.mark.parametrize(
    ("light", "heavy"),
    [
        pytest.param(Service(100, 0.010), Service(300, 0.010), id="the same latency"),
        pytest.param(Service(50, 0.010), Service(95, 0.080), id="a queue"),
        pytest.param(Service(10, 0.0006), Service(20, 0.0003), id="warm caches"),
        pytest.param(Service(100, 0.010), Service(400, 0.020), id="more waiting clients"),
        pytest.param(
            Service(100, 0.020, queued=0.010),
            Service(100, 0.080, queued=0.070),
            id="more connections to a saturated server",
        ),
        pytest.param(
            Service(100, 0.010, queued=0.0),
            Service(80, 0.400, {"parse": 0.0025, "render": 0.0025}, queued=0.388),
            id="so many connections that the throughput falls",
        ),
        pytest.param(
            Service(50, cpu={"poll": 0.004}), Service(200, cpu={"poll": 0.001}), id="fixed costs"
        ),
        pytest.param(
            serving(list=Service(90, 0.050), get=Service(10, 0.002)),
            serving(list=Service(80, 0.050), get=Service(260, 0.002)),
            id="another mix of routes",
        ),
    ],
)
def test_another_load_is_neither_better_nor_worse(light: Service, heavy: Service) -> None:
    for comparison in compared(light, heavy), compared(heavy, light):
        assert comparison.conclusion.judgment is Judgment.CHANGED
        assert not {Judgment.BETTER, Judgment.WORSE} & set(judgments(comparison).values())


def test_a_much_lower_latency_at_a_higher_rate_is_better_but_the_rate_is_not() -> None:
    comparison = compared(Service(100, 0.050), Service(160, 0.005))

    assert comparison.conclusion.judgment is Judgment.BETTER
    assert judgments(comparison)["req/s"] is Judgment.CHANGED


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param(Service(10, 0.005), Service(13, 0.050), id="a nearly idle server"),
        pytest.param(Service(100), Service(130, 0.050, {"parse": 0.007}), id="more CPU time"),
    ],
)
def test_a_higher_rate_does_not_excuse_a_regression(before: Service, after: Service) -> None:
    assert compared(before, after).conclusion.judgment is Judgment.WORSE


def test_the_first_line_gives_another_concurrency() -> None:
    comparison = compared(Service(100, 0.020, queued=0.010), Service(100, 0.080, queued=0.070))

    assert headline(comparison).startswith("Changed with 8 concurrent requests instead of 2: p50")


@pytest.mark.parametrize(
    "after",
    [
        pytest.param(Service(100, 0.080, queued=0.050), id="a longer wait of their own"),
        pytest.param(
            Service(100, 0.080, {"parse": 0.003, "render": 0.002}, queued=0.068),
            id="a little more CPU time at the same rate",
        ),
        pytest.param(Service(100, 0.080), id="an unknown reason"),
    ],
)
def test_a_longer_queue_does_not_excuse_a_regression(after: Service) -> None:
    assert compared(Service(100, 0.020, queued=0.010), after).conclusion.judgment is Judgment.WORSE


def test_unrelated_servers_are_neither_better_nor_worse() -> None:
    comparison = compared(Service(), Service(200, 0.005, {"index": 0.001}, file="/srv/wiki.py"))

    assert comparison.conclusion.judgment is Judgment.CHANGED
    assert headline(comparison).endswith("; the runs seem to be of different programs")


def test_a_rewrite_that_serves_the_same_route_is_judged() -> None:
    routes = {"GET /": Service()}, {"GET /": Service(200, 0.005)}
    rewrite = Service(200, 0.005, {"index": 0.001}, file="/srv/new.py", routes=routes[1])

    assert compared(Service(routes=routes[0]), rewrite).conclusion.judgment is Judgment.BETTER


def test_replaced_functions_of_one_file_are_the_same_program() -> None:
    assert "different" not in headline(compared(Service(), Service(200, 0.005, {"index": 0.001})))


def test_no_interval_is_given_that_contradicts_the_verdict() -> None:
    warming_up = Service(latency=0.050, failed=(0.0,) * 4, noise=(0.4, 0.6, 1.2, 1.8))
    comparison = compared(warming_up, Service(latency=0.010, failed=(0.0,) * 4))

    lines = write_text(comparison_blocks(comparison, 10, True)).splitlines()
    metrics = json.loads(write_json(comparison, True, None))["metrics"]

    assert "p50 50 ms 10 ms -80.0% better" in [" ".join(line.split()) for line in lines]
    assert [row["high"] for row in metrics if row["name"] == "p50"] == [None]


def test_a_doubled_throughput_is_proven_although_it_was_uneven() -> None:
    uneven = {"failed": (0.0,) * 5, "noise": (0.8, 0.85, 1.0, 1.15, 1.2)}

    comparison = compared(Service(40, 0.050, **uneven), Service(80, 0.025, **uneven))

    [row] = [row for row in comparison.metrics if row.metric.name == "req/s"]
    assert row.judgment is Judgment.BETTER
    assert (row.change.low, row.change.high) == pytest.approx((1 / 3, 2))


def test_a_busier_host_does_not_explain_ten_times_the_cpu_time() -> None:
    slow = Service(4, 0.5, {"query": 0.1}, host=HostLoad(1.0, 0.5, 0.5, 1.5))
    fast = Service(40, 0.05, {"query": 0.01}, host=HostLoad(1.0, 0.4, 0.5, 0.5))
    pair = compared(slow, fast).pair
    for run in pair.runs:  # Without samples, no function can confirm the change.
        run.whole.profile = Profile(pair.table)

    assert pair.busier_host and judgments(compare(pair))["req/s"] is Judgment.BETTER


def test_a_function_is_named_although_some_blocks_have_no_response() -> None:
    pair = compared(Service(1, 2.0, {"facets": 0.7}), Service(14, 0.14, {"facets": 0.05})).pair
    for block, responses in zip(pair.before[0].blocks, [0.001, 1.999] * 5, strict=True):
        block.totals[OPS] = responses

    assert headline(compare(pair)).endswith("facets (shop.py) saved 650 ms of CPU per request")


def test_a_route_that_pays_for_a_gain_is_in_the_first_line() -> None:
    before = serving(list=Service(100, 0.050), get=Service(10, 0.002))
    after = serving(list=Service(100, 0.010), get=Service(10, 0.008))

    line = headline(compared(before, after))

    assert line.startswith("Better") and line.endswith(
        "GET /get is worse: p50 8 ms instead of 2 ms"
    )


def test_the_table_by_route_judges_each_route() -> None:
    before = serving(list=Service(100, 0.050), get=Service(90, 0.002), old=Service(5, 0.001))
    after = serving(list=Service(100, 0.010), get=Service(90, 0.002, failed=[0.1] * 10))

    text = write_text(comparison_blocks(compared(before, after), 10, False), 120)

    assert [" ".join(line.split()) for line in text.splitlines() if line.startswith("GET")] == [
        "GET /list 100 → 100 50 ms → 10 ms 50 ms → 10 ms better",
        "GET /get 90 → 90 2 ms → 2 ms 2 ms → 2 ms worse: failed/req 0.0% → 10.0%",
        "GET /old 5 → – 1 ms → – 1 ms → – only before",
    ]


@pytest.mark.parametrize(
    ("phase", "contended", "expected"),
    [
        pytest.param(Phase.POOL, 0.012, Judgment.CHANGED, id="workers that wait for a CPU"),
        pytest.param(Phase.UNKNOWN, 0.0, Judgment.CHANGED, id="a little unattributed time"),
        pytest.param(Phase.POOL, 0.0, Judgment.WORSE, id="workers that take longer"),
    ],
)
def test_more_clients_are_recognized_although_not_all_of_their_time_is_in_a_queue(
    phase: Phase, contended: float, expected: Judgment
) -> None:
    pair = compared(Service(100, 0.020, queued=0.010), Service(100, 0.050, queued=0.040)).pair
    route = pair.after[0].routes["GET /"]
    costs = dict(route.whole.costs)
    costs[Phase.QUEUED] = replace(costs[Phase.QUEUED], seconds=0.028)
    costs[phase] = replace(
        costs[Phase.WORKING], phase=phase, seconds=0.012, contended_seconds=contended
    )
    pair.after[0].routes = {"GET /": replace(route, whole=replace(route.whole, costs=costs))}

    assert compare(pair).conclusion.judgment is expected
