"""The command line of ``kvtop stat``, which is that of ``perf stat``."""

from __future__ import annotations

import asyncio
import signal
import sys
from argparse import REMAINDER, ArgumentParser, Namespace
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from math import inf
from pathlib import Path
from typing import TextIO

from kvtop.cli.file_guard import OutputFile, check_outputs
from kvtop.cli.streams import STDOUT, open_stdout_substitute
from kvtop.cli.targets import require_services
from kvtop.collectors.perf.errors import counts_topdown
from kvtop.collectors.perf.events import default_events, split_events, with_restricted_members
from kvtop.commands.stat.model import Measurement, StatOptions
from kvtop.commands.stat.output import exit_status, format_json, format_table
from kvtop.commands.stat.perf_counts import PerfError
from kvtop.commands.stat.run import measure
from kvtop.config import values
from kvtop.config.options import JoinWithCommas
from kvtop.config.settings import OPTIONS, UsageError, add_options, load
from kvtop.config.units import MILLISECONDS
from kvtop.linux.procfs import EVERY_PID
from kvtop.model.events import TASK_CLOCK
from kvtop.targets.attach import AttachError
from kvtop.targets.public_arguments import note_own_command, public_command
from kvtop.util import redact
from kvtop.util.formatting import plural
from kvtop.util.signals import note_signal
lazy from kvtop.session.selection import select_targets

_DESCRIPTION = """\
Run a command to its end, and print its counters. Without a target, count the
whole machine until Ctrl-C. To see where the time goes, use kvtop --once.

  kvtop stat ./app
  kvtop stat -r 3 ./app                the mean of three runs
  kvtop stat -e cycles,cache-misses ./app
  kvtop stat -p 4211 -- sleep 30       a running process, for 30 seconds
"""
_SELECTING_OPTIONS = "attach", "attach_name", "cgroup", "container", "unit"
_MAX_REPEATS = 100_000
_MAX_TARGET_LENGTH = 200


