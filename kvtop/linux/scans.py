"""Runs searches of /proc outside of the event loop, within one budget of CPU time.

A target controls how many descriptors and related processes there are to search, so per-process
limits do not bound the total. Instead, all searches share one budget, which `kvtop.linux.procfs`
checks at every file that it reads. A search that exhausts the budget is throttled, and its caller
gets the result at a later poll.

The runtime sampler imports this module, so it must stay quick to import.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import NamedTuple

from kvtop.util.token_bucket import TokenBucket

_CPU_SHARE = 0.05
"""Fraction of one core that all /proc scans may use: about 10,000 descriptors a second."""
_BURST_CPU_SECONDS = 0.3
"""The CPU seconds that /proc scans may use in a burst (the token bucket's capacity). That is enough
to find the owners of several sockets on an ordinary machine.
"""
_MIN_REST_SECONDS = 0.1
"""The shortest sleep of a throttled scan. Waking up for each file would cost more than reading
it."""
_MAX_WAIT_SECONDS = 1.0
"""How long a caller waits for a /proc scan that is starved of CPU or blocked in the kernel."""


class Finished[Subject, Result](NamedTuple):
    """The input, result and CPU time of a completed /proc scan."""

    subject: Subject
    result: Result
    cpu_seconds: float


class Scan[Subject, Result]:
    """Runs the function ``search``, which reads /proc, in a background thread when polled.

    Each function has its own thread, so a scan queues only behind scans with the same function.
    ``search`` must not use data that the event loop modifies.
    """

    def __init__(self, search: Callable[[Subject], Result]) -> None:
        self._search = search
        self._outcome: Finished[Subject, Result] | Exception | None = None
        self.is_pending = False

    def poll(self, subject: Subject) -> Finished[Subject, Result] | None:
        """Start ``search(subject)`` unless a scan is pending. Return the result, if ready.

        If the thread is free, this waits until the new scan ends or is throttled, but at most
        `_MAX_WAIT_SECONDS`. An unfinished scan gives None, and a later call returns the result,
        which is still for the original ``subject``. Exceptions from ``search`` are re-raised.
        """
        if not self.is_pending:
            self.is_pending = True
            _lane_of(self._search.__qualname__).start(partial(self._run, subject))
        outcome = self._outcome
        if outcome is None:
            return None
        self._outcome, self.is_pending = None, False
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def _run(self, subject: Subject) -> None:
        cpu_before = time.thread_time()
        try:
            result = self._search(subject)
        except Exception as error:
            self._outcome = error
        else:
            self._outcome = Finished(subject, result, time.thread_time() - cpu_before)


def keep_to_budget() -> None:
    """Sleep if this thread runs a /proc scan and the scans' CPU budget is used up."""
    if (lane := _this_thread.lane) is not None:
        lane.rest_if_in_debt()


class _Lane:
    """A daemon thread that runs /proc scans one after another."""

    def __init__(self) -> None:
        self._runs: SimpleQueue[tuple[Callable[[], None], threading.Event]] = SimpleQueue()
        self._stop_waiting = threading.Event()
        self._is_late = False
        """Whether the thread is busy with a scan that its caller has stopped waiting for."""
        self._cpu_seconds_charged = 0.0
        threading.Thread(target=self._serve, name="scans", daemon=True).start()

    def start(self, run: Callable[[], None]) -> None:
        """Queue a scan. If the thread is free, wait until the scan ends or is throttled."""
        stop_waiting = threading.Event()
        is_next = not self._is_late and self._runs.empty()
        self._runs.put((run, stop_waiting))
        if is_next and not stop_waiting.wait(_MAX_WAIT_SECONDS):
            self._is_late = True

    def rest_if_in_debt(self) -> None:
        if (seconds := self._charge()) > 0:
            self._is_late = True
            self._stop_waiting.set()
            time.sleep(max(seconds, _MIN_REST_SECONDS))

    def _charge(self) -> float:
        before, self._cpu_seconds_charged = self._cpu_seconds_charged, time.thread_time()
        with _budget_lock:
            _budget.charge(self._cpu_seconds_charged - before, time.monotonic())
            return _budget.seconds_to_repay

    def _serve(self) -> None:
        _this_thread.lane = self
        while True:
            run, self._stop_waiting = self._runs.get()
            run()
            self._charge()
            self._is_late = not self._runs.empty()
            self._stop_waiting.set()


class _ThisThread(threading.local):
    lane: _Lane | None = None


def _lane_of(function: str) -> _Lane:
    if function not in _lanes:
        _lanes[function] = _Lane()
    return _lanes[function]


_budget = TokenBucket(_CPU_SHARE, _BURST_CPU_SECONDS)
_budget_lock = threading.Lock()
_lanes: dict[str, _Lane] = {}
_this_thread = _ThisThread()
os.register_at_fork(after_in_child=_lanes.clear)
