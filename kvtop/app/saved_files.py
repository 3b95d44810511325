"""Writes flamegraphs and samples into the output directory, for the keys that save."""

from __future__ import annotations

import asyncio
import shlex
import sys
from collections.abc import Mapping
from dataclasses import field, replace
from datetime import datetime
from pathlib import Path

from kvtop import __version__
from kvtop.formats.differences import is_difference
from kvtop.formats.folded import write_folded
from kvtop.formats.svg.diff import DiffMeta, write_svg_diff, write_svg_net
from kvtop.formats.svg.write import SvgMeta, SvgView, write_svg
from kvtop.linux.output_files import OutputDirectory, new_directory, unused_path, write_new_file
from kvtop.profile.scope import shown_event
from kvtop.profile.stacks import StackTable
from kvtop.profile.tree import TreeOptions, ViewOptions
from kvtop.session.base import Session
from kvtop.state.run_state import Store
from kvtop.util import redact
from kvtop.util.formatting import clock
from kvtop.util.immutable import immutable
from kvtop.widgets.flamegraph.comparisons import Difference

_MAX_DELAY_OF_SAMPLES = 2.0


class SaveError(Exception):
    """A file that could not be written: one sentence with the reason."""


@immutable
class SaveRequest:
    """What is to be saved: ``counts`` (stack id -> weight) of ``window`` seconds.

    The window ends at ``until``, in monotonic seconds; None means now. With a ``label`` it is
    limited to that target. ``shown`` is how a flamegraph shows the stacks.
    """

    counts: Mapping[int, int]
    window: float
    until: float | None = None
    label: str | None = None
    unit: str = "samples"
    event: str = ""
    shown: ViewOptions = field(default_factory=lambda: ViewOptions({}, TreeOptions()))


async def save_svg_file(session: Session, request: SaveRequest) -> Path:
    """Write what is shown as an interactive SVG into the output directory; returns its path."""
    directory, table, meta = session.config.output, session.store.table, _meta(session, request)
    return await save_view(directory, request.shown, table, meta)


async def save_view(directory: Path, shown: ViewOptions, table: StackTable, meta: SvgMeta) -> Path:
    view = SvgView(callers=shown.options.inverted)
    write = write_svg_net if is_difference(shown.groups) else write_svg
    svg = await asyncio.to_thread(write, shown.groups, table, meta, view)
    return save_text(directory, ".svg", svg)


async def save_all_files(session: Session, request: SaveRequest) -> Path:
    """Write perf.data, perf.unfold, perf.folded and perf.svg into a directory of their own.

    They also have what the flamegraph hides. perf.data and perf.unfold hold every target, from the
    beginning of the window until now; they are missing where the weights are no samples.
    """
    table = session.store.table
    svg = await asyncio.to_thread(write_svg, {"": request.counts}, table, _meta(session, request))
    texts = {"perf.folded": write_folded(request.counts, table), "perf.svg": svg}
    path = timestamped_path(session.config.output, "")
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
        raise SaveError(f"{directory.path} has perf.svg and perf.folded only: {error}.") from error


def raw_remark(session: Session, request: SaveRequest) -> str:
    """Explain why perf.data is missing or lacks a part of the window; '' where it is complete.

    Stacks are kept for ten minutes; perf's raw samples, a hundred times larger, for about one.
    """
    until = session.now if request.until is None else request.until
    since, first = session.collectors.raw_since, session.store.ring.first_time
    if request.unit != "samples":
        unit = request.unit
        return f"Without perf.data and perf.unfold, which hold samples: weighed by {unit} here."
    if since is None or first is None:
        return ""
    if since <= max(first, until - request.window) + _MAX_DELAY_OF_SAMPLES:
        return ""
    wall = session.store.wall
    if since >= until:
        return f"perf.data begins at {clock(wall(since))} only, after all of the window."
    return f"perf.data begins at {clock(wall(since))} only; the other files hold the whole window."


async def save_diff_file(session: Session, shown: Difference) -> Path:
    store, (before, after) = session.store, (shown.before.side, shown.after.side)
    names = shown.before.name, shown.after.name
    window = "  ·  ".join(filter(None, (shown.time_text, shown.before.remark, shown.after.remark)))
    meta = _meta_of_run(store, " → ".join(names), window)
    diff = DiffMeta(*names, (before.seconds, after.seconds), shown.normalise)
    view = SvgView(callers=shown.options.inverted)
    folds = {"": before.counts}, {"": after.counts}
    text = await asyncio.to_thread(write_svg_diff, *folds, store.table, meta, diff, view)
    return save_text(session.config.output, ".diff.svg", text)


def timestamped_path(directory: Path, suffix: str) -> Path:
    """Return an unused name with the present date and time."""
    return unused_path(directory / f"kvtop-{datetime.now():%Y%m%d-%H%M%S}", suffix)


def save_text(directory: Path, suffix: str, text: str) -> Path:
    """Write text to a new file in ``directory`` and return its path. Raises SaveError."""
    path = timestamped_path(directory, suffix)
    try:
        write_new_file(path, text.encode())
    except OSError as error:
        raise SaveError(f"cannot write {path}: {error.strerror}.") from error
    return path.absolute()


def _meta(session: Session, request: SaveRequest) -> SvgMeta:
    until = session.store.wall(session.now if request.until is None else request.until)
    window = f"{request.window:g} s up to {datetime.fromtimestamp(until):%Y-%m-%d %H:%M:%S}"
    meta = _meta_of_run(session.store, request.label or "", window)
    if request.unit == "samples":
        return meta
    return replace(meta, event=request.event, frequency="", unit=request.unit)


def _meta_of_run(store: Store, subject: str, window: str) -> SvgMeta:
    pipeline = store.pipeline
    return SvgMeta(
        title=f"{subject} of {store.info.title}" if subject else store.info.title,
        command=shlex.join(["kvtop", *redact.arguments(sys.argv[1:])]),
        host=store.info.host,
        kernel=store.info.kernel,
        event=store.ring.event or (pipeline.event if pipeline else shown_event(store.ring)),
        frequency=pipeline.rate_text if pipeline else "",
        window=window,
        version=__version__,
    )
