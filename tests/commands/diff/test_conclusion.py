"""Tests that the first line of ``kvtop diff`` follows from how each metric was judged."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvtop.analysis.requests.stages import Phase
from kvtop.cli.gate_status import GateStatus
from kvtop.commands.diff.comparison import Comparison, compare
from kvtop.commands.diff.findings import diff_findings
from kvtop.commands.diff.headline import headline
from kvtop.commands.diff.inputs import open_pair
from kvtop.commands.diff.metrics import Judgment
from kvtop.commands.diff.model import RouteBlock, RouteCost, RouteRun, Selection
from kvtop.commands.diff.text import comparison_blocks
from kvtop.model.events import ThreadState
from kvtop.report.text import write_text
from tests.commands.diff.runs import Service, compared, judgments, serving
from tests.factories.shop import REQUESTS_PER_SECOND, Shop

RECORDINGS = Path(__file__).parents[3] / "corpus" / "recordings"
BROKEN = Service(latency=0.001, cpu={"render": 0.0002}, failed=[1.0] * 10)


def test_a_server_that_only_fails_is_worse_and_has_saved_nothing() -> None:
    assert headline(compared(Service(), BROKEN)) == "Worse: failed/req 100.0% instead of 0.0%"


def test_no_row_of_a_failing_server_is_better() -> None:
    rows = judgments(compared(Service(), BROKEN))

    assert rows["p50"] is rows["cpu/req"] is Judgment.CHANGED


def test_a_repaired_server_is_not_blamed_for_doing_its_work() -> None:
    comparison = compared(BROKEN, Service())

    assert headline(comparison) == "Better: failed/req 0.0% instead of 100.0%"
    assert not diff_findings(comparison)


def test_failures_that_begin_late_are_not_noise() -> None:
    after = Service(failed=[0.0] * 7 + [1.0] * 3)

    assert headline(compared(Service(), after)) == "Worse: failed/req 30.0% instead of 0.0%"


def test_a_gain_is_not_better_if_more_requests_may_fail() -> None:
    after = Service(latency=0.005, failed=[0.0] * 9 + [0.3])

    assert headline(compared(Service(), after)) == (
        "Changed: p50 5 ms instead of 10 ms, failed/req 3.0% instead of 0.0% (unclear)"
    )


def test_one_more_rare_failure_is_no_change() -> None:
    before, after = Service(failed=[0.0] * 9 + [0.001]), Service(failed=[0.0] * 8 + [0.001] * 2)

    assert headline(compared(before, after)) == "No significant change"


def test_failures_on_both_sides_are_mentioned() -> None:
    assert headline(compared(BROKEN, BROKEN)).endswith("have failures (failed/req 100.0%)")


@pytest.mark.live
def test_error_responses_of_a_recording_are_compared(tmp_path: Path) -> None:
    before = Shop().write(tmp_path / "a.kvtop")
    after = Shop(errors_per_second=REQUESTS_PER_SECOND).write(tmp_path / "b.kvtop")

    line = headline(compare(open_pair([before], [after], Selection())))

    assert line.startswith("Worse: failed/req 100.0% instead of 0.0%")


@pytest.mark.live
def test_two_killed_nodes_are_worse() -> None:
    before, after = (str(RECORDINGS / f"{name}.kvtop") for name in ("demo", "demo-kill-two"))

    line = headline(compare(open_pair([before], [after], Selection())))

    assert line == "Worse: nodes down 2 instead of 0, ops/s 195 instead of 399"


@pytest.mark.parametrize(
    ("offered_before", "offered_after", "expected"),
    [(100, 100, Judgment.WORSE), (100, 50, Judgment.CHANGED), (None, None, Judgment.CHANGED)],
    ids=["the same load", "another load", "unknown clients"],
)
def test_throughput_has_a_direction_only_under_the_same_load(
    offered_before: float | None, offered_after: float | None, expected: Judgment
) -> None:
    before, after = Service(offered_rate=offered_before), Service(50, offered_rate=offered_after)

    assert compared(before, after).conclusion.judgment is expected


def test_a_higher_load_earns_no_credit_for_cheaper_requests() -> None:
    after = Service(300, cpu={"parse": 0.0002, "render": 0.002}, offered_rate=300)

    comparison = compared(Service(offered_rate=100), after)

    assert judgments(comparison)["cpu/req"] is Judgment.CHANGED
    assert "parse" not in headline(comparison)


def test_latency_outranks_saved_cpu_time() -> None:
    after = Service(latency=0.030, cpu={"render": 0.002})

    assert headline(compared(Service(), after)) == "Worse: p50 30 ms instead of 10 ms"


def test_outcomes_that_disagree_are_neither_better_nor_worse() -> None:
    before, after = Service(offered_rate=0), Service(300, 0.030, offered_rate=0)

    assert headline(compared(before, after)) == (
        "Changed: p50 30 ms instead of 10 ms, req/s 300 instead of 100"
    )


def test_time_that_only_moved_between_functions_is_no_regression() -> None:
    comparison = compared(Service(), Service(cpu={"parse": 0.003, "render": 0.001}))

    assert headline(comparison).startswith("No significant change overall; parse (shop.py) uses")


def test_a_caller_is_not_blamed_if_no_row_shows_a_change() -> None:
    def service(**seconds: float) -> Service:
        return Service(
            cpu={f"{name};{name}{n}": cost for name, cost in seconds.items() for n in range(40)}
        )

    comparison = compared(service(poll=40e-6, idle=40e-6), service(poll=50e-6, idle=30e-6))

    assert any(one.total_time.significant(comparison.alpha) for one in comparison.functions)
    assert headline(comparison) == "No significant change"


def test_a_missing_latency_is_admitted() -> None:
    assert headline(compared(Service(latency=None), Service(latency=None))) == (
        "No significant change in throughput; latency was not measured"
    )


@pytest.mark.parametrize(
    ("before", "after", "expected"), [(12e6, 23e6, Judgment.SAME), (120e6, 230e6, Judgment.UNCLEAR)]
)
def test_memory_matters_only_from_some_size_on(
    before: float, after: float, expected: Judgment
) -> None:
    assert compared(Service(memory=before), Service(memory=after)).conclusion.judgment is expected


def test_a_barely_significant_row_among_several_is_unclear() -> None:
    before = [Service(latency=latency) for latency in (0.0099, 0.0100, 0.0101)]
    after = [Service(latency=latency) for latency in (0.01035, 0.01045, 0.01055)]

    comparison = compared(before, after)

    [row] = comparison.conclusion.rows
    assert row.significant(comparison.alpha) and row.judgment is Judgment.UNCLEAR


@pytest.mark.parametrize("is_full", [False, True])
def test_a_metric_without_a_change_has_a_row_only_on_request(is_full: bool) -> None:
    blocks = comparison_blocks(compared(Service(), Service(latency=0.030)), 10, is_full)

    assert ("\ncpu/req " in write_text(blocks, 100)) is is_full


def short(latency: float) -> Service:
    """Return a service that is recorded for three blocks, which are too few for a t-test."""
    return Service(latency=latency, failed=(0.0,) * 3)


def test_short_recordings_decide_a_large_change() -> None:
    assert judgments(compared(short(0.023), short(0.010)))["p50"] is Judgment.BETTER


def test_short_recordings_leave_a_small_change_unclear() -> None:
    assert judgments(compared(short(0.014), short(0.010)))["p50"] is Judgment.UNCLEAR


def with_changed_route(before: Service, after: Service) -> Comparison:
    """Compare two services whose only route clearly computes for 40 ms less per request."""
    pair = compared(before, after).pair
    for run, seconds in zip(pair.runs, (0.050, 0.010), strict=True):
        cost = partial(RouteCost, "on CPU", Phase.WORKING, ThreadState.ON_CPU)
        whole, *blocks = (
            RouteBlock(10, {"": cost(seconds * noise, 0, None, 0, False)})
            for noise in (1.0, *Service().noise)
        )
        run.routes = {"GET /": RouteRun(whole, blocks, True, 0.0)}
    return compare(pair)


def test_a_result_is_not_better_if_every_row_is_unclear() -> None:
    uneven = {"failed": (0.0,) * 4, "noise": (0.1, 0.2, 0.3, 3.4)}

    comparison = with_changed_route(Service(1, 0.050, **uneven), Service(1, 0.010, **uneven))

    assert comparison.routes and judgments(comparison)["p50"] is Judgment.UNCLEAR
    assert headline(comparison).startswith("Unclear: p50 10 ms instead of 50 ms; GET /: 10 ms")


def test_a_change_within_a_route_that_no_row_shows_is_neither_better_nor_worse() -> None:
    assert headline(with_changed_route(Service(), Service())).startswith("Changed: GET /: 10 ms")


def test_a_nested_function_has_one_name_in_the_table_and_in_a_condition() -> None:
    before, after = (Service(cpu={"page.<locals>.query": cost}) for cost in (0.002, 0.008))

    comparison = compared(before, after, r"self:^page\.query$>10%")

    assert comparison.status is GateStatus.FAIL
    assert "<locals>" not in write_text(comparison_blocks(comparison, 10, False), 100)


def test_a_little_cpu_time_is_not_the_cause_of_a_long_wait_beside_a_fast_route() -> None:
    def gateway(rate: float, latency: float, cpu: float) -> Service:
        routes = serving(quote=Service(rate, latency), about=Service(90, 0.011))
        return replace(routes, median=0.02, cpu={"parse": cpu, "render": 0.0003})

    conclusion = compared(gateway(88, 0.18, 0.0005), gateway(670, 0.024, 0.0001)).conclusion

    assert conclusion.judgment is Judgment.BETTER and conclusion.culprit is None
