"""Respects the signals that a process was told to ignore, as by nohup or for a background job."""

import signal

IGNORED_AT_START = frozenset(
    number for number in signal.valid_signals() if signal.getsignal(number) is signal.SIG_IGN
) - {signal.SIGPIPE, signal.SIGXFSZ}
"""Python ignores those two before any code runs, and does not keep what it has found."""


def not_ignored(*numbers: signal.Signals) -> list[signal.Signals]:
    """Return those of the signals for which a handler may be installed."""
    return [number for number in numbers if number not in IGNORED_AT_START]


def stop_ignoring(number: signal.Signals) -> None:
    """Make this process receive a signal, such as the one with which its parent will end it."""
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
