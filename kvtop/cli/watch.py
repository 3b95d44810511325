"""``kvtop watch``: a flight recorder that keeps the minute of each incident, with its cause.

A session ends with the service that it records: `_run` starts another one when the service is back.
Within a session, `Watch.run` looks once a second whether a condition is met. That begins an
incident, which is followed for half a minute and then kept as a recording and a report.
"""

from __future__ import annotations

import argparse
import asyncio
import fcntl
import os
import signal
import sys
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from kvtop.cli.global_options import apply_global_options
from kvtop.cli.streams import OutputError
from kvtop.collectors.base import ALL_EXITED
from kvtop.collectors.perf.record import PerfRecord
from kvtop.collectors.targets.attach import AttachError
from kvtop.collectors.targets.rules import Selection, find
from kvtop.config.layer_rules import load_rules
from kvtop.config.settings import (
    DEFAULT_WATCH_FREQUENCY,
    Config,
    NoTargetError,
    UsageError,
    add_options,
    load,
    log_path,
)
from kvtop.config.values import duration, storage_size
from kvtop.diagnosis.model import Diagnosis, Finding
from kvtop.events import Health
from kvtop.linux.output_files import ROOT_STATE_DIRECTORY, open_own_file, write_file, write_new_file
from kvtop.profile.scope import Scope, TimeRange
from kvtop.recording.files import RecordingFiles
from kvtop.recording.meta import RecordingError
from kvtop.session.base import Session
from kvtop.session.flight_recorder import FlightRecorder
from kvtop.session.incidents import (
    EVENTS,
    METRICS,
    STRESS_CLIENT_METRICS,
    Condition,
    Incident,
    IncidentTracker,
    parse_condition,
)
from kvtop.util.formatting import clock, span_text
from kvtop.util.sanitize import safe_text

TAKES_COMMAND = True  # the command line may end in -- COMMAND
_UNUSED_OPTIONS = (
    "pick", "theme", "no_mouse", "layers", "output", "window", "refresh",
    "batch", "json", "once", "explain", "count", "record",
)  # fmt: skip
DEFAULT_CONDITIONS = ("election", "exit", "errors>1", "cpu-wait>50%")
_DESCRIPTION = f"""\
Record a service for days, without a screen. The oldest recordings make room for new ones. Where a
condition is met, the minute around it is kept with a report, and its cause is printed in one line.

  kvtop watch --attach-name redis --on 'cpu-wait>30%' --on 'memory>2GB'
  kvtop watch --list                             what happened?
  kvtop replay DIR --at 03:12                    show any moment on the screen

Figures: {", ".join(METRICS)}; events: {", ".join(EVENTS)}.
A service that ends is watched again when it comes back, if it was named by a rule.
"""
INDEX = "incidents.txt"
_MAX_INCIDENTS_IN_INDEX = 1000
_SECONDS_KEPT_BEFORE, _SECONDS_JUDGED_BEFORE = 30.0, 10.0
_MAX_HOURLY = 10  # incidents kept: reports take CPU and room
_MAX_SECONDS_BETWEEN_STARTS = 60.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = _DESCRIPTION
    parser.usage = "kvtop watch [options] [PID ... | -- COMMAND ARGS]"
    add = parser.add_argument
    add(
        "--on",
        action="append",
        metavar="CONDITION",
        help=f"keep an incident: 'p99>50ms'; repeatable ({', '.join(DEFAULT_CONDITIONS)})".replace(
            "%", "%%"
        ),
    )
    add(
        "--keep",
        type=duration,
        default="7d",
        metavar="TIME",
        help="how long to keep recordings (7d)",
    )
    add(
        "--max-size",
        type=storage_size,
        default="5GB",
        metavar="SIZE",
        help="room for recordings and incidents together (5GB)",
    )
    add(
        "--output",
        dest="directory",
        type=Path,
        metavar="DIR",
        help="their directory (/var/lib/kvtop, or ~/.local/state/kvtop/watch)",
    )
    add("--list", action="store_true", help="print the incidents so far")
    add_options(parser, without=_UNUSED_OPTIONS)


