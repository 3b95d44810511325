"""The keys that save: each writes what is shown in the background, then shows the file's name."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Coroutine
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvtop.app.saved_files import (
    SaveError,
    SaveRequest,
    raw_remark,
    save_all_files,
    save_diff_file,
    save_svg_file,
    save_text,
    timestamped_path,
)
from kvtop.profile.scope import shown_event
from kvtop.recording.meta import RecordingError
from kvtop.session.recorder import Recorder

if TYPE_CHECKING:
    from kvtop.app.app import KvtopApp
    from kvtop.app.base import BaseApp


def save_shown(app: KvtopApp) -> None:
    """Save the flamegraph as a page to zoom in, or any other screen as a picture."""
    _run_in_background(app, _save_shown(app))


async def _save_shown(app: KvtopApp) -> None:
    from kvtop.app.screens.flamegraph import FlamegraphScreen

    screen = app.top
    if not isinstance(screen, FlamegraphScreen):
        await tell_saved(app, save_picture(app))
    elif screen.compared is not None:
        await tell_saved(app, save_diff_file(app.session, screen.compared))
    elif (request := _request_with_samples(app)) is not None:
        await tell_saved(app, save_svg_file(app.session, request))


async def save_picture(app: KvtopApp) -> Path:
    """Save a picture of the screen, without the fonts that Textual loads from the network."""
    svg = re.sub(r"@font-face\s*{[^}]*}", "", app.export_screenshot(title=app.store.info.title))
    return save_text(app.session.config.output, ".svg", svg)


def save_all(app: KvtopApp) -> None:
    """Save perf.data, perf.unfold, perf.folded and perf.svg."""
    _run_in_background(app, _save_all(app))


async def _save_all(app: KvtopApp) -> None:
    request = _request_with_samples(app)
    if request is not None:
        remark = raw_remark(app.session, request)
        if await tell_saved(app, save_all_files(app.session, request)) and remark:
            app.notify(remark, severity="warning", timeout=8, markup=False)


def _run_in_background(app: KvtopApp, saving: Coroutine[None, None, object]) -> None:
    app.run_worker(saving, group="save", exclusive=True)


async def tell_saved(app: BaseApp[Any], saving: Awaitable[Path]) -> bool:
    try:
        path = await saving
    except SaveError as error:
        app.notify(str(error), title="Not saved", severity="error", markup=False)
        return False
    app.notify(f"{path.name}\nin {path.parent}", title="Saved", timeout=5, markup=False)
    return True


def _request_with_samples(app: KvtopApp) -> SaveRequest | None:
    """What is to be saved; None, and a notice, if there are no samples of it."""
    request = save_request(app)
    if request.counts:
        return request
    first = app.session.store.ring.first_time
    is_past = first is not None and request.until is not None and request.until < first
    reason = "of that time any more" if is_past else "in the window"
    app.notify(f"There are no samples {reason} to save.", severity="warning")
    return None


def save_request(app: KvtopApp) -> SaveRequest:
    """What is to be saved: the flamegraph if it is open, else all samples of the shown time."""
    from kvtop.app.screens.flamegraph import FlamegraphScreen

    store, scope, screen = app.store, app.scope, app.top
    start, end = scope.bounds(store.newest)
    window = scope.window
    if start is not None and end is not None:
        window = round(end - max(start, store.info.started), 1)
    event = shown_event(store.ring)
    if isinstance(screen, FlamegraphScreen):
        return SaveRequest(
            screen.counts(), window, end, label=app.label, unit=screen.flamegraph.unit, event=event,
            shown=screen.shown(),
        )  # fmt: skip
    counts = store.ring.fold(scope.filter(store.newest, app.label))
    return SaveRequest(counts, window, end, label=app.label, event=event)


def toggle_recording(app: KvtopApp) -> None:
    recorder = app.session.recorder
    if recorder is None:
        app.notify("This is a replay: the run is in a file already.", severity="warning")
    elif recorder.current is not None:
        _run_in_background(app, _end_recording(app, recorder))
    else:
        path = timestamped_path(app.session.config.output, ".kvtop")
        try:
            recorder.start(path, past_seconds=inf)
        except RecordingError as error:
            app.notify(f"{error}.", title="Not recorded", severity="error", markup=False)
        else:
            place = f"{path.name}\nin {path.absolute().parent}\nR ends it."
            app.notify(place, title="Recording", timeout=5, markup=False)
    app.tick()


async def _end_recording(app: KvtopApp, recorder: Recorder) -> None:
    if (recorded := await recorder.stop()) is not None and not recorder.problem:
        text = f"{recorded.path.name}, {recorded.size_text}\nkvtop replay shows it."
        app.notify(text, title="Recorded", timeout=5, markup=False)
    app.tick()
