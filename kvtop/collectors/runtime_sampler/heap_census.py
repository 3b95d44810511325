"""Counts the objects of processes that grow, in small steps between the rounds of sampling."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from io import FileIO
from time import monotonic, thread_time
from typing import Any

from kvtop.collectors.runtime_sampler.discovery import AnyProcess, read_maps
from kvtop.collectors.runtime_sampler.polled import PolledProcess
from kvtop.collectors.runtime_sampler.watchdog import ReaderError, Watchdog
from kvtop.linux.pagemap import PageMap
from kvtop.runtimes.interface import Census, Countable, InconsistentReadError
from kvtop.util.token_bucket import TokenBucket

_CPU_SHARE_WHILE_COUNTING = 0.25
_MAX_CPU_SECONDS_PER_STEP = 0.02
_CPU_SHARE, _BURST_CPU_SECONDS = 0.01, 1.0
"""The rate (fraction of a core) and burst of the token bucket for counting heap objects."""
_MAX_CPU_SECONDS = 6.0
"""The CPU time after which a count of heap objects is abandoned. Counting a real heap takes half of
this limit on a slow machine.
"""
_MAX_AT_ONCE = 4
_SECONDS_BETWEEN_CENSUSES = 20.0


class _Running:
    def __init__(self, steps: Census, files: ExitStack) -> None:
        self.steps = steps
        self.files = files
        self.due_at = 0.0
        self.cpu_seconds = 0.0


class Censuses:
    """Runs censuses, which count the objects on a process's heap."""

    def __init__(self, processes: Mapping[int, AnyProcess], watchdog: Watchdog) -> None:
        self.results: list[tuple[int, dict[str, Any]]] = []
        """The (PID, result) of each finished heap census. The caller clears the list."""
        self._processes = processes
        self._watchdog = watchdog
        self._running: dict[int, _Running] = {}
        self._started_at: dict[int, float] = {}
        self._stepped_at = monotonic()
        self._allowed_cpu_seconds = 0.0
        self._budget = TokenBucket(_CPU_SHARE, _BURST_CPU_SECONDS)

    def start(self, pid: int, maps: FileIO, pagemap: PageMap) -> None:
        """Start counting a process's heap objects, if due. Takes ownership of both files."""
        files = ExitStack()
        files.enter_context(maps)
        files.enter_context(pagemap)
        now, process = monotonic(), self._processes.get(pid)
        recent = now - _SECONDS_BETWEEN_CENSUSES
        self._started_at = {pid: at for pid, at in self._started_at.items() if at > recent}
        has_room = len(self._running) < _MAX_AT_ONCE and self._budget.balance > 0
        is_due = has_room and pid not in self._started_at and pid not in self._running
        reader = process.reader if isinstance(process, PolledProcess) else None
        if is_due and isinstance(reader, Countable):
            self._started_at[pid] = now
            self._running[pid] = _Running(reader.census(lambda: read_maps(maps), pagemap), files)
        else:
            files.close()

    def step(self) -> float:
        """Advance the oldest heap census that is due, and return the CPU seconds used."""
        now, cpu_before = monotonic(), thread_time()
        refill = _CPU_SHARE_WHILE_COUNTING * (now - self._stepped_at)
        allowed = min(self._allowed_cpu_seconds + refill, _MAX_CPU_SECONDS_PER_STEP)
        self._stepped_at = now
        for pid, census in self._running.items():
            if census.due_at <= now:
                goes_on = pid in self._processes and self._advance(pid, census, now + allowed)
                census.cpu_seconds += thread_time() - cpu_before
                if not goes_on or census.cpu_seconds > _MAX_CPU_SECONDS:
                    self._running.pop(pid).files.close()
                break
        cpu_seconds = thread_time() - cpu_before
        self._allowed_cpu_seconds = allowed - cpu_seconds
        self._budget.charge(cpu_seconds, now)
        return cpu_seconds

    def _advance(self, pid: int, census: _Running, deadline: float) -> bool:
        """Run a heap census until ``deadline``. Return False if it has finished or failed.

        A failure does not affect stack sampling.
        """

        def take_steps() -> bool:
            try:
                while census.due_at <= monotonic() < deadline:
                    census.due_at = next(census.steps)
            except StopIteration as end:
                self.results += [(pid, end.value)] if end.value else []
                return False
            return True

        try:
            return self._watchdog.call(take_steps)
        except ReaderError, InconsistentReadError:
            return False
