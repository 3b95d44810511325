"""What ``kvtop diff`` says about the tables of a route."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.requests.stages import Phase
from kvtop.cli.main import main
from kvtop.commands.diff.comparison import Comparison, compare
from kvtop.commands.diff.findings import diff_findings
from kvtop.commands.diff.headline import headline
from kvtop.commands.diff.inputs import open_pair
from kvtop.commands.diff.model import RouteBlock, RouteCost, RouteRun, Selection
from kvtop.commands.diff.routes import RowChange, route_notes
from kvtop.model.events import ThreadState
from kvtop.report.schemas import DIFF
from tests.commands.diff import runs
from tests.diagnosis.stacks import app
from tests.factories.shop import QUERY, Shop
from tests.schemas import parse_valid

pytestmark = pytest.mark.live

HEALTHY = Shop(queries=1, query_seconds=0.004, noise=0.1)
N_PLUS_ONE = replace(HEALTHY, queries=150, seed=2)


def compared(directory: Path, before: Shop, after: Shop) -> Comparison:
    old, new = before.write(directory / "a.kvtop"), after.write(directory / "b.kvtop")
    return compare(open_pair([old], [new], Selection()))


def test_more_queries_are_in_the_headline_with_their_calling_line(tmp_path: Path) -> None:
    assert headline(compared(tmp_path, HEALTHY, N_PLUS_ONE)).endswith(
        "GET /books: 150 queries per request instead of 1, from describe (books.py:9)"
    )


def test_fewer_queries_are_reported_but_are_no_finding(tmp_path: Path) -> None:
    comparison = compared(tmp_path, N_PLUS_ONE, HEALTHY)

    assert headline(comparison).endswith(
        "GET /books: 1 query per request instead of 150, from describe (books.py:9)"
    )
    assert "route-regression" not in [finding.rule_id for finding in diff_findings(comparison)]


def test_calls_that_are_not_sql_are_not_called_queries(tmp_path: Path) -> None:
    before, after = (replace(shop, query="GET") for shop in (HEALTHY, N_PLUS_ONE))

    assert "150 calls per request" in headline(compared(tmp_path, before, after))


def test_a_slower_query_is_named_although_its_server_has_another_port(tmp_path: Path) -> None:
    before, after = Shop(1, 0.02), Shop(1, 0.1, database="db:6543")

    assert headline(compared(tmp_path, before, after)).endswith(
        f'GET /books: 99 ms instead of 20 ms for "db:6543: {QUERY}", from describe (books.py:9)'
    )


@pytest.mark.parametrize(
    "after",
    [
        pytest.param(Shop(noise=0.1, seed=2), id="another run"),
        pytest.param(Shop(query="SELECT name FROM author"), id="an edited query"),
        pytest.param(Shop(queries=17), id="a few more queries"),
        pytest.param(Shop(query_seconds=0.013), id="slightly slower queries"),
        pytest.param(Shop(run_queue_seconds=0.3), id="a busy machine"),
        pytest.param(Shop(queries=60, seconds=3), id="too short to know the noise"),
    ],
)
def test_no_change_is_claimed_for(tmp_path: Path, after: Shop) -> None:
    assert not compared(tmp_path, Shop(noise=0.1), after).routes


def test_a_large_difference_within_the_noise_is_no_change(tmp_path: Path) -> None:
    before = Shop(1, 0.1, seconds=5, noise=0.95)

    assert not compared(tmp_path, before, replace(before, query_seconds=0.2)).routes


def on_cpu_in(symbol: str, seconds: float, work: str = "on CPU") -> RouteCost:
    function = AppFunction(app(symbol).function, "shop.py", 4)
    title = f"{work} in {symbol}"
    on_cpu = Phase.WORKING, ThreadState.ON_CPU
    return RouteCost(title, *on_cpu, seconds, 0, function, 0, False, plain_title="on CPU")


def test_a_row_is_not_named_after_a_function_that_only_one_side_has() -> None:
    row = RowChange(on_cpu_in("dedupe", 0.05), on_cpu_in("render", 0.001))

    assert row.title == "on CPU"


def test_a_side_is_not_given_work_that_only_the_other_side_did() -> None:
    compiling, running = on_cpu_in("plan", 0.4, "JIT-compiling a query"), on_cpu_in("scan", 0.001)

    assert RowChange(compiling, running).title == "on CPU (before: JIT-compiling a query)"
    assert RowChange(running, compiling).title == "on CPU (after: JIT-compiling a query)"


def test_a_row_keeps_the_function_that_both_sides_have() -> None:
    row = RowChange(on_cpu_in("dedupe", 0.05), on_cpu_in("dedupe", 0.001))

    assert row.title == "on CPU in dedupe"


def test_a_caller_of_a_pool_is_quoted_with_its_own_time() -> None:
    page, facets = (AppFunction(app(name).function, "shop.py", 4) for name in ("page", "facets"))
    waits = "waiting for a worker pool", Phase.POOL, ThreadState.THREAD
    sides = (0.10, [(page, 0.3), (facets, 0.7)]), (0.03, [(page, 1.0)])
    pair = runs.compared(runs.Service(20, 0.10), runs.Service(66, 0.03)).pair
    for run, (seconds, waiters) in zip(pair.runs, sides, strict=True):
        whole, *blocks = (
            RouteBlock(10, {"": RouteCost(*waits, seconds * noise, 0, page, 0, False, waiters)})
            for noise in (1.0, *runs.Service().noise)
        )
        run.routes = {"GET /": RouteRun(whole, blocks, True, 0.0)}

    assert headline(compare(pair)).endswith("with 70 ms of the 100 ms in facets (shop.py:4)")


def test_a_wait_is_blamed_on_the_function_that_changed_and_not_on_the_largest() -> None:
    page, facets = (AppFunction(app(name).function, "shop.py", 4) for name in ("page", "facets"))
    waits = "waiting for a thread", Phase.BLOCKED, ThreadState.THREAD

    before = RouteCost(*waits, 0.10, 0, page, 0, False, [(page, 0.6), (facets, 0.4)])
    after = RouteCost(*waits, 0.06, 0, page, 0, False, [(page, 1.0)])

    assert RowChange(before, after).function == RowChange(after, before).function == facets


def test_no_note_doubts_a_route_that_agrees_with_the_result(tmp_path: Path) -> None:
    pair = compared(tmp_path, Shop(), Shop(queries=60, seconds=3)).pair

    assert not list(route_notes(pair, 0.99, [], is_worse=True))
    assert list(route_notes(pair, 0.99, [], is_worse=False))


def test_a_note_names_a_large_change_that_noise_could_explain(tmp_path: Path) -> None:
    notes = compared(tmp_path, Shop(), Shop(queries=60, seconds=3)).notes

    assert (
        "noise could explain the change of GET /books (from 15 to 60 queries per request); "
        "record for longer"
    ) in notes


def test_a_note_names_a_route_whose_time_is_not_attributed(tmp_path: Path) -> None:
    comparison = compared(tmp_path, replace(N_PLUS_ONE, is_examined=False), HEALTHY)

    assert not comparison.routes
    assert any(
        re.fullmatch(
            r"too little time is attributed to compare GET /books \(0% in .*a.kvtop\)", note
        )
        for note in comparison.notes
    )


def test_several_runs_per_side_are_compared_as_runs(tmp_path: Path) -> None:
    before, after = (
        [replace(shop, seconds=n).write(tmp_path / f"{shop.queries}-{n}.kvtop") for n in (3, 4)]
        for shop in (HEALTHY, N_PLUS_ONE)
    )

    assert "150 queries" in headline(compare(open_pair(before, after, Selection())))


@pytest.fixture(scope="module")
def recordings(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    directory = tmp_path_factory.mktemp("shops")
    return [Shop(1).write(directory / "a.kvtop"), Shop(15).write(directory / "b.kvtop")]


def test_the_text_has_the_table_on_both_sides(
    recordings: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    main(["diff", *recordings])

    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    first = lines.index("TIME PER REQUEST (GET /books)") + 2
    assert lines[first : first + 3] == [
        f"9.9 ms 149 ms 1 15 db:5432: {QUERY}",
        "49 ms 50 ms on CPU in render",
        "59 ms 199 ms 1 15 total",
    ]


def test_json_has_a_finding_and_the_rows(
    recordings: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    main(["diff", *recordings, "--format", "json", "--full"])

    result = parse_valid(DIFF, capsys.readouterr().out)
    finding, row = result["findings"][0], result["routes"][0]["rows"][0]
    assert (finding["rule"], finding["line"]) == ("route-regression", 9)
    assert (row["calls_before"], row["calls_after"]) == pytest.approx((1, 15))


def test_a_server_is_matched_although_its_only_port_differs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.factories.shop.BOOKS", "port 4001 (TLS)")
    before = HEALTHY.write(tmp_path / "a.kvtop")
    monkeypatch.setattr("tests.factories.shop.BOOKS", "port 4002 (TLS)")
    after = N_PLUS_ONE.write(tmp_path / "b.kvtop")

    comparison = compare(open_pair([before], [after], Selection()))

    assert [route.name for route in comparison.routes] == ["port 4002 (TLS)"]
