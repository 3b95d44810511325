"""Regular expressions of users. Some would search for ever: a timer ends those after 0.15 s."""

from __future__ import annotations

import atexit
import re
import signal
import threading
from collections.abc import Callable
from functools import cache

SIMPLIFY = "simplify its regular expression, for example (a+)+ to a+"
_CPU_SECONDS_PER_TICK = 0.05
_MAX_TICKS_OF_SEARCH = 3
_ticks: int | None = None
"""Ticks of the timer since the present search began; None between searches."""


class SlowPatternError(Exception):
    """One sentence: which expression takes too long, and what to do."""


class UserPattern:
    """A compiled regular expression that finds nothing more once it has taken too long."""

    on_slow: Callable[[SlowPatternError], object] | None = None
    """Receives the error; without it, the error is raised."""

    def __init__(self, text: str, flags: int = 0) -> None:
        self.pattern = text
        self._regex: re.Pattern[str] | None = re.compile(text, flags)

    def search(self, text: str) -> re.Match[str] | None:
        regex = self._regex
        if regex is None:
            return None
        if threading.current_thread() is not threading.main_thread():
            return regex.search(text)
        try:
            return search(regex, text)
        except TimeoutError:
            self._regex = None
            error = SlowPatternError(f"/{self.pattern}/ takes too long: {SIMPLIFY}.")
            if UserPattern.on_slow is None:
                raise error from None
            UserPattern.on_slow(error)
            return None


Pattern = re.Pattern[str] | UserPattern


def search(pattern: re.Pattern[str], text: str) -> re.Match[str] | None:
    """Search, with TimeoutError after the limit. In the main thread only: a signal ends it."""
    global _ticks
    _start_timer()
    _ticks = 0
    try:
        return pattern.search(text)
    finally:
        _ticks = None


@cache
def _start_timer() -> None:
    signal.signal(signal.SIGVTALRM, _on_tick)
    signal.setitimer(signal.ITIMER_VIRTUAL, _CPU_SECONDS_PER_TICK, _CPU_SECONDS_PER_TICK)
    # Python forgets the handler at its end, and the signal would be deadly.
    atexit.register(signal.setitimer, signal.ITIMER_VIRTUAL, 0)


def _on_tick(number: int, frame: object) -> None:
    global _ticks
    if _ticks is None:
        return
    _ticks += 1
    if _ticks == _MAX_TICKS_OF_SEARCH:
        _ticks = None
        raise TimeoutError
