"""The command line, and nothing else: it loads the screen only when one is wanted."""

from __future__ import annotations

import argparse
import gc
import importlib
import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from enum import Enum
from errno import EACCES, EDQUOT, ELOOP, ENAMETOOLONG, ENOSPC, EROFS
from typing import NoReturn

from kvtop import __version__
from kvtop.cli import streams
from kvtop.cli.global_options import apply_global_options
from kvtop.cli.streams import OutputError
from kvtop.config.settings import UsageError, add_options, load
from kvtop.util.sanitize import safe_text

COMMANDS = {
    "run": ("kvtop.cli.run", "run without a screen: record, print a summary"),
    "watch": ("kvtop.cli.watch", "record for days, keep what goes wrong with its cause"),
    "replay": ("kvtop.cli.replay", "show a recording on the same screen"),
    "flame": ("kvtop.cli.flame", "convert a profile: SVG, folded, speedscope, pprof, Firefox"),
    "view": ("kvtop.cli.view", "show a profile as a flamegraph in the terminal"),
    "report": ("kvtop.cli.report", "write a report as HTML or Markdown"),
    "diff": ("kvtop.cli.diff", "compare two runs; exit 1 if a condition fails"),
    "server": ("kvtop.cli.store.server", "run nodes of the Raft store"),
    "stress": ("kvtop.cli.store.stress", "load the store with a fixed number of operations"),
    "simple-stress": ("kvtop.cli.store.simple_stress", "load the CPU only"),
    "kv": ("kvtop.cli.store.kv", "get, put, append, delete, scan, status"),
    "bench": ("kvtop.cli.store.bench", "benchmark kvtop, compare with a baseline"),
    "doctor": ("kvtop.cli.doctor", "check what works here, and how to fix the rest"),
    "serve": ("kvtop.cli.serve", "show the screen in a browser"),
    "completion": ("kvtop.cli.completion", "print a completion script for bash, zsh or fish"),
    "man": ("kvtop.cli.manpage", "print the man page"),
}
"""Verb -> module with ``add_arguments(parser)`` and ``run(arguments) -> exit code``, and with
``TAKES_COMMAND`` where the line may end in ``-- COMMAND``."""
_PROFILING_COMMANDS = ("run", "watch")
ABOUT = "Show why a program is slow: a live profile of any Linux process, by perf."
_DESCRIPTION = """\
{about}

examples:
  kvtop 4211                  profile a running process
  kvtop -- python3 app.py     start a program, profile it from its first instruction
  kvtop --pick                choose processes from a list
  kvtop --once 4211           print one report, without a screen
  kvtop                       profile an example: a Raft key-value store under load

commands (kvtop help COMMAND has the options of each):
{commands}
"""
_EPILOG = """\
Every option may also come from the environment (KVTOP_CLIENTS=16) or from
~/.config/kvtop/config.toml (clients = 16); the command line wins.
Exit codes: 0 done, 1 failed while running, 2 bad usage or target, 128+n ended by signal n.
"""
_FILE_ERRORS = EACCES, EROFS, ENOSPC, EDQUOT, ENAMETOOLONG, ELOOP
"""Errors that are no defect of kvtop, such as a full disk."""
_INVALID = re.compile(r"argument (\S+): invalid \w+ value: (.*)", re.DOTALL)
_UNKNOWN = re.compile(r"unrecognized arguments: .*?(--?[a-z][^ =]*)", re.DOTALL)


def _did_you_mean(word: str, words: Iterable[str]) -> str:
    """ "; did you mean ...?" where something known looks like the word, else ''."""
    from difflib import get_close_matches

    close = get_close_matches(word, words, n=1)
    return f"; did you mean {close[0]}?" if close else ""


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        if invalid := _INVALID.fullmatch(message):
            message = f"argument {invalid[1]}: {invalid[2]} {self._wanted(invalid[1])}"
        elif unknown := _UNKNOWN.match(message):
            hint = _did_you_mean(unknown[1], self._option_string_actions)
            if hint:
                raise UsageError(f"{message}{hint}")
        raise UsageError(f"{message}; see {self.prog} --help.")

    def _wanted(self, argument: str) -> str:
        """What the argument should be, instead of the name of a Python function."""
        action = self._option_string_actions.get(argument.partition("/")[0])
        if action is not None and isinstance(action.type, type) and issubclass(action.type, Enum):
            return f"must be one of {', '.join(str(member.value) for member in action.type)}"
        return "must be a number"


