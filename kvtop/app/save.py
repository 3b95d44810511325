"""The actions that save files. Each writes in the background and then shows the file name."""

from __future__ import annotations

from collections.abc import Awaitable, Coroutine
from math import floor, inf
from pathlib import Path

from kvtop.analysis.profiles import profile_of
from kvtop.analysis.services import default_split, grouped
from kvtop.analysis.stacks.trim_stacks import trim_groups, trim_stacks
from kvtop.app.base import ScreenApp
from kvtop.app.saved_files import (
    PartlySaved,
    SaveError,
    SaveRequest,
    perf_data_warning,
    save_all_files,
    save_diff_file,
    save_svg_file,
    timestamped_path,
)
from kvtop.app.screens.flamegraph import FlamegraphScreen
from kvtop.app.screens.function import FunctionScreen
from kvtop.app.screens.route import RouteGraphScreen
from kvtop.app.shown_run import ShownRun
from kvtop.formats.recording.meta import RecordingError
from kvtop.model.events import WALL_CLOCK
from kvtop.model.profile.scope import Scope, shown_event
from kvtop.model.profile.tree import TreeOptions, ViewOptions
from kvtop.session.recorder import Recorder
from kvtop.util.formatting import plural, span_text
from kvtop.util.sanitize import safe_text
from kvtop.widgets.samples import shown_scope


def save_flamegraph(run: ShownRun) -> None:
    """Save the displayed flamegraph as SVG, or the current CPU profile if none is displayed."""
    screen = run.top
    if isinstance(screen, FlamegraphScreen) and screen.difference is not None:
        saving = save_diff_file(run.session, screen.difference, screen.diff.state.search_text)
        _run_in_background(run, report_saved(run.app, saving))
    elif (request := _request_or_warn(run, shown_scope(run))) is not None:
        contents = _contents_text(run, request)
        _run_in_background(
            run, report_saved(run.app, save_svg_file(run.session, request), contents)
        )


def save_all(run: ShownRun) -> None:
    """Save perf.data, perf.unfold, perf.folded and perf.svg.

    On the flamegraph screen, the files cover that graph's time range. Elsewhere they cover the
    whole time window, even if the screen shows only the time since the program's behavior changed.
    The earlier raw samples are included because they cannot be recorded again.
    """
    request = _request_or_warn(run, run.scope.across_change(run.state.sampled_until))
    if request is not None:
        _run_in_background(run, _save_all(run, request))


async def _save_all(run: ShownRun, request: SaveRequest) -> None:
    warning, contents = perf_data_warning(run.session, request), _contents_text(run, request)
    is_saved = await report_saved(run.app, save_all_files(run.session, request), contents)
    if is_saved and warning:
        run.app.notify(warning, severity="warning", timeout=8, markup=False)


def _contents_text(run: ShownRun, request: SaveRequest) -> str:
    state, seconds = run.state, span_text(request.window)
    text = f"It covers {seconds}."
    if request.unit == "samples":
        text = f"It covers {seconds} and has {plural(sum(request.counts.values()), 'sample')}."
    is_short = request.window < floor(min(run.scope.window, state.newest - state.info.started))
    if is_short and run.scope.starts_at_change(state.sampled_until):
        text += " A recent change has shortened the time window. To save more, press ] first."
    return text


def _run_in_background(run: ShownRun, saving: Coroutine[None, None, object]) -> None:
    run.app.run_worker(saving, group="save")


async def report_saved(app: ScreenApp, saving: Awaitable[Path], contents: str = "") -> bool:
    """Wait for a file to be written, and show its path or the error. Return whether it worked.

    ``contents`` is a sentence about the file, which is shown below its path.
    """
    try:
        path = await saving
    except PartlySaved as error:
        app.notify(str(error), title="Partly saved", severity="warning", markup=False)
        return False
    except SaveError as error:
        app.notify(str(error), title="Not saved", severity="error", markup=False)
        return False
    app.saved_paths.append(path)
    text = f"{path.name}\nin {safe_text(str(path.parent))}\n{contents}".rstrip()
    app.notify(text, title="Saved", timeout=8, markup=False)
    return True


def _request_or_warn(run: ShownRun, live_scope: Scope) -> SaveRequest | None:
    request = _request(run, live_scope)
    if request.counts:
        return request
    oldest = run.state.perf.first_time
    if oldest is not None and request.until is not None and request.until < oldest:
        run.app.notify("The samples of that time have been discarded.", severity="warning")
    else:
        run.app.notify("There are no samples to save in this time window.", severity="warning")
    return None


def _request(run: ShownRun, live_scope: Scope) -> SaveRequest:
    """Build a `SaveRequest` for the displayed graph, or else for CPU samples in ``live_scope``."""
    state, screen = run.state, run.top
    if isinstance(screen, FunctionScreen) and screen.callers.snapshot is not None:
        # The function was opened from a snapshot, and its numbers are that snapshot's.
        graphs = [below for below in run.app.screen_stack if isinstance(below, FlamegraphScreen)]
        screen = graphs[-1] if graphs else screen
    subject, event = run.label, shown_event(state.perf)
    if isinstance(screen, FlamegraphScreen) and screen.difference is None:
        scope, unit = screen.shown_scope, screen.flamegraph.unit
        counts, shown = screen.counts(), screen.shown()
    elif isinstance(screen, RouteGraphScreen):
        scope, unit = screen.scope, screen.flamegraph.unit
        counts, shown = screen.counts(), screen.shown()
        subject, event = f"one request to {screen.route}", WALL_CLOCK
    else:
        scope, unit = live_scope.with_all_samples(), "samples"
        profile = profile_of(state, scope.filter(state.sampled_until, screen.viewer.label))
        counts, groups = profile.counts, grouped(state, profile, default_split(state))
        search = run.dashboard.flamegraph.state.search_text
        untrimmed = trim_groups(state.table, groups, all_frames=True)
        shown = ViewOptions(untrimmed, TreeOptions(), search, scope.all_frames)
    start, end = scope.bounds(state.newest)
    window = scope.window
    if start is not None and end is not None:
        window = round(end - max(start, state.info.started), 1)
    return SaveRequest(
        trim_stacks(state.table, counts, all_frames=True),
        window,
        until=end,
        label=subject,
        unit=unit,
        event=event,
        shown=shown,
    )


def toggle_recording(run: ShownRun) -> None:
    """Start a recording that includes the data already in memory, or stop the current recording."""
    recorder = run.session.recorder
    if recorder is None:
        run.app.notify("This is a replay: the run is in a file already.", severity="warning")
    elif recorder.current is not None:
        _run_in_background(run, _stop_recording(run, recorder))
    else:
        _start_recording(run, recorder)
    run.tick()


def _start_recording(run: ShownRun, recorder: Recorder) -> None:
    path = timestamped_path(run.session.config.output_dir, ".kvtop")
    try:
        recorder.start(path, past_seconds=inf)
    except RecordingError as error:
        run.app.notify(f"{error}.", title="Not recorded", severity="error", markup=False)
        return
    path = path.absolute()  # This would fail if the working directory had been deleted.
    run.app.saved_paths.append(path)
    text = f"{path.name}\nin {safe_text(str(path.parent))}\nPress R to stop."
    run.app.notify(text, title="Recording", timeout=5, markup=False)


async def _stop_recording(run: ShownRun, recorder: Recorder) -> None:
    recorded = await recorder.stop()
    if recorded is not None and not recorder.problem:
        text = f"{recorded.path.name}, {recorded.size_text}\nOpen it with kvtop FILE."
        run.app.notify(text, title="Recorded", timeout=5, markup=False)
    run.tick()
