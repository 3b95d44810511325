"""The errors for commands and options that kvtop 2.1 had. Each names the new spelling."""

from __future__ import annotations

from argparse import ArgumentParser
from collections.abc import Sequence

from kvtop.cli.targets import starts_with_only_target
from kvtop.config.settings import UsageError

_ADVICE_BY_COMMAND = {
    "view": "use kvtop FILE",
    "replay": "use kvtop FILE --start 0, or kvtop DIR --at TIME",
    "query": "use kvtop FILE with --once, --json, --route or --function",
    "server": "use the program raft_server",
    "stress": "use the program kv_stress_test",
    "simple-stress": "use the program simple_stress_test",
    "man": "use man kvtop",
    "schema": "the schemas are files in share/kvtop/schemas, where kvtop is installed",
}
_ADVICE_BY_OPTION = {
    ("kvtop FILE", "--replay"): "use --start 0",
    ("kvtop FILE", "--to-end"): "leave it out to see the whole run",
    ("kvtop record", "--once"): "leave it out",
    ("kvtop stat", "--once"): "leave it out",
    ("kvtop stat", "--batch"): "use kvtop --batch",
    ("kvtop report", "--split"): "use kvtop flame",
    ("kvtop report", "--inverted"): "use kvtop flame",
    ("kvtop report", "--reverse"): "use kvtop flame",
    ("kvtop report", "--all-frames"): "use kvtop flame",
}


def reject_command(parser: ArgumentParser, argv: Sequence[str]) -> None:
    """Raise UsageError if the first word is a removed command, rather than a process or a file."""
    if argv and argv[0] in _ADVICE_BY_COMMAND and not starts_with_only_target(parser, argv):
        raise UsageError(f"the command {argv[0]} was removed; {_ADVICE_BY_COMMAND[argv[0]]}.")


def reject_option(command: str, flag: str) -> None:
    """Raise UsageError if a command, such as "kvtop flame", used to have this flag."""
    if advice := _ADVICE_BY_OPTION.get((command, flag)):
        raise UsageError(f"{flag} was removed from {command}; {advice}.")
