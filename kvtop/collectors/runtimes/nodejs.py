"""Finds the Node.js processes among the targets and their descendants, and samples each of them.

perf cannot name the code that V8 compiles, unless Node.js was started with ``--perf-basic-prof``.
`NodeProcess` reads the names from outside instead: the target needs no option and writes no file.

The search and the sampling run in threads, because the event loop is busiest just when a command
starts. Node.js takes tens of milliseconds to reach a script, so a new process is found in time.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from functools import partial

from kvtop.collectors.base import StatusReporter
from kvtop.collectors.runtimes.base import SampledIntervals
from kvtop.collectors.runtimes.node_process import NodeProcess, ThreadStack, runs_node
from kvtop.collectors.runtimes.pacing import CpuBudget
from kvtop.events import Emit, Health, RuntimeSampleBatch, StackSample
from kvtop.linux.process_tree import TaskCreationWatch, children_of
from kvtop.profile.stacks import StackTable
from kvtop.symbols.perf_map import has_perf_map
from kvtop.util.async_tasks import set_within

MAX_NODE_PROCESSES = 64
_MAX_SEARCHED_PROCESSES = 1024
_MIN_SEARCH_INTERVAL_SECONDS = 0.01
_SEARCH_INTERVAL_PER_SECOND_OF_AGE = 0.01
"""A process that is found late then lacks at most 1% of the run so far."""
_MAX_SEARCH_INTERVAL_SECONDS = 2.0
_MAX_CPU_SHARE_OF_SEARCH = 0.005
_BURST_CPU_SECONDS_OF_SEARCH = 0.1
_BATCH_SECONDS = 0.1

_CallInLoop = Callable[[Callable[[Emit], None]], object]
"""Has the event loop call a function with the collector's ``emit``."""


class NodeStacks(StatusReporter):
    """Emits wall-clock and on-CPU samples of the Node.js processes that write no perf map."""

    name = "node"

    def __init__(self, table: StackTable, pids: Callable[[], Iterable[int]]) -> None:
        """``pids`` returns the current targets. It is called from another thread."""
        self._table = table
        self._pids = pids
        self._must_stop = threading.Event()
        self._has_stopped = asyncio.Event()
        self._has_stopped.set()

    async def run(self, emit: Emit) -> None:
        """Sample until cancelled or finished."""
        loop = asyncio.get_running_loop()
        self._must_stop.clear()
        self._has_stopped.clear()
        threads = ThreadPoolExecutor(1 + MAX_NODE_PROCESSES, "node-sampler")
        try:
            await loop.run_in_executor(
                threads, self._search, threads, lambda call: loop.call_soon_threadsafe(call, emit)
            )
        finally:
            self._must_stop.set()
            await asyncio.to_thread(threads.shutdown)
            self._has_stopped.set()

    async def finish(self, within: float) -> None:
        """Stop sampling, and return when the last samples have been emitted."""
        self._must_stop.set()
        await set_within(self._has_stopped, within)

    def _search(self, threads: ThreadPoolExecutor, call_in_loop: _CallInLoop) -> None:
        """Start a sampling thread for each new Node.js process, until told to stop."""
        started_at = time.monotonic()
        budget = CpuBudget(_MAX_CPU_SHARE_OF_SEARCH, _BURST_CPU_SECONDS_OF_SEARCH, started_at)
        creation = TaskCreationWatch(_MAX_SEARCH_INTERVAL_SECONDS)
        family: set[int] = set()
        sampled: dict[int, Future[bool]] = {}
        excluded: set[int] = set()
        interval = 0.0
        while not self._must_stop.wait(interval):
            now, cpu_before = time.monotonic(), time.thread_time()
            targets = set(self._pids())
            if creation.should_scan(now) or not targets <= family:
                family = _with_descendants(targets)
                excluded &= family
            for pid in [pid for pid, future in sampled.items() if future.done()]:
                if not sampled.pop(pid).result():
                    excluded.add(pid)
            for pid in filter(runs_node, family - excluded - sampled.keys()):
                if len(sampled) < MAX_NODE_PROCESSES:
                    sampled[pid] = threads.submit(self._follow, pid, call_in_loop)
            budget.charge(time.thread_time() - cpu_before, now)
            interval = max(_search_interval(now - started_at), budget.min_interval)

    def _follow(self, pid: int, call_in_loop: _CallInLoop) -> bool:
        """Sample a process until it exits or calls execve(2). Return False to give up on it."""
        try:
            with closing(NodeProcess(pid)) as process:
                return self._sample(process, call_in_loop)
        except OSError as error:
            reason = f"the process cannot be inspected ({error.strerror})"
        except LookupError:
            reason = "this build of Node.js has no debugger metadata"
        if not runs_node(pid):
            return True
        if not has_perf_map(pid):
            message = f"JavaScript names are missing: {reason}."
            call_in_loop(partial(self._report, health=Health.UNAVAILABLE, reason=message))
        return False

    def _sample(self, process: NodeProcess, call_in_loop: _CallInLoop) -> bool:
        """Hand over batches of samples. Return False if perf can name the functions itself."""
        is_first_batch, is_last_batch = True, False
        while not is_last_batch:
            stacks = process.sample_for(_BATCH_SECONDS, self._must_stop)
            is_last_batch = process.has_ended or self._must_stop.is_set()
            if not stacks:
                continue
            # Not checked earlier, because V8 creates the map while it starts.
            if is_first_batch and has_perf_map(process.pid):
                return False
            is_first_batch = False
            call_in_loop(partial(self._emit_samples, process.pid, stacks))
        return True

    def _emit_samples(self, pid: int, stacks: list[ThreadStack], emit: Emit) -> None:
        table, samples, intervals = self._table, [], SampledIntervals()
        for sampled_at, tid, event, seconds, frames, wait in stacks:
            stack = table.stack_id([table.intern(frame) for frame in frames])
            weight = round(1e9 * seconds)
            samples.append(StackSample(sampled_at, pid, tid, "node", event, weight, stack))
            if wait is not None:
                intervals.add(sampled_at, pid, tid, seconds, wait)
        emit(RuntimeSampleBatch(tuple(samples)))
        intervals.report(emit)


def _search_interval(age_seconds: float) -> float:
    interval = _SEARCH_INTERVAL_PER_SECOND_OF_AGE * age_seconds
    return min(max(interval, _MIN_SEARCH_INTERVAL_SECONDS), _MAX_SEARCH_INTERVAL_SECONDS)


def _with_descendants(pids: Iterable[int]) -> set[int]:
    family = set(pids)
    unvisited = list(family)
    while unvisited and len(family) < _MAX_SEARCHED_PROCESSES:
        # A shell that kvtop is attached to may be the one that started kvtop.
        children = set(children_of(unvisited.pop())) - family - {os.getpid()}
        family |= children
        unvisited += children
    return family
