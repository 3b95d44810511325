"""Ends the process with an error after some CPU time, even inside a call that holds the GIL.

Python runs signal handlers only between bytecodes, and ``re`` looks for signals only every few
thousand steps, each of which may scan megabytes. So this uses two POSIX timers whose callbacks are
C functions, which libc calls in a thread of its own (SIGEV_THREAD in sigevent(7)): ``warnx`` prints
the message, and ``_exit`` follows a moment later. No ``finally`` block runs.
"""

from __future__ import annotations

import ctypes
import time
from functools import cache

_SIGEV_THREAD = 2
_SECONDS_TO_PRINT = 0.05
_libc = ctypes.CDLL(None)
_PROGRAM_NAME = ctypes.create_string_buffer(b"kvtop")


class _SigEvent(ctypes.Structure):
    _fields_ = (
        ("sigev_value", ctypes.c_void_p),
        ("sigev_signo", ctypes.c_int),
        ("sigev_notify", ctypes.c_int),
        ("sigev_notify_function", ctypes.c_void_p),
        ("sigev_notify_attributes", ctypes.c_void_p),
        ("padding", ctypes.c_char * 64),
    )


class _ITimerSpec(ctypes.Structure):
    _fields_ = (
        ("interval_sec", ctypes.c_long),
        ("interval_nsec", ctypes.c_long),
        ("value_sec", ctypes.c_long),
        ("value_nsec", ctypes.c_long),
    )


@cache
def _timer_library() -> ctypes.CDLL:
    """Return the library with timer_create(2), which glibc kept in librt before 2.34."""
    return _libc if hasattr(_libc, "timer_create") else ctypes.CDLL("librt.so.1")


class _CpuTimer:
    """Calls a libc function with one argument when the process has used some more CPU time."""

    def __init__(self, function: str, argument: int) -> None:
        address = ctypes.cast(getattr(_libc, function), ctypes.c_void_p)
        event = _SigEvent(argument, 0, _SIGEV_THREAD, address)
        self._id = ctypes.c_void_p()
        clock = time.CLOCK_PROCESS_CPUTIME_ID
        status = _timer_library().timer_create(clock, ctypes.byref(event), ctypes.byref(self._id))
        # It fails if the user has no timers or threads left. We then go on without this timer.
        self._exists = status == 0

    def set(self, seconds: float) -> None:
        if self._exists:
            setting = _ITimerSpec(0, 0, int(seconds), int(seconds % 1 * 1e9))
            _timer_library().timer_settime(self._id, 0, ctypes.byref(setting), None)

    def close(self) -> None:
        if self._exists:
            self._exists = False
            _timer_library().timer_delete(self._id)


class KillSwitch:
    """Prints ``kvtop: message`` and exits with ``exit_code``, unless it is set again in time."""

    def __init__(self, message: str, exit_code: int) -> None:
        program_name = ctypes.c_void_p.in_dll(_libc, "program_invocation_short_name")
        program_name.value = ctypes.addressof(_PROGRAM_NAME)  # warnx's prefix
        self._format = ctypes.create_string_buffer(message.replace("%", "%%").encode())
        self._print = _CpuTimer("warnx", ctypes.addressof(self._format))
        self._exit = _CpuTimer("_exit", exit_code)

    def set(self, cpu_seconds: float) -> None:
        """Go off after ``cpu_seconds`` from now, which must be positive."""
        self._print.set(cpu_seconds)
        self._exit.set(cpu_seconds + _SECONDS_TO_PRINT)

    def close(self) -> None:
        """Disarm the switch for good."""
        self._print.close()
        self._exit.close()