def build_parser() -> argparse.ArgumentParser:
    commands = "\n".join(f"  kvtop {name:<15}{text}" for name, (_, text) in COMMANDS.items())
    parser = _Parser(
        prog="kvtop",
        usage="kvtop [options] [PID ... | -- COMMAND ARGS]\n       kvtop COMMAND ...",
        description=_DESCRIPTION.format(about=ABOUT, commands=commands),
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("-V", "--version", action="version", version=f"kvtop {__version__}")
    add_options(parser)
    return parser


def command_parser(name: str) -> argparse.ArgumentParser:
    module_name, text = COMMANDS[name]
    parser = _Parser(
        prog=f"kvtop {name}",
        description=text,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    importlib.import_module(module_name).add_arguments(parser)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    # Modules, stacks and frames are many and live long: with Python's own limits the search for
    # cycles among them took a twentieth of the CPU time.
    gc.set_threshold(50_000, 50, 100)
    streams.prepare()
    try:
        try:
            return _main(sys.argv[1:] if argv is None else argv)
        finally:
            sys.stdout.flush()
    except UsageError as error:
        # The error may quote names as the user wrote them.
        print("kvtop:", "\n".join(map(safe_text, str(error).split("\n"))), file=sys.stderr)
        return 2
    except OutputError as error:
        streams.discard()
        if str(error):
            print(f"kvtop: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    except Exception as error:
        if isinstance(error, OSError) and error.errno in _FILE_ERRORS and error.filename:
            name = safe_text(os.fsdecode(error.filename))
            print(f"kvtop: cannot use {name}: {error.strerror}.", file=sys.stderr)
            return 2
        description = importlib.import_module("kvtop.config.crash_log").report_defect(error)
        print(f"kvtop: a defect of kvtop ended it: {description}", file=sys.stderr)
        return 1


def _main(argv: Sequence[str]) -> int:
    if not sys.platform.startswith("linux"):
        raise UsageError("kvtop runs on Linux only, because its figures come from Linux perf.")
    if argv[:1] == ["help"]:
        argv = [*argv[1:], "--help"]
    if argv and not argv[0].startswith("-") and not argv[0][:1].isdigit():
        return _command(argv[0], argv[1:])
    options, command = _split(argv)
    arguments = build_parser().parse_args(options)
    arguments.command = command
    config = load(arguments)
    apply_global_options(config)
    # Read here as well, so that a bad file is reported before anything starts.
    importlib.import_module("kvtop.config.layer_rules").user_rules(config.layers)
    if not config.headless:
        _check_terminal()
    with _yielding_cpu():
        return int(importlib.import_module("kvtop.cli.start").run(config))


def _split(argv: Sequence[str]) -> tuple[Sequence[str], Sequence[str]]:
    """Split the command line into kvtop's own options and the command after ``--``."""
    if "--" not in argv:
        return argv, ()
    separator = argv.index("--")
    if separator + 1 == len(argv):
        raise UsageError("after -- comes the command to profile: kvtop -- COMMAND ARGS.")
    return argv[:separator], argv[separator + 1 :]


def _command(name: str, argv: Sequence[str]) -> int:
    if name not in COMMANDS:
        hint = _did_you_mean(name, COMMANDS)
        if not hint and shutil.which(name):
            hint = f"; to start a program: kvtop -- {shlex.join((name, *argv))}"
        raise UsageError(f"there is no command {name!r}{hint or '; see kvtop --help.'}")
    with _yielding_cpu() if name in _PROFILING_COMMANDS else nullcontext():
        return _run_command(name, argv)


def _yielding_cpu() -> AbstractContextManager[None]:
    """Lower our priority before the slow imports, which would already delay the target."""
    from kvtop.linux.scheduling import yielding_cpu  # --help must not wait for this import

    return yielding_cpu()


def _run_command(name: str, argv: Sequence[str]) -> int:
    module = importlib.import_module(COMMANDS[name][0])
    command: Sequence[str] | None = None
    if hasattr(module, "TAKES_COMMAND"):
        argv, command = _split(argv)
    arguments = command_parser(name).parse_args(argv)
    if command is not None:
        arguments.command = command
    return int(module.run(arguments))


def _check_terminal() -> None:
    """Raise UsageError where no screen could be drawn, or it would get no keys."""
    if os.environ.get("TEXTUAL_DRIVER"):
        return  # textual-serve (and `kvtop serve`) draws it in a browser
    hint = "use --batch for tables or --json for JSON lines"
    if not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise UsageError(f"the screen needs a terminal on standard input and error; {hint}.")
    if os.environ.get("TERM", "dumb") == "dumb":
        raise UsageError(f"TERM is 'dumb' or not set, which cannot show the screen; {hint}.")
