"""``kvtop man``: prints the man page, which ``scripts/manpage.py`` generates from the parsers."""

from __future__ import annotations

import argparse
from pathlib import Path

MAN_PAGE = Path(__file__).with_name("kvtop.1")
_DESCRIPTION = """\
Print the man page as roff source. make install puts it where man finds it.

  kvtop man | man -l -
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Describe the command, which has no options."""
    parser.description = _DESCRIPTION


def run(arguments: argparse.Namespace) -> int:
    """Print the man page."""
    print(MAN_PAGE.read_text(encoding="utf-8"), end="")
    return 0
