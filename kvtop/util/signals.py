"""Treats signals as shells expect.

Signals that the process was told to ignore, as by nohup or for a background job, stay ignored.
A process that ends because of Ctrl-C dies from SIGINT. If it only exits with code 130, a shell
assumes that it has handled the signal, and goes on with its loop or script.
"""

import os
import signal
import sys
lazy import ctypes
lazy from typing import NoReturn

IGNORED_AT_START = frozenset(
    number for number in signal.valid_signals() if signal.getsignal(number) is signal.SIG_IGN
) - {signal.SIGPIPE, signal.SIGXFSZ}
"""The signals that were ignored when the process started. SIGPIPE and SIGXFSZ are left out, because
Python always ignores them."""
_received: set[int] = set()


def not_ignored(*numbers: signal.Signals) -> list[signal.Signals]:
    """Return the given signals, except any that were ignored when the process started."""
    return [number for number in numbers if number not in IGNORED_AT_START]


def stop_ignoring(number: signal.Signals) -> None:
    """Unblock a signal, and restore its default action if it is ignored."""
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])


def note_signal(number: int) -> int:
    """Remember that this process has received a signal, and return the exit code for it."""
    _received.add(number)
    return 128 + number


def _is_due_to_sigint(exit_code: int) -> bool:
    """Return False for a 130 that is only passed on, such as that of a profiled command."""
    return exit_code == 128 + signal.SIGINT and signal.SIGINT in _received


def die_if_interrupted(exit_code: int) -> None:
    """Raise a silent KeyboardInterrupt if SIGINT has caused the exit code.

    If nothing catches it, Python runs its exit handlers, and then dies from SIGINT.
    """
    if _is_due_to_sigint(exit_code):
        sys.excepthook = lambda *exception: None
        raise KeyboardInterrupt


def exit_at_once(exit_code: int) -> NoReturn:
    """End the process from any thread, without clean-up, and from SIGINT if that is the cause."""
    try:
        if _is_due_to_sigint(exit_code):
            # `signal.signal` works only in the main thread.
            ctypes.CDLL(None).signal(signal.SIGINT, None)
            signal.raise_signal(signal.SIGINT)
    finally:
        os._exit(exit_code)
