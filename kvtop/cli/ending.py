"""Ends a run in order, also after a signal or when its terminal is gone."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING

from kvtop.util import budget
from kvtop.util.sanitize import safe_text

if TYPE_CHECKING:
    from textual.app import App

_MAX_SECONDS_TO_JOIN_THREADS = 4.0

_MAX_PATH_LENGTH = 4096


class Ending:
    """Turns signals into an orderly end with exit code 128 + signal.

    Plain handlers, not the loop's: they run even where a dead terminal holds up the main thread.
    Then, after ``MAX_SECONDS_TO_END``, the process ends as it is; the supervisor and the kernel
    (PR_SET_PDEATHSIG) end its children.
    """

    MAX_SECONDS_TO_END = 3.0

    def __init__(self) -> None:
        self.code = 0
        self._act: Callable[[int], object] = lambda code: None
        self._last_resort: threading.Timer | None = None
        self._loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
            signal.signal(number, self._receive)

    def _receive(self, number: int, frame: FrameType | None) -> None:
        self.code = 128 + number
        if self._last_resort is None:
            self._last_resort = threading.Timer(self.MAX_SECONDS_TO_END, os._exit, (self.code,))
            self._last_resort.daemon = True
            self._last_resort.start()
        self._loop.call_soon_threadsafe(self._act, self.code)

    def on_signal(self, act: Callable[[int], object]) -> None:
        """Call ``act`` when a signal comes, at once if one has come already."""
        self._act = act
        if self.code:
            act(self.code)

    def cancel_on_signal(self, task: asyncio.Task[object]) -> None:
        self.on_signal(lambda code: task.cancel())

    async def run(self, app: App[int], mouse: bool) -> int:
        """Run an application to its end; return the exit code."""
        self.on_signal(lambda code: app.exit(return_code=code))
        if os.isatty(0):
            threading.Thread(target=self._watch_terminal, daemon=True).start()
        renewal = asyncio.create_task(budget.renew_while_responsive())
        try:
            await app.run_async(mouse=mouse)
        finally:
            renewal.cancel()
        return self.code or app.return_code or 0

    def _watch_terminal(self) -> None:
        """End when the terminal is gone: SIGHUP reaches only processes that it controls."""
        while os.isatty(0):
            time.sleep(1.0)
        self._receive(signal.SIGHUP, None)

    def ignore_signals(self) -> None:
        """Ignore further signals, because the run is ending already."""
        self._act = lambda code: None
        if self._last_resort is not None:
            self._last_resort.cancel()


def print_saved_paths(paths: Iterable[Path]) -> None:
    """List the files that were saved from the screen, whose notifications are gone with it."""
    with suppress(OSError):  # The terminal may be gone.
        for path in paths:
            print(f"kvtop: saved {safe_text(str(path), _MAX_PATH_LENGTH)}", file=sys.stderr)


def run_event_loop(main: Coroutine[None, None, int]) -> int:
    """Run like `asyncio.run`, but exit the process if a thread is stuck when ``main`` is over.

    A read of the target's memory can block for good, for example on a page of a dead FUSE mount.
    """
    exit_code = 1

    def exit_now() -> None:
        with suppress(OSError, ValueError):
            sys.stdout.flush()
        os._exit(exit_code)

    watchdog = threading.Timer(_MAX_SECONDS_TO_JOIN_THREADS, exit_now)
    watchdog.daemon = True
    try:
        with asyncio.Runner() as runner:
            try:
                exit_code = runner.run(main)
            finally:
                watchdog.start()
    finally:
        watchdog.cancel()
    return exit_code
