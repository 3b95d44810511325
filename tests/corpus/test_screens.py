"""What a user reads on the screens and in the report of recorded programs."""

from __future__ import annotations

import re
from math import inf
from pathlib import Path

import pytest

from kvtop.app.replay_app import ReplayApp
from kvtop.cli.report_input import open_input
from kvtop.config.settings import Config
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import MachineActivity, Service, ServiceActivity
from kvtop.model.profile.scope import WHOLE_RUN
from kvtop.report.blocks import EmbeddedSvg
from kvtop.report.once.data import make_report
from kvtop.report.once.text import format_report
from kvtop.report.sections import flamegraphs
from kvtop.session.replay import ReplaySession
from kvtop.widgets.services import ServicesPane
from tests.corpus.test_one_number import RECORDINGS, dashboard
from tests.widgets.render import screen_text, widget_text

pytestmark = pytest.mark.live


async def once(case: str, is_full: bool = False) -> str:
    session = ReplaySession(Config(), Recording.open(RECORDINGS / f"{case}.kvtop"), start=inf)
    await session.start()
    report = make_report(session, WHOLE_RUN, await session.final_diagnosis(WHOLE_RUN))
    return " ".join(format_report(report, 200, is_full).split())


async def function_screen(case: str, directory: Path, symbol: str, *keys: str) -> str:
    async with dashboard(RECORDINGS / f"{case}.kvtop", directory) as run:
        table = run.session.state.table
        frames = map(table.frame, range(table.frame_count))
        run.app.shown.show_function(next(f.function for f in frames if f.symbol == symbol))
        await run.text()
        return await run.press(*keys)


async def screen(case: str, directory: Path, *keys: str) -> str:
    async with dashboard(RECORDINGS / f"{case}.kvtop", directory) as run:
        await run.pilot.press(*keys)
        await run.app.workers.wait_for_complete()
        return await run.text()


@pytest.mark.parametrize(
    ("case", "text"),
    [
        ("shell-script", "2.5 s sleep 2.5 290 ms gzip -f numbers.txt"),
        ("shell-script", "WHEN IT RAN ███··"),
        ("shell-script", "CPU time is from 31 samples of cpu-clock"),
        ("java-serial", "SELF CPU TOTAL CPU SAMPLES FUNCTION"),
        ("grpc-workers", "Only 2 threads work on these requests"),
        ("go-memmove", "631 main.dropOldest events.go:17"),
    ],
)
async def test_the_report_says(case: str, text: str) -> None:
    assert text in await once(case)


@pytest.mark.parametrize(
    ("case", "text"),
    [
        ("journal", "ApplyEntries sleeps journal.cpp:38"),
        ("hikari-pool", '"GET /v1/tax" in 10.213.7.2:80, from Invoices.askTax (Invoices.java:15)'),
        ("go-memmove", "630 runtime.memmove"),
    ],
)
async def test_the_full_report_says(case: str, text: str) -> None:
    assert text in await once(case, is_full=True)


async def test_a_command_with_enough_samples_has_no_note_on_sampling() -> None:
    assert "samples of cpu-clock" not in await once("stress")


@pytest.mark.parametrize(
    ("case", "text"),
    [
        ("java-serial", "SYMBOL"),
        ("go-memmove", "finish_task_switch"),
    ],
)
async def test_the_report_leaves_out_what_says_nothing(case: str, text: str) -> None:
    assert text not in await once(case, is_full=True)


@pytest.mark.parametrize(("keys", "is_shown"), [("f", False), ("fa", True)])
async def test_a_native_graph_of_unnamed_code_needs_all_frames(
    tmp_path: Path, keys: str, is_shown: bool
) -> None:
    assert ("Native and kernel" in await screen("java-serial", tmp_path, *keys)) is is_shown


@pytest.mark.parametrize(("case", "is_offered"), [("polled-hotspot", True), ("assets", False)])
async def test_perf_top_offers_the_native_code_that_polled_stacks_lack(
    tmp_path: Path, case: str, is_offered: bool
) -> None:
    assert ("a native code" in await screen(case, tmp_path, "2")) is is_offered


def test_the_flamegraphs_of_a_report_merge_the_workers() -> None:
    source = open_input(str(RECORDINGS / "ok-django.kvtop"))
    workers = "gunicorn(46)", "gunicorn(52)"

    blocks = [*flamegraphs.on_cpu(source), *flamegraphs.others(source)]

    graphs = [block.svg for block in blocks if isinstance(block, EmbeddedSvg)]
    assert len(graphs) == 2 and '"gunicorn"' in graphs[-1]
    assert not any(f'"{label}"' in svg for label in workers for svg in graphs)


def test_a_report_has_native_frames_if_a_runtime_has_named_the_others() -> None:
    blocks = flamegraphs.others(open_input(str(RECORDINGS / "ok-tomcat.kvtop")))

    assert isinstance(blocks[0], EmbeddedSvg)
    assert blocks[0].title == "On-CPU: native and kernel frames"


async def test_java_that_is_named_needs_no_perf_map(tmp_path: Path) -> None:
    assert "Compiler.perfmap" not in await screen("ok-tomcat", tmp_path)


async def test_a_replay_shows_the_sampled_lines_of_typescript(tmp_path: Path) -> None:
    assert "6 function priceBasket()" in await screen("node-source-map", tmp_path, "enter")


async def test_a_function_of_a_followed_server_has_its_callers(tmp_path: Path) -> None:
    assert "in a server that it calls" in await screen("chain-random", tmp_path, "0", "enter")


