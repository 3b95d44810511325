"""``kvtop doctor``: what works here, what does not, what that costs, and how to fix it."""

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

from kvtop.config.settings import Config, add_options, read_options
from kvtop.config.values import Address, host_labels
from kvtop.doctor.environment import all_checks
from kvtop.doctor.perf import Check, CheckState
from kvtop.recording.codec import Decoder
from kvtop.remote.connection import AgentCallFailed, AgentConnection, ConnectionFailed
from kvtop.session.base import StartError
from kvtop.util.sanitize import safe_text

_DESCRIPTION = """\
Look at everything that kvtop needs: perf, permissions, limits, events, stacks, Python frames,
symbols, terminal. Each is ok, degraded or missing; of the latter two it says what that costs and
the command that fixes it. Nothing is changed. Exit code 1 if kvtop cannot profile here.

  kvtop doctor
  kvtop doctor --json | jq '.checks[] | select(.state != "ok")'
  kvtop doctor --ssh root@db1,root@db2
"""
_MARKS = {CheckState.OK: "ok", CheckState.DEGRADED: "degraded", CheckState.MISSING: "MISSING"}
_COLOURS = {CheckState.OK: "32", CheckState.DEGRADED: "33", CheckState.MISSING: "31;1"}
_AREAS = (
    "perf", "rights", "limits", "events", "stacks", "symbols", "python", "tools", "files",
    "terminal",
)  # fmt: skip
_COMMANDS = (
    "sudo ", "sysctl ", "mount ", "apt-get ", "on the host: ", "export ", "ulimit ", "docker ",
)  # fmt: skip
_SSH_OPTIONS = ("ssh", "ssh_command", "ssh_sudo")
_NAME_WIDTH = 18
_MARK_WIDTH = 9


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = _DESCRIPTION
    parser.add_argument("--json", action="store_true", help="print JSON")
    add_options(parser, _SSH_OPTIONS)


def run(arguments: argparse.Namespace) -> int:
    """Print the checks; return 1 where something that kvtop needs is missing."""
    config = Config(**read_options(arguments, _SSH_OPTIONS))
    checks_by_host = asyncio.run(_checks_by_host(config))
    if arguments.json:
        data = {name: as_data(checks) for name, checks in checks_by_host.items() if checks}
        if len(checks_by_host) > 1:
            all_usable = all(usable(checks) for checks in checks_by_host.values())
            print(json.dumps({"usable": all_usable, "hosts": data}, indent=2))
        elif data:
            print(json.dumps(*data.values(), indent=2))
    else:
        colour = sys.stdout.isatty() and not os.environ.get("NO_COLOR")
        width = min(shutil.get_terminal_size((80, 24)).columns, 100)
        for name, checks in checks_by_host.items():
            if checks:
                head = [f"== {name} =="] if len(checks_by_host) > 1 else []
                place = f"on {name}" if name else "here"
                print("\n".join([*head, *report(checks, width, colour, place)]))
    return 0 if all(usable(checks) for checks in checks_by_host.values()) else 1


async def _checks_by_host(config: Config) -> dict[str, list[Check]]:
    """The checks by host, '' for this machine; none for a host that cannot be reached."""
    if not config.ssh:
        return {"": _in_order(await all_checks())}
    results = await asyncio.gather(
        *(checks_there(config, host) for host in config.ssh), return_exceptions=True
    )
    names = host_labels(config.ssh) if len(config.ssh) > 1 else (str(config.ssh[0]),)
    checks = dict[str, list[Check]]()
    for name, result in zip(names, results, strict=True):
        if isinstance(result, StartError):
            print(f"kvtop: {result}", file=sys.stderr)
        elif isinstance(result, BaseException):
            raise result
        checks[name] = [] if isinstance(result, StartError) else _in_order(result)
    return checks


def _in_order(checks: list[Check]) -> list[Check]:
    return sorted(checks, key=lambda check: _AREAS.index(check.area))


def usable(checks: Sequence[Check]) -> bool:
    return bool(checks) and not any(
        check.needed and check.state is CheckState.MISSING for check in checks
    )


def as_data(checks: Sequence[Check]) -> dict[str, object]:
    return {"usable": usable(checks), "checks": [dataclasses.asdict(check) for check in checks]}


def report(
    checks: Sequence[Check], width: int = 80, colour: bool = False, place: str = "here"
) -> Iterator[str]:
    for area, group in groupby(checks, lambda check: check.area):
        yield f"{area}:"
        for check in group:
            yield from _lines(check, width, colour)
    yield ""
    yield from _wrapped(verdict(checks, place), width)


def _lines(check: Check, width: int, colour: bool) -> Iterator[str]:
    mark = _MARKS[check.state].ljust(_MARK_WIDTH)
    if colour:
        mark = f"\x1b[{_COLOURS[check.state]}m{mark}\x1b[0m"
    indent = " " * (2 + _MARK_WIDTH + _NAME_WIDTH + 1)
    text_width = max(20, width - len(indent))
    first, *rest = _wrapped(check.found, text_width) or [""]
    yield f"  {mark}{check.name:<{_NAME_WIDTH}} {first}"
    yield from (indent + line for line in rest)
    if check.state is CheckState.OK:
        return
    if check.cost:
        yield from (indent + line for line in _wrapped(f"costs: {check.cost}", text_width))
    if check.remedy.startswith(_COMMANDS):
        # A command stays on one line, so that it can be copied.
        yield f"{indent}fix:   {safe_text(check.remedy)}"
    elif check.remedy:
        yield from (indent + line for line in _wrapped(f"fix:   {check.remedy}", text_width))


def _wrapped(text: str, width: int) -> list[str]:
    return textwrap.wrap(safe_text(text), width, break_on_hyphens=False)


def verdict(checks: Sequence[Check], place: str = "here") -> str:
    missing = [check for check in checks if check.needed and check.state is CheckState.MISSING]
    degraded = sum(check.state is not CheckState.OK for check in checks)
    if missing:
        return f"kvtop cannot profile {place}: {missing[0].name}: {missing[0].found.rstrip('.')}."
    if degraded:
        return f"kvtop works {place}; {degraded} of {len(checks)} checks cost something, see above."
    return f"kvtop works {place}, with everything it can do."


async def checks_there(config: Config, host: Address) -> list[Check]:
    """Run the checks on another host, without those of the screen. Raises StartError."""
    # The other host only runs checks, so no event of it matters.
    connection = AgentConnection(host, config.ssh_command, config.ssh_sudo, lambda event: None)
    try:
        await connection.open()
        raw = await connection.call("doctor")
        checks: tuple[Check, ...] = Decoder().value(tuple[Check, ...], raw)
    except (ConnectionFailed, AgentCallFailed, ValueError) as error:
        raise StartError(str(error)) from None
    finally:
        await connection.close()
    return list(checks)
