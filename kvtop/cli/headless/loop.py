"""The loop of every run without the UI.

``--once`` reports when the `ticks` end, and ``--batch`` at each of them. ``kvtop watch`` uses them
to rotate its recordings and to look for incidents.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from math import inf
from typing import NamedTuple

from kvtop.cli.headless.data import make_report, run_outcome
from kvtop.cli.headless.json_output import format_json
from kvtop.cli.headless.missing_samples import START_TIMEOUT_SECONDS, report_missing_samples
from kvtop.cli.headless.model import RunReport
from kvtop.cli.headless.progress import ProgressLine
from kvtop.cli.headless.text import format_report
from kvtop.cli.shutdown import stop_recording
from kvtop.config.settings import DEFAULT_ONCE_SECONDS, Config
from kvtop.diagnosis.model import Diagnosis
from kvtop.events import Health
from kvtop.profile.scope import WHOLE_RUN
from kvtop.report.text import stdout_width
from kvtop.session.base import Session
from kvtop.state.run_state import RunState

_FLUSH_SECONDS_AFTER_SIGNAL = 1.0
_POLL_SECONDS = 0.1
_MIN_TEXT_INTERVAL_SECONDS = 1.0
"""Nobody reads more than one table per second. Scripts may ask for JSON more often."""


class Tick(NamedTuple):
    """The end of one interval. The first has the number 1."""

    number: int
    elapsed_seconds: float
    is_last: bool


async def ticks(
    session: Session,
    interval: float,
    duration: float,
    sleep: Callable[[float], Awaitable[object]] = asyncio.sleep,
) -> AsyncIterator[Tick]:
    """Yield after each interval, until the duration or the session is over. Both are seconds."""
    started_at = session.now
    number, is_last = 0, _is_over(session)
    while not is_last:
        await sleep(min(interval, started_at + duration - session.now))
        number += 1
        elapsed_seconds = session.now - started_at
        is_last = _is_over(session) or elapsed_seconds >= duration
        yield Tick(number, elapsed_seconds, is_last)


async def print_reports(session: Session, config: Config) -> int:
    """Print the reports that the options ask for, and return the exit code.

    A run cannot be resumed, so ``--once`` also reports if a signal cancels it.
    """
    started_at = session.now
    try:
        seconds = await _sample(session, config)
        # perf may still have samples in its buffer.
        if config.once or session.state.perf.last_time is None:
            await session.finish()
        diagnosis = await session.final_diagnosis(WHOLE_RUN) if config.once else None
    except asyncio.CancelledError:
        if config.once:
            seconds = session.now - started_at
            await session.finish(_FLUSH_SECONDS_AFTER_SIGNAL)
            _print(await _whole_run(session, seconds, interrupted=True), config)
            await stop_recording(session)
        raise
    if config.once:
        _print(await _whole_run(session, seconds, diagnosis), config)
    else:
        _print(make_report(session, config.window), config)
    failures = await stop_recording(session), report_missing_samples(session), session.incomplete
    return 1 if any(failures) else 0


async def _sample(session: Session, config: Config) -> float:
    """Wait until the last report is due, and print the others. Returns the elapsed seconds.

    The time starts with the first data, because a cluster starts slowly on a busy machine.
    """
    has_default_limit = config.once and not config.command
    duration = config.duration or (DEFAULT_ONCE_SECONDS if has_default_limit else inf)
    progress = ProgressLine(session, config, duration)
    try:
        progress.show(0.0)
        await _wait_for_first_data(session)
        async for tick in ticks(session, _interval(config), duration):
            ends_early = (
                _has_recording_failed(session) if config.once else tick.number == config.count
            )
            if tick.is_last or ends_early:
                return tick.elapsed_seconds
            if config.once:
                progress.show(tick.elapsed_seconds)
            else:
                _print(make_report(session, config.window), config)
        return 0.0
    finally:
        progress.clear()


def _interval(config: Config) -> float:
    if config.once:
        return _POLL_SECONDS
    return config.refresh if config.json else max(config.refresh, _MIN_TEXT_INTERVAL_SECONDS)


async def _whole_run(
    session: Session, seconds: float, diagnosis: Diagnosis | None = None, interrupted: bool = False
) -> RunReport:
    """Report on the whole run, and end its recording at once, so that both hold the same samples.

    The profile covers only what the sample ring still holds: ten minutes, or an hour of a command.
    """
    report = make_report(session, WHOLE_RUN.window, diagnosis)
    outcome = run_outcome(session.state, seconds, interrupted)
    if (recorder := session.recorder) is not None:
        recording = await recorder.stop()
        outcome = replace(outcome, recording=recording, recording_error=recorder.problem)
    return replace(report, outcome=outcome)


async def _wait_for_first_data(session: Session) -> None:
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while not _is_over(session) and time.monotonic() < deadline:
        if _has_started(session.state):
            return
        await asyncio.sleep(_POLL_SECONDS)


def _has_started(state: RunState) -> bool:
    """Return whether perf and the stress clients have each either delivered data or failed."""
    first_data: dict[str, object] = {"perf_record": state.pipeline}
    if state.info.is_machine:  # An ordinary user may have no process for perf to sample.
        return bool(state.activity.machine)
    if state.info.has_cluster:
        first_data["stress"] = state.throughput.last
    return all(
        data is not None or state.health(collector).health is Health.UNAVAILABLE
        for collector, data in first_data.items()
    )


def _has_recording_failed(session: Session) -> bool:
    """Return whether a failed recording ends the run. It is no reason to kill a command."""
    if session.recorder is None or session.config.command:
        return False
    return bool(session.recorder.problem)


def _is_over(session: Session) -> bool:
    return bool(session.ended or session.failed)


def _print(report: RunReport, config: Config) -> None:
    if config.json:
        print(format_json(report, config.full), flush=True)
    else:
        text = format_report(report, stdout_width(), config.full)
        print(text, end="" if config.once else "\n", flush=True)