@pytest.mark.parametrize(
    ("case", "keys"),
    [
        pytest.param("chain-random", ("down", "down"), id="outline"),
        pytest.param("redis-server", ("2",), id="perf top"),
        pytest.param("redis-server", ("f", "tab"), id="f"),
        pytest.param("redis-server", ("H", "down"), id="threads"),
    ],
)
async def test_a_function_without_source_offers_its_callers(
    tmp_path: Path, case: str, keys: tuple[str, ...]
) -> None:
    text = await screen(case, tmp_path, *keys)

    assert "enter callers" in text and "enter source" not in text


async def test_a_callee_of_a_function_without_source_can_be_opened(tmp_path: Path) -> None:
    text = await function_screen("redis-server", tmp_path, "readQueryFromClient", "tab", "enter")

    assert text.startswith("╭ processInputBuffer")


async def test_a_function_with_only_line_numbers_lists_its_callees(tmp_path: Path) -> None:
    assert "Callees" in await function_screen("ok-tomcat", tmp_path, "CoyoteAdapter.service")


async def test_a_caller_without_a_name_is_skipped_for_the_named_one(tmp_path: Path) -> None:
    text = await function_screen("small-commands", tmp_path, "__libc_write")

    assert re.search(r"% +_writeToClient", text)
    assert "[unknown" not in text and "frames hidden (a: show)" in text


async def test_all_frames_show_a_caller_without_a_name(tmp_path: Path) -> None:
    text = await function_screen("small-commands", tmp_path, "__libc_write", "a")

    assert re.search(r"% +\[unknown 0x", text)


async def test_a_function_with_source_has_no_table_of_callees(tmp_path: Path) -> None:
    assert "Callees" not in await screen("node-source-map", tmp_path, "enter")


async def test_a_built_in_method_points_to_its_caller(tmp_path: Path) -> None:
    text = await function_screen("tail-route", tmp_path, "IO#wait_readable")

    assert "This function is built in" in text


@pytest.mark.parametrize("size", [(80, 24), (120, 40), (200, 50)])
async def test_the_machine_screen_has_the_cause_and_every_resource(size: tuple[int, int]) -> None:
    recording = Recording.open(RECORDINGS / "machine-python-hog.kvtop")
    session = ReplaySession(Config(), recording, start=inf)
    await session.start()
    app = ReplayApp(session)

    async with app.run_test(size=size) as pilot:
        await pilot.pause()
        text = screen_text(app)

    for expected in ("build_csv (export.py:10)", "CPU", "Memory", "Disk", "Network", "shop.py"):
        assert expected in text
    assert re.search(r"Memory ─* ?\d.*Disk", text)
    assert "in 0 B/s" in text


async def test_enter_takes_the_service_that_was_drawn_under_the_cursor(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    recording = Recording.open(RECORDINGS / "machine-python-hog.kvtop")
    session = ReplaySession(Config(), recording, start=inf)
    await session.start()
    app, attached = ReplayApp(session), []
    monkeypatch.setattr(app.shown, "attach", lambda service: attached.append(service.name))

    async with app.run_test(size=(80, 24)) as pilot:
        await pilot.pause()
        screen_text(app)
        pane = app.screen.query_one(ServicesPane)
        pane.update_items(pane.items[::-1])
        pane.open_selection()

    assert [name.split()[-1] for name in attached] == ["export.py"]


async def test_a_hostile_name_of_a_service_is_shown_as_text() -> None:
    recording = Recording.open(RECORDINGS / "machine-quiet.kvtop")
    session = ReplaySession(Config(), recording, start=inf)
    await session.start()
    service = Service("\x1b[31m[bold]evil[/]\n", 7, (7,), command="\x1b[2J")
    hostile = ServiceActivity(service, 100, 100, cpu_cores=1.0, busiest_thread_share=1.0)
    for _ in range(15):
        time = session.state.newest + 1
        session.state.apply(MachineActivity(time, 1.0, 1.0, 2, services=(hostile,)))
    app = ReplayApp(session)

    async with app.run_test(size=(200, 50)) as pilot:
        await pilot.pause()
        text = screen_text(app)

    assert "\\x1b[31m[bold]evil[/]\\n" in text
    assert "\x1b" not in text


@pytest.mark.parametrize(
    ("case", "badge", "mark"), [("small-commands", "● busy", "●"), ("redis-loop", "▲ slow", "▲")]
)
async def test_a_server_is_called_slow_only_if_its_requests_are(
    case: str, badge: str, mark: str, tmp_path: Path
) -> None:
    header, _, headline, *_ = (await screen(case, tmp_path)).splitlines()

    assert badge in header and headline.startswith(f"│ {mark} ")


async def test_a_headline_without_room_for_its_end_says_so() -> None:
    session = ReplaySession(Config(), Recording.open(RECORDINGS / "teams.kvtop"), start=inf)
    await session.start()
    app = ReplayApp(session)

    async with app.run_test(size=(80, 20)) as pilot:
        await pilot.pause()
        assert "send_message …" in screen_text(app)


async def test_a_short_recording_fills_the_time_axis() -> None:
    session = ReplaySession(Config(), Recording.open(RECORDINGS / "redis-server.kvtop"), start=inf)
    await session.start()
    app = ReplayApp(session)

    async with app.run_test(size=(120, 40)) as pilot:
        await pilot.pause()
        assert " last 14 s " in widget_text(app.shown.dashboard.perf_stat)


async def test_the_source_pane_of_a_stripped_function_has_callees_and_callers() -> None:
    session = ReplaySession(Config(), Recording.open(RECORDINGS / "redis-server.kvtop"), start=inf)
    await session.start()
    app = ReplayApp(session)

    async with app.run_test(size=(200, 50)) as pilot:
        await pilot.pause()
        text = widget_text(app.shown.dashboard.source)

    assert re.search(r"(?s)\d% in \w+.*\d% from \w+.*← aeMain", text)
