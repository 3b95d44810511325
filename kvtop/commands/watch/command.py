"""``kvtop watch``: a flight recorder that saves the minute around each incident.

`Watch.run` checks the conditions once per second. When one is met, it logs that at once, follows
the incident for half a minute, and then saves a recording and a report. A session ends when its
service exits, and `_watch_service` starts a new one when the service is back.

Only bad options make the command exit with an error. All work besides recording runs under a
`Safeguard`.
"""

from __future__ import annotations

import argparse
import asyncio
import fcntl
import os
import re
import shlex
import signal
import sys
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct, field

from kvtop.cli.global_options import apply_global_options
from kvtop.cli.headless.loop import ticks
from kvtop.cli.metrics import serving_metrics
from kvtop.cli.streams import lossy_output
from kvtop.cli.targets import choices_error, with_services_found
from kvtop.collectors.bpf.program import why_unavailable
from kvtop.collectors.perf.record import PerfRecord
from kvtop.commands.watch.flight_recorder import FlightRecorder
from kvtop.commands.watch.incident_report import write_report
from kvtop.commands.watch.incidents import (
    EVENTS,
    METRICS,
    TRAFFIC_METRICS,
    Incident,
    IncidentCondition,
    IncidentTracker,
    parse_condition,
)
from kvtop.commands.watch.push.options import add_push_arguments, pushing
from kvtop.config.fault_isolation import Safeguard, describe_failure
from kvtop.config.settings import (
    DEFAULT_WATCH_FREQUENCY,
    DEMO_OPTIONS,
    LIVE_VIEW_OPTIONS,
    Config,
    NoTargetError,
    UsageError,
    add_options,
    load,
    log_path,
)
from kvtop.config.values import duration, storage_size, user_path
from kvtop.diagnosis.model import Finding, Kind
from kvtop.formats.recording.files import RecordingFiles
from kvtop.linux.output_files import (
    ROOT_STATE_DIRECTORY,
    open_for_append,
    open_own_file,
    write_file,
)
from kvtop.linux.procfs import process_exists
from kvtop.model.events import ALL_EXITED, REQUEST_TRACER, Health
from kvtop.model.profile.scope import Scope, TimeRange
from kvtop.session.base import Session
from kvtop.targets.attach import AttachError
from kvtop.targets.lookup import UnclearService
from kvtop.targets.rules import find
from kvtop.util.formatting import clock, span_text
from kvtop.util.sanitize import safe_text
from kvtop.util.signals import not_ignored
lazy from kvtop.cli.start import run_session
lazy from kvtop.commands.watch.push.pusher import Pusher
lazy from kvtop.fleet.prometheus.exporter import Exporter
lazy from kvtop.session.selection import selection

