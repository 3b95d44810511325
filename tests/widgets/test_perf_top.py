"""The perf top pane by itself: its numbers, sorting, filter and tabs."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from kvtop.model.events import (
    CollectorStatus,
    Health,
    KernelState,
    Overhead,
    SampleBatch,
    StackSample,
)
from kvtop.widgets.perf_top import Mode, PerfTopPane
from tests.analysis.functions.test_trends import TERM_AT
from tests.app.run import Run
from tests.diagnosis.scenario import PID, SCOPE, SECONDS, Scenario, cpu_bound
from tests.diagnosis.stacks import app, package, stdlib
from tests.factories.run import START, change, filled
from tests.factories.stacks import stack
from tests.widgets.app import WidgetApp
from tests.widgets.render import style_of, widget_text

PERF_RUNS = CollectorStatus(0.0, "perf_record", Health.OK)


def with_samples(**counts: int) -> Scenario:
    """Return a program whose ``main`` only calls functions with these sample counts."""
    scenario = cpu_bound()
    for name, count in counts.items():
        scenario.cpu_samples(count, app("main"), app(name))
    return scenario


@asynccontextmanager
async def shown(scenario: Scenario, directory: Path, width: int = 80) -> AsyncIterator[PerfTopPane]:
    viewer = Run(directory, "--attach", str(PID), state=scenario.state).app.shown
    viewer.scope = replace(SCOPE, max_samples=viewer.scope.max_samples)
    pane = PerfTopPane(viewer)
    async with WidgetApp(pane).run_test(size=(width, 12)) as pilot:
        await pilot.pause()
        yield pane


def names_in(pane: PerfTopPane) -> list[str]:
    return [row.frame.symbol for row in pane.shown]


async def test_only_small_shares_have_a_decimal(tmp_path: Path) -> None:
    async with shown(with_samples(send=95, parse=5), tmp_path) as pane:
        assert [pane.row(row)["self"].text for row in pane.shown] == ["95%", "5.0%"]


async def test_barely_enough_samples_do_not_switch_back_to_counts(tmp_path: Path) -> None:
    async with shown(with_samples(send=10), tmp_path) as pane:
        for _ in range(2):
            pane.update_data()

            assert pane.row(pane.shown[0])["self"].text == "100%"


@pytest.mark.parametrize(("functions", "is_full"), [(2, True), (20, False)])
async def test_a_flat_profile_has_short_bars(tmp_path: Path, functions: int, is_full: bool) -> None:
    scenario = with_samples(**{f"work{number}": 20 for number in range(functions)})
    async with shown(scenario, tmp_path) as pane:
        assert ("██████" in widget_text(pane)) is is_full
        assert "██" in widget_text(pane)


async def test_a_function_that_became_hot_is_marked_as_rising(tmp_path: Path) -> None:
    state = filled(60)
    change(state, START + 50, 5, TERM_AT, per_second=400)
    pane = PerfTopPane(Run(tmp_path, state=state).app.shown)
    async with WidgetApp(pane).run_test() as pilot:
        await pilot.pause()

        assert re.findall(r"(\S+) ▲", widget_text(pane)) == ["Log.term_at"]


async def test_functions_can_be_sorted_by_name(tmp_path: Path) -> None:
    async with shown(with_samples(send=50, accept=30, parse=20), tmp_path) as pane:
        pane.sort_by("name")

        assert names_in(pane) == ["accept", "parse", "send"]


async def test_a_filter_keeps_the_matching_functions(tmp_path: Path) -> None:
    async with shown(with_samples(send=60, parse=40), tmp_path) as pane:
        pane.set_filter(re.compile("pars"))

        assert names_in(pane) == ["parse"]


async def test_only_the_shown_tab_is_bold(tmp_path: Path) -> None:
    async with shown(with_samples(send=10), tmp_path) as pane:
        assert [mode for mode in Mode if style_of(pane.app, mode).bold] == [Mode.FUNCTIONS]


async def test_a_narrow_pane_makes_room_for_the_main_call(tmp_path: Path) -> None:
    scenario = cpu_bound().cpu_samples(100, app("send_reply"), "write libc.so.6")
    async with shown(scenario, tmp_path, width=46) as pane:
        assert "send_reply → write" in widget_text(pane)


async def test_the_border_names_an_event_that_is_not_cpu_time(tmp_path: Path) -> None:
    scenario = cpu_bound()
    sample = StackSample(5.0, PID, PID, "shop", "page-faults", 1, stack(scenario.state.table, "f"))
    async with shown(scenario.event(SampleBatch((sample,) * 20)), tmp_path) as pane:
        assert "20 samples of page-faults" in widget_text(pane)


async def test_the_border_says_how_many_of_how_many_samples_are_shown(tmp_path: Path) -> None:
    async with shown(with_samples(send=6000), tmp_path) as pane:
        assert re.search(r"[34],\d{3} of 6,000 samples", widget_text(pane))


async def test_a_busy_program_is_not_said_to_have_no_samples(tmp_path: Path) -> None:
    async with shown(cpu_bound().event(PERF_RUNS), tmp_path) as pane:
        assert "Waiting for the first samples" in widget_text(pane)


async def test_nothing_is_awaited_from_a_perf_that_is_not_available(tmp_path: Path) -> None:
    missing = CollectorStatus(0.0, "perf_record", Health.UNAVAILABLE, "perf is not installed")
    async with shown(cpu_bound().event(missing), tmp_path) as pane:
        assert "no samples, because perf is not available" in widget_text(pane)


async def test_a_call_into_the_standard_library_of_python_is_named(tmp_path: Path) -> None:
    calls = stdlib("dumps", "json/__init__.py"), stdlib("JSONEncoder.encode", "json/encoder.py")
    async with shown(cpu_bound().cpu_samples(100, app("etag"), *calls), tmp_path) as pane:
        assert "etag → dumps" in widget_text(pane)


async def test_an_idle_program_has_no_samples(tmp_path: Path) -> None:
    async with shown(cpu_bound(cpu=0.0).event(PERF_RUNS), tmp_path) as pane:
        assert "No CPU samples" in widget_text(pane)


@pytest.mark.parametrize(("waiting", "mode"), [(0.8, Mode.FUNCTIONS), (0.95, Mode.WAITS)])
async def test_the_pane_opens_with_waits_only_if_the_program_hardly_computes(
    tmp_path: Path, waiting: float, mode: Mode
) -> None:
    scenario = Scenario().process({}, cpu=1 - waiting).cpu_samples(300, app("put", 8))
    scenario.traced(0, waiting, KernelState.MUTEX).traced(waiting, 1, KernelState.RUNNING)
    scenario.waits(waiting, KernelState.MUTEX, app("put", 8))
    async with shown(scenario.event(Overhead(SECONDS, 0.0, 0.0, 0)), tmp_path) as pane:
        assert pane.mode is mode


@pytest.mark.parametrize("name", ["f", "a_function_with_a_name_that_fills_nearly_all_of_the_pane"])
async def test_the_columns_do_not_depend_on_the_names(tmp_path: Path, name: str) -> None:
    async with shown(with_samples(**{name: 100}), tmp_path, width=72) as pane:
        titles = widget_text(pane).splitlines()[1]

    assert titles.strip("│ ").split() == ["self", "total", "function", "location"]


@pytest.mark.parametrize(
    ("width", "place"),
    [(80, "gunicorn/workers/sync.py:9"), (74, "gunicorn/…/sync.py:9"), (60, " sync.py:9")],
)
async def test_a_long_location_keeps_its_package_if_that_fits(
    tmp_path: Path, width: int, place: str
) -> None:
    function = package("SyncWorker.handle_request", "gunicorn/workers/sync.py")
    async with shown(cpu_bound().cpu_samples(100, function), tmp_path, width) as pane:
        assert place in widget_text(pane)


async def test_a_filter_finds_a_function_beyond_the_last_row(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvtop.widgets.perf_top._MAX_ROWS", 1)
    async with shown(with_samples(send=60, parse=40), tmp_path) as pane:
        pane.set_filter(re.compile("parse"))

        assert names_in(pane) == ["parse"]


async def test_a_long_main_call_is_shortened_rather_than_left_out(tmp_path: Path) -> None:
    call = stdlib("SequenceMatcher.ratio", "difflib.py")
    scenario = cpu_bound().cpu_samples(100, app("closest_title"), call)
    async with shown(scenario, tmp_path, width=38) as pane:
        assert "closest_title → ratio" in widget_text(pane)


async def test_a_main_call_gets_the_room_of_qualifiers_and_directories(tmp_path: Path) -> None:
    function = package("Database.execute.<locals>.run_query", "datasette/database.py")
    scenario = cpu_bound().cpu_samples(100, function, "sqlite3_step libsqlite3.so.0")
    async with shown(scenario, tmp_path, width=68) as pane:
        assert "run_query → sqlite3_step" in widget_text(pane)


async def test_a_few_samples_name_an_only_caller_but_no_share(tmp_path: Path) -> None:
    scenario = cpu_bound().cpu_samples(100, "main app").cpu_samples(5, "load app", "read libc.so.6")
    scenario.cpu_samples(3, "load app", "malloc libc.so.6")
    scenario.cpu_samples(2, "save app", "malloc libc.so.6")
    async with shown(scenario, tmp_path) as pane:
        assert "read from load" in widget_text(pane) and "% from" not in widget_text(pane)


@pytest.mark.parametrize(("others", "note"), [(10, "from yield_to"), (45, "55% from yield_to")])
async def test_a_caller_has_its_share_unless_it_is_almost_the_only_one(
    tmp_path: Path, others: int, note: str
) -> None:
    scenario = cpu_bound().cpu_samples(55, "yield_to app", "swapcontext libc.so.6")
    scenario.cpu_samples(others, "resume app", "swapcontext libc.so.6")
    async with shown(scenario, tmp_path) as pane:
        assert f"swapcontext {note} " in widget_text(pane)


async def test_a_bar_is_divided_into_own_code_libraries_and_the_kernel(tmp_path: Path) -> None:
    scenario = cpu_bound().cpu_samples(50, app("save"))
    scenario.cpu_samples(20, app("save"), "deflate libz.so.1")
    scenario.cpu_samples(30, app("save"), "write libc.so.6", "ksys_write [kernel.kallsyms]")
    async with shown(scenario, tmp_path, width=110) as pane:
        spans = pane.row(pane.shown[0])["self"].draw(15)

    assert [(len(bar), style) for bar, style in spans[1:]] == [
        (5, "app"),
        (2, "native"),
        (3, "kernel"),
    ]


async def test_a_hot_function_gives_up_part_of_its_name_for_its_main_call(tmp_path: Path) -> None:
    function = package("sql_operation_in_thread", "datasette/database.py")
    scenario = cpu_bound().cpu_samples(100, function, "sqlite3_step libsqlite3.so.0")
    async with shown(scenario, tmp_path, width=72) as pane:
        assert re.search(r"sql_\w+…\w*thread → sqlite3_step +database.py", widget_text(pane))