def run(arguments: argparse.Namespace) -> int:
    directory = arguments.directory or default_directory()
    name = safe_text(str(directory))
    if arguments.list:
        return _list(directory)
    try:
        conditions = [parse_condition(text) for text in arguments.on or DEFAULT_CONDITIONS]
    except ValueError as error:
        raise UsageError(f"--on: {error}.") from None
    arguments.frequency = arguments.frequency or str(DEFAULT_WATCH_FREQUENCY)
    config = load(arguments)
    apply_global_options(config)
    if arguments.on:
        _check_measured(conditions, config)
    try:
        files = RecordingFiles(directory, arguments.max_size, arguments.keep)
        _lock(directory)
    except BlockingIOError:
        raise UsageError(f"another kvtop watch records into {name}: use --output.") from None
    except OSError as error:
        raise UsageError(f"--output {name}: {error.strerror}.") from None
    return _run(config, Watch(files, conditions))


def _check_measured(conditions: Iterable[Condition], config: Config) -> None:
    """Raise UsageError for conditions that could never be met."""
    for condition in conditions:
        reason = ""
        if condition.name in STRESS_CLIENT_METRICS and (
            config.attaches or config.endpoints or config.no_stress
        ):
            reason = (
                "kvtop measures this of its own clients only; of your program's requests it knows "
                "the slowest ones, with --otlp: --on 'request>50ms'"
            )
        elif condition.text == "election" and config.attaches and not config.endpoints:
            reason = "elections are seen with --endpoints or --cluster only"
        if reason:
            raise UsageError(f"--on {condition.text!r}: {reason}.")


def default_directory() -> Path:
    if os.geteuid() == 0:
        return ROOT_STATE_DIRECTORY
    return log_path(os.environ).with_name("watch")


def _lock(directory: Path) -> int:
    """Lock the directory while the descriptor is open; BlockingIOError where it is locked."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)
    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    return descriptor


def _read_index(directory: Path) -> list[str]:
    """Return the lines of the index. Raises OSError, also if it leads to another user's file."""
    with open_own_file(directory / INDEX) as file:
        return file.read().decode(errors="replace").splitlines()


def _list(directory: Path) -> int:
    name = safe_text(str(directory))
    try:
        for line in _read_index(directory):
            text, _, file = line.rpartition("  ")
            is_gone = file.startswith("incident-") and not (directory / file).exists()
            print(f"{text}  (its file was deleted)" if is_gone else line)
    except FileNotFoundError:
        print(f"No incidents in {name}.")
        if ROOT_STATE_DIRECTORY.is_dir() and directory != ROOT_STATE_DIRECTORY:
            print("For those that root recorded: sudo kvtop watch --list")
    except OSError as error:
        raise UsageError(f"cannot read {name}/{INDEX}: {error.strerror}.") from None
    else:
        if sys.stdout.isatty():
            print(f"\nThe files are in {name}. Any other moment:\n  kvtop replay {name} --at 03:12")
    return 0


def _run(config: Config, watch: Watch) -> int:
    """Watch the service until it ends; if a rule names it, wait for it and watch it again."""
    from kvtop.cli.start import run as run_config
    from kvtop.session.local import selection

    chosen = selection(config)
    pause, code, last_problem = 0.0, None, ""
    while True:
        time.sleep(pause)
        if chosen.is_rule and not config.ssh:
            _wait_for(chosen)
        started_at = time.monotonic()
        try:
            code = run_config(config, watch.run, reconnect=True)
        except UsageError as error:
            if not chosen.is_rule or (code is None and not isinstance(error, NoTargetError)):
                raise
            # The service ended before perf had attached, or does not run yet on the other machine.
            if str(error) != last_problem:
                last_problem = str(error)
                say(f"{last_problem} Waiting for it.")
        else:
            last_problem = ""
        if code or watch.over or not chosen.is_rule:
            return code or 0
        for number in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        # To attach costs a second of CPU, which is too much for a service that always ends at once.
        ended_soon = time.monotonic() - started_at < _MAX_SECONDS_BETWEEN_STARTS
        pause = min(2 * pause + 1, _MAX_SECONDS_BETWEEN_STARTS) if ended_soon else 0.0


def _wait_for(chosen: Selection) -> None:
    last_problem = ""
    while True:
        try:
            find(chosen)
            return
        except AttachError as error:
            if str(error) != last_problem:
                last_problem = str(error)
                say(f"{last_problem}. Waiting for it.")
            time.sleep(5.0)


def say(text: str) -> None:
    """Print a line for the journal; a full disk is ignored."""
    with suppress(OutputError):
        print(plain(text), flush=True)


def plain(text: str) -> str:
    """Make text safe for terminals, with plain spaces, so that one can search for "3 ms"."""
    return safe_text(text)


