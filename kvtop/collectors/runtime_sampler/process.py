"""The base classes for the two ways to sample a process, `polled` and `unwound`."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import Collection
from contextlib import suppress
from itertools import islice
from math import inf
from time import monotonic, thread_time
from typing import NamedTuple

from kvtop.collectors.runtime_sampler.helper_client import HelperClient
from kvtop.collectors.runtime_sampler.protocol import WaitRow
from kvtop.collectors.runtime_sampler.watchdog import Watchdog
from kvtop.linux.procfs import Memory
from kvtop.linux.thread_probe import ThreadProbe, Wakeup
from kvtop.model.runtimes import Runtime
from kvtop.runtimes.interface import InconsistentReadError, LockOwners, Stack
from kvtop.util.token_bucket import TokenBucket
lazy from kvtop.collectors.runtime_sampler.stack_copies import StackCopies

MAX_THREADS = 2000
MAX_SECONDS_PER_IDLE_SAMPLE = 0.5
"""The seconds between samples of a thread that stays blocked, unless the thread is in `Quiet`."""
MAX_CPU_SECONDS_PER_PROCESS = 1.0
"""The CPU limit for sampling one process in one round, after which its remaining threads are
skipped. A stack forged by a malicious target can take this long to read, which delays all other
processes.
"""
_MIN_SECONDS_OF_LASTING_WAIT = 0.1
"""A lock's owner is looked up only after a wait this long, so that ordinary contention adds no
overhead."""
_SECONDS_BETWEEN_READS_OF_OWNER = 1.0
_MAX_CPU_SHARE_OF_OWNERS, _BURST_CPU_SECONDS_OF_OWNERS = 0.01, 0.1
_MAX_WAITERS_PER_READ = 256
RUNNING = WaitRow("running")


class Sample(NamedTuple):
    """A thread's stack at one moment. It is empty if no code of the runtime's language is on it."""

    time: float
    """Seconds on CLOCK_MONOTONIC."""
    pid: int
    tid: int
    seconds: float
    """How much of the thread's time, up to ``time``, the sample stands for."""
    runtime: str
    is_wall_clock: bool
    is_on_cpu: bool
    stack: Stack
    wait: WaitRow | None


class Quiet(NamedTuple):
    """The idle threads whose waits are reported less often (`kvtop.collectors.quiet_threads`)."""

    tids: frozenset[int] = frozenset()
    seconds_per_sample: float = MAX_SECONDS_PER_IDLE_SAMPLE
    """The seconds between samples of an idle thread's wait, after its first sample."""


class Round(NamedTuple):
    """One round of sampling."""

    time: float
    seconds: float
    """The most time that a sample of this round may represent."""
    wakeup: Wakeup | None
    quiet: Quiet = Quiet()


class Tools(NamedTuple):
    """The helpers and the output list that all sampled processes share."""

    samples: list[Sample]
    watchdog: Watchdog
    helper: HelperClient
    copies: StackCopies


class SampledThread:
    """What is remembered of a thread from one sample to the next."""

    def __init__(self, pid: int, tid: int) -> None:
        """Open the thread's files. Raises OSError if it has exited."""
        self.tid = tid
        self.probe = ThreadProbe(pid, tid)
        self.counters_off_cpu = b""
        """The thread's scheduler counters when its stack was last read. Empty if the thread was on
        a CPU.
        """
        self.blocked_in: Stack | None = None
        """The stack in which the thread is blocked, or None if there is no wait to report."""
        self.wait: WaitRow | None = None
        self.unreported_seconds = 0.0
        self.is_wait_reported = False
        self.last_blocked_at = 0.0
        self.read_at = -inf
        """When the thread's stack was last read, which can be after the round's start."""
        self.last_ran_at = self.owner_due_at = 0.0
        self.sampled_out_of_turn_at = -inf
        """When the thread was last sampled between rounds. The next sample covers only the time
        since then."""
        self.counters = b""

    def close(self) -> None:
        """Close the thread's files."""
        self.probe.close()


