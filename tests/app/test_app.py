"""What a user does: the five tasks, each key on each screen, and what must never happen."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from textual.actions import parse

import kvtop.app.picker
import kvtop.app.replay_app
import kvtop.app.view_app
from kvtop.analysis.app_frames import AppFunction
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
from kvtop.events import (
    ON_CPU,
    WALL_CLOCK,
    CpuActivity,
    MachineActivity,
    PipelineStats,
    ProcessActivity,
    ProcessUsage,
    Role,
    RuntimeSampleBatch,
    SampleBatch,
    StackSample,
    Target,
    TargetsChanged,
    ThreadActivity,
    WaitChannel,
)
from kvtop.events.trace import TraceView
from kvtop.profile.frames import Frame, FrameKind, make_frame
from kvtop.profile.ring import SampleFilter
from kvtop.recording.reader import Recording
from kvtop.state.run_state import RunState
from kvtop.symbols.source_text import SourceText
from kvtop.widgets.keys import KEYS
from kvtop.widgets.toolkit.pane import HasKeys
from tests.app.run import Run
from tests.collectors.helpers import processes
from tests.factories.run import START, filled, make_state
from tests.widgets import golden
from tests.widgets.conftest import _utc as _utc

SIZE = (120, 40)
SIZES = [(80, 24), (120, 40), (200, 50)]
SOURCE = (
    "import json\n\n\ndef main():\n    build()\n\n\ndef build():\n    text = ''\n    text += 'x'\n"
)


@pytest.fixture
def pid() -> Iterator[int]:
    """Provide a real process, because source files are read with the target's permissions."""
    with processes(["sleep", "infinity"]) as (process,):
        yield process.pid


def program(file: Path, pid: int) -> RunState:
    """A run of a Python program: build is called by main, nearly always in line 10."""
    file.write_text(SOURCE)
    state = make_state(has_cluster=False)
    state.sources.add_file(str(file), SourceText(SOURCE))
    state.apply(TargetsChanged(START, (Target("python3(7)", pid, Role.OTHER),)))
    table = state.table

    def stack(line: int) -> int:
        main = Frame("main", file.name, FrameKind.MANAGED, str(file), 5)
        build = Frame("build", file.name, FrameKind.MANAGED, str(file), line)
        return table.stack_id([table.intern(main), table.intern(build)])

    for second in range(40):
        lines = [10] * 9 + [9]
        samples = (
            StackSample(START + second + n / 10, pid, pid, "python3", "cpu-clock", 1, stack(line))
            for n, line in enumerate(lines)
        )
        state.apply(SampleBatch(tuple(samples)))
    return state


@pytest.fixture
def run(tmp_path: Path) -> Run:
    return Run(tmp_path)


# The tasks of somebody who has read the line of keys only


async def test_the_slow_line_and_who_calls_it_are_one_key_away(tmp_path: Path, pid: int) -> None:
    file = tmp_path / "slow.py"
    run = Run(tmp_path, "--attach", "1", state=program(file, pid))
    run.session.state.apply(ProcessUsage(START + 40, "python3(7)", pid, 10.0, 1, 1, "running"))
    await run.session.collectors.read_sources()
    frame = Frame("build", "slow.py", FrameKind.MANAGED, str(file))
    headline, detail = "build uses 100% of CPU time", "Some detail. " * 25 + "the last one"
    function = AppFunction(frame, str(file), 10)
    found = Finding(
        "cpu-hotspot", FindingKind.CPU, Severity.WARNING, headline, detail, "", function
    )
    diagnosis = Diagnosis((found,))
    run.session.diagnosis = lambda scope: diagnosis  # type: ignore[method-assign]
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        text = await run.text()
        assert headline in text and "enter source" in text
        text = await run.press("0")
        assert "the last one" in text and re.search(r"slow.py:10 +text \+= 'x'", text)
        text = await run.press("enter")
        assert isinstance(run.app.screen, FunctionScreen)
        assert re.search(r"100.0%.* main", text)
        assert "slow.py:5" in text, "who calls it"
        assert "10     text += 'x'" in text, "and its lines"
        text = await run.press("enter")
        assert "def main():" in text and "No callers outside the runtime" in text
        await run.press("escape", "escape")
        assert run.app.screen is run.app.dashboard


