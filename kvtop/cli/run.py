"""``kvtop run``: a run without a screen, for scripts and CI jobs, with a summary at its end."""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import sys
import time
from typing import Any

from kvtop import __version__
from kvtop.analysis import run_metrics as figures
from kvtop.cli.global_options import apply_global_options
from kvtop.cli.print_report import (
    format_report,
    make_report,
    report_missing_samples,
    sample_for,
)
from kvtop.config.settings import Config, UsageError, add_options, load
from kvtop.diagnosis.model import Diagnosis
from kvtop.profile.scope import WHOLE_RUN
from kvtop.session.base import Session
from kvtop.session.recorder import SavedRecording
from kvtop.state.run_state import RunState
from kvtop.util.formatting import plural, size_text
from kvtop.util.sanitize import safe_text

TAKES_COMMAND = True  # the command line may end in -- COMMAND
_UNUSED_OPTIONS = (
    "pick", "theme", "no_mouse", "layers", "output", "batch", "once", "count",
)  # fmt: skip
_DESCRIPTION = """\
Run without a screen until --duration is over, the targets have ended, or SIGINT or SIGTERM comes;
then print a summary on standard output: text, or with --json one JSON object.

  kvtop run --duration 30 --record out.kvtop
  kvtop run --duration 30 --json --attach 4211
  kvtop run --record out.kvtop -- python app.py
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = _DESCRIPTION
    parser.usage = "kvtop run [options] [-- COMMAND ARGS]"
    add_options(parser, without=_UNUSED_OPTIONS)


def run(arguments: argparse.Namespace) -> int:
    """Run to the end; return 1 where the run or its recording failed."""
    from kvtop.cli.start import run as run_config

    config = load(arguments)
    apply_global_options(config)
    if config.pick:
        raise UsageError("kvtop run has no list to pick from: name the processes with --attach.")
    return run_config(config, _go)


async def _go(session: Session, config: Config) -> int:
    """Wait for the end, also by a signal, and print the summary."""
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
        await session.finish(1.0)
    progress.clear()
    recorder = session.recorder
    # The recording ends right after this, so that both hold the same samples.
    report = summary(session, config, seconds, interrupted, diagnosis)
    recorded = await recorder.stop() if recorder is not None else None
    problem = recorder.problem if recorder is not None else ""
    report["run"] |= recording_facts(recorded, problem)
    if config.json:
        print(json.dumps(report), flush=True)
    else:
        print(format_report(report) + "\n".join(map(safe_text, summary_lines(report))), flush=True)
    if problem:
        print(f"kvtop: {problem}", file=sys.stderr)
    if interrupted:
        raise asyncio.CancelledError
    return report_missing_samples(session) or int(bool(problem) or session.incomplete)


class _Progress:
    """One line on standard error, where that is a terminal."""

    def __init__(self, session: Session, config: Config) -> None:
        self._session = session
        self._duration = config.duration
        self._shown_text = ""
        self._is_terminal = sys.stderr.isatty()

    def show(self, seconds: float) -> None:
        """Show the progress; the same text is not printed again."""
        if not self._is_terminal:
            return
        state = self._session.state
        duration = "" if self._duration is None else f"/{self._duration:g}"
        parts = [f"{int(seconds)}{duration} s"]
        if state.pipeline is None:
            parts.append("starting perf ...")
        else:
            parts.append(plural(state.pipeline.samples, "sample"))
        if state.stress.last is not None:
            parts.append(f"{state.stress.last.rate:,.0f} ops/s")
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
    config: Config,
    seconds: float,
    interrupted: bool,
    diagnosis: Diagnosis | None = None,
) -> dict[str, Any]:
    """A report of ``kvtop --json`` over the whole run, with ``run``, ``load`` and ``totals``.

    The profile covers the last ten minutes, which the ring still holds. `recording_facts` are
    added to ``run`` later.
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
        "load": _load_facts(state),
        "totals": [
            {
                "label": label,
                "event": event,
                "value": total.amount,
                "shared": state.counters.was_multiplexed(label, event),
            }
            for label in state.counters.labels
            for event in state.counters.events
            if (total := state.counters.total(label, event)) is not None
        ],
    }


def recording_facts(recorded: SavedRecording | None, problem: str) -> dict[str, Any]:
    """The part of ``run`` about the recording; its file is None where nothing was recorded."""
    return {
        "recording": recorded and {"file": str(recorded.path), "bytes": recorded.size},
        "recording_problem": problem,
    }


def _load_facts(state: RunState) -> dict[str, Any] | None:
    """Throughput and latency of the clients over the run; None without clients."""
    clients, last = figures.client_totals(state), state.stress.last
    if clients is None or last is None:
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
    run, load = report["run"], report["load"]
    ended = "was ended by a signal after" if run["interrupted"] else "ran for"
    lines = [f"{ended} {run['seconds']:.1f} s on {run['host']}, Linux {run['kernel']}"]
    if load is not None and load["rate"] is not None:
        lines.append(
            f"load: {load['operations']:,} operations, {load['rate']:,.0f} a second, "
            f"{load['errors']:,} errors"
        )
    if recording := run["recording"]:
        lines.append(f"recorded {size_text(recording['bytes'])} in {recording['file']}")
    return lines
