"""``kvtop replay``: replays a recording in the UI."""

from __future__ import annotations

import argparse
import asyncio
import sys
from dataclasses import replace
from math import inf
from pathlib import Path

from kvtop.cli.input_limits import add_limit_argument, with_input_limits
from kvtop.cli.streams import is_dumb_terminal
from kvtop.config.settings import UsageError, add_options, load
from kvtop.config.values import TimeOfDay, time_of_day, time_offset
from kvtop.recording.files import recordings_in
from kvtop.recording.meta import RecordingError
from kvtop.recording.reader import Recording
from kvtop.util.sanitize import safe_text

_UI_OPTIONS = ("theme", "no_mouse", "refresh", "window", "layers", "output")
_SLOW_FILE_BYTES = 1_000_000
"""Reading a larger recording takes long enough to deserve a message."""
_MAX_UNWRITTEN_SECONDS = 30.0
"""A full disk cuts off the last write, so a file's data can end before its modification time."""
_DESCRIPTION = """\
Replay a recording (from --record FILE or the R key) in the UI. It needs no perf, root or target.

  kvtop replay out.kvtop
  kvtop replay out.kvtop --start 1:30
  kvtop replay out.kvtop --to-end
  kvtop replay /var/lib/kvtop --at 03:12         a directory of kvtop watch

Space pauses and resumes, and the , and . keys seek by 5 s. Press ? for the other keys.
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    parser.add_argument("file", metavar="FILE", help="the recording, or a directory of kvtop watch")
    parser.add_argument(
        "--start",
        type=time_offset,
        default=0.0,
        metavar="TIME",
        help="start at this offset: seconds, M:SS or H:MM:SS",
    )
    parser.add_argument(
        "--at", type=time_of_day, metavar="TIME", help="start at this time of day, such as 03:12"
    )
    parser.add_argument("--to-end", action="store_true", help="show the whole recording at once")
    add_limit_argument(parser)
    add_options(parser, _UI_OPTIONS)


@with_input_limits
def run(arguments: argparse.Namespace) -> int:
    """Open the recording and run the UI on it."""
    ui_flags = {name: getattr(arguments, name) for name in _UI_OPTIONS}
    # A replay generates no load and records nothing.
    config = replace(load(argparse.Namespace(**ui_flags)), no_stress=True, record=None)
    path, at = Path(arguments.file), arguments.at
    if path.is_dir():
        path, at = choose_recording(path, at)
    recording = Recording.open(path)
    has_terminal = sys.stdin.isatty() and sys.stderr.isatty()
    if not has_terminal or is_dumb_terminal():
        raise UsageError("kvtop replay needs a terminal; use kvtop report without one.")
    # Bad input is reported before these slow imports.
    from kvtop.app.replay_app import ReplayApp
    from kvtop.cli.start import show
    from kvtop.session.replay import ReplaySession

    start = inf if arguments.to_end else arguments.start
    session = ReplaySession(config, recording, start, at)
    if recording.path.stat().st_size > _SLOW_FILE_BYTES:
        print(f"kvtop: reading {safe_text(arguments.file)} …", file=sys.stderr)
    return asyncio.run(show(session, ReplayApp))


def choose_recording(directory: Path, at: TimeOfDay | None) -> tuple[Path, TimeOfDay | None]:
    """Return the recording in a ``kvtop watch`` directory that covers a time, or else the newest.

    A time of day such as 03:12 means its last occurrence before the newest recording ends. The
    second result is that time, fixed to its date.
    """
    files = recordings_in(directory)
    if not files:
        raise UsageError(f"{safe_text(str(directory))} contains no recordings from kvtop watch.")
    if at is None:
        return files[-1], None
    unix_time = at(files[-1].stat().st_mtime)
    earlier = (file for file in reversed(files) if _started_at(file) <= unix_time)
    chosen = next(earlier, files[0])
    if unix_time > chosen.stat().st_mtime - _MAX_UNWRITTEN_SECONDS:
        # If recording paused then, the next file begins with what was kept in memory meanwhile.
        index = files.index(chosen)
        covering = (file for file in files[index : index + 2] if _covers(file, unix_time))
        chosen = next(covering, chosen)
    return chosen, lambda recording_end: unix_time


def _covers(path: Path, unix_time: float) -> bool:
    """Return whether a recording has events around a time. This reads the whole file."""
    try:
        recording = Recording.open(path)
        first, last = recording.span
    except RecordingError:
        return False
    return first <= unix_time - recording.meta.run.wall_offset <= last


def _started_at(path: Path) -> float:
    try:
        return Recording.open(path).meta.wall
    except RecordingError:
        return inf
