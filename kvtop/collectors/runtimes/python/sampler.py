"""The process that samples Python stacks for kvtop. `protocol` describes how it is controlled.

It is a process of its own, so that kvtop's event loop and GIL cannot disturb its timing, and so
that the targets' memory is parsed with few privileges. It only reads: no target is stopped,
signalled or written to. It runs under ``python -I -S``, so it may import only the standard library
and kvtop.
"""

from __future__ import annotations

import json
import os
import random
import resource
import select
import signal
import socket
import sys
import time
from contextlib import suppress
from typing import Any

from kvtop.collectors.runtimes.pacing import JITTER, MIN_INTERVAL_SECONDS, CpuBudget, interval_at
from kvtop.collectors.runtimes.python.code_objects import Location
from kvtop.collectors.runtimes.python.discovery import ProcessTree
from kvtop.collectors.runtimes.python.process import Sample, Tick
from kvtop.collectors.runtimes.python.protocol import MAX_COMMAND_BYTES, Command, Report, SampleRow
from kvtop.collectors.runtimes.python.stack_reader import Stack
from kvtop.collectors.runtimes.python.wait_reader import MAX_THREADS_PER_REQUEST, WaitReader
from kvtop.linux.credentials import Credentials, drop_privileges
from kvtop.linux.procfs import proc_bytes
from kvtop.linux.scheduling import request_prompt_wakeups
from kvtop.linux.thread_probe import Wakeup, WakeupClock
from kvtop.workload.process import die_with_parent

STEADY_INTERVAL_SECONDS = 0.01
CPU_SHARE = 0.04  # of one core
_BURST_CPU_SECONDS = 0.5
_STEADY_DISCOVERY_INTERVAL_SECONDS = 0.05
_MAX_CPU_SHARE_OF_DISCOVERY = 0.01
_BURST_CPU_SECONDS_OF_DISCOVERY = 0.1
_MAX_INTERVALS_PER_SAMPLE = 2.0
"""If the sampler was held up for longer, the rest of that time has no sample."""
_REPORT_INTERVAL_SECONDS = 0.2
_MAX_LOCATIONS_PER_REPORT = 2048  # One more stack may double this; see MAX_REPORT_BYTES.
_MAX_ADDRESS_SPACE_BYTES = 4 << 30


