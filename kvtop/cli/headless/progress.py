"""Shows that a run without the UI is under way."""

from __future__ import annotations

import shutil
import sys
from math import isinf

from kvtop.cli.streams import show_status
from kvtop.config.settings import Config
from kvtop.session.base import Session
from kvtop.util.formatting import plural


class ProgressLine:
    """A progress line on standard error, if that is a terminal."""

    def __init__(self, session: Session, config: Config, duration: float) -> None:
        self._session = session
        self._duration = duration
        self._shown_text = ""
        # Redrawing would erase what a command or --batch prints.
        self._is_enabled = config.once and sys.stderr.isatty() and not config.command

    def show(self, seconds: float) -> None:
        """Redraw the line if its text has changed."""
        if not self._is_enabled:
            return
        state = self._session.state
        duration = "" if isinf(self._duration) else f"/{self._duration:g}"
        parts = [f"{int(seconds)}{duration} s"]
        if state.pipeline is None:
            parts.append("starting perf ...")
        else:
            parts.append(plural(state.pipeline.samples, "sample"))
        if state.throughput.last is not None:
            unit = "req/s" if state.requests.are_seen_by_kernel else "ops/s"
            parts.append(f"{state.throughput.last.rate:,.0f} {unit}")
        if self._session.recorder is not None and (recorded := self._session.recorder.current):
            parts.append(f"{recorded.size_text} recorded")
        text = f"kvtop: {'  '.join(parts)}"[: shutil.get_terminal_size().columns - 1]
        if text != self._shown_text:
            self._shown_text = text
            show_status(text)

    def clear(self) -> None:
        """Erase the line."""
        if self._shown_text:
            show_status("")
