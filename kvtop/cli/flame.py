"""``kvtop flame``: an alias of ``kvtop report`` that writes SVG to standard output by default."""

from __future__ import annotations

import argparse

from kvtop.cli import report
from kvtop.cli.streams import STDOUT
from kvtop.formats.detect import INPUT_FORMATS_HELP
from kvtop.formats.write import OutputFormat

_DESCRIPTION = f"""\
The same as kvtop report, but it writes an SVG flamegraph to standard output by default.
{INPUT_FORMATS_HELP}

  perf script | kvtop flame > out.svg            replaces stackcollapse-perf.pl | flamegraph.pl
  kvtop flame perf.data -o out.svg -o out.folded
"""

run = report.run


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    report.add_arguments(parser, "--to", OutputFormat.SVG, STDOUT)
    parser.description = _DESCRIPTION