@pytest.mark.parametrize(
    ("doing", "size"), [(WaitChannel.MUTEX, (80, 24)), (WaitChannel.SYNC, (200, 50))]
)
async def test_the_lines_of_a_function_that_waits_are_those_of_the_account(
    tmp_path: Path, pid: int, doing: WaitChannel, size: tuple[int, int]
) -> None:
    file = tmp_path / "slow.py"
    state, frame = program(file, pid), Frame("build", "slow.py", FrameKind.MANAGED, str(file))
    waits = state.table.stack_id([state.table.intern(replace(frame, line=9))])
    state.apply(
        RuntimeSampleBatch((StackSample(START, pid, pid, "python3", WALL_CLOCK, 1, waits),))
    )
    thread = ThreadActivity(pid, "python3", 1.0, 0.0, 9, ((doing, 9),))
    state.apply(ProcessActivity(START, 10.0, "python3(7)", pid, (thread,), cpu=CpuActivity(1.0)))
    state.apply(MachineActivity(START, 10.0, 1.0, 2))
    run = Run(tmp_path, "--attach", "1", state=state)
    await run.session.collectors.read_sources()
    async with run.app.run_test(size=size) as run.pilot:
        if size == (200, 50):
            assert re.search(r"90% +9 +text = ''", await run.text()), "beside the bars"
        run.app.show_function(frame)
        text = await run.text()
        assert re.search(r"▶ +90.0% +9000 +9 +text = ''", text)


async def test_private_source_is_shown_after_the_function_stops_running(
    tmp_path: Path, pid: int
) -> None:
    file = tmp_path / "slow.py"
    collectors = Run(tmp_path, "--attach", "1", state=program(file, pid)).session.collectors
    file.chmod(0o600)
    await collectors.read_sources()
    frame = Frame("build", "slow.py", FrameKind.MANAGED, str(file))

    listing = await collectors.annotate(frame, START + 100, START + 101, None)

    assert "def build():" in listing.files[0].lines


