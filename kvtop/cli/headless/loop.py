"""Waits for data and prints reports, once or at every refresh."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from math import inf
from typing import Any

from kvtop.cli.headless.data import make_report
from kvtop.cli.headless.json_output import format_json
from kvtop.cli.headless.missing_samples import START_TIMEOUT_SECONDS, report_missing_samples
from kvtop.cli.headless.text import format_report
from kvtop.config.settings import DEFAULT_ONCE_SECONDS, Config
from kvtop.events import Health
from kvtop.profile.scope import WHOLE_RUN
from kvtop.session.base import Session
from kvtop.state.run_state import RunState

FLUSH_SECONDS_AFTER_SIGNAL = 1.0
_POLL_SECONDS = 0.1
_MIN_TEXT_INTERVAL_SECONDS = 1.0
"""Nobody reads more than one table per second. Scripts may ask for JSON more often."""


async def print_reports(session: Session, config: Config) -> int:
    """Print the reports that the options ask for, and return the exit code."""
    if config.once:
        await _print_once(session, config)
    else:
        await _print_periodically(session, config)
    return report_missing_samples(session)


async def _print_once(session: Session, config: Config) -> None:
    """Report on the whole run. A command's run, which cannot be resumed, survives a signal."""
    default_seconds = None if config.command else DEFAULT_ONCE_SECONDS
    try:
        await sample_for(session, config.duration or default_seconds)
        await session.finish()
        diagnosis = await session.final_diagnosis(WHOLE_RUN)
    except asyncio.CancelledError:
        if config.command:
            await session.finish(FLUSH_SECONDS_AFTER_SIGNAL)
            _print(make_report(session, WHOLE_RUN.window), config)
        raise
    _print(make_report(session, WHOLE_RUN.window, diagnosis), config)


async def sample_for(
    session: Session,
    seconds: float | None,
    show_progress: Callable[[float], None] = lambda elapsed_seconds: None,
) -> float:
    """Wait for this long, or until the session or its recording ends. Returns the elapsed seconds.

    The time starts with the first data, because a cluster starts slowly on a busy machine.
    """
    show_progress(0.0)
    await _wait_for_first_data(session)
    started_at = time.monotonic()
    deadline = inf if seconds is None else started_at + seconds
    while not _is_over(session) and (remaining := deadline - time.monotonic()) > 0:
        if _has_recording_failed(session):
            break
        show_progress(time.monotonic() - started_at)
        await asyncio.sleep(min(_POLL_SECONDS, remaining))
    return time.monotonic() - started_at


async def _print_periodically(session: Session, config: Config) -> None:
    await _wait_for_first_data(session)
    interval = config.refresh if config.json else max(config.refresh, _MIN_TEXT_INTERVAL_SECONDS)
    deadline = inf if config.duration is None else time.monotonic() + config.duration
    printed, is_last = 0, False
    while not is_last:
        await asyncio.sleep(interval)
        printed += 1
        is_last = printed == config.count or session.ended or time.monotonic() >= deadline
        if is_last and session.state.ring.last_time is None:
            await session.finish()  # perf may still have samples in its buffer.
        _print(make_report(session, config.window), config)


async def _wait_for_first_data(session: Session) -> None:
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while not _is_over(session) and time.monotonic() < deadline:
        if _has_started(session.state):
            return
        await asyncio.sleep(_POLL_SECONDS)


def _has_started(state: RunState) -> bool:
    """Return whether perf and the stress clients have each either delivered data or failed."""
    first_data: dict[str, object] = {"perf_record": state.pipeline}
    if state.info.has_cluster:
        first_data["stress"] = state.stress.last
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


def _print(report: dict[str, Any], config: Config) -> None:
    text = format_json(report, config.full) if config.json else format_report(report)
    print(text, flush=True)