TAKES_TARGET = True
TAKES_COMMAND = True
_UNSUPPORTED_OPTIONS = (
    *(name for name in DEMO_OPTIONS if name != "cluster"),
    *LIVE_VIEW_OPTIONS, "json", "full", "once", "explain", "record", "report", "trace",
)  # fmt: skip
DEFAULT_CONDITIONS = ("election", "node", "exit", "errors>1", "cpu-wait>50%")
_DESCRIPTION = f"""\
Record a service continuously, without the UI. The oldest recordings make room for new ones. When a
condition is met, save the minute around it with a report, and print its cause on one line.

  kvtop watch redis-server --on 'cpu-wait>30%' --on 'memory>2GB'
  kvtop watch nginx --on 'p99>200ms'
  kvtop watch nginx --metrics 9464
  kvtop watch nginx --push 'clickhouse://db1/kvtop?service=shop&env=prod'
  kvtop watch --list                             list the incidents so far
  kvtop DIR --at 03:12                           replay any time in the UI

Metrics: {", ".join(METRICS)}. Events: {", ".join(EVENTS)}.
A service selected by name, port, cgroup, container or unit is watched again after a restart.
"""
INDEX = "incidents.txt"
_START_OF_INDEX_LINE = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d ")
_LOCK_FILE = ".lock"
_MAX_INCIDENTS_IN_INDEX = 1000
_MAX_INCIDENT_LENGTH = 900
"""Maximum characters in an incident's description, so that long names cannot push the file name off
the log line."""
_SECONDS_SAVED_BEFORE, _SECONDS_DIAGNOSED_BEFORE = 30.0, 10.0
_MAX_SAVES_PER_HOUR = 10
"""Rate limit for saving incidents, because each report costs CPU time and disk space."""
_SECONDS_PER_HOUR = 3600
_POLL_SECONDS = 1.0
_TARGET_POLL_SECONDS = 5.0
_MAX_BACKOFF_SECONDS = 60.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    parser.usage = "kvtop watch [options] [PID | NAME | :PORT | -- COMMAND ARGS]"
    add = parser.add_argument
    default_conditions = ", ".join(DEFAULT_CONDITIONS).replace("%", "%%")
    add(
        "--on",
        action="append",
        metavar="CONDITION",
        help=f"trigger, such as 'p99>50ms'; repeatable (default: {default_conditions})",
    )
    add(
        "--keep",
        type=duration,
        default="7d",
        metavar="TIME",
        help="how long to keep recordings (default: %(default)s)",
    )
    add(
        "--max-size",
        type=storage_size,
        default="5GB",
        metavar="SIZE",
        help="disk space for recordings and incidents together (default: %(default)s)",
    )
    add(
        "--output-dir",
        dest="directory",
        type=user_path,
        metavar="DIR",
        help="data directory (default: /var/lib/kvtop for root, else ~/.local/state/kvtop/watch)",
    )
    add("--list", action="store_true", help="print the incidents so far")
    add_push_arguments(parser)
    add_options(parser, without=_UNSUPPORTED_OPTIONS)


def run(arguments: argparse.Namespace) -> int:
    """List the incidents, or watch until interrupted."""
    directory = arguments.directory or _default_directory()
    name = safe_text(str(directory))
    if arguments.list:
        if arguments.directory and not arguments.directory.exists():
            raise UsageError(f"--output-dir {name}: there is no such directory.")
        return _list_incidents(directory)
    try:
        conditions = [parse_condition(text) for text in arguments.on or DEFAULT_CONDITIONS]
    except ValueError as error:
        raise UsageError(f"--on: {error}.") from None
    # The environment and the config file may set these for other commands.
    config = replace(load(arguments), batch=False, json=False, once=False, report=None)
    if not arguments.frequency:
        config = replace(
            config, frequency=DEFAULT_WATCH_FREQUENCY, has_exact_frequency=False, keeps_rates=True
        )
    apply_global_options(config)
    if arguments.on:
        _reject_unmeasurable(conditions, config)
    _reject_ambiguous_services(config, arguments)
    try:
        files = RecordingFiles(directory, arguments.max_size, arguments.keep, _say)
        _lock(directory)
    except BlockingIOError:
        raise UsageError(
            f"another kvtop watch is recording into {name}; use --output-dir."
        ) from None
    except OSError as error:
        raise UsageError(f"--output-dir {name}: {error.strerror}.") from None
    # The port stays open between sessions, so that Prometheus sees that the service is gone.
    with (
        lossy_output(),
        pushing(arguments, config, directory, _say) as pusher,
        serving_metrics(config, _say, pusher.status if pusher else None) as exporter,
    ):
        return _watch_service(config, Watch(files, conditions, pusher=pusher), exporter)


def _reject_ambiguous_services(config: Config, arguments: argparse.Namespace) -> None:
    """Raise UsageError if a name or port is ambiguous. Matching no service is allowed."""
    try:
        with_services_found(config)
    except AttachError as error:
        if isinstance(error, UnclearService) and error.is_ambiguous:
            raise choices_error(error, arguments) from None


def _reject_unmeasurable(conditions: Iterable[IncidentCondition], config: Config) -> None:
    for condition in conditions:
        if condition.name in TRAFFIC_METRICS and (reason := _why_traffic_is_unknown(config)):
            raise UsageError(f"--on {condition.text!r}: {reason}.")
        if condition.text in ("election", "node") and (config.all or config.command):
            raise UsageError(f"--on {condition.text!r} needs a cluster: kvtop watch etcd.")
        if condition.text == "exit" and config.all:
            raise UsageError("--on 'exit' needs a service in place of -a: kvtop watch NAME.")


