"""The whole application on a fake session: common tasks, global keys, quitting and screens."""

from __future__ import annotations

import dataclasses
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace
from textual.actions import parse

import kvtop.app.replay_app
import kvtop.app.screens.machine
import kvtop.app.view_app
from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.app.app import KvtopApp
from kvtop.app.screens.base import SCREENS
from kvtop.app.screens.dashboard import DashboardScreen
from kvtop.app.screens.flamegraph import Clock, FlamegraphScreen
from kvtop.app.screens.function import FunctionScreen
from kvtop.app.screens.requests import RequestsScreen
from kvtop.app.screens.timeline import TimelineScreen
from kvtop.app.screens.trace import TraceScreen
from kvtop.diagnosis.model import Diagnosis, Finding, Severity
from kvtop.diagnosis.model import Kind as FindingKind
from kvtop.formats.recording.reader import Recording
from kvtop.model.events import (
    ON_CPU,
    REQUEST_TRACER,
    WALL_CLOCK,
    CollectorStatus,
    CommandExit,
    CpuActivity,
    Health,
    KernelState,
    MachineActivity,
    Marker,
    MarkerKind,
    PipelineStats,
    Precision,
    ProcessActivity,
    ProcessUsage,
    RuntimeSampleBatch,
    SampleBatch,
    StackSample,
    TargetsChanged,
    ThreadInterval,
    ThreadObservations,
)
from kvtop.model.events.trace import TraceView
from kvtop.model.profile.frames import Frame, FrameKind, make_frame
from kvtop.model.profile.ring import SampleFilter
from kvtop.widgets.keys import KEYS
from kvtop.widgets.toolkit.pane import HasKeys
from tests.app.python_program import python_program
from tests.app.run import Run
from tests.collectors.helpers import until
from tests.factories.activity import PolledThread, polled
from tests.factories.run import START, filled, make_state
from tests.widgets import golden
from tests.widgets.conftest import _utc as _utc

SIZE = (120, 40)
SIZES = [(80, 24), (120, 40), (200, 50)]


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return Run(tmp_path)


# Common tasks, using only the keys that the footer shows


@pytest.mark.live
async def test_enter_leads_from_the_diagnosis_to_the_hot_line_and_its_callers(
    tmp_path: Path, pid: int
) -> None:
    file = tmp_path / "slow.py"
    run = Run(tmp_path, "--attach", "1", state=python_program(file, pid))
    run.session.state.apply(ProcessUsage(START + 40, "python3(7)", pid, 10.0, 1, 1, "running"))
    await run.session.collectors.read_sources()
    frame = Frame("build", "slow.py", FrameKind.MANAGED, str(file))
    headline, detail = "build uses 100% of CPU time", "Some detail. " * 25 + "the last one"
    function = AppFunction(frame, str(file), 10)
    finding = Finding(
        "cpu-hotspot", FindingKind.CPU, Severity.WARNING, headline, detail, "", function
    )
    diagnosis = Diagnosis((finding,))
    run.session.diagnosis = lambda scope: diagnosis  # type: ignore[method-assign]
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        text = await run.text()
        assert headline in text and "enter source" in text
        text = await run.press("0")
        assert "the last one" in text and re.search(r"slow.py:10 +text \+= 'x'", text)
        text = await run.press("enter")
        assert isinstance(run.app.screen, FunctionScreen)
        assert re.search(r"100.0%.* main", text)
        assert "slow.py:5" in text, "the caller is listed"
        assert "10     text += 'x'" in text, "the source is shown"
        text = await run.press("enter")
        assert "def main():" in text and "No callers outside the runtime" in text
        await run.press("escape", "escape")
        assert run.app.screen is run.app.shown.dashboard


