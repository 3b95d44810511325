"""Parses the command line, dispatches to a command, and turns errors into exit codes.

Commands, the UI and the options of a run are imported only when they are used, which keeps
start-up fast.
"""

from __future__ import annotations

import argparse
import gc
import importlib
import os
import re
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from enum import Enum
from errno import EACCES, EDQUOT, ELOOP, ENAMETOOLONG, ENOSPC, EROFS
from math import inf
from types import ModuleType
from typing import NoReturn
lazy from dataclasses import replace

from kvtop.cli import streams
from kvtop.cli.command_table import (
    COMMAND_LINES,
    COMMANDS,
    ENTRY_POINTS,
    FILE,
    PERF_COMMANDS,
    PROGRAMS,
    SHORT_HELP,
    SUMMARY,
    VERSION,
)
from kvtop.cli.streams import OutputError
from kvtop.config.errors import UsageError
from kvtop.util import resources
from kvtop.util.sanitize import safe_text
from kvtop.util.signals import note_signal
lazy from kvtop.cli import targets
lazy from kvtop.cli.global_options import apply_global_options
lazy from kvtop.cli.targets import (
    from_perf_command,
    parse_with_target,
    require_services,
    split_command,
    typo_hint,
)
lazy from kvtop.config.crash_log import report_crash
lazy from kvtop.config.settings import add_options, load, options_missing_from
lazy from kvtop.linux.allocator import returning_freed_memory
lazy from kvtop.linux.scheduling import yielding_cpu

_USAGE = """\
kvtop [options] [PID | NAME | [HOST]:PORT | FILE]
       kvtop [options] -- PROGRAM [ARG ...]
       kvtop COMMAND ..."""
TARGETS_HELP = """\
A name or port means the whole service, with its workers. Everything after -- is a program to
start, with its arguments. A FILE is a recording or a profile, and is never run.
The first argument is tried as one of kvtop's commands, then as a running program, and then as a
file. Write -p watch for a process called watch, and ./report for a file called report.
"""
_DESCRIPTION = """\
{summary}

{targets}
commands (see kvtop help COMMAND):
{commands}
"""
_EPILOG = """\
Other options can also be set in the environment (KVTOP_CLIENTS=16) or in
~/.config/kvtop/config.toml (clients = 16). The command line takes precedence.
Exit codes: 0 success, 1 failure at run time, 2 bad usage or target, 128+N signal N.
Without the UI, a command's exit status is passed on unless it is 0.
"""
_GC_THRESHOLDS = (50_000, 10, 10)
"""Raised thresholds for the garbage collector. kvtop has many long-lived objects, and with the
defaults, GC took 5% of its CPU time."""
_ENVIRONMENT_ERRNOS = EACCES, EROFS, ENOSPC, EDQUOT, ENAMETOOLONG, ELOOP
"""The errno values that indicate a problem in the environment, such as a full disk, and not a
bug."""
_MIN_TYPO_SIMILARITY = 0.7
"""Minimum similarity for suggesting an option after a typo. Swapping two of four letters still
matches, but "once" does not match "json"."""
_INVALID_VALUE = re.compile(r"argument (?P<flags>\S+): invalid \w+ value: (?P<value>.*)", re.DOTALL)
_UNKNOWN_FLAG = re.compile(r"unrecognized arguments: .*?(?P<flag>--?[a-z][^ =]*)", re.DOTALL)


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        if invalid := _INVALID_VALUE.fullmatch(message):
            flags = invalid["flags"]
            message = f"argument {flags}: {invalid['value']} {self._requirement(flags)}"
        elif unknown := _UNKNOWN_FLAG.match(message):
            # Compare without the dashes, which would make any two options look alike.
            flags_by_name = {flag.lstrip("-"): flag for flag in self._option_string_actions}
            name = unknown["flag"].lstrip("-")
            if hint := typo_hint(name, flags_by_name, _MIN_TYPO_SIMILARITY):
                raise UsageError(f"{message}{hint}")
        raise UsageError(f"{message}; see {self.prog} --help.")

    def _requirement(self, flags: str) -> str:
        """Return the requirement on an option's value, such as "must be a number".

        argparse's own message would name a Python function instead.
        """
        action = self._option_string_actions.get(flags.partition("/")[0])
        converter = action.type if action is not None else None
        if isinstance(converter, type) and issubclass(converter, Enum):
            return f"must be one of {', '.join(str(member.value) for member in converter)}"
        return "must be a number"


class _MainParser(_Parser):
    """The top-level parser. ``--help`` fits on one screen, and ``kvtop help all`` has the rest."""

    def print_help(self, file: object = None) -> None:
        sys.stdout.write(SHORT_HELP)