def _why_traffic_is_unknown(config: Config) -> str:
    if not config.attaches:
        if config.endpoints or config.no_stress:
            return "for a cluster, this needs kvtop's stress clients; use --on 'request>50ms'"
        return ""
    if config.all:
        return "requests are not measured with --all; choose a server, as with --attach PID"
    if config.no_bpf or config.no_requests:
        option = "--no-bpf" if config.no_bpf else "--no-requests"
        return f"requests are not measured with {option}; remove that option"
    obstacle = why_unavailable()
    if obstacle is None:
        return ""
    reason, fix = obstacle
    return f"{reason}; {fix or 'choose another trigger'}"


def _default_directory() -> Path:
    if os.geteuid() == 0:
        return ROOT_STATE_DIRECTORY
    return log_path(os.environ).with_name("watch")


def _lock(directory: Path) -> int:
    """Lock the directory until the returned descriptor is closed. Raises BlockingIOError."""
    # Not the directory itself: any user who can read it could hold that lock.
    descriptor = open_for_append(directory / _LOCK_FILE)
    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    return descriptor


def _read_index(directory: Path) -> list[str]:
    """Return the incident index's lines. Raises OSError if it is unreadable or another user's."""
    with open_own_file(directory / INDEX) as file:
        return file.read().decode(errors="replace").splitlines()


def _list_incidents(directory: Path) -> int:
    name = safe_text(str(directory))
    try:
        for line in _read_index(directory):
            text, _, file = line.rpartition("  ")
            is_gone = file.startswith("incident-") and not os.access(directory / file, os.F_OK)
            print(safe_text(f"{text}  (its file was deleted)" if is_gone else line))
    except FileNotFoundError:
        print(f"No incidents in {name}.")
        _point_to_other_incidents(directory)
    except OSError as error:
        raise UsageError(f"cannot read {name}/{INDEX}: {error.strerror}.") from None
    else:
        if sys.stdout.isatty():
            path = name if "/" in name else f"./{name}"  # A bare name could mean a process.
            print(f"\nThe files are in {name}. For other times:\n  kvtop {path} --at 03:12")
    return 0


def _point_to_other_incidents(directory: Path) -> None:
    for index in sorted(directory.absolute().glob(f"*/{INDEX}")):
        command = shlex.join(["kvtop", "watch", "--list", "--output-dir", str(index.parent)])
        if command.isprintable():
            print(f"For those in a subdirectory: {command}")
    if ROOT_STATE_DIRECTORY.is_dir() and directory != ROOT_STATE_DIRECTORY:
        print("For those recorded by root: sudo kvtop watch --list")


def _watch_service(config: Config, watch: Watch, exporter: Exporter | None) -> int:
    """Watch the service and return the exit code.

    A service that is selected by name, port, cgroup, container or unit is watched again after it
    restarts.
    """
    can_return = selection(config).is_rule or bool(config.services)
    backoff, exit_code, last_error = 0.0, None, ""
    while True:
        time.sleep(backoff)
        found = _wait_for_targets(config) if can_return else config
        started_at = time.monotonic()
        try:
            exit_code = run_session(found, watch.run, exporter)
        except UsageError as error:
            is_bad_usage = exit_code is None and not isinstance(error, NoTargetError)
            if is_bad_usage or not can_return:
                raise
            # The service exited before perf attached.
            if str(error) != last_error:
                last_error = str(error)
                _say(f"{last_error} Waiting for it.")
        except Exception as error:
            if not can_return:
                raise
            _say(f"The session failed, and starts again: {describe_failure(error)}")
        else:
            last_error = ""
        if exit_code or watch.is_finished or not can_return:
            return exit_code or 0
        _restore_signal_handlers()
        # Drop the PIDs that have exited, because they may be reused.
        config = replace(config, attach=tuple(filter(process_exists, config.attach)))
        # Attaching costs a second of CPU time, so back off from a service in a crash loop.
        ended_soon = time.monotonic() - started_at < _MAX_BACKOFF_SECONDS
        backoff = min(2 * backoff + 1, _MAX_BACKOFF_SECONDS) if ended_soon else 0.0


def _restore_signal_handlers() -> None:
    """Undo the finished session's handlers, so that signals work until the next session."""
    for number in not_ignored(signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)
    for number in not_ignored(signal.SIGINT):
        signal.signal(number, signal.default_int_handler)