class Sampler:
    """The main loop: waits for commands, looks for processes, takes samples and reports them."""

    def __init__(self, control: socket.socket, waits: WaitReader) -> None:
        now = time.monotonic()
        self._control = control
        self._waits = waits
        self._wakeup_clock = WakeupClock()
        self._samples: list[Sample] = []
        self._tree = ProcessTree(self._samples)
        self._budget = CpuBudget(CPU_SHARE, _BURST_CPU_SECONDS, now)
        self._discovery_budget = CpuBudget(
            _MAX_CPU_SHARE_OF_DISCOVERY, _BURST_CPU_SECONDS_OF_DISCOVERY, now
        )
        self._started_at = now
        self._python_found_at: float | None = None
        self._interval = interval_at(0.0, STEADY_INTERVAL_SECONDS)
        self._discovery_due_at = self._report_due_at = now
        self._reads = self._discarded = 0
        self._last_report: Report | None = None
        self._launcher: tuple[int, bytes] | None = None
        """The PID and command line of a process that is about to become the user's command."""

    def run(self) -> None:
        """Return when kvtop says so, or has exited."""
        select.select([self._control], [], [])  # The first report must follow the first command.
        due_at, cpu_before = time.monotonic(), time.thread_time()
        while self._serve_commands_until(due_at):
            wakeup, now = self._wakeup_clock.after_sleep(), time.monotonic()
            if self._is_awaiting_exec():
                self._report()
                self._started_at = now
                due_at, cpu_before = now + MIN_INTERVAL_SECONDS, time.thread_time()
                continue
            self._sample(wakeup)
            cpu_before -= self._read_waits()
            if now >= self._discovery_due_at:
                cpu_before += self._discover(now)
            if now >= self._report_due_at or self._tree.open_requests:
                self._report()
                self._report_due_at = now + _REPORT_INTERVAL_SECONDS
            cpu_now = time.thread_time()
            self._budget.charge(cpu_now - cpu_before, now)
            cpu_before = cpu_now
            due_at = self._next_round(now)
        self._tree.follow(())
        self._report()

    def _is_awaiting_exec(self) -> bool:
        if self._launcher is not None:
            pid, command_line = self._launcher
            if proc_bytes(f"{pid}/cmdline") != command_line:
                self._launcher = None
        return self._launcher is not None

    def _serve_commands_until(self, due_at: float) -> bool:
        """Return False if the sampler has to stop."""
        self._wakeup_clock.before_sleep()
        while select.select([self._control], [], [], max(0.0, due_at - time.monotonic()))[0]:
            message, descriptors, _, _ = socket.recv_fds(self._control, MAX_COMMAND_BYTES, 1)
            command: list[Any] = json.loads(message) if message else [Command.FINISH]
            match command:
                case [Command.FINISH]:
                    return False
                case [Command.FOLLOW, *pids]:
                    self._tree.follow(pids)
                    self._launcher, self._discovery_due_at = None, 0.0
                case [Command.AWAIT_EXEC, pid]:
                    self._tree.follow([pid])
                    self._launcher = pid, proc_bytes(f"{pid}/cmdline")
                case [Command.OPENED, pid, name]:
                    self._tree.receive_file(pid, name, descriptors[0] if descriptors else None)
                    self._discovery_due_at = 0.0
                case [Command.SET_CPU_SHARE, share]:
                    self._budget.share = share
                    self._discovery_budget.share = min(share, _MAX_CPU_SHARE_OF_DISCOVERY)
                case [Command.REFILL_BUDGET]:
                    self._budget.refill()
                    due_at = 0.0
            if not self._tree.pythons:
                due_at = min(due_at, self._discovery_due_at)
        return True

    def _discover(self, now: float) -> float:
        """Update the process tree, and return the CPU seconds that this took."""
        cpu_before = time.thread_time()
        self._tree.update(now)
        cost = time.thread_time() - cpu_before
        self._discovery_budget.charge(cost, now)
        interval = interval_at(now - self._started_at, _STEADY_DISCOVERY_INTERVAL_SECONDS)
        self._discovery_due_at = now + max(interval, self._discovery_budget.min_interval)
        return cost

    def _sample(self, wakeup: Wakeup | None) -> None:
        seconds = _MAX_INTERVALS_PER_SAMPLE * self._interval
        processes = list(self._tree.pythons.values())
        random.shuffle(processes)  # The last ones lose samples if the sampler is preempted.
        for process in processes:
            process.sample(Tick(time.monotonic(), seconds, wakeup), self._samples)
            self._reads += process.reads
            self._discarded += process.discarded
            process.reads = process.discarded = 0

    def _read_waits(self) -> float:
        """Find out what the newly blocked threads wait for, and return the helper's CPU seconds.

        This follows all stacks, because the helper's wake-up would displace a running thread.
        """
        pythons, cpu_before = self._tree.pythons, self._waits.cpu_seconds
        requests = [request for process in pythons.values() for request in process.wait_requests()]
        for start in range(0, len(requests), MAX_THREADS_PER_REQUEST):
            batch = requests[start : start + MAX_THREADS_PER_REQUEST]
            for request, wait in zip(batch, self._waits.read(batch), strict=False):
                pythons[request.pid].set_wait(request.tid, wait)
        return self._waits.cpu_seconds - cpu_before

    def _next_round(self, now: float) -> float:
        """Return the time of the next round."""
        if not self._tree.pythons:
            return self._discovery_due_at
        if self._python_found_at is None:
            self._python_found_at = now
        wanted = interval_at(now - self._python_found_at, STEADY_INTERVAL_SECONDS)
        self._interval = max(wanted, self._budget.min_interval)
        return now + self._interval * random.uniform(1 - JITTER, 1 + JITTER)

    def _report(self) -> None:
        tree = self._tree
        gils = {pid: process.gil for pid, process in tree.pythons.items()}
        state = Report(
            pids=list(tree.pythons),
            unsupported=tree.unsupported,
            is_denied=tree.is_denied,
            skipped_processes=tree.skipped,
            interval=self._interval,
            gils=[(pid, gil.start, gil.stop) for pid, gil in gils.items()],
        )
        news = state._replace(
            open_requests=tree.open_requests, reads=self._reads, discarded=self._discarded
        )
        if self._samples or tree.open_requests or self._reads or state != self._last_report:
            for report in _with_samples(news, state, self._samples):
                sys.stdout.buffer.write(report.encode())
            sys.stdout.buffer.flush()
        self._last_report = state
        self._samples.clear()
        tree.open_requests.clear()
        self._reads = self._discarded = 0


def _with_samples(first: Report, others: Report, samples: list[Sample]) -> list[Report]:
    """Return ``first`` with the samples, and copies of ``others`` for those that do not fit."""
    reports: list[Report] = []
    location_ids: dict[Location, int] = {}
    stack_ids: dict[Stack, int] = {}
    stacks: list[list[int]] = []
    rows: list[SampleRow] = []

    def finish_report() -> None:
        locations = [location[:3] for location in location_ids]
        report = others if reports else first
        reports.append(report._replace(locations=locations, stacks=stacks[:], samples=rows[:]))
        for collection in (location_ids, stack_ids, stacks, rows):
            collection.clear()

    for sample in samples:
        if len(location_ids) > _MAX_LOCATIONS_PER_REPORT:
            finish_report()
        stack_id = stack_ids.setdefault(sample.stack, len(stacks))
        if stack_id == len(stacks):
            stacks.append([location_ids.setdefault(at, len(location_ids)) for at in sample.stack])
        rows.append((*sample[:5], stack_id, sample.wait))
    finish_report()
    return reports


def _confine(credentials: Credentials) -> None:
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))  # A thread takes three.
    with suppress(ValueError):  # The limit is lower already.
        resource.setrlimit(resource.RLIMIT_AS, (_MAX_ADDRESS_SPACE_BYTES,) * 2)
    os.chdir("/")
    parent = os.getppid()
    drop_privileges(credentials)
    die_with_parent(parent, signal.SIGKILL)  # Changing the user has cancelled this.


def main() -> None:
    """Run the sampler. It drops privileges only now: another user may not read its modules."""
    control = socket.socket(fileno=sys.stdin.fileno())
    with suppress(ConnectionError):  # kvtop has exited.
        message, descriptors, _, _ = socket.recv_fds(control, MAX_COMMAND_BYTES, 1)
        if message:
            _, uid, gid, groups, capabilities = json.loads(message)
            _confine(Credentials(uid, gid, tuple(groups), capabilities))
            request_prompt_wakeups()
            Sampler(control, WaitReader(socket.socket(fileno=descriptors[0]))).run()
