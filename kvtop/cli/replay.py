"""``kvtop replay``: an alias of ``kvtop view --replay``."""

from __future__ import annotations

import argparse

from kvtop.cli import view

_DESCRIPTION = """\
Replay a recording (from --record FILE or the R key) in the UI. It needs no perf, root or target.
This is the same as kvtop view --replay.

  kvtop replay out.kvtop
  kvtop replay out.kvtop --start 1:30
  kvtop replay out.kvtop --to-end                the whole run, like kvtop out.kvtop
  kvtop replay /var/lib/kvtop --at 03:12         a directory of kvtop watch

Space pauses and resumes, and the , and . keys seek by 5 s. Press ? for the other keys.
"""

run = view.run


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    view.add_arguments(parser)
    parser.set_defaults(replay=True)
    parser.description = _DESCRIPTION
