"""Writes flamegraphs and raw samples to the output directory."""

from __future__ import annotations

import asyncio
import shlex
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path

from msgspec import Struct, field
from msgspec.structs import replace

from kvtop import __version__
from kvtop.analysis.stacks.trim_stacks import trimmed_ids
from kvtop.formats.folded import write_folded
from kvtop.formats.svg.diff import DiffMeta, write_svg_diff
from kvtop.formats.svg.write import SvgView, write_svg
from kvtop.linux.output_files import OutputDirectory, new_directory, unused_path, write_new_file
from kvtop.model.profile.model import ProfileMeta
from kvtop.model.profile.scope import shown_event
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import TreeOptions, ViewOptions
from kvtop.model.state.run_state import RunState
from kvtop.session.base import Session
from kvtop.targets.public_arguments import own_arguments
from kvtop.util.formatting import clock
from kvtop.widgets.flamegraph.comparisons import FlameDifference

_MAX_SAMPLE_DELAY_S = 2.0
"""Seconds by which perf.data may start after the start of the time window and still count as
complete."""


class SaveError(Exception):
    """A file could not be written. The message gives the path and the reason."""


class PartlySaved(SaveError):
    """Only some of the files were written. The message says which, and why."""


class SaveRequest(Struct, frozen=True):
    """A profile to save to a file.

    ``counts`` maps the IDs of untrimmed stacks to their weights. It covers the ``window`` seconds
    that end at ``until`` (monotonic seconds, or None for now). ``label`` names the selected target
    or route, if any. ``shown`` has the same samples, grouped as on the screen.
    """

    counts: Mapping[int, int]
    window: float
    until: float | None = None
    label: str | None = None
    unit: str = "samples"
    event: str = ""
    shown: ViewOptions = field(default_factory=lambda: ViewOptions({}, TreeOptions()))


async def save_svg_file(session: Session, request: SaveRequest) -> Path:
    """Write the displayed stacks to an interactive SVG file and return its path."""
    directory, table, meta = session.config.output_dir, session.state.table, _meta(session, request)
    return await save_view(directory, request.shown, table, meta)


async def save_view(
    directory: Path, shown: ViewOptions, table: StackTable, meta: ProfileMeta
) -> Path:
    """Write stacks to a new SVG file in ``directory`` and return its path."""
    return _save_text(directory, ".svg", await _draw(shown, table, meta))


async def _draw(shown: ViewOptions, table: StackTable, meta: ProfileMeta) -> str:
    view = SvgView(callers=shown.options.inverted, all_frames=shown.all_frames, search=shown.search)
    trimmed = trimmed_ids(table, shown.groups)
    return await asyncio.to_thread(write_svg, shown.groups, table, meta, view, trimmed)


async def save_all_files(session: Session, request: SaveRequest) -> Path:
    """Write perf.data, perf.unfold, perf.folded and perf.svg to a new directory.

    perf.folded and perf.svg hold untrimmed stacks. Where perf has no Python frames, they use the
    runtime sampler's stacks instead.

    perf.data and perf.unfold are written only for CPU profiles. They hold perf's raw samples of
    every target, from the start of the time window until now.
    """
    table = session.state.table
    shown = ViewOptions({"": request.counts}, TreeOptions(), all_frames=request.shown.all_frames)
    svg = await _draw(shown, table, _meta(session, request))
    texts = {"perf.folded": write_folded(request.counts, table), "perf.svg": svg}
    path = timestamped_path(session.config.output_dir, "")
    try:
        with new_directory(path) as directory:
            for name, text in texts.items():
                with directory.new_file(name) as file:
                    file.write(text.encode())
            if request.unit == "samples":
                await _save_raw_samples(session, request, directory)
    except OSError as error:
        raise SaveError(f"cannot write {path}: {error.strerror}.") from error
    return path.absolute()


async def _save_raw_samples(
    session: Session, request: SaveRequest, directory: OutputDirectory
) -> None:
    seconds_ago = 0.0 if request.until is None else session.now - request.until
    try:
        await session.collectors.save_perf_data(directory, request.window + max(0.0, seconds_ago))
    except (OSError, ValueError) as error:
        raise PartlySaved(
            f"{directory.path} has perf.svg and perf.folded only: {error}."
        ) from error


def perf_data_warning(session: Session, request: SaveRequest) -> str:
    """Return a warning if perf.data is not written for this view or starts too late, or else ''.

    The result is also '' if no raw samples are held. Stacks are kept for ten minutes. Raw samples
    are a hundred times larger, and are kept for about a minute.
    """
    until = session.now if request.until is None else request.until
    since, first = session.collectors.oldest_raw_sample_time, session.state.perf.first_time
    if request.unit != "samples":
        return "perf.data and perf.unfold were not written: they hold CPU samples only."
    if since is None or first is None:
        return ""
    if since <= max(first, until - request.window) + _MAX_SAMPLE_DELAY_S:
        return ""
    wall = session.state.wall_time
    if since >= until:
        return f"perf.data starts at {clock(wall(since))}, after the end of the window."
    return f"perf.data starts at {clock(wall(since))}; perf.svg covers the whole window."


async def save_diff_file(session: Session, shown: FlameDifference, search: str = "") -> Path:
    """Write a differential flamegraph to a new SVG file and return its path."""
    state, (before, after) = session.state, (shown.before.side, shown.after.side)
    names = shown.before.name, shown.after.name
    window = "  ·  ".join(filter(None, (shown.time_text, shown.before.remark, shown.after.remark)))
    meta = _meta_of_run(state, " → ".join(names), window)
    diff = DiffMeta(*names, (before.seconds, after.seconds), shown.normalise)
    view = SvgView(callers=shown.options.inverted, all_frames=shown.all_frames, search=search)
    folds = {"": before.counts}, {"": after.counts}
    trimmed = trimmed_ids(state.table, *folds)
    text = await asyncio.to_thread(write_svg_diff, *folds, state.table, meta, diff, view, trimmed)
    return _save_text(session.config.output_dir, ".diff.svg", text)


def timestamped_path(directory: Path, suffix: str) -> Path:
    """Return an unused path whose name has the current date and time."""
    return unused_path(directory / f"kvtop-{datetime.now():%Y%m%d-%H%M%S}", suffix)


def _save_text(directory: Path, suffix: str, text: str) -> Path:
    """Write text to a new file in ``directory`` and return its path. Raises SaveError."""
    path = timestamped_path(directory, suffix)
    try:
        write_new_file(path, text.encode())
    except OSError as error:
        raise SaveError(f"cannot write {path}: {error.strerror}.") from error
    return path.absolute()


def _meta(session: Session, request: SaveRequest) -> ProfileMeta:
    until = session.state.wall_time(session.now if request.until is None else request.until)
    window = f"{request.window:g} s up to {datetime.fromtimestamp(until):%Y-%m-%d %H:%M:%S}"
    meta = _meta_of_run(session.state, request.label or "", window)
    if request.unit == "samples":
        return meta
    return replace(meta, event=request.event, frequency="", unit=request.unit)


def _meta_of_run(state: RunState, subject: str, window: str) -> ProfileMeta:
    pipeline = state.pipeline
    return ProfileMeta(
        title=f"{subject} of {state.title}" if subject else state.title,
        command=shlex.join(["kvtop", *own_arguments()]),
        host=state.info.host,
        kernel=state.info.kernel,
        event=state.perf.event or (pipeline.event if pipeline else shown_event(state.perf)),
        frequency=pipeline.rate_text if pipeline else "",
        window=window,
        version=__version__,
    )