async def test_what_a_request_waited_for_is_one_key_away(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        text = await run.press("r")
        assert isinstance(run.app.screen, RequestsScreen)
        assert run.app.screen.explanation is run.session.diagnosis(run.app.scope).requests
        assert "No slow requests; the slowest took " in text and "majority node2" in text
        assert "fdatasync" in text and "write of client0" in text
        assert "Slowest requests" not in await run.press("enter")
        assert "Slowest requests" in await run.press("escape")


async def test_what_is_said_of_requests_is_the_same_as_on_the_first_screen(tmp_path: Path) -> None:
    run = Run(tmp_path, "--attach", "1", state=filled(has_cluster=False))
    late = Finding(
        "upstream-wait", FindingKind.NETWORK, Severity.WARNING, "load waits for a server"
    )
    diagnosis = Diagnosis((late,))
    run.session.diagnosis = lambda scope: diagnosis  # type: ignore[method-assign]
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        text = await run.press("r")
        assert late.headline in text and "Press w to see" in text


async def test_what_happened_a_while_ago_is_shown_on_every_screen(run: Run) -> None:
    state = run.session.state
    state.apply(replace(state.markers.items[-1], time=state.newest - 0.7))  # it ends after the run
    async with run.app.run_test(size=SIZE) as run.pilot:
        text = await run.press("t")
        assert isinstance(run.app.screen, TimelineScreen)
        assert "ops/s" in text and "p99" in text and "node1 is leader" in text
        # Down to the election, and everything else is of that time.
        timeline = run.app.screen.timeline
        elected = max(one.time for one in timeline.entries() if "is leader" in one.text)
        await run.press("down")
        while (timeline.end or 0.0) - 1 > elected + 0.1:
            await run.press("down")
        text = await run.press("enter")
        chosen = run.app.scope.range
        assert chosen is not None and chosen.start < elected < chosen.end
        assert run.app.screen is run.app.dashboard and "esc: now" in text
        await run.press("f")
        graph = run.app.screen
        assert isinstance(graph, FlamegraphScreen)
        held = state.ring.times(SampleFilter(chosen.start, chosen.last))
        assert sum(graph.counts().values()) == len(held)
        await run.press("escape", "escape")
        assert run.app.scope.range is None


async def test_three_minutes_ago_is_three_keys_away(tmp_path: Path) -> None:
    run = Run(tmp_path, state=filled(300))
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        text = await run.press("t")
        assert "1-9 minutes ago" in text.splitlines()[-1]
        await run.press("3", "enter")
        chosen = run.app.scope.range
        assert chosen is not None
        ago = run.session.state.newest - 180
        assert chosen.start < ago < chosen.end and chosen.end - chosen.start == run.app.scope.window


@pytest.mark.parametrize(
    ("keys", "words"),
    [(["s"], "Connection.receive"), (["f", "s"], "SkipList.insert"), (["f", "d", "s"], "leader")],
)  # fmt: skip
async def test_a_picture_is_saved_of_what_is_shown(run: Run, keys: list[str], words: str) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.press(*keys)
        (file,) = run.session.config.output.iterdir()
        text = file.read_text()
        assert file.suffix == ".svg" and words in text
        assert "@font-face" not in text, "it would be loaded from outside"
        assert file.name in run.toasts() and str(file.parent) in run.toasts()


# Keys


async def test_a_key_opens_its_screen_from_every_other_and_escape_goes_back(run: Run) -> None:
    kinds = {"f": FlamegraphScreen, "w": FlamegraphScreen, "t": TimelineScreen, "r": RequestsScreen,
             "o": FlamegraphScreen, "T": TimelineScreen, "W": RequestsScreen}  # fmt: skip
    async with run.app.run_test(size=SIZE) as run.pilot:
        for first in "fwtr":
            for second, kind in kinds.items():
                await run.press(first, second)
                assert type(run.app.screen) is kind
                while run.app.screen is not run.app.dashboard:
                    await run.press("escape")
        assert not run.session.faults and run.app.return_code is None


def keyed() -> Iterator[type[HasKeys]]:
    """All widgets, screens and applications with keys; the last ones of a family have them all."""
    assert kvtop.app.picker and kvtop.app.replay_app and kvtop.app.view_app, "they are loaded"
    pending = [HasKeys]
    while pending:
        kind = pending.pop()
        pending += kind.__subclasses__()
        if kind.__module__.startswith("kvtop."):
            yield kind


def test_a_letter_means_the_same_everywhere() -> None:
    meanings: dict[str, set[str]] = {}
    for kind in keyed():
        for key in kind.KEYS if "picker" not in kind.__module__ else ():
            for names, _ in key.actions:
                for name in filter(None, names.split(",")):
                    if key.text and len(name) == 1 and name.isalpha():
                        meanings.setdefault(name, set()).add(key.text)
    assert len(meanings) > 15
    # g groups processes or table rows; the Raft pane shows its own fault keys in its frame.
    assert {name for name, texts in meanings.items() if len(texts) > 1} <= {"g", "d", "n", "v"}


def test_every_global_key_has_a_footer_label_and_a_help_text() -> None:
    assert all(key.footer and key.text for key in KEYS)


async def test_everything_that_can_be_done_is_found_by_typing(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        text = await run.press("question_mark")
        assert all(key.text in text for key in KEYS if key.key not in ("enter", "escape"))
        await run.press(*"lock contention")
        await run.pilot.pause(0.3)
        text = await run.press("enter")
        assert isinstance(run.app.screen, TraceScreen) and "Locks" in text
        assert run.session.collectors.tools == [TraceView.LOCKS]
        await run.press("escape")
        assert run.session.collectors.tools == [TraceView.LOCKS, None]


def test_each_key_has_its_action() -> None:
    """Textual ignores an action that it does not find, and no type checker reads these texts."""
    for kind in keyed():
        for _, action in [pair for key in kind.KEYS for pair in key.actions]:
            owner, name, _ = parse(action)
            if not kind.__subclasses__():
                assert callable(getattr(KvtopApp if owner else kind, f"action_{name}")), action


async def test_every_action_of_all_screens_does_something(run: Run) -> None:
    run.session.collectors.refusal = "not this one"
    async with run.app.run_test(size=SIZE) as run.pilot:
        for _, action in [pair for key in run.app.KEYS for pair in key.actions]:
            if action not in ("back", "quit", "quit_at_once"):
                run.app.clear_notifications()
                before = await run.text(), run.app.focused
                assert await run.app.run_action(action), action
                assert (await run.text(), run.app.focused) != before or run.toasts(), action
                while run.app.screen is not run.app.dashboard:
                    await run.press("escape")


async def test_it_stands_still_while_it_is_paused(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        before = (await run.press("space")).replace("PAUSED", "")
        assert "space resumes" in before
        run.go_on()
        assert (await run.text()).replace("PAUSED", "") == before
        await run.press("f")
        graph = run.app.screen
        assert isinstance(graph, FlamegraphScreen)
        weight = sum(graph.counts().values())
        run.go_on(63, 80)
        assert sum(graph.counts().values()) == weight
        await run.press("space")
        assert run.app.scope.range is None and "PAUSED" not in await run.text()


async def test_a_recording_has_what_was_before_it(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        assert "REC" in await run.press("R")
        (file,) = run.session.config.output.iterdir()
        run.go_on()
        assert "REC" not in await run.press("R")
        recording = Recording.open(file)
        assert recording.load_state().ring.stack_counts() == run.session.state.ring.stack_counts()


async def test_perfs_own_files_are_saved_as_well(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.press("S")
        (directory,) = run.session.config.output.iterdir()
        names = {file.name for file in directory.iterdir()}
        assert names == {"perf.data", "perf.unfold", "perf.folded", "perf.svg"}


# What destroys asks first


async def test_quitting_asks_where_it_ends_a_program_of_the_user(run: Run) -> None:
    run.session.config = replace(run.session.config, command=("python3", "app.py"))
    async with run.app.run_test(size=SIZE) as run.pilot:
        text = await run.press("q")
        assert "Quit and terminate python3, which kvtop started?" in text
        await run.press("q", "enter")
        assert run.app.return_code is None and run.app.screen is run.app.dashboard
        await run.pilot.press("q", "y")
        await run.pilot.pause()
        assert run.app.return_code == 0


async def test_quitting_asks_nothing_where_nothing_is_lost(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.pilot.press("f", "q")
        await run.pilot.pause()
        assert run.app.return_code == 0


# Screens


async def test_one_node_alone_and_all_again(run: Run) -> None:
    app = run.app
    async with app.run_test(size=SIZE) as run.pilot:
        app.dashboard.targets.focus()
        text = await run.press("enter")
        assert app.label == "node1" and "only node1 (esc: all)" in text
        await run.press("f")
        graph = app.screen
        assert isinstance(graph, FlamegraphScreen)
        assert (
            0
            < sum(graph.counts().values())
            < sum(run.session.state.ring.stack_counts().values()) / 3
        )
        await run.press("escape", "escape")
        assert app.label is None


async def test_the_flamegraph_of_cpu_all_time_and_waits(run: Run) -> None:
    state = run.session.state
    frame = Frame("spied_on", "app.py", FrameKind.MANAGED, "/srv/app.py")
    stack = state.table.stack_id([state.table.intern(frame)])
    sample = StackSample(START + 59, 1, 1, "MainThread", "wall-clock", 20_000_000, stack)
    state.apply(RuntimeSampleBatch((sample._replace(time=START + 31), sample)))
    async with run.app.run_test(size=SIZE) as run.pilot:
        text = await run.press("f")
        assert "SkipList.insert" in text and run.session.collectors.followed == []
        await run.press("v")
        screen = run.app.screen
        assert isinstance(screen, FlamegraphScreen) and screen.clock == Clock.WALL
        assert run.session.collectors.followed == [True], "waits are recorded while one looks"
        await run.press("v", "v")
        assert screen.clock == "CPU" and run.session.collectors.followed == [True, False]
        await run.press("w", "escape")
        assert run.session.collectors.followed == [True, False, True, False]


async def test_the_flamegraph_by_kind_of_work_by_process_and_with_all_code(run: Run) -> None:
    async with run.app.run_test(size=(200, 50)) as run.pilot:
        assert "ext4_sync_file" in await run.press("f")
        text = await run.press("g")
        assert "by process" in text and all(f"node{n}" in text for n in range(3))
        text = await run.press("c")
        assert "by layer" in text and "log I/O" in text and "network" in text
        assert "by process" in await run.press("c")


async def test_the_difference_is_a_switch_of_the_flamegraph(run: Run) -> None:
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.press("f", "b")
        text = await run.press("d")
        assert "baseline" in text and "within noise" in text
        assert "leader" in await run.press("d")
        text = await run.press("escape")
        assert "Flamegraph · CPU" in text and isinstance(run.app.screen, FlamegraphScreen)


async def test_a_baseline_has_the_runtime_names_as_what_it_is_compared_with(run: Run) -> None:
    state = run.session.state
    frames = (
        make_frame("_PyEval_EvalFrameDefault", "python3"),
        Frame("sell", "", FrameKind.MANAGED, "a.py"),
    )
    sources = (SampleBatch, "cpu-clock"), (RuntimeSampleBatch, ON_CPU)
    for (batch, event), frame in zip(sources, frames, strict=True):
        stack = state.table.stack_id([state.table.intern(frame)])
        state.apply(batch((StackSample(START + 60, 9, 9, "app", event, 1, stack),)))
    state.apply(ProcessUsage(START + 61, "app", 9, 1.0, 1, 1, "running"))
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.press("f", "b")
        assert run.app.baseline and stack in run.app.baseline.side.counts


async def test_search_and_zoom_are_left_one_by_one(run: Run) -> None:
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
        assert run.app.screen is run.app.dashboard


async def test_two_events_are_shown_one_after_the_other(run: Run) -> None:
    state = run.session.state
    async with run.app.run_test(size=SIZE) as run.pilot:
        run.app.action_next_event()
        await run.pilot.pause()
        assert "Only one event was sampled" in run.toasts()
        last, stack = state.newest, next(iter(state.ring.stack_counts()))
        state.apply(SampleBatch((StackSample(last, 1, 1, "x", "page-faults", 7, stack),)))
        run.app.action_next_event()
        assert "1 sample of page-faults" in await run.text()


@pytest.mark.parametrize("size", SIZES, ids=lambda s: f"{s[0]}x{s[1]}")
@pytest.mark.parametrize("key", ["f", "t", "r"])
async def test_pictures(tmp_path: Path, size: tuple[int, int], key: str) -> None:
    run = Run(tmp_path)
    async with run.app.run_test(size=size) as run.pilot:
        text = await run.press(*key)
        name = {"f": "flamegraph", "t": "time", "r": "requests"}[key]
        golden.check(f"{name}-{size[0]}x{size[1]}.txt", text)
        assert text.splitlines()[-1].endswith("q quit") or size[0] == 200


async def test_a_small_terminal_says_why_and_where(run: Run) -> None:
    async with run.app.run_test(size=(40, 10)) as run.pilot:
        text = await run.text()
        assert "Healthy" in text and "append_entries" in text
        for key in ("f", "escape"):
            await run.pilot.resize_terminal(20, 5)
            await run.press(key, "down", "up")
            await run.pilot.resize_terminal(*SIZE)
            assert "append_entries" in await run.text()


async def test_the_last_figures_of_a_program_that_has_ended_stay(tmp_path: Path) -> None:
    state = filled(has_cluster=False)
    run = Run(tmp_path, "--attach", "1", state=state)
    async with run.app.run_test(size=(120, 40)) as run.pilot:
        assert re.search(r"CPU 3\d\d%", await run.text())
        state.apply(TargetsChanged(START + 60, ()))
        run.session.ended = True
        for minutes in range(1, 4):
            state.apply(MachineActivity(START + 60 * minutes + 60, 1.0, 0.1, 2))
            text = await run.text()
            assert re.search(r"avg CPU 3\d\d%", text) and " exited " in text.splitlines()[0]
            assert "append_entries" in text


async def test_a_duration_ends_the_run(tmp_path: Path) -> None:
    run = Run(tmp_path, "--duration", "0.1", state=make_state())
    async with run.app.run_test(size=SIZE) as run.pilot:
        await run.pilot.pause(0.2)
        assert run.app.return_code is None, "it counts from the first data"
        stats = PipelineStats(START, 0, 0, 0, 0, None, "cpu-clock", 99, "fp")
        run.session.state.apply(stats)
        while run.app.return_code is None:
            await run.pilot.pause(0.05)
    assert run.app.return_code == 0


def test_a_screen_is_loaded_when_it_is_opened() -> None:
    code = "import sys, kvtop.app.app; print(*sys.modules)"
    made = subprocess.run([sys.executable, "-c", code], capture_output=True, check=True, text=True)
    loaded = made.stdout.split()
    assert DashboardScreen.__module__ in loaded
    assert not {f"kvtop.app.screens.{name}" for name in SCREENS.values()} & set(loaded)


async def test_a_store_without_anything_says_what_it_waits_for(tmp_path: Path) -> None:
    state = make_state(has_cluster=False)
    state.apply(MachineActivity(START, 1.0, 0.1, 2))
    run = Run(tmp_path, "--attach", "1", state=state)
    async with run.app.run_test(size=(80, 24)) as run.pilot:
        for key in ("", "f", "escape", "t", "escape", "r", "escape", "w", "escape"):
            assert await run.press(*([key] if key else []))