@pytest.mark.live
@pytest.mark.parametrize(
    ("channel", "size"), [(KernelState.MUTEX, (80, 24)), (KernelState.SYNC, (200, 50))]
)
async def test_the_source_of_a_blocked_function_shows_wall_time_per_line(
    tmp_path: Path, pid: int, channel: KernelState, size: tuple[int, int]
) -> None:
    file = tmp_path / "slow.py"
    state = python_program(file, pid)
    frame = Frame("build", "slow.py", FrameKind.MANAGED, str(file))
    waits = state.table.stack_id([state.table.intern(replace(frame, line=9))])
    state.apply(
        RuntimeSampleBatch((StackSample(START, pid, pid, "python3", WALL_CLOCK, 1, waits),))
    )
    thread = PolledThread(pid, "python3", 1.0, 0.0, 9, ((channel, 9),))
    for event in polled(
        ProcessActivity(START, 10.0, "python3(7)", pid, cpu=CpuActivity(1.0)), thread
    ):
        state.apply(event)
    state.apply(MachineActivity(START, 10.0, 1.0, 2))
    run = Run(tmp_path, "--attach", "1", state=state)
    await run.session.collectors.read_sources()
    async with run.app.run_test(size=size) as run.pilot:
        if size == (200, 50):
            assert re.search(r"90% +9 +text = ''", await run.text()), (
                "a wide dashboard has a source pane"
            )
        run.app.shown.show_function(frame)
        text = await run.text()
        assert re.search(r"▶ +90.0% +9000 +9 +text = ''", text)


@pytest.mark.live
async def test_private_source_is_shown_after_the_function_stops_running(
    tmp_path: Path, pid: int
) -> None:
    file = tmp_path / "slow.py"
    collectors = Run(tmp_path, "--attach", "1", state=python_program(file, pid)).session.collectors
    file.chmod(0o600)
    await collectors.read_sources()
    frame = Frame("build", "slow.py", FrameKind.MANAGED, str(file))

    listing = await collectors.annotate(frame, START + 100, START + 101, None)

    assert "def build():" in listing.files[0].lines


