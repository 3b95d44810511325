"""``kvtop replay``: the screen over a recording, without perf, root or the target."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from dataclasses import replace
from math import inf
from pathlib import Path

from kvtop.cli.input_limits import add_limit_argument, with_input_limits
from kvtop.config.settings import UsageError, add_options, load
from kvtop.config.values import TimeOfDay, time_of_day, time_offset
from kvtop.recording.files import recordings_in
from kvtop.recording.meta import RecordingError
from kvtop.recording.reader import Recording
from kvtop.util.sanitize import safe_text

SCREEN_OPTIONS = ("theme", "no_mouse", "refresh", "window", "layers", "output")
_DESCRIPTION = """\
Show a recording (kvtop --record FILE, key R) on the same screen, without perf, root or the target.

  kvtop replay out.kvtop
  kvtop replay out.kvtop --start 1:30
  kvtop replay out.kvtop --to-end
  kvtop replay /var/lib/kvtop --at 03:12         of kvtop watch

space stands still and plays on, , and . go 5 s; ? has a minute, the speed, beginning and end.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = _DESCRIPTION
    parser.add_argument("file", metavar="FILE", help="the recording, or a directory of kvtop watch")
    parser.add_argument(
        "--start",
        type=time_offset,
        default=0.0,
        metavar="TIME",
        help="start at: seconds, M:SS or H:MM:SS (0)",
    )
    parser.add_argument(
        "--at", type=time_of_day, metavar="TIME", help="start at a time of day, the last 03:12"
    )
    parser.add_argument("--to-end", action="store_true", help="show the whole recording at once")
    add_limit_argument(parser)
    add_options(parser, SCREEN_OPTIONS)


@with_input_limits
def run(arguments: argparse.Namespace) -> int:
    chosen = {name: getattr(arguments, name) for name in SCREEN_OPTIONS}
    # A replay puts no load on anything and records nothing.
    config = replace(load(argparse.Namespace(**chosen)), no_stress=True, record=None)
    path, at = Path(arguments.file), arguments.at
    if path.is_dir():
        path, at = _find(path, at)
    recording = Recording.open(path)
    if not (sys.stdin.isatty() and sys.stderr.isatty()) or (
        os.environ.get("TERM", "dumb") == "dumb"
    ):
        raise UsageError("kvtop replay needs a terminal; kvtop report writes a page of it.")
    from kvtop.app.replay_app import ReplayApp
    from kvtop.cli.start import show
    from kvtop.session.replay import ReplaySession

    start = inf if arguments.to_end else arguments.start
    session = ReplaySession(config, recording, start, at)
    if recording.path.stat().st_size > 1_000_000:
        print(f"kvtop: reading {safe_text(arguments.file)} …", file=sys.stderr)
    return asyncio.run(show(session, ReplayApp))


def _find(directory: Path, at: TimeOfDay | None) -> tuple[Path, TimeOfDay | None]:
    """Choose the recording of kvtop watch that has this time, or else the last.

    A time of day such as 03:12 is the last one before the end of the newest recording.
    """
    files = recordings_in(directory)
    if not files:
        raise UsageError(f"{safe_text(str(directory))} has no recordings of kvtop watch.")
    if at is None:
        return files[-1], None
    wall = at(files[-1].stat().st_mtime)
    earlier = (file for file in reversed(files) if _started_at(file) <= wall)
    return next(earlier, files[0]), lambda newest: wall


def _started_at(path: Path) -> float:
    try:
        return Recording.open(path).meta.wall
    except RecordingError:
        return inf
