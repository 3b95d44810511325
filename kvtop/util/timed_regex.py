"""Searches with Python's backtracking regex engine, under a CPU time limit.

This is for the patterns that the ``--ssh`` agent has to match, because it has only the standard
library: ``--attach-name``, and ``find`` and ``[log]`` in the file of an external cluster. All other
patterns from users run on RE2; see `kvtop.util.user_regex`.

One timer ticks for the rest of the run, so that a search needs no system calls.
"""

from __future__ import annotations

import atexit
import re
import signal
from functools import cache

SIMPLIFY = "simplify its regular expression, for example (a+)+ to a+"
_CPU_SECONDS_PER_TICK = 0.05
_MAX_TICKS_PER_SEARCH = 3
_ticks: int | None = None
"""Timer ticks since the current search started; None between searches."""


def search(pattern: re.Pattern[str], text: str) -> re.Match[str] | None:
    """Search the text, and raise TimeoutError after about 0.15 s of CPU time.

    Call this in the main thread only, because a signal interrupts the search.
    """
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
    # Python removes the handler during shutdown, after which the signal would kill the process.
    atexit.register(signal.setitimer, signal.ITIMER_VIRTUAL, 0)


def _on_tick(signal_number: int, frame: object) -> None:
    global _ticks
    if _ticks is None:
        return
    _ticks += 1
    if _ticks == _MAX_TICKS_PER_SEARCH:
        _ticks = None
        raise TimeoutError
