"""Shuts a run down cleanly, even after a signal or the loss of its terminal."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any

lazy from textual.app import App

from kvtop.linux.terminal import is_in_foreground
from kvtop.util import budget
from kvtop.util.resources import explain_shortage
from kvtop.util.sanitize import safe_text
from kvtop.util.signals import exit_at_once, not_ignored, note_signal
lazy from kvtop.session.base import Session

_log = logging.getLogger("kvtop.run")
_SIGNAL_GRACE_SECONDS = 4.0
"""Seconds between a signal and a forced exit."""
_REPORT_GRACE_SECONDS = 30.0
"""The grace period of a run that still has to analyze its samples and print a report. On an
overloaded machine, that takes many seconds."""
_THREAD_JOIN_SECONDS = 4.0
_TERMINAL_POLL_SECONDS = 1.0
_MAX_PATH_LENGTH = 4096


class Shutdown:
    """Turns SIGTERM, SIGHUP and SIGINT into a clean exit with code 128 + signal.

    Signals that are already ignored stay ignored. Plain signal handlers are used, because asyncio's
    handlers would not run while a write to a dead terminal blocks the main thread. If clean-up has
    not begun after a grace period, the process exits at once; the supervisor and PR_SET_PDEATHSIG
    then stop its children.

    A repeated signal is ignored at first, because timeout(1) sends its signal twice. After
    `_SIGNAL_GRACE_SECONDS`, it ends the longer grace period of a run that ``reports_at_end``.
    """

    def __init__(self, *, reports_at_end: bool = False) -> None:
        self.exit_code = 0
        """128 plus the signal's number, or 0 until a signal arrives."""
        self._callback: Callable[[int], object] = lambda exit_code: None
        self._grace_seconds = _REPORT_GRACE_SECONDS if reports_at_end else _SIGNAL_GRACE_SECONDS
        self._signalled_at = 0.0
        self._forced_exit: threading.Timer | None = None
        self._is_command_running: Callable[[], bool] = lambda: False
        self._loop = asyncio.get_running_loop()
        self._loop.set_exception_handler(_handle_error_of_loop)
        threading.excepthook = _handle_error_of_thread
        for number in not_ignored(signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
            signal.signal(number, self._handle_signal)

    def on_signal(self, callback: Callable[[int], object]) -> None:
        """Set the callback that receives the exit code when a signal arrives.

        If a signal has already arrived, the callback runs at once.
        """
        self._callback = callback
        if self.exit_code:
            callback(self.exit_code)

    def cancel_on_signal(self, task: asyncio.Task[object]) -> None:
        """Make a signal cancel this task."""
        self.on_signal(lambda exit_code: task.cancel())

    def leave_keys_to_command(self, is_running: Callable[[], bool]) -> None:
        """Let a running command handle Ctrl-C and the quit key (SIGQUIT), as time(1) does.

        The terminal sends these signals to both kvtop and the command. The run ends when the
        command does.
        """
        self._is_command_running = is_running
        for number in not_ignored(signal.SIGQUIT):
            signal.signal(number, self._handle_signal)

    def _is_for_command(self, number: int) -> bool:
        if number not in (signal.SIGINT, signal.SIGQUIT):
            return False
        return self._is_command_running() and is_in_foreground()

    def ignore_signals(self) -> None:
        """Ignore further signals, because clean-up has begun."""
        self._callback = lambda exit_code: None
        if self._forced_exit is not None:
            self._forced_exit.cancel()

    async def run_app(self, app: App[int], mouse: bool) -> int:
        """Run a Textual application until it exits or a signal arrives. Returns the exit code."""
        self.on_signal(lambda exit_code: app.exit(return_code=exit_code))
        if os.isatty(0):
            threading.Thread(target=self._watch_terminal, daemon=True).start()
        renewal = asyncio.create_task(budget.renew_while_responsive())
        try:
            await app.run_async(mouse=mouse)
        finally:
            renewal.cancel()
        return self.exit_code or app.return_code or 0

    def _handle_signal(self, number: int, frame: FrameType | None) -> None:
        exit_code = note_signal(number)
        if self._is_for_command(number):
            return
        if self._forced_exit is None:
            self.exit_code, self._signalled_at = exit_code, time.monotonic()
            self._forced_exit = threading.Timer(self._grace_seconds, exit_at_once, (exit_code,))
            self._forced_exit.daemon = True
            self._forced_exit.start()
            self._loop.call_soon_threadsafe(self._callback, exit_code)
        elif time.monotonic() - self._signalled_at > _SIGNAL_GRACE_SECONDS:
            is_cleaning_up = self._forced_exit.finished.is_set()
            if not is_cleaning_up:
                exit_at_once(exit_code)

    def _watch_terminal(self) -> None:
        """Poll until the terminal closes, and then exit.

        Polling is needed because only a controlling terminal sends SIGHUP.
        """
        while os.isatty(0):
            time.sleep(_TERMINAL_POLL_SECONDS)
        self._handle_signal(signal.SIGHUP, None)


def _handle_error_of_loop(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    if not _log_if_shortage(context.get("exception")):
        loop.default_exception_handler(context)


def _handle_error_of_thread(failure: threading.ExceptHookArgs) -> None:
    if not _log_if_shortage(failure.exc_value):
        threading.__excepthook__(failure)


def _log_if_shortage(error: BaseException | None) -> bool:
    """Log an out-of-resources error instead of printing it, and return whether it was one.

    The collectors report the shortage to the user.
    """
    if shortage := explain_shortage(error):
        _log.info("%s", shortage, exc_info=error)
    return bool(shortage)


def print_saved_paths(paths: Iterable[Path]) -> None:
    """Print the files that were saved from the UI, since its notifications vanish on exit."""
    with suppress(OSError):  # The terminal may be gone.
        for path in paths:
            print(f"kvtop: saved {safe_text(str(path), _MAX_PATH_LENGTH)}", file=sys.stderr)


def run_event_loop(main: Coroutine[None, None, int]) -> int:
    """Run like `asyncio.run`, but exit the process if a thread is stuck when ``main`` is over.

    A read of the target's memory can block forever, for example on a page of a dead FUSE mount.
    """
    exit_code = 1

    def exit_now() -> None:
        with suppress(OSError, ValueError):
            sys.stdout.flush()
        exit_at_once(exit_code)

    watchdog = threading.Timer(_THREAD_JOIN_SECONDS, exit_now)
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


async def stop_recording(session: Session) -> int:
    """Stop recording, and return the exit code: 1, with a message, if the file is incomplete."""
    recorder = session.recorder
    if recorder is None:
        return 0
    await recorder.stop()
    if not recorder.problem:
        return 0
    print(f"kvtop: {recorder.problem}", file=sys.stderr)
    return 1
