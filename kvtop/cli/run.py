"""``kvtop run``: profiles without the UI and prints a summary, for scripts and CI jobs."""

from __future__ import annotations

import argparse
import asyncio
import shutil
import sys
import time
from dataclasses import replace
from typing import Any

from kvtop import __version__
from kvtop.analysis.run_metrics import client_totals
from kvtop.cli import start
from kvtop.cli.global_options import apply_global_options
from kvtop.cli.headless.data import make_report
from kvtop.cli.headless.json_output import format_json
from kvtop.cli.headless.loop import FLUSH_SECONDS_AFTER_SIGNAL, sample_for
from kvtop.cli.headless.missing_samples import report_missing_samples
from kvtop.cli.headless.text import format_report
from kvtop.config.settings import Config, UsageError, add_options, load
from kvtop.diagnosis.model import Diagnosis
from kvtop.profile.scope import WHOLE_RUN
from kvtop.session.base import Session
from kvtop.session.recorder import SavedRecording
from kvtop.state.run_state import RunState
from kvtop.util.formatting import plural, size_text
from kvtop.util.sanitize import safe_text

TAKES_COMMAND = True  # The command line may end in -- COMMAND.
_UNSUPPORTED_OPTIONS = (
    "pick", "theme", "no_mouse", "layers", "output", "batch", "once", "count",
)  # fmt: skip
_DESCRIPTION = """\
Profile without the UI until --duration is over, the targets exit, or SIGINT or SIGTERM arrives.
Then print a summary on standard output: as text, or as one JSON object with --json.
A command keeps its standard streams, so the text goes to standard error. kvtop exits with
the command's status.

  kvtop run --duration 30 --record out.kvtop
  kvtop run --duration 30 --json --attach 4211
  kvtop run --record out.kvtop -- python app.py
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.description = _DESCRIPTION
    parser.usage = "kvtop run [options] [-- COMMAND ARGS]"
    add_options(parser, without=_UNSUPPORTED_OPTIONS)


def run(arguments: argparse.Namespace) -> int:
    """Run the session. Returns 1 if it or its recording failed."""
    config = replace(load(arguments), once=True)
    apply_global_options(config)
    if config.pick:
        raise UsageError("kvtop run does not support --pick; use --attach PID.")
    return start.run(config, sample_and_summarize)


async def sample_and_summarize(session: Session, config: Config) -> int:
    """Sample until the run ends, and print the summary, even if a signal interrupts it."""
    started_at = time.monotonic()
    progress = _Progress(session, config)
    interrupted, diagnosis = False, None
    try:
        seconds = await sample_for(session, config.duration, progress.show)
        await session.finish()
        diagnosis = await session.final_diagnosis(WHOLE_RUN)
    except asyncio.CancelledError:
        interrupted = True
        seconds = time.monotonic() - started_at
        await session.finish(FLUSH_SECONDS_AFTER_SIGNAL)
    progress.clear()
    recorder = session.recorder
    # The recording ends right after this, so that both hold the same samples.
    report = summary(session, seconds, interrupted, diagnosis)
    recorded = await recorder.stop() if recorder is not None else None
    problem = recorder.problem if recorder is not None else ""
    report["run"] |= recording_fields(recorded, problem)
    if config.json:
        print(format_json(report, config.full), flush=True)
    else:
        print(format_report(report) + "\n".join(map(safe_text, summary_lines(report))), flush=True)
    if problem:
        print(f"kvtop: {problem}", file=sys.stderr)
    if interrupted:
        raise asyncio.CancelledError
    if report_missing_samples(session):
        return 1
    return 1 if problem or session.incomplete else 0


class _Progress:
    """A progress line on standard error, if that is a terminal."""

    def __init__(self, session: Session, config: Config) -> None:
        self._session = session
        self._duration = config.duration
        self._shown_text = ""
        # Redrawing would erase what a command prints.
        self._is_enabled = sys.stderr.isatty() and not config.command

    def show(self, seconds: float) -> None:
        """Redraw the line if its text has changed."""
        if not self._is_enabled:
            return
        state = self._session.state
        duration = "" if self._duration is None else f"/{self._duration:g}"
        parts = [f"{int(seconds)}{duration} s"]
        if state.pipeline is None:
            parts.append("starting perf ...")
        else:
            parts.append(plural(state.pipeline.samples, "sample"))
        if state.stress.last is not None:
            unit = "req/s" if state.serves_requests else "ops/s"
            parts.append(f"{state.stress.last.rate:,.0f} {unit}")
        if self._session.recorder is not None and (recorded := self._session.recorder.current):
            parts.append(f"{recorded.size_text} recorded")
        text = f"kvtop: {'  '.join(parts)}"[: shutil.get_terminal_size().columns - 1]
        if text != self._shown_text:
            self._shown_text = text
            print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)

    def clear(self) -> None:
        if self._shown_text:
            print("\r\x1b[K", end="", file=sys.stderr, flush=True)


def summary(
    session: Session,
    seconds: float,
    interrupted: bool,
    diagnosis: Diagnosis | None = None,
) -> dict[str, Any]:
    """Return the report of the whole run, plus ``run``, ``load`` and ``totals``.

    The profile covers only what the sample ring still holds: ten minutes, or an hour of a command.
    The caller adds `recording_fields` to ``run`` after stopping the recording.
    """
    state = session.state
    report = make_report(session, WHOLE_RUN.window, diagnosis)
    return {
        "run": {
            "kvtop": __version__,
            "host": state.info.host,
            "kernel": state.info.kernel,
            "perf": state.info.perf_version,
            "seconds": seconds,
            "interrupted": interrupted,
        },
        **report,
        "load": _load_summary(state),
        "totals": [
            {
                "label": label,
                "event": event,
                "value": total.amount,
                "multiplexed": state.counters.was_multiplexed(label, event),
            }
            for label in state.counters.labels
            for event in state.counters.events
            if (total := state.counters.total(label, event)) is not None
        ],
    }


def recording_fields(recorded: SavedRecording | None, problem: str) -> dict[str, Any]:
    """Return the keys of ``run`` that describe the recording, if there is one."""
    return {
        "recording": {"file": str(recorded.path), "bytes": recorded.size} if recorded else None,
        "recording_error": problem or None,
    }


def _load_summary(state: RunState) -> dict[str, Any] | None:
    """Return the stress clients' throughput and latency, or None if none ran."""
    clients, last = client_totals(state), state.stress.last
    if clients is None or last is None or state.serves_requests:
        return None
    latencies = {
        "p50": (clients.p50, state.stress.p50),
        "p99": (clients.p99, state.stress.p99),
        "p999": (clients.p999, state.stress.p999),
    }
    return {
        "operations": clients.operations,
        "errors": last.total_errors,
        "seconds": clients.seconds,
        "rate": clients.rate,
        **{
            name: None if median is None else {"median": median, "worst": series.highest}
            for name, (median, series) in latencies.items()
        },
    }


def summary_lines(report: dict[str, Any]) -> list[str]:
    """Format the keys that `summary` adds."""
    run, load = report["run"], report["load"]
    ended = "interrupted after" if run["interrupted"] else "ran for"
    # The report has the exact run time of a command that has exited.
    duration = "measured" if report["command"] else f"{ended} {run['seconds']:.1f} s"
    lines = [f"{duration} on {run['host']}, Linux {run['kernel']}"]
    if load is not None and load["rate"] is not None:
        lines.append(
            f"load: {load['operations']:,} operations, {load['rate']:,.0f} ops/s, "
            f"{load['errors']:,} errors"
        )
    if recording := run["recording"]:
        lines.append(f"recorded {size_text(recording['bytes'])} in {recording['file']}")
    return lines