def _wait_for_targets(config: Config) -> Config:
    """Wait until the targets run, and return ``config`` with its services resolved to PIDs."""
    last_error = ""
    while True:
        try:
            found = with_services_found(config)
            find(selection(found))
            return found
        except AttachError as error:
            if str(error) != last_error:
                last_error = str(error)
                _say(f"Nothing to watch: {last_error}. Waiting for it.")
            time.sleep(_TARGET_POLL_SECONDS)


def _say(text: str) -> None:
    """Print a line with a single write, so that lines from different threads do not mix."""
    sys.stdout.write(f"{safe_text(text)}\n")


class _LoggedLine(NamedTuple):
    """A reference to a line of the incident log, kept so that the line can be replaced."""

    unix_time: float
    in_index: str
    pushed_id: int | None


class Watch(Struct):
    """Watches successive sessions and saves their incidents."""

    files: RecordingFiles
    conditions: Sequence[IncidentCondition]
    is_finished: bool = False
    """Whether ``--duration`` has elapsed."""
    recent_saves: deque[float] = field(default_factory=lambda: deque(maxlen=_MAX_SAVES_PER_HOUR))
    sleep: Callable[[float], Awaitable[object]] = asyncio.sleep
    pusher: Pusher | None = None
    first_line: _LoggedLine | None = None
    """The preliminary log line of the current incident. It is written at once, in case kvtop is
    killed before the incident ends."""

    async def run(self, session: Session, config: Config) -> int:
        """Record one session and save its incidents. Returns the exit code."""
        assert session.recorder is not None
        session.collectors.reduce_overhead()
        flight_recorder = FlightRecorder(session.state, session.recorder, self.files, _say)
        incidents = IncidentTracker(session.state, self.conditions, session.now)
        time_limit = config.duration or inf
        _say(f"Watching {session.state.info.title}. Recordings are in {self.files.directory}.")
        reported: dict[str, str] = {}
        rotating = Safeguard(f"Cannot manage the recordings in {self.files.directory}", _say)
        checking = Safeguard("Cannot check for incidents", _say)
        if self.pusher is not None:
            self.pusher.begin_session(session.state)
        try:
            with rotating:
                await flight_recorder.poll(session.now)
            async for tick in ticks(session, _POLL_SECONDS, time_limit, self.sleep):
                self.is_finished = tick.elapsed_seconds >= time_limit
                self._warn_of_failed_collectors(session, reported)
                with checking:
                    await self._check_conditions(session, incidents)
                if self.pusher is not None:
                    self.pusher.poll(session.now)
                if not tick.is_last:
                    with rotating:
                        await flight_recorder.poll(session.now)
            await session.finish()
            with checking:
                if (incident := incidents.poll(session.now) or incidents.end()) is not None:
                    await self._save_incident(session, incident)
        except asyncio.CancelledError:
            if (incident := incidents.end()) is not None:
                await self._save_incident(session, incident, report=False)
            raise
        finally:
            if self.pusher is not None:
                self.pusher.end_session(session.now)
        return 0

    def _warn_of_failed_collectors(self, session: Session, reported: dict[str, str]) -> None:
        for collector in PerfRecord.name, REQUEST_TRACER:
            status = session.state.health(collector)
            is_new = status.reason not in (reported.get(collector), ALL_EXITED)
            if status.health is not Health.UNAVAILABLE or not is_new:
                continue
            reported[collector] = status.reason
            if collector == REQUEST_TRACER:
                self._warn_of_unmeasured_conditions(status.text)
            else:
                _say(f"Recording continues without a profile: {status.reason}")

    def _warn_of_unmeasured_conditions(self, reason: str) -> None:
        for condition in self.conditions:
            if condition.name in TRAFFIC_METRICS and condition.text not in DEFAULT_CONDITIONS:
                _say(f"{condition.text} cannot be checked. {reason}")

    async def _check_conditions(self, session: Session, incidents: IncidentTracker) -> None:
        for condition, start, last in incidents.long_conditions(session.now):
            text = f"{condition.text} cleared after {span_text(last - start)}"
            self._log(session.state.wall_time(last), text)
        had_no_incident = incidents.current is None
        if (incident := incidents.poll(session.now)) is not None:
            await self._save_incident(session, incident)
        elif had_no_incident and incidents.current is not None:
            unix_time = session.state.wall_time(incidents.current.time)
            text = safe_text(incidents.current.text, _MAX_INCIDENT_LENGTH)
            self.first_line = self._log(unix_time, f"{text} (not yet diagnosed)")
            session.collectors.boost_sampling()

    async def _save_incident(
        self, session: Session, incident: Incident, report: bool = True
    ) -> None:
        """Save an incident's recording and report. The incident is logged even if that fails."""
        now, unix_time = session.now, session.state.wall_time(incident.time)
        first_line, self.first_line = self.first_line, None
        if self._is_rate_limited(now):
            reason = f"over {_MAX_SAVES_PER_HOUR} incidents in an hour"
            self._log(unix_time, f"{incident.text} (not saved: {reason})", first_line)
            return
        self.recent_saves.append(now)
        scope = Scope(range=TimeRange(incident.time - _SECONDS_DIAGNOSED_BEFORE, now))
        assert session.recorder is not None
        text, diagnosis, outcome = incident.text, None, " (not saved)"
        try:
            with Safeguard("Cannot diagnose the incident", _say):
                diagnosis = await session.final_diagnosis(scope)
                summary = (diagnosis.summary,) if diagnosis.summary is not None else ()
                text = _describe(incident, diagnosis.findings or summary)
            text = safe_text(text, _MAX_INCIDENT_LENGTH)
            with Safeguard("Cannot save the incident", _say):
                path = self.files.next_incident_path(unix_time)
                await session.recorder.save(path, now - incident.time + _SECONDS_SAVED_BEFORE)
                outcome = f"  {path.name}"
                if report:
                    with Safeguard("Cannot write the incident's report", _say):
                        title = f"{clock(unix_time)} {text}"
                        path = await write_report(path, title, diagnosis)
                        outcome = f"  {path.name}"
        finally:
            self._log(unix_time, text + outcome, first_line)

    def _is_rate_limited(self, now: float) -> bool:
        if len(self.recent_saves) < _MAX_SAVES_PER_HOUR:
            return False
        return now - self.recent_saves[0] < _SECONDS_PER_HOUR

    def _log(self, unix_time: float, text: str, replaced: _LoggedLine | None = None) -> _LoggedLine:
        """Print a line, add it to the incident index, and push it to ClickHouse if enabled.

        In the index and in ClickHouse, the new line overwrites ``replaced``.
        """
        pushed_id = None
        if replaced is not None:  # The wall clock may have been set since.
            unix_time, pushed_id = replaced.unix_time, replaced.pushed_id
        _say(f"{clock(unix_time)} {text}")
        if self.pusher is not None:
            pushed_id = self.pusher.add_incident(unix_time, text, pushed_id)
        date = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(unix_time))
        logged = _LoggedLine(unix_time, safe_text(f"{date} {text}"), pushed_id)
        index = self.files.directory / INDEX
        with Safeguard(f"Cannot add the incident to {index}", _say):
            lines = _read_index(index.parent) if index.exists() else []
            if lines and not _START_OF_INDEX_LINE.match(lines[0]):
                raise UsageError("kvtop watch did not write that file; use another --output-dir.")
            if replaced is not None and replaced.in_index in lines:
                lines.remove(replaced.in_index)
            lines = [*lines, logged.in_index][-_MAX_INCIDENTS_IN_INDEX:]
            write_file(index, "".join(f"{line}\n" for line in lines).encode())
        return logged


def _describe(incident: Incident, findings: Sequence[Finding]) -> str:
    if not findings:
        return f"{incident.text}; nothing else stands out"
    wanted = {kind for condition in incident.worst for kind in condition.causes}
    cause = next((finding for finding in findings if finding.kind in wanted), None)
    finding = cause or findings[0]
    if finding.kind is Kind.CRASH:  # The finding already says which process exited, and how.
        incident = incident.without_exits()
    if not incident.worst:
        return finding.sentences
    if finding.rule_id == "cluster-healthy":
        # This finding describes the current state.
        return f"{incident.text}; now: {finding.sentences}"
    return f"{incident.text}{': ' if cause else '; meanwhile: '}{finding.sentences}"