def add_arguments(parser: ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    parser.usage = "kvtop stat [options] [COMMAND [ARG ...]]"
    parser.add_argument(
        "program",
        nargs=REMAINDER,
        metavar="COMMAND",
        help="the command to count; with a target, count the target until the command exits",
    )
    add_options(parser, only=_SELECTING_OPTIONS, has_operand=False)
    add = parser.add_argument
    add("-a", "--all", action="store_true", dest="is_machine", help="count the whole machine")
    add(
        "-e",
        "--event",
        action=JoinWithCommas,
        dest="events",
        metavar="EVENT,...",
        help="events to count besides task-clock, as for perf stat -e",
    )
    add("-r", "--repeat", default="1", metavar="N", help="run N times, and print the means")
    add("-D", "--delay", default="0", metavar="MS", help="start counting after MS milliseconds")
    add("--duration", metavar="SECONDS", help="end a run after this time")
    add("--json", action="store_true", help="print one JSON object instead of the table")
    add("--full", action="store_true", help="with -r: also list each run")
    add("-o", "--output", "--report", type=Path, metavar="FILE", help="write the result to FILE")
    add("--no-redact", action="store_true", help="keep secrets in the command line that is shown")


def run(arguments: Namespace) -> int:
    """Count, print the result, and return the command's exit status."""
    redact.set_enabled(not arguments.no_redact)
    repeats = _parse("-r", arguments.repeat, values.integer(1, _MAX_REPEATS))
    try:
        options = _read_options(arguments)
        if repeats > 1 and not options.command and options.max_seconds == inf:
            raise UsageError("-r needs a command, or --duration.")
        with _open_output(arguments, options) as output:
            runs, status = _repeat(options, repeats)
            formatter = format_json if arguments.json else format_table
            output.write(formatter(_describe(options), runs, arguments.full))
    except AttachError as error:
        raise UsageError(f"{error}.") from None
    except PerfError as error:
        print(f"kvtop: {error}", file=sys.stderr)
        return 1
    return status


def _parse[Value](flag: str, text: str, parse: Callable[[str], Value]) -> Value:
    try:
        return parse(text)
    except ValueError as error:
        raise UsageError(f"{flag} {text!r}: {error}.") from None


def _read_options(arguments: Namespace) -> StatOptions:
    command = arguments.program[1:] if arguments.program[:1] == ["--"] else arguments.program
    if arguments.program and not command:
        raise UsageError("expected a command after --: kvtop stat -- COMMAND ARGS.")
    delay_ms = _parse("-D", arguments.delay, values.integer(0, 3_600_000, MILLISECONDS))
    max_seconds = inf
    if arguments.duration is not None:
        max_seconds = _parse("--duration", arguments.duration, values.seconds(0.1, 1e7))
    pids = _selected_pids(arguments)
    if pids and arguments.is_machine:
        raise UsageError("-a counts the whole machine; remove it, or the other target.")
    if arguments.is_machine or not (pids or command):
        pids = (EVERY_PID,)
    return StatOptions(
        _events(arguments.events),
        tuple(command),
        pids,
        delay_seconds=delay_ms / 1000,
        max_seconds=max_seconds,
        stdout_to_stderr=arguments.json and arguments.output in (None, Path(STDOUT)),
    )


def _events(chosen: str | None) -> tuple[str, ...]:
    if chosen is None:
        return default_events(asyncio.run(counts_topdown()))
    if not (events := split_events(chosen)):
        raise UsageError("An event name is empty: see perf list.")
    return tuple(dict.fromkeys((TASK_CLOCK, *map(with_restricted_members, events))))


def _selected_pids(arguments: Namespace) -> tuple[int, ...]:
    """Return the running processes that the options select, with their children."""
    given = {name: getattr(arguments, name) for name in _SELECTING_OPTIONS}
    if all(value is None for value in given.values()):
        return ()
    config = load(Namespace(**given), unused=[option.name for option in OPTIONS])
    selected = select_targets(require_services(config, arguments), _warn)
    return (*(target.pid for target in selected.targets), *selected.unprofiled_pids)


def _warn(message: str) -> None:
    print(f"kvtop: {message}", file=sys.stderr)


def _open_output(arguments: Namespace, options: StatOptions) -> AbstractContextManager[TextIO]:
    """Open the result's destination. A counted command has standard output to itself."""
    path = arguments.output
    if path is None or path == Path(STDOUT):
        return nullcontext(sys.stdout if path or arguments.json or options.pids else sys.stderr)
    if path.suffix == ".kvtop":
        raise UsageError(f"kvtop stat makes no recording; use kvtop record -o {path}.")
    # The command writes to these streams.
    streams = ("/dev/stdout", "/dev/stderr") if options.command else ()
    check_outputs([OutputFile("-o", path)], command=(*options.command, *streams))
    try:
        return open_stdout_substitute(path)
    except OSError as error:
        raise UsageError(f"-o {path}: {error.strerror}.") from None


def _repeat(options: StatOptions, repeats: int) -> tuple[list[Measurement], int]:
    """Return the runs and the exit status.

    An interrupted run is left out if there are whole ones, because it would distort their mean.
    """
    runs = [measure(options)]
    try:
        while len(runs) < repeats and not runs[0].is_interrupted:
            if (latest := measure(options)).is_interrupted:
                return runs, latest.exit_status
            runs.append(latest)
    except KeyboardInterrupt:
        return runs, note_signal(signal.SIGINT)
    return runs, exit_status(runs)


def _describe(options: StatOptions) -> str:
    if not options.pids:
        note_own_command(options.command)
        return f"'{public_command(options.command, _MAX_TARGET_LENGTH)}'"
    first, *others = options.pids
    if first == EVERY_PID:
        return "the whole machine"
    more = f" and {plural(len(others), 'other process', 'other processes')}" if others else ""
    return f"process {first}{more}"