def build_parser() -> _MainParser:
    """Return the parser for ``kvtop`` without a subcommand."""
    parser = _MainParser(
        prog="kvtop",
        usage=_USAGE,
        description=_DESCRIPTION.format(
            summary=SUMMARY, targets=TARGETS_HELP, commands=COMMAND_LINES
        ),
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("-V", "--version", action="version", version=VERSION)
    add_options(parser)
    return parser


def command_parser(name: str) -> argparse.ArgumentParser:
    """Return the parser for one of `COMMANDS` or `PROGRAMS`, or for `FILE`."""
    parser = _Parser(
        prog=name if name in PROGRAMS else f"kvtop {name}",
        description=ENTRY_POINTS[name].summary,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    _load(name).add_arguments(parser)
    return parser


def _load(name: str) -> ModuleType:
    return importlib.import_module(f"kvtop.commands.{ENTRY_POINTS[name].module}")


def _parser_with_file_options() -> argparse.ArgumentParser:
    parser = build_parser()
    group = parser.add_argument_group("file", "These exist only on the command line of kvtop FILE.")
    for action in command_parser(FILE)._actions:
        if action.option_strings and action.option_strings[0] not in parser._option_string_actions:
            group._add_action(action)
    return parser


def build_parser_with_commands() -> argparse.ArgumentParser:
    """Return one parser tree with every subcommand, for shell completion and the man page.

    It is not used for parsing, because it imports every subcommand and does not accept a PID in
    place of a subcommand.
    """
    parser = _parser_with_file_options()
    for action in parser._get_positional_actions():
        parser._remove_action(action)
        action.help = argparse.SUPPRESS  # The action's argument group would still list it.
    subparsers = parser.add_subparsers(title="commands", prog="kvtop")
    for name, command in COMMANDS.items():
        subparser = subparsers.add_parser(
            name, help=command.summary, formatter_class=argparse.RawDescriptionHelpFormatter
        )
        _load(name).add_arguments(subparser)
    return parser


def main(argv: Sequence[str] | None = None, program: str = "kvtop") -> int:
    """Run kvtop and return its exit code. Errors become one line on stderr, never a traceback."""
    gc.set_threshold(*_GC_THRESHOLDS)
    streams.prepare()
    try:
        try:
            return _dispatch(sys.argv[1:] if argv is None else argv, program)
        finally:
            sys.stdout.flush()
    except UsageError as error:
        # The message may quote untrusted input.
        print("kvtop:", "\n".join(map(safe_text, str(error).split("\n"))), file=sys.stderr)
        return 2
    except OutputError as error:
        streams.discard()
        if not str(error):  # The reader of the pipe has left.
            return 1
        print(f"kvtop: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return note_signal(signal.SIGINT)
    except Exception as error:
        return _report_unexpected(error)


def _report_unexpected(error: Exception) -> int:
    if resources.report_fatal_shortage(error):
        return 2
    if isinstance(error, OSError) and error.errno in _ENVIRONMENT_ERRNOS and error.filename:
        name = safe_text(os.fsdecode(error.filename))
        print(f"kvtop: cannot use {name}: {error.strerror}.", file=sys.stderr)
        return 2
    print(f"kvtop: internal error: {report_crash(error)}", file=sys.stderr)
    return 1


def _dispatch(argv: Sequence[str], program: str) -> int:
    if not sys.platform.startswith("linux"):
        raise UsageError("kvtop runs on Linux only, because it depends on Linux perf.")
    if program in PROGRAMS:
        return _run_command(program, argv)
    if argv[:2] == ["help", "all"]:
        sys.stdout.write(_parser_with_file_options().format_help())
        return 0
    if argv[:1] == ["help"]:
        if argv[1:] and not argv[1].startswith("-") and argv[1] not in ("help", *ENTRY_POINTS):
            raise UsageError(f"there is no command {argv[1]}; kvtop --help lists the commands.")
        argv = [*argv[1:], "--help"]
    name = argv[0] if argv else ""
    if name in PERF_COMMANDS:
        return _run_on_target(from_perf_command(command_parser(name), name, argv[1:]), name)
    if name in COMMANDS or (name in ENTRY_POINTS and argv[1:] == ["--help"]):
        return _run_command(name, argv[1:])
    return _run_on_target(argv)


def _run_on_target(argv: Sequence[str], perf_command: str | None = None) -> int:
    parser = build_parser()
    targets.reject_other_commands(parser, argv)
    if targets.names_file(parser, argv):
        targets.reject_live_options(parser, command_parser(FILE), argv)
        return _run_command(FILE, argv)
    arguments = targets.parse_with_target(parser, argv)
    resources.require_working_directory()
    with _beside_a_target():
        return _profile(arguments, perf_command)


def _profile(arguments: argparse.Namespace, perf_command: str | None) -> int:
    unused = options_missing_from(command_parser(perf_command)) if perf_command else []
    config = load(arguments, unused=unused)
    if perf_command and config.once:  # As in perf, record has no default time limit.
        config = replace(config, duration=config.duration or inf)
    apply_global_options(config)
    config = require_services(config, arguments, COMMANDS)
    with nullcontext() if config.headless else _opening_dashboard():
        from kvtop.cli import start

        return start.run(config)


def _run_command(name: str, argv: Sequence[str]) -> int:
    with _beside_a_target() if ENTRY_POINTS[name].profiles else nullcontext():
        module = _load(name)
        takes_command = hasattr(module, "TAKES_COMMAND")
        if hasattr(module, "TAKES_TARGET"):
            arguments = parse_with_target(command_parser(name), argv, takes_command)
        elif takes_command:
            options, command = split_command(argv)
            arguments = command_parser(name).parse_args(options)
            arguments.command = command
        else:
            arguments = command_parser(name).parse_args(argv)
            arguments.prog, arguments.options = f"kvtop {name}", argv  # As in parse_with_target.
        resources.require_working_directory()
        return int(module.run(arguments))


@contextmanager
def _beside_a_target() -> Iterator[None]:
    """Minimize kvtop's impact on the target: yield the CPU, and return freed memory to the OS.

    Enter this before the slow imports, which would otherwise delay the target.
    """
    with returning_freed_memory(), yielding_cpu():
        yield


@contextmanager
def _opening_dashboard() -> Iterator[None]:
    _require_terminal()
    streams.show_status("kvtop: starting ...")
    try:
        yield
    finally:
        streams.show_status("")


def _require_terminal() -> None:
    hint = "use --batch for tables or --json for JSON lines"
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise UsageError(f"the UI needs a terminal on standard input and standard error; {hint}.")
    if streams.is_dumb_terminal():
        raise UsageError(f"the UI cannot run because TERM is 'dumb' or not set; {hint}.")
