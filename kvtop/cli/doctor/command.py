"""``kvtop doctor``: checks this system's setup and suggests fixes."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import sys
import textwrap
from collections.abc import Iterator, Sequence
from itertools import groupby

from msgspec import to_builtins

from kvtop.cli.doctor.check import Area, Check, CheckState
from kvtop.cli.doctor.environment import all_checks
from kvtop.cli.doctor.trial_run import check_trial_run
from kvtop.config.settings import OPTIONS, read_options
from kvtop.util.formatting import plural
from kvtop.util.sanitize import safe_text

_DESCRIPTION = """\
Check everything that kvtop needs: perf, permissions, limits, events, BPF, stack unwinding,
symbols, Python and the terminal. For each problem, print its impact and the command that fixes it.
Then profile a short program. Nothing is changed. The exit code is 1 if perf or that run fails.

  kvtop doctor
  kvtop doctor --json | jq '.checks[] | select(.state != "ok")'
"""
_LABELS = {CheckState.OK: "ok", CheckState.DEGRADED: "degraded", CheckState.MISSING: "MISSING"}
_ANSI_COLOURS = {CheckState.OK: "32", CheckState.DEGRADED: "33", CheckState.MISSING: "31;1"}
_COMMAND_PREFIXES = (
    "sudo ", "sysctl ", "mount ", "apt-get ", "on the host: ", "export ", "ulimit ", "docker ",
)  # fmt: skip
_NAME_WIDTH = 18
_LABEL_WIDTH = 9
_MIN_TEXT_WIDTH = 20
_MAX_WIDTH = 100


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    parser.add_argument("--json", action="store_true", help="print JSON")


def run(arguments: argparse.Namespace) -> int:
    """Print the checks; return 1 if this system lacks something that kvtop requires."""
    # A bad value in the environment or the config file would end every run, so it ends this too.
    read_options(argparse.Namespace(), [option.name for option in OPTIONS])
    checks = asyncio.run(_run_checks())
    if arguments.json:
        _print_json(checks)
    else:
        _print_text(checks)
    return 0 if usable(checks) else 1


def usable(checks: Sequence[Check]) -> bool:
    """Return whether kvtop can profile with these results."""
    return not any(check.is_fatal for check in checks)


async def _run_checks() -> list[Check]:
    checks = await all_checks()
    if usable(checks):
        checks.append(await check_trial_run())
    return sorted(checks, key=lambda check: list(Area).index(check.area))


def _print_json(checks: Sequence[Check]) -> None:
    content = {"usable": usable(checks), "checks": [to_builtins(check) for check in checks]}
    print(json.dumps(content, indent=2))


def _print_text(checks: Sequence[Check]) -> None:
    colour = sys.stdout.isatty() and not os.environ.get("NO_COLOR")
    width = min(shutil.get_terminal_size().columns, _MAX_WIDTH)
    print("\n".join(report_lines(checks, width, colour)))


def report_lines(checks: Sequence[Check], width: int = 80, colour: bool = False) -> Iterator[str]:
    """Yield the checks under the headings of their areas, and then the summary."""
    for area, group in groupby(checks, lambda check: check.area):
        yield f"{area}:"
        for check in group:
            yield from _check_lines(check, width, colour)
    yield ""
    yield from _wrap(summary(checks), width)


def summary(checks: Sequence[Check]) -> str:
    """Return the last line of the report."""
    for check in checks:
        if check.is_fatal and check.area is Area.TRIAL_RUN:
            return "Not ready: the trial run failed."
        if check.is_fatal:
            return (
                f"perf does not work: {check.detail.rstrip('.')}. "
                "Without it, kvtop names only the functions of Python, Ruby and PHP."
            )
    warnings = [check for check in checks if check.state is not CheckState.OK]
    if warnings:
        return f"Ready, with {plural(len(warnings), 'warning')}."
    return "Ready. All checks passed."


def _check_lines(check: Check, width: int, colour: bool) -> Iterator[str]:
    label = _LABELS[check.state].ljust(_LABEL_WIDTH)
    if colour:
        label = f"\x1b[{_ANSI_COLOURS[check.state]}m{label}\x1b[0m"
    indent = " " * (2 + _LABEL_WIDTH + _NAME_WIDTH + 1)
    text_width = max(_MIN_TEXT_WIDTH, width - len(indent))

    first, *rest = _wrap(check.detail, text_width) or [""]
    if check.impact:
        rest += _wrap(f"impact: {check.impact}", text_width)
    if check.fix.startswith(_COMMAND_PREFIXES):
        rest.append(f"fix:    {safe_text(check.fix)}")  # Not wrapped, so that it can be copied.
    elif check.fix:
        rest += _wrap(f"fix:    {check.fix}", text_width)
    yield f"  {label}{safe_text(check.name):<{_NAME_WIDTH}} {first}"
    yield from (indent + line for line in rest)


def _wrap(text: str, width: int) -> list[str]:
    return textwrap.wrap(safe_text(text), width, break_on_hyphens=False)
