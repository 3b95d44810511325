"""Confines the failure of a reader to the one process that it reads."""

from __future__ import annotations

import signal
from collections.abc import Callable

from kvtop.runtimes.interface import InconsistentReadError, UnsupportedRuntimeError

CPU_SECONDS_PER_CHECK = 1.0
"""The watchdog timer's period in CPU seconds. A read is aborted if the timer fires twice during it.
Real reads take milliseconds, but objects forged by a target can take minutes.
"""


class ReaderError(Exception):
    """A process's stacks cannot be read, so it is no longer sampled. The message says why."""


class _OutOfTime(BaseException):
    """Aborts a slow read. It is not an `Exception`, so that readers do not catch it."""


class Watchdog:
    """Calls runtime readers with a CPU timeout. Use one per process, in the main thread."""

    def __init__(self) -> None:
        self._is_in_call = False
        self._was_checked = False

    def start(self) -> None:
        """Start the single SIGPROF timer that limits the CPU time of all calls."""
        signal.signal(signal.SIGPROF, self._check)
        signal.setitimer(signal.ITIMER_PROF, CPU_SECONDS_PER_CHECK, CPU_SECONDS_PER_CHECK)

    def stop(self) -> None:
        """Stop the timer, whose signal would kill the process while Python exits."""
        signal.setitimer(signal.ITIMER_PROF, 0)

    def call[**Arguments, Result](
        self,
        function: Callable[Arguments, Result],
        *arguments: Arguments.args,
        **keywords: Arguments.kwargs,
    ) -> Result:
        """Call a reader. Raises ReaderError and InconsistentReadError."""
        self._was_checked, self._is_in_call = False, True
        try:
            try:
                return function(*arguments, **keywords)
            finally:
                self._is_in_call = False
        except InconsistentReadError:
            raise
        except UnsupportedRuntimeError as error:
            raise ReaderError(str(error)) from None
        except _OutOfTime:
            raise ReaderError("reading a stack took too long") from None
        except Exception as error:
            raise ReaderError(f"kvtop's reader failed with {type(error).__name__}") from error

    def _check(self, *_: object) -> None:
        if self._is_in_call and self._was_checked:
            raise _OutOfTime
        self._was_checked = True