@dataclass(slots=True)
class Watch:
    """Watches one session after the other, and keeps their incidents."""

    files: RecordingFiles
    conditions: Sequence[Condition]
    over: bool = False
    """Whether the time of `--duration` is over."""
    kept: deque[float] = field(default_factory=lambda: deque(maxlen=_MAX_HOURLY))
    """The times of the last incidents that were kept."""
    sleep: Callable[[float], Awaitable[object]] = asyncio.sleep

    async def run(self, session: Session, config: Config) -> int:
        collectors = session.collectors
        assert session.recorder is not None
        collectors.reduce_overhead()
        flight = FlightRecorder(session.state, session.recorder, self.files, say)
        incidents = IncidentTracker(session.state, self.conditions, session.now)
        end = session.now + (config.duration or float("inf"))
        say(f"Watching {session.state.info.title}. Recordings are in {self.files.directory}.")
        problem = ""
        try:
            while not (session.ended or session.failed or self.over):
                await flight.poll(session.now)
                perf = session.state.health(PerfRecord.name)
                if perf.health is Health.UNAVAILABLE and perf.reason not in (problem, ALL_EXITED):
                    problem = perf.reason
                    say(f"Recording goes on without a profile: {problem}")
                await self.sleep(1.0)
                self.over = session.now >= end
                for condition, start, last in incidents.long_conditions(session.now):
                    text = f"{condition.text} is over after {span_text(last - start)}"
                    self._log(session.state.wall_time(last), text)
                was_calm = incidents.current is None
                if (incident := incidents.poll(session.now)) is not None:
                    await self._keep(session, incident)
                elif was_calm and incidents.current is not None:
                    collectors.boost_sampling()
            await session.finish()
            if (incident := incidents.poll(session.now) or incidents.end()) is not None:
                await self._keep(session, incident)
        except asyncio.CancelledError:
            if (incident := incidents.end()) is not None:
                await self._keep(session, incident, report=False)
            raise
        return 0

    async def _keep(self, session: Session, incident: Incident, report: bool = True) -> None:
        """Save the minute around an incident, and report it."""
        now, wall = session.now, session.state.wall_time(incident.time)
        if len(self.kept) == _MAX_HOURLY and now - self.kept[0] < 3600:
            self._log(wall, f"{incident.text} (not kept: over {_MAX_HOURLY} incidents in an hour)")
            return
        self.kept.append(now)
        scope = Scope(range=TimeRange(incident.time - _SECONDS_JUDGED_BEFORE, now))
        diagnosis = await session.final_diagnosis(scope)
        summary = (diagnosis.summary,) if diagnosis.summary is not None else ()
        text = incident.text + cause(incident, diagnosis.findings or summary)
        assert session.recorder is not None
        try:
            path = self.files.next_incident_path(wall)
            await session.recorder.save(path, now - incident.time + _SECONDS_KEPT_BEFORE)
        except (OSError, RecordingError) as error:
            self._log(wall, f"{text} (not kept: {error})")
            return
        try:
            if report:
                path = await asyncio.to_thread(
                    write_report, path, f"{clock(wall)} {text}", diagnosis
                )
        except OSError as error:
            text += f" (no report: {error.strerror})"
        finally:
            self._log(wall, f"{text}  {path.name}")

    def _log(self, wall: float, text: str) -> None:
        """Print a line, and add it to the index."""
        say(f"{clock(wall)} {text}")
        index = self.files.directory / INDEX
        date = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(wall))
        with suppress(OSError):
            before = _read_index(index.parent) if index.exists() else []
            lines = [*before[1 - _MAX_INCIDENTS_IN_INDEX :], plain(f"{date} {text}")]
            write_file(index, "".join(f"{line}\n" for line in lines).encode())


def cause(incident: Incident, findings: Sequence[Finding]) -> str:
    """Name the finding that explains the incident, else the one that costs most."""
    wanted = {kind for condition in incident.worst for kind in condition.causes}
    for finding in findings:
        if finding.kind in wanted:
            return f": {finding.text}"
    return f"; meanwhile: {findings[0].text}" if findings else "; nothing else stands out"


def write_report(recording: Path, title: str, diagnosis: Diagnosis) -> Path:
    """Write a page with the findings around the incident."""
    # Loaded when there is an incident: it takes some MB.
    from kvtop.report.compose import compose
    from kvtop.report.html import write_html
    from kvtop.report.source import open_input

    path = recording.with_suffix(".html")
    source = open_input(str(recording), load_rules(None))
    write_new_file(path, write_html(compose(source, title, diagnosis=diagnosis)).encode())
    return path
