"""Confines the failure of a reader to the one process that it reads."""

from __future__ import annotations

import signal
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from kvtop.runtimes.interface import InconsistentReadError, UnsupportedRuntimeError

CPU_SECONDS_PER_CHECK = 1.0
"""A call is ended at its second check. Real ones take milliseconds, but forged objects minutes."""

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


class ReaderError(Exception):
    """A reader cannot read its process, which is therefore given up. The message says why."""


class _OutOfTime(BaseException):
    """No `Exception`, so that a reader cannot catch it by accident."""


class Watchdog:
    """Makes all calls to readers. A process can have only one, in its main thread."""

    def __init__(self) -> None:
        self._is_in_call = False
        self._was_checked = False

    def start(self) -> None:
        """Limit the CPU time of calls from now on. One timer serves all, so a call costs little."""
        signal.signal(signal.SIGPROF, self._check)
        signal.setitimer(signal.ITIMER_PROF, CPU_SECONDS_PER_CHECK, CPU_SECONDS_PER_CHECK)

    def stop(self) -> None:
        """Stop the timer, whose signal would kill the process while Python exits."""
        signal.setitimer(signal.ITIMER_PROF, 0)

    def call(
        self,
        function: Callable[_Arguments, _Result],
        *arguments: _Arguments.args,
        **keywords: _Arguments.kwargs,
    ) -> _Result:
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
