"""``kvtop doctor``: checks this system's setup and suggests fixes."""

from __future__ import annotations

import argparse
import asyncio
import dataclasses
import json
import os
import shutil
import sys
import textwrap
from collections.abc import Iterator, Sequence
from itertools import groupby

from kvtop.config.settings import OPTIONS, Config, add_options, read_options
from kvtop.config.values import Address, host_labels
from kvtop.doctor.check import Area, Check, CheckState
from kvtop.doctor.environment import all_checks
from kvtop.doctor.trial_run import check_trial_run
from kvtop.recording.codec import Decoder
from kvtop.remote.connection import AgentCallFailed, AgentConnection, ConnectionFailed
from kvtop.remote.messages import AgentMethod
from kvtop.session.errors import StartError
from kvtop.util.formatting import plural
from kvtop.util.sanitize import safe_text

_DESCRIPTION = """\
Check everything that kvtop needs: perf, permissions, limits, events, BPF, stack unwinding,
symbols, Python and the terminal. For each problem, print its impact and the command that fixes it.
Then profile a short program. Nothing is changed. The exit code is 1 if perf or that run fails.

  kvtop doctor
  kvtop doctor --json | jq '.checks[] | select(.state != "ok")'
  kvtop doctor --ssh root@db1,root@db2
"""
_LABELS = {CheckState.OK: "ok", CheckState.DEGRADED: "degraded", CheckState.MISSING: "MISSING"}
_ANSI_COLOURS = {CheckState.OK: "32", CheckState.DEGRADED: "33", CheckState.MISSING: "31;1"}
_COMMAND_PREFIXES = (
    "sudo ", "sysctl ", "mount ", "apt-get ", "on the host: ", "export ", "ulimit ", "docker ",
)  # fmt: skip
_SSH_OPTIONS = ("ssh", "ssh_command", "ssh_sudo")
_LOCAL_HOST = ""
_NAME_WIDTH = 18
_LABEL_WIDTH = 9
_MIN_TEXT_WIDTH = 20
_MAX_WIDTH = 100

ChecksByHost = dict[str, list[Check]]
"""An unreachable host has no checks."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    parser.add_argument("--json", action="store_true", help="print JSON")
    add_options(parser, _SSH_OPTIONS)


def run(arguments: argparse.Namespace) -> int:
    """Print the checks; return 1 if a host lacks something that kvtop requires."""
    # A bad value in the environment or the config file would end every run, so it ends this too.
    read_options(argparse.Namespace(), [option.name for option in OPTIONS])
    config = Config(**read_options(arguments, _SSH_OPTIONS))
    checks_by_host = asyncio.run(_run_checks(config))
    if arguments.json:
        _print_json(checks_by_host)
    else:
        _print_text(checks_by_host)
    return 0 if all(map(usable, checks_by_host.values())) else 1


def usable(checks: Sequence[Check]) -> bool:
    """Return whether kvtop can profile on the host that gave these results."""
    return bool(checks) and not any(check.is_fatal for check in checks)


async def _run_checks(config: Config) -> ChecksByHost:
    if not config.ssh:
        checks = await all_checks()
        if usable(checks):
            checks.append(await check_trial_run())
        return {_LOCAL_HOST: _sorted_by_area(checks)}
    results = await asyncio.gather(
        *(_run_remote_checks(config, host) for host in config.ssh), return_exceptions=True
    )
    labels = host_labels(config.ssh) if len(config.ssh) > 1 else (str(config.ssh[0]),)
    checks_by_host: ChecksByHost = {}
    for label, result in zip(labels, results, strict=True):
        if isinstance(result, StartError):
            print(f"kvtop: {result}", file=sys.stderr)
            checks_by_host[label] = []
        elif isinstance(result, BaseException):
            raise result
        else:
            checks_by_host[label] = _sorted_by_area(result)
    return checks_by_host


async def _run_remote_checks(config: Config, host: Address) -> list[Check]:
    """Run the checks that matter on a remote host. Raises StartError if it is unreachable."""
    # The agent only runs checks, so its events are ignored.
    connection = AgentConnection(host, config.ssh_command, config.ssh_sudo, lambda event: None)
    try:
        await connection.open()
        encoded = await connection.call(AgentMethod.DOCTOR)
        checks: tuple[Check, ...] = Decoder().value(tuple[Check, ...], encoded)
    except (ConnectionFailed, AgentCallFailed, ValueError) as error:
        raise StartError(str(error)) from None
    finally:
        await connection.close()
    return list(checks)


def _sorted_by_area(checks: list[Check]) -> list[Check]:
    return sorted(checks, key=lambda check: list(Area).index(check.area))


def _print_json(checks_by_host: ChecksByHost) -> None:
    hosts = {
        host: {"usable": usable(checks), "checks": [dataclasses.asdict(check) for check in checks]}
        for host, checks in checks_by_host.items()
        if checks
    }
    if len(checks_by_host) > 1:
        all_usable = all(map(usable, checks_by_host.values()))
        print(json.dumps({"usable": all_usable, "hosts": hosts}, indent=2))
    elif hosts:
        (only_host,) = hosts.values()
        print(json.dumps(only_host, indent=2))


def _print_text(checks_by_host: ChecksByHost) -> None:
    colour = sys.stdout.isatty() and not os.environ.get("NO_COLOR")
    width = min(shutil.get_terminal_size().columns, _MAX_WIDTH)
    for host, checks in checks_by_host.items():
        if not checks:
            continue
        if len(checks_by_host) > 1:
            print(f"== {host} ==")
        print("\n".join(report_lines(checks, width, colour, host)))


def report_lines(
    checks: Sequence[Check], width: int = 80, colour: bool = False, host: str = _LOCAL_HOST
) -> Iterator[str]:
    """Yield the checks under the headings of their areas, and then the summary."""
    for area, group in groupby(checks, lambda check: check.area):
        yield f"{area}:"
        for check in group:
            yield from _check_lines(check, width, colour)
    yield ""
    yield from _wrap(summary(checks, host), width)


def summary(checks: Sequence[Check], host: str = _LOCAL_HOST) -> str:
    """Return the last line of the report."""
    location = f" on {host}" if host else ""
    for check in checks:
        if check.is_fatal and check.area is Area.TRIAL_RUN:
            return "Not ready: the trial run failed."
        if check.is_fatal:
            return (
                f"perf does not work{location}: {check.detail.rstrip('.')}. "
                "Without it, kvtop names only the functions of Python, Ruby and PHP."
            )
    warnings = [check for check in checks if check.state is not CheckState.OK]
    if warnings:
        return f"Ready{location}, with {plural(len(warnings), 'warning')}."
    return f"Ready{location}. All checks passed."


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
