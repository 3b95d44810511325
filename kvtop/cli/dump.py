"""``kvtop dump``: prints the stack of every thread and waiting task, after a short look."""

from __future__ import annotations

import argparse
import asyncio
import importlib
import json
import sys
from dataclasses import replace

from kvtop.cli import start
from kvtop.cli.global_options import apply_global_options
from kvtop.cli.targets import require_services
from kvtop.collectors.base import ALL_EXITED
from kvtop.collectors.perf.errors import ptrace_permission_hint
from kvtop.config.settings import Config, UsageError, add_options, load
from kvtop.linux.procfs import Memory, process_exists
from kvtop.model.events import REQUEST_TRACER
from kvtop.model.profile.code_origin import CodeOrigin, code_origin
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.state.run_state import RunState
from kvtop.session.base import Session
from kvtop.session.live import LiveSession

TAKES_TARGET = True
_OPTIONS = "attach", "attach_name", "cgroup", "container", "unit", "no_redact", "debug"
_DESCRIPTION = """\
Print the stack of every thread, and of every waiting asyncio task or goroutine, without pausing
the program. Equal stacks are grouped. The likely cause of a hang comes first, and idle pools last.

  kvtop dump 4211
  kvtop dump gunicorn          a service with its workers, by name or :PORT
"""
_SECONDS = 0.7
"""The start and the last names take as long again, and a dump should be there within 2 s."""
_MIN_SECONDS_WITH_ALL_COLLECTORS = 0.25
"""It gives a running thread some 25 samples."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    parser.usage = "kvtop dump [options] PID | NAME | [HOST]:PORT"
    parser.add_argument("--json", action="store_const", const="true", help="print JSON")
    add_options(parser, only=_OPTIONS)


def run(arguments: argparse.Namespace) -> int:
    """Print the dump. The exit code is 1 if no stack could be read."""
    given = load(arguments)
    if given.command or given.all or not given.attaches:
        raise UsageError("name a running program: kvtop dump PID, NAME or :PORT.")
    # The environment and the config file may set other options for other commands.
    options = {name: getattr(given, name) for name in (*_OPTIONS, "services", "json")}
    config = replace(Config(**options), stacks_only=True, no_bpf=True, keeps_rates=True)
    apply_global_options(config)
    return start.run_session(require_services(config, arguments), _print_dump, None)


async def _print_dump(session: Session, config: Config) -> int:
    assert isinstance(session, LiveSession)
    span = await _watch(session)
    from kvtop.report.dump import Dump

    state = session.state
    for group in Dump(state, span).groups:
        for function in group.functions:
            if code_origin(function.frame) >= CodeOrigin.ENTRY_POINT:
                session.native_lines.request_hottest_line(state.sampled_as(function.frame))
    await session.native_lines.wait_until_idle()
    await session.collectors.wait_for_sources()

    dump, notes = Dump(state, span), _notes(state)
    print(json.dumps(dump.document(notes)) if config.json else dump.text(), flush=True)
    for note in notes:
        print(f"kvtop: {note}", file=sys.stderr)
    return 0 if any(group.functions for group in dump.groups) else 1


async def _watch(session: LiveSession) -> SampleFilter:
    """Measure for a moment, and return when that was."""
    await session.collectors.wait_for_runtime_samplers()
    await session.wait_attached()
    seen = session.state.threads.processes.values()
    started_at = min((process.start for process in seen), default=session.now)
    seconds = max(started_at + _SECONDS - session.now, _MIN_SECONDS_WITH_ALL_COLLECTORS)
    importing = asyncio.to_thread(importlib.import_module, "kvtop.report.dump")
    await asyncio.gather(asyncio.sleep(seconds), importing)
    span = SampleFilter(started_at, session.now)
    await session.finish()
    return span


def _notes(state: RunState) -> list[str]:
    """Return what is missing, and how to get it."""
    if not any(process_exists(target.pid) for target in state.targets.values()):
        return [ALL_EXITED]
    statuses = (each for each in state.collectors.values() if each.collector != REQUEST_TRACER)
    notes = [status.text for status in statuses if status.reason]
    if denied := [target.label for target in state.targets.values() if _is_denied(target.pid)]:
        notes.append(
            "The stacks of waiting threads are missing, because kvtop may not read the memory of "
            f"{denied[0]}: {ptrace_permission_hint()}."
        )
    return list(dict.fromkeys(notes))


def _is_denied(pid: int) -> bool:
    try:
        with Memory(pid):
            return False
    except OSError as error:
        return isinstance(error, PermissionError)