class SampledProcess[Thread: SampledThread](ABC):
    """A process whose runtime stacks are sampled. Always `close` it.

    Methods that read the runtime may raise ReaderError.
    """

    def __init__(self, pid: int, runtime: Runtime, memory: Memory, tools: Tools) -> None:
        """Prepare to sample a process. The new object owns ``memory``, and closes it in `close`."""
        self.pid = pid
        self.runtime = runtime
        self.reads = 0
        self.discarded = 0
        """How many of the stack reads counted in ``reads`` gave no consistent result."""
        self.problem = ""
        self.interpreter_locks: set[int] = set()
        """The futex addresses of the interpreter lock that threads were seen waiting on."""
        self.excess_cpu_seconds = 0.0
        """The CPU time spent on sampling this process beyond the limit per round. The excess is
        charged to later rounds.
        """
        self.memory = memory
        self._tools = tools
        self._call = tools.watchdog.call
        self._threads: dict[int, Thread] = {}
        self.sampled_at = monotonic()
        self._lock_owners: LockOwners | None = None
        self._owners_budget = TokenBucket(_MAX_CPU_SHARE_OF_OWNERS, _BURST_CPU_SECONDS_OF_OWNERS)

    @property
    def is_gone(self) -> bool:
        """Whether the process has exited, or has replaced its program with execve(2)."""
        try:
            return not os.pread(self.memory.fileno(), 1, 0)
        except OSError:
            return False  # There still is an address space, in which address 0 is not mapped.

    @property
    def caveat(self) -> str:
        """A warning about imprecise stacks, or an empty string."""
        return ""

    @property
    def tids(self) -> list[int]:
        """The threads that are sampled, the oldest first."""
        return list(self._threads)

    def add_threads(self, tids: Collection[int]) -> None:
        """Sample these threads too. Threads that exit are removed by `sample`."""
        for tid in tids:
            if tid not in self._threads and len(self._threads) < MAX_THREADS:
                with suppress(OSError):
                    self._threads[tid] = self._new_thread(tid)

    def sample(self, this_round: Round) -> None:
        """Take a sample of each thread that is running or blocked.

        A blocked thread's sample is held back until the thread runs again, or for half a second.
        """
        seconds = min(this_round.seconds, this_round.time - self.sampled_at)
        self.sampled_at = this_round.time
        cpu_deadline = thread_time() + MAX_CPU_SECONDS_PER_PROCESS
        threads = list(self._threads.values())
        self._sample_threads(threads, this_round._replace(seconds=seconds), cpu_deadline)

    def read_lock_owners(self, rows: list[tuple[int, int, int]]) -> None:
        """Append (PID, waiter TID, owner TID) to ``rows`` for threads in long lock waits.

        Only the waits that are due for another check are examined.
        """
        now, cpu_before = monotonic(), thread_time()
        if self._lock_owners is None or not self._owners_budget.has_tokens(now):
            return
        threads = {thread.probe.inner_tid: thread for thread in self._threads.values()}
        by_turn = sorted(threads.items(), key=lambda item: item[1].owner_due_at)
        due = (
            (tid, int(thread.wait.value))
            for tid, thread in by_turn
            if thread.wait and thread.wait.kind == "OnFutex" and now >= thread.owner_due_at
        )
        futexes = dict(islice(due, _MAX_WAITERS_PER_READ))
        owners: dict[int, int] = {}
        with suppress(InconsistentReadError):
            owners = self._call(self._lock_owners.lock_owners, futexes, threads) if futexes else {}
        for tid in futexes:
            waiter, owner = threads[tid], threads.get(owners.get(tid, 0))
            # Most waits have no owner, and are examined less and less often.
            pause = _SECONDS_BETWEEN_READS_OF_OWNER if owner else now - waiter.last_ran_at
            waiter.owner_due_at = now + pause
            with suppress(OSError):
                if owner and waiter.probe.counters() == waiter.counters_off_cpu:
                    rows.append((self.pid, waiter.tid, owner.tid))
        self._owners_budget.charge(thread_time() - cpu_before, now)

    def close(self) -> None:
        """Report the samples that are being held back, and close all files."""
        for thread in list(self._threads.values()):
            self._remove(thread)
        self.memory.close()

    @abstractmethod
    def ask_helper(self) -> None:
        """Complete the round's samples with answers from the privileged helper.

        Call this after polling all stacks, because waking the helper preempts a running thread.
        """

    @abstractmethod
    def _new_thread(self, tid: int) -> Thread:
        """Open a thread. Raises OSError if it has exited."""

    @abstractmethod
    def _look_at(self, thread: Thread, counters: bytes, this_round: Round) -> None:
        """Sample a thread that may have run since the last round. Raises OSError."""

    @abstractmethod
    def _reconsider_wait(self, thread: Thread) -> None:
        """Schedule another read of an idle thread's wait, if its cause is uncertain."""

    def _sample_threads(
        self, threads: list[Thread], this_round: Round, cpu_deadline: float
    ) -> None:
        for thread in threads:
            try:
                counters = thread.counters = thread.probe.counters()
                if counters != thread.counters_off_cpu:
                    self._report_blocked_time(thread)
                    thread.counters_off_cpu, thread.blocked_in, thread.wait = b"", None, None
                    thread.is_wait_reported, thread.last_ran_at = False, this_round.time
                    thread.owner_due_at = this_round.time + _MIN_SECONDS_OF_LASTING_WAIT
                    if thread_time() < cpu_deadline:
                        self._look_at(thread, counters, this_round)
                if thread.blocked_in is not None:
                    thread.unreported_seconds += this_round.seconds
                    thread.last_blocked_at = max(this_round.time, thread.read_at)
                    limit = MAX_SECONDS_PER_IDLE_SAMPLE
                    if thread.is_wait_reported and thread.tid in this_round.quiet.tids:
                        limit = this_round.quiet.seconds_per_sample
                    if thread.unreported_seconds >= limit:
                        self._report_blocked_time(thread)
                        thread.is_wait_reported = True
                        self._reconsider_wait(thread)
            except OSError:
                self._remove(thread)

    def _wait_of(self, thread: Thread) -> WaitRow | None:
        return thread.wait

    def _remove(self, thread: Thread) -> None:
        self._report_blocked_time(thread)
        self._threads.pop(thread.tid).close()

    def _report_blocked_time(self, thread: Thread) -> None:
        seconds, thread.unreported_seconds = thread.unreported_seconds, 0.0
        if seconds and thread.blocked_in is not None:
            time, wait = thread.last_blocked_at, self._wait_of(thread)
            self._add_sample(time, thread, seconds, thread.blocked_in, wait)

    def _add_sample(
        self,
        time: float,
        thread: Thread,
        seconds: float,
        stack: Stack,
        wait: WaitRow | None,
        *,
        is_wall_clock: bool = True,
        is_on_cpu: bool = False,
    ) -> None:
        kinds = is_wall_clock, is_on_cpu
        seconds = min(seconds, time - thread.sampled_out_of_turn_at)
        sample = Sample(time, self.pid, thread.tid, seconds, self.runtime.name, *kinds, stack, wait)
        self._tools.samples.append(sample)
