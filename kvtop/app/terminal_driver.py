"""Textual's terminal driver, with job control and an input thread that does not poll.

The driver uses the terminal only while kvtop is the shell's foreground job. In the background, the
application runs on, but the driver reads no keys and discards all output. So a recording continues
after ``bg``, and ``kill %1`` can end kvtop without being stopped by SIGTTOU.
"""

from __future__ import annotations

import asyncio
import os
import signal
import termios
from codecs import getincrementaldecoder
from contextlib import suppress
from select import select
from typing import Any, override

from textual import constants, events
from textual._xterm_parser import XTermParser
from textual.drivers.linux_driver import LinuxDriver

from kvtop.linux.terminal import is_background_job, is_behind_foreground_sudo, is_in_foreground
from kvtop.util.ascii_fallback import terminal_encoding
from kvtop.util.signals import IGNORED_AT_START

_ESCAPE_DELAY_SECONDS = 0.025
"""Seconds without further input after which an ESC byte counts as the Escape key.

ESCDELAY overrides this. A terminal writes an escape sequence at once, and Textual's default of 100
ms makes the key feel slow.
"""
_FOREGROUND_CHECK_SECONDS = 0.2
"""Seconds between checks whether ``fg`` has brought kvtop to the foreground. Polling is needed
because bash sends no signal if the job is already running.
"""


class TerminalDriver(LinuxDriver):
    """A Textual driver that uses the terminal only while kvtop is the foreground job.

    The signal handlers leave their work to the event loop, because a signal can interrupt a write.
    """

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._is_app_running = False
        self._has_terminal = False
        self._is_muted = True
        self._original_modes: list[Any] | None = None
        """The terminal's modes before kvtop first changed them. They are saved only once, because
        kvtop's own modes may still be set after SIGSTOP."""
        self._foreground_check: asyncio.TimerHandle | None = None
        self._stop_fd = os.eventfd(0)
        if "ESCDELAY" not in os.environ:
            constants.ESCAPE_DELAY = _ESCAPE_DELAY_SECONDS  # type: ignore[misc]
        if signal.SIGTSTP in IGNORED_AT_START:
            signal.signal(signal.SIGTSTP, signal.SIG_IGN)

    @override
    def start_application_mode(self) -> None:
        self._is_app_running = True
        self._take_terminal_in_foreground()

    @override
    def stop_application_mode(self) -> None:
        self._is_app_running = False
        self._release_terminal()

    @override
    def close(self) -> None:
        self.stop_application_mode()
        signal.signal(signal.SIGCONT, signal.SIG_DFL)
        if signal.SIGTSTP not in IGNORED_AT_START:
            signal.signal(signal.SIGTSTP, signal.SIG_DFL)

    @override
    def write(self, data: str) -> None:
        if not self._is_muted:
            super().write(data)

    def _suspend_job(self) -> None:
        """Do what the terminal would do on Ctrl-Z: stop all processes of the foreground job.

        If only kvtop stopped, the shell would go on waiting for a parent such as make.
        """
        self._suspend(0 if is_in_foreground() else os.getpid())

    @override
    def _sigtstp_application(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._suspend, os.getpid())

    @override
    def _sigcont_application(self, *_: object) -> None:
        self._is_muted = self._is_muted or is_background_job(self.fileno)
        self._loop.call_soon_threadsafe(self._resume)

    def _suspend(self, pid: int) -> None:
        """Release the terminal, and send SIGTSTP to ``pid``: kvtop's PID, or 0 for its group."""
        if signal.SIGTSTP in IGNORED_AT_START:
            return
        # Once the terminal is released, a further Ctrl-Z is a signal. It must not stop kvtop twice.
        handler = signal.signal(signal.SIGTSTP, signal.SIG_IGN)
        self._release_terminal()
        signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        os.kill(pid, signal.SIGTSTP)
        signal.signal(signal.SIGTSTP, handler)
        # If there is no shell that could continue the job, the kernel has discarded the signal, and
        # no SIGCONT will come.
        self._loop.call_soon(self._resume)

    def _resume(self) -> None:
        """Set the terminal up again after SIGCONT, if kvtop is in the foreground.

        The terminal is released first, because kvtop may have been stopped by SIGSTOP, which allows
        no clean-up.
        """
        # The kernel also sends SIGCONT to a process whose terminal has been closed.
        if self._is_app_running and os.isatty(self.fileno):
            self._release_terminal()
            self._take_terminal_in_foreground()
            if self._has_terminal:
                self.send_message(self.SignalResume())

    def _take_terminal_in_foreground(self) -> None:
        if is_background_job(self.fileno) and is_behind_foreground_sudo():
            # sudo does not notice ``fg`` either. When its command stops for lack of the terminal,
            # sudo hands the terminal over, and continues the command.
            os.kill(0, signal.SIGTTOU)
        if is_background_job(self.fileno):
            self._foreground_check = self._loop.call_later(_FOREGROUND_CHECK_SECONDS, self._resume)
            return
        self._has_terminal, self._is_muted = True, False
        super().start_application_mode()  # type: ignore[no-untyped-call]
        self._original_modes = self._original_modes or self.attrs_before

    def _release_terminal(self) -> None:
        if self._foreground_check is not None:
            self._foreground_check.cancel()
        if not self._has_terminal:
            return
        # After SIGSTOP, the shell has taken the terminal back, and has set its own modes. Only the
        # alternate screen and the mouse reports remain to be switched off.
        self.attrs_before = None if is_background_job(self.fileno) else self._original_modes
        self._is_muted = False
        handler = signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # Needed under ``stty tostop``.
        super().stop_application_mode()
        super().close()
        signal.signal(signal.SIGTTOU, handler)
        self._has_terminal, self._is_muted = False, True

    @override
    def disable_input(self) -> None:
        if self._key_thread is None:
            return
        signal.signal(signal.SIGWINCH, signal.SIG_DFL)
        self._disable_mouse_support()
        os.eventfd_write(self._stop_fd, 1)
        self._key_thread.join()
        self._key_thread = None
        os.eventfd_read(self._stop_fd)
        if not is_background_job(self.fileno):  # Otherwise, the pending input is the shell's.
            with suppress(termios.error):
                termios.tcflush(self.fileno, termios.TCIFLUSH)

    @override
    def run_input_thread(self) -> None:
        """Read terminal input, blocking instead of polling ten times a second as Textual does."""
        parser = XTermParser(self._debug)
        decode = getincrementaldecoder(terminal_encoding())("replace").decode
        may_be_pending = False
        while True:
            timeout = constants.ESCAPE_DELAY if may_be_pending else None
            readable, _, _ = select((self.fileno, self._stop_fd), (), (), timeout)
            if self._stop_fd in readable or is_background_job(self.fileno):
                return
            may_be_pending = self.fileno in readable
            if may_be_pending:
                data = os.read(self.fileno, 4096)
                if not data:
                    return
                if text := decode(data):
                    for event in parser.feed(text):
                        if _suspends(event):
                            self._loop.call_soon_threadsafe(self._suspend_job)
                            return  # A second Ctrl-Z would suspend kvtop again right after ``fg``.
                        self.process_message(event)
            for event in parser.tick():
                self.process_message(event)


def _suspends(event: object) -> bool:
    is_ctrl_z = isinstance(event, events.Key) and event.key == "ctrl+z"
    return is_ctrl_z and signal.SIGTSTP not in IGNORED_AT_START