@pytest.mark.live
async def test_r_shows_what_the_slowest_requests_waited_for(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        text = await run.press("r")
        assert isinstance(run.app.screen, RequestsScreen)
        assert "The slowest request that was examined took " in text
        assert "replication: fdatasync node2" in text and "Put of client0" in text
        assert "Slowest requests" not in await run.press("enter")
        assert "Slowest requests" in await run.press("escape")


@pytest.mark.live
async def test_r_leads_with_the_cause_that_the_dashboard_names(run: Run) -> None:
    healthy = run.session.diagnosis(run.app.shown.scope)
    assert healthy.summary is not None
    cause = replace(healthy.summary, route="Put", headline="A Put takes 200 ms: a slow disk")
    slow = dataclasses.replace(healthy, findings=(cause,))
    run.session.diagnosis = lambda scope: slow  # type: ignore[method-assign]

    async with run.app.run_test(size=SIZE) as run.pilot:
        assert cause.headline in await run.press("r")


@pytest.mark.live
async def test_the_waterfall_gives_way_to_the_table_when_no_request_is_left(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.press("r", "enter")
        without_requests = Diagnosis(())
        run.session.diagnosis = lambda scope: without_requests  # type: ignore[method-assign]
        run.app.tick()

        text = await run.text()
        assert "Slowest requests" in text
        assert "enter waterfall" not in text
        await run.press("escape")
        assert run.app.screen is run.app.shown.dashboard


@pytest.mark.live
async def test_the_requests_screen_repeats_the_diagnosis_of_the_dashboard(tmp_path: Path) -> None:
    state = filled(has_cluster=False)
    state.apply(CollectorStatus(state.newest, REQUEST_TRACER, Health.UNAVAILABLE, "No BPF."))
    run = Run(tmp_path, "--attach", "1", state=state)
    finding = Finding(
        "upstream-wait", FindingKind.NETWORK, Severity.WARNING, "load waits for a server"
    )
    diagnosis = Diagnosis((finding,))
    run.session.diagnosis = lambda scope: diagnosis  # type: ignore[method-assign]
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        text = await run.press("r")
        assert finding.headline in text and "Press w to see" in text


@pytest.mark.live
async def test_a_time_selected_on_the_timeline_applies_to_every_screen(run: Run) -> None:
    state = run.session.state
    # The window around this marker ends after the newest sample.
    state.apply(replace(state.markers.items[-1], time=state.newest - 0.7))
    async with run.app.run_test(size=SIZE) as run.pilot:
        text = await run.press("t")
        assert isinstance(run.app.screen, TimelineScreen)
        assert "ops/s" in text and "p99" in text and "node1 is leader" in text
        # Move down to the election and select it.
        timeline = run.app.screen.timeline
        elected = max(entry.time for entry in timeline.entries() if "is leader" in entry.text)
        await run.press("down")
        while (timeline.end or 0.0) - 1 > elected + 0.1:
            await run.press("down")
        text = await run.press("enter")
        selected = run.app.shown.scope.range
        assert selected is not None and selected.start < elected < selected.end
        assert run.app.screen is run.app.shown.dashboard and "esc: now" in text
        await run.press("f")
        graph = run.app.screen
        assert isinstance(graph, FlamegraphScreen)
        selected_samples = state.ring.times(SampleFilter(selected.start, selected.last))
        assert sum(graph.counts().values()) == len(selected_samples)
        await run.press("escape", "escape")
        assert run.app.shown.scope.range is None


@pytest.mark.live
async def test_a_digit_on_the_timeline_jumps_back_that_many_minutes(tmp_path: Path) -> None:
    run = Run(tmp_path, state=filled(300))
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        text = await run.press("t")
        assert "1-9 minutes ago" in text.splitlines()[-1]
        await run.press("3", "enter")
        selected = run.app.shown.scope.range
        assert selected is not None
        ago = run.session.state.newest - 180
        assert (
            selected.start < ago < selected.end
            and selected.end - selected.start == run.app.shown.scope.window
        )


@pytest.mark.parametrize(
    ("keys", "expected"),
    [(["s"], "Connection.receive"), (["f", "s"], "SkipList.insert"), (["f", "d", "s"], "leader")],
)  # fmt: skip
async def test_s_saves_the_displayed_flamegraph_as_svg(
    run: Run, keys: list[str], expected: str
) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.press(*keys)
        (file,) = run.session.config.output_dir.iterdir()
        text = file.read_text()
        assert file.suffix == ".svg" and expected in text
        assert "@font-face" not in text, "fonts would be loaded from the web"
        assert file.name in run.toasts() and str(file.parent) in run.toasts()


# Keys


@pytest.mark.live
@pytest.mark.slow
async def test_a_key_opens_its_screen_from_any_other_screen(run: Run) -> None:
    screens = {
        "f": FlamegraphScreen,
        "w": FlamegraphScreen,
        "t": TimelineScreen,
        "r": RequestsScreen,
    }
    # One application serves all 16 pairs, because starting one takes far longer than a key.
    async with run.app.run_test(size=SIZE) as run.pilot:
        for first in "fwtr":
            for second, cls in screens.items():
                await run.press(first, second)
                assert type(run.app.screen) is cls, (first, second)
                while run.app.screen is not run.app.shown.dashboard:
                    await run.press("escape")
        assert not run.session.faults and run.app.return_code is None


def classes_with_keys() -> Iterator[type[HasKeys]]:
    """Yield every widget, screen and application class that can declare keys."""
    assert kvtop.app.screens.machine and kvtop.app.replay_app and kvtop.app.view_app, (
        "needed for their subclasses"
    )
    pending = [HasKeys]
    while pending:
        cls = pending.pop()
        pending += cls.__subclasses__()
        if cls.__module__.startswith("kvtop."):
            yield cls


@pytest.mark.live
def test_a_letter_means_the_same_everywhere() -> None:
    meanings: dict[str, set[str]] = {}
    for cls in classes_with_keys():
        for key in cls.KEYS:
            for names, _ in key.actions:
                for name in filter(None, names.split(",")):
                    if key.text and len(name) == 1 and name.isalpha():
                        meanings.setdefault(name, set()).add(key.text)
    assert len(meanings) > 15
    # g groups processes or table rows; the Raft pane shows its own fault keys in its frame.
    assert {name for name, texts in meanings.items() if len(texts) > 1} <= {"g", "d", "n", "v"}


@pytest.mark.live
def test_every_global_key_has_a_footer_label_and_a_help_text() -> None:
    assert all(key.footer and key.text for key in KEYS)


@pytest.mark.live
async def test_the_run_queue_view_needs_no_collector(run: Run) -> None:
    end = run.app.shown.state.newest
    times = end - 1, end, 1.0
    delay = ThreadInterval(7, 7, *times, KernelState.RUNNABLE, Precision.TRACED, None, 0, 0.123)
    run.app.shown.state.apply(ThreadObservations(end, (delay,)))
    async with run.app.run_test(size=SIZE) as run.pilot:
        run.app.action_trace(TraceView.RUN_QUEUE)

        assert "123 ms" in await run.press("g")
        assert run.session.collectors.tools == []


@pytest.mark.live
async def test_the_command_list_groups_the_keys_by_task(run: Run) -> None:
    async with run.app.run_test(size=(80, 60)) as run.pilot:
        text = await run.press("question_mark")

        assert re.search(r"Save and copy\s+s  Save the flamegraph as SVG\s+c  Copy", text)
        assert re.search(r"Experiment with the cluster\s+h  Plant", text)
        assert "Profile quality: missing symbols and stacks, and how to fix them" in text


@pytest.mark.live
async def test_the_command_list_finds_and_runs_a_command(run: Run) -> None:
    async with run.app.run_test(size=(120, 60)) as run.pilot:
        text = await run.press("question_mark")
        assert all(key.text in text for key in KEYS if key.key not in ("enter", "escape"))
        await run.press(*"lock contention")
        await run.pilot.pause(0.3)
        text = await run.press("enter")
        assert isinstance(run.app.screen, TraceScreen) and "Locks" in text
        assert run.session.collectors.tools == [TraceView.LOCKS]
        await run.press("escape")
        assert run.session.collectors.tools == [TraceView.LOCKS, None]


@pytest.mark.live
def test_every_key_is_bound_to_an_existing_action() -> None:
    """Textual silently ignores an unknown action, and no type checker reads action strings."""
    for cls in classes_with_keys():
        for _, action in [pair for key in cls.KEYS for pair in key.actions]:
            owner, name, _ = parse(action)
            if not cls.__subclasses__():  # A base class may leave an action to its subclasses.
                assert callable(getattr(KvtopApp if owner else cls, f"action_{name}")), action


@pytest.mark.live
async def test_every_global_action_has_a_visible_effect(run: Run) -> None:
    run.session.collectors.refusal = "This target has no tasks."
    async with run.app.run_test(size=SIZE) as run.pilot:
        for _, action in [pair for key in run.app.KEYS for pair in key.actions]:
            # The machine screen needs a real session; see tests/e2e/test_machine.py.
            if action not in ("back", "quit", "quit_at_once", "open_machine"):
                run.app.clear_notifications()
                before = await run.text(), run.app.focused
                assert await run.app.run_action(action), action
                assert (await run.text(), run.app.focused) != before or run.toasts(), action
                while run.app.screen is not run.app.shown.dashboard:
                    await run.press("escape")


@pytest.mark.live
async def test_screens_ignore_new_data_while_paused(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        before = (await run.press("space")).replace("PAUSED", "")
        assert "space resumes" in before
        run.advance()
        assert (await run.text()).replace("PAUSED", "") == before
        await run.press("f")
        graph = run.app.screen
        assert isinstance(graph, FlamegraphScreen)
        weight = sum(graph.counts().values())
        run.advance(63, 80)
        assert sum(graph.counts().values()) == weight
        await run.press("space")
        assert run.app.shown.scope.range is None and "PAUSED" not in await run.text()


@pytest.mark.live
async def test_pausing_changes_nothing_but_the_footer(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        *before, _ = (await run.text()).splitlines()
        run.advance()

        run.app.action_pause()  # At once: a timer would show the new data first.
        await run.press("2")
        *after, _ = (await run.press("2", "1", "1", "shift+tab")).splitlines()

    changed = [line for line in after if line not in before]
    assert [line.split()[2] for line in changed] == ["Flamegraph"], "it is no longer live"


@pytest.mark.live
async def test_a_fault_key_ends_a_pause(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        assert "PAUSED" not in await run.press("space", "x")


@pytest.mark.live
async def test_a_change_boosts_the_collectors_once(run: Run) -> None:
    state, collectors = run.session.state, run.session.collectors
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.text()
        before = collectors.boosted
        state.apply(Marker(state.newest - 2, MarkerKind.HOTSPOT, "hotspot planted", "node0"))

        await run.text()
        await run.text()

    assert collectors.boosted == before + 1


@pytest.mark.live
async def test_the_header_of_a_small_terminal_says_since_when(run: Run) -> None:
    state = run.session.state
    state.apply(Marker(state.newest - 5.5, MarkerKind.HOTSPOT_REMOVED, "hotspot removed", "node0"))
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        assert "last 5 s, since the hotspot ended" in (await run.text()).splitlines()[0]


@pytest.mark.live
async def test_the_panes_cover_all_of_a_finished_command(tmp_path: Path) -> None:
    state = filled(has_cluster=False)
    run = Run(tmp_path, "--attach", "1", state=state)
    state.apply(TargetsChanged(START + 60, ()))
    state.apply(CommandExit(START + 60, START, 0, 60.0, 0.0, cpus=2))
    async with run.app.run_test(size=SIZE) as run.pilot:
        text = await run.text()

    assert "whole run" in text.splitlines()[0]
    assert f"{len(state.perf):,} samples" in text


@pytest.mark.live
async def test_a_longer_window_reaches_across_the_last_change(run: Run) -> None:
    state = run.session.state
    state.apply(Marker(state.newest - 5.5, MarkerKind.HOTSPOT, "node0 hotspot planted", "node0"))
    async with run.app.run_test(size=SIZE) as run.pilot:
        assert "last 5 s, since the hotspot" in await run.text()

        await run.app.run_action("window(1)")

        assert "since the hotspot" not in await run.text()


@pytest.mark.live
async def test_a_narrow_footer_says_how_to_quit_while_recording(run: Run) -> None:
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        footer = (await run.press("R")).splitlines()[-1]

        assert "? help  q quit" in footer and "REC" in footer


@pytest.mark.live
async def test_a_recording_includes_the_samples_from_before_it_started(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        assert "REC" in await run.press("R")
        (file,) = run.session.config.output_dir.iterdir()
        run.advance()
        assert "REC" not in await run.press("R")
        recording = Recording.open(file)
        assert recording.load_state().ring.stack_counts() == run.session.state.ring.stack_counts()


@pytest.mark.live
async def test_a_recording_in_a_deleted_working_directory_is_refused(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    run.session.config = dataclasses.replace(run.session.config, output_dir=Path())
    async with run.app.run_test(size=SIZE) as run.pilot:
        (tmp_path / "gone").rmdir()

        await run.press("R")

        assert [note.title for note in run.app._notifications] == ["Not recorded"]


async def test_capital_s_saves_perf_data_and_the_files_derived_from_it(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.press("S")
        (directory,) = run.session.config.output_dir.iterdir()
        names = {file.name for file in directory.iterdir()}
        assert names == {"perf.data", "perf.unfold", "perf.folded", "perf.svg"}


# Quitting


@pytest.mark.live
@pytest.mark.parametrize("yes", ["y", "q"])
async def test_quitting_needs_confirmation_if_it_terminates_a_command(run: Run, yes: str) -> None:
    run.session.config = dataclasses.replace(run.session.config, command=("python3", "app.py"))
    async with run.app.run_test(size=SIZE) as run.pilot:
        text = await run.press("q")
        assert "Quit and terminate python3, which kvtop started?" in text
        await run.press("enter")
        assert run.app.return_code is None and run.app.screen is run.app.shown.dashboard
        await run.pilot.press("q", yes)
        await run.pilot.pause()
        assert run.app.return_code == 0


@pytest.mark.live
async def test_quitting_needs_no_confirmation_without_a_command(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.pilot.press("f", "q")
        await run.pilot.pause()
        assert run.app.return_code == 0


# Screens


@pytest.mark.live
async def test_selecting_a_node_filters_all_screens_until_escape(run: Run) -> None:
    app = run.app
    async with app.run_test(size=SIZE) as run.pilot:
        app.shown.dashboard.targets.focus()
        text = await run.press("enter")
        assert app.shown.label == "node1" and "only node1 (esc: all)" in text
        await run.press("f")
        graph = app.screen
        assert isinstance(graph, FlamegraphScreen)
        all_samples = sum(run.session.state.ring.stack_counts().values())
        assert 0 < sum(graph.counts().values()) < all_samples / 3
        await run.press("escape", "escape")
        assert app.shown.label is None


async def test_waits_are_recorded_only_while_a_flamegraph_shows_them(run: Run) -> None:
    state = run.session.state
    frame = Frame("handle_request", "app.py", FrameKind.MANAGED, "/srv/app.py")
    stack = state.table.stack_id([state.table.intern(frame)])
    sample = StackSample(START + 59, 1, 1, "MainThread", "wall-clock", 20_000_000, stack)
    state.apply(RuntimeSampleBatch((sample._replace(time=START + 31), sample)))
    async with run.app.run_test(size=SIZE) as run.pilot:
        text = await run.press("f")
        assert "SkipList.insert" in text and run.session.collectors.followed == []
        await run.press("v")
        screen = run.app.screen
        assert isinstance(screen, FlamegraphScreen) and screen.clock == Clock.WALL
        assert run.session.collectors.followed == [True], "waits are recorded while shown"
        await run.press("v", "v")
        assert screen.clock == "CPU" and run.session.collectors.followed == [True, False]
        await run.press("w", "escape")
        assert run.session.collectors.followed == [True, False, True, False]


@pytest.mark.parametrize("size", [(80, 24), (120, 40), (200, 50)])
async def test_a_new_load_is_shown_at_every_size(run: Run, size: tuple[int, int]) -> None:
    async with run.app.run_test(size=size) as run.pilot:
        text = await run.press("plus")

        assert f"load {run.session.load:,}/s" in text + str(run.toasts())


async def test_the_flamegraph_can_be_grouped_by_process(run: Run) -> None:
    async with run.app.run_test(size=(200, 50)) as run.pilot:
        text = await run.press("f")
        assert "ext4_sync_file" in text and "by role" in text
        text = await run.press("g")
        assert "by process" in text and all(f"node{n}" in text for n in range(3))


@pytest.mark.live
async def test_d_steps_through_comparisons_and_escape_ends_them(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.press("f", "b")
        text = await run.press("d")
        assert "baseline" in text and "within noise" in text
        assert "leader" in await run.press("d")
        text = await run.press("escape")
        assert "Flamegraph · CPU" in text and isinstance(run.app.screen, FlamegraphScreen)


@pytest.mark.live
async def test_a_baseline_includes_the_stacks_of_the_runtime_sampler(run: Run) -> None:
    state = run.session.state
    table = state.table
    native = table.stack_id([table.intern(make_frame("_PyEval_EvalFrameDefault", "python3"))])
    python = table.stack_id([table.intern(Frame("sell", "", FrameKind.MANAGED, "a.py"))])
    [period] = state.ring.period_counts()
    state.apply(SampleBatch((StackSample(START + 60, 9, 9, "app", "cpu-clock", period, native),)))
    state.apply(RuntimeSampleBatch((StackSample(START + 60, 9, 9, "app", ON_CPU, 1, python),)))
    state.apply(ProcessUsage(START + 61, "app", 9, 1.0, 1, 1, "running"))
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.press("f", "b")
        assert run.app.shown.baseline is not None
        assert python in run.app.shown.baseline.side.counts


@pytest.mark.live
async def test_escape_clears_the_search_then_the_zoom_then_closes_the_screen(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        assert "/Skip" in await run.press("slash", *"Skip", "enter")
        await run.press("f")
        screen = run.app.screen
        assert isinstance(screen, FlamegraphScreen)
        text = await run.press("slash", *"SkipList.ins", "enter")
        assert "matched" in text and "SkipList.insert" in text
        await run.press("enter")
        state = screen.flamegraph.state
        assert state.zoom != 0
        await run.press("escape")
        assert state.pattern is None and state.zoom != 0
        await run.press("escape")
        assert state.zoom == 0 and run.app.screen is screen
        await run.press("escape")
        assert run.app.screen is run.app.shown.dashboard


@pytest.mark.live
async def test_next_event_switches_events_only_if_several_were_sampled(run: Run) -> None:
    state = run.session.state
    async with run.app.run_test(size=SIZE) as run.pilot:
        run.app.action_next_event()
        await run.pilot.pause()
        assert "Only one event was sampled" in run.toasts()
        last, stack = state.newest, next(iter(state.ring.stack_counts()))
        state.apply(SampleBatch((StackSample(last, 1, 1, "x", "page-faults", 7, stack),)))
        run.app.action_next_event()
        assert "1 sample of page-faults" in await run.text()


@pytest.mark.live
@pytest.mark.parametrize("size", SIZES, ids=lambda size: f"{size[0]}x{size[1]}")
@pytest.mark.parametrize(("key", "name"), [("f", "flamegraph"), ("t", "time"), ("r", "requests")])
async def test_snapshot_of_a_screen(
    tmp_path: Path, size: tuple[int, int], key: str, name: str
) -> None:
    run = Run(tmp_path)
    async with run.app.run_test(size=size) as run.pilot:
        text = await run.press(key)

        golden.check(f"{name}-{size[0]}x{size[1]}.txt", text)
        assert text.splitlines()[-1].endswith("q quit") or size[0] == 200


@pytest.mark.live
async def test_a_tiny_terminal_shows_the_essentials_and_survives_resizing(run: Run) -> None:
    async with run.app.run_test(size=(40, 10)) as run.pilot:
        text = await run.text()
        assert "Healthy" in text and "append_entries" in text
        for key in ("f", "escape"):
            await run.pilot.resize_terminal(20, 5)
            await run.press(key, "down", "up")
            await run.pilot.resize_terminal(*SIZE)
            assert "append_entries" in await run.text()


@pytest.mark.live
async def test_the_last_metrics_stay_on_screen_after_the_target_exits(tmp_path: Path) -> None:
    state = filled(has_cluster=False)
    run = Run(tmp_path, "--attach", "1", state=state)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        assert re.search(r"CPU 3\d\d%", await run.text())
        state.apply(TargetsChanged(START + 60, ()))
        run.session.ended = True
        for minutes in range(1, 4):
            state.apply(MachineActivity(START + 60 * minutes + 60, 1.0, 0.1, 2))
            text = await run.text()
            assert re.search(r"CPU 3\d\d%", text) and " exited " in text.splitlines()[0]
            assert "append_entries" in text


@pytest.mark.live
async def test_the_application_exits_after_the_duration(tmp_path: Path) -> None:
    run = Run(tmp_path, "--duration", "0.1", state=make_state())
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.pilot.pause(0.2)
        assert run.app.return_code is None, "the duration starts with the first data"
        stats = PipelineStats(START, 0, 0, 0, 0, None, "cpu-clock", 99, "fp")
        run.session.state.apply(stats)
        await until(lambda: run.app.return_code is not None)
    assert run.app.return_code == 0


@pytest.mark.live
def test_only_the_dashboard_is_imported_at_start_up() -> None:
    code = "import sys, kvtop.app.app; print(*sys.modules)"
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, check=True, text=True
    )
    loaded = result.stdout.split()
    assert DashboardScreen.__module__ in loaded
    assert not {f"kvtop.app.screens.{name}" for name in SCREENS.values()} & set(loaded)


@pytest.mark.live
async def test_every_screen_opens_before_there_is_any_data(tmp_path: Path) -> None:
    state = make_state(has_cluster=False)
    state.apply(MachineActivity(START, 1.0, 0.1, 2))
    run = Run(tmp_path, "--attach", "1", state=state)
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        assert await run.text()
        for key in "ftrw":
            assert await run.press(key)
            assert await run.press("escape")
