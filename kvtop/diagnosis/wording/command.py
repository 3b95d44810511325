"""Names the child processes that a profiled command has waited for, within a given width.

Headlines and the rows below them use texts such as ``120 commands like gcc … parser.c``.
"""

from __future__ import annotations

from kvtop.analysis.outline.model import InChildren
from kvtop.util.sanitize import safe_text

MAX_COMMAND_LENGTH = 56
"""Maximum length of a child's command line in a headline or row, in characters."""


def commands_text(children: InChildren, width: int) -> str:
    """Format a child's command line to fit ``width``, with a count of similar commands."""
    runs = f"{len(children.spans):,} commands like " if len(children.spans) > 1 else ""
    return runs + _fitted_command(children.command, width - len(runs))


def _fitted_command(command: str, width: int) -> str:
    if len(command) <= width:
        return command
    program, *arguments = command.split() or [""]
    names = (word.rpartition("/")[2] for word in arguments if not word.startswith("-"))
    operands = [name for name in names if name]
    while len(operands) > 1 and len(" ".join([program, "…", *operands])) > width:
        del operands[0]
    return safe_text(" ".join([program, "…", *operands]), max(width, 1))
