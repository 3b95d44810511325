"""Runs the Python sampler process (`sampler`), and turns its reports into events."""

from __future__ import annotations

import asyncio
import json
import os
import socket
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from functools import lru_cache
from io import FileIO

from kvtop.collectors.base import StatusReporter
from kvtop.collectors.perf.errors import ptrace_permission_hint
from kvtop.collectors.runtimes.base import SampledIntervals, samples_of_thread
from kvtop.collectors.runtimes.python.discovery import MAX_PYTHON_PROCESSES
from kvtop.collectors.runtimes.python.interpreter import may_be_python
from kvtop.collectors.runtimes.python.protocol import (
    MAX_REPORT_BYTES,
    TARGET_FILES,
    Command,
    Report,
    WaitRow,
)
from kvtop.collectors.runtimes.python.sampler import CPU_SHARE, STEADY_INTERVAL_SECONDS
from kvtop.collectors.runtimes.python.wait_rows import decode_wait
from kvtop.collectors.thread_names import ThreadNames
from kvtop.events import PYTHON_SAMPLER, Emit, Health, RuntimeSampleBatch, StackSample
from kvtop.linux import gateway
from kvtop.linux.credentials import (
    CAP_SETGID,
    CAP_SETUID,
    CAP_SYS_PTRACE,
    NOBODY,
    Credentials,
    has_capabilities,
)
from kvtop.linux.permissions import read_permissions
from kvtop.linux.procfs import ancestors, proc_bytes, read_stat
from kvtop.linux.subprocesses import PIPE_SIZE, Child, big_pipe, wait_readable
from kvtop.profile.frames import NO_PYTHON_FRAME, managed_frame
from kvtop.profile.stacks import StackTable
from kvtop.util.async_tasks import cancel, set_within
from kvtop.util.sanitize import safe_text

_SECONDS_BETWEEN_CHECKS_FOR_PYTHON = 1.0
_SECONDS_TO_START = 10.0
_MIN_READS_TO_JUDGE = 200
_MAX_DISCARDED_SHARE = 0.1
"""Short-lived functions are discarded more often than others, so above this the shares suffer."""
_NOTABLY_SLOW_INTERVAL_SECONDS = 3 * STEADY_INTERVAL_SECONDS

_cached_frame = lru_cache(maxsize=20_000)(managed_frame)
_cached_wait = lru_cache(maxsize=1024)(decode_wait)


class SamplerError(Exception):
    """The sampler process has failed."""


class PythonStacks(StatusReporter):
    """Emits the stacks of the followed Python processes and their descendants, and its status."""

    name = PYTHON_SAMPLER

    def __init__(self, table: StackTable, pids: Iterable[int], is_command: bool = False) -> None:
        """``is_command`` says that ``pids`` is a command which kvtop is about to start.

        The sampler then starts at once, and waits for that process to call execve(2). Otherwise it
        starts when one of ``pids`` runs Python.
        """
        self.sampled_pids: frozenset[int] = frozenset()
        self.problem = ""
        """Why some Python process cannot be sampled, as a sentence."""
        self._table = table
        self._pids = tuple(pids)
        self._is_command = is_command
        self._awaits_exec = is_command
        self._cpu_share = CPU_SHARE
        self._thread_names = ThreadNames()
        self._child: Child | None = None
        self._helper: Child | None = None
        self._gils: dict[int, range] = {}
        self._control: socket.socket | None = None
        self._has_reported = asyncio.Event()
        self._has_exited = asyncio.Event()
        self._is_finishing = False
        self._cpu_seconds = self._cpu_seconds_of_ended = 0.0
        self._reads = self._discarded = 0

    @property
    def child_pids(self) -> tuple[int, ...]:
        """The PIDs of the sampler and of its helper, while they run."""
        return tuple(child.pid for child in (self._child, self._helper) if child is not None)

    @property
    def cpu_seconds(self) -> float:
        """The CPU time that the sampler has used so far."""
        if stats := list(filter(None, map(read_stat, self.child_pids))):
            used = sum(stat.cpu for stat in stats)
            self._cpu_seconds = self._cpu_seconds_of_ended + used
        return self._cpu_seconds

    def is_gil(self, pid: int, address: int) -> bool:
        """Return whether a futex belongs to the GIL of a process that has been sampled."""
        return address in self._gils.get(pid, ())

    def follow(self, pids: Iterable[int]) -> None:
        """Sample these processes and their descendants from now on."""
        self._pids, self._awaits_exec = tuple(pids), False
        self._send(Command.FOLLOW, *self._pids)

    def limit_cpu(self, share: float) -> None:
        """Let the sampler use this share (0..1) of one core in the long run."""
        self._cpu_share = share
        self._send(Command.SET_CPU_SHARE, share)

    def sample_faster(self) -> None:
        """Let the sampler exceed its CPU share for a while."""
        self._send(Command.REFILL_BUDGET)

    async def wait_until_ready(self) -> None:
        """Return when the sampler is watching its targets, or has failed to start."""
        await set_within(self._has_reported, _SECONDS_TO_START)

    async def finish(self, within: float) -> None:
        """Stop sampling, and return when the last samples have been emitted."""
        self._is_finishing = True
        if self._child is not None:
            self._send(Command.FINISH)
            await set_within(self._has_exited, within)

    async def run(self, emit: Emit) -> None:
        """Sample until cancelled or finished. Raises SamplerError and OSError."""
        while not self._is_command and not self._is_finishing:
            if await asyncio.to_thread(self._has_python_target):
                break
            await asyncio.sleep(_SECONDS_BETWEEN_CHECKS_FOR_PYTHON)
        if self._is_finishing:
            return
        if not self._is_command:
            self._report(emit, Health.STARTING)
        self._has_exited.clear()
        try:
            await self._run_sampler(emit)
        finally:
            self._cpu_seconds_of_ended = self._cpu_seconds
            self._child = self._helper = self._control = None
            self.sampled_pids = frozenset()
            self._has_reported.set()
            self._has_exited.set()

    def _has_python_target(self) -> bool:
        # The name counts too: if the memory map may not be read, the sampler reports that.
        return any(
            proc_bytes(f"{pid}/comm").startswith(b"python")
            or may_be_python(proc_bytes(f"{pid}/maps"))
            for pid in self._pids
        )

    async def _run_sampler(self, emit: Emit) -> None:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        reader, writer = big_pipe()
        with ours, FileIO(reader):
            with theirs, FileIO(writer, "w"):
                child = self._child = await Child.spawn(
                    gateway.isolated_python_command("kvtop.collectors.runtimes.python.sampler"),
                    stdin=theirs.fileno(),
                    stdout=writer,
                    environment=gateway.isolated_python_environment(),
                    is_punctual=True,
                )
            async with child, self._wait_helper() as to_helper:
                ours.setblocking(False)
                self._control = ours
                self._send(Command.START, *self._credentials(), descriptors=[to_helper.fileno()])
                self._send(Command.AWAIT_EXEC if self._awaits_exec else Command.FOLLOW, *self._pids)
                self.limit_cpu(self._cpu_share)
                async for line in _lines(reader):
                    self._handle_report(Report.decode(line), emit)
                code = await child.wait()
        if not self._is_finishing:
            reason = child.stderr.strip().rpartition("\n")[2] or f"exit code {code}"
            raise SamplerError(safe_text(reason, 120))

    @asynccontextmanager
    async def _wait_helper(self) -> AsyncIterator[socket.socket]:
        """Yield a socket whose first request starts the helper. Many runs never need it."""
        to_helper, requests = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)

        async def run_helper() -> None:
            await wait_readable(requests.fileno())
            self._helper = await Child.spawn(
                gateway.isolated_python_command("kvtop.collectors.runtimes.python.wait_helper"),
                stdin=requests.fileno(),
                environment=gateway.isolated_python_environment(),
                is_punctual=True,
            )
            async with self._helper:
                requests.close()  # If the helper fails, the sampler is then restarted too.
                await self._helper.wait()

        with to_helper, requests:
            task = asyncio.create_task(run_helper())
            try:
                yield to_helper
            finally:
                await cancel(task)

    def _credentials(self) -> Credentials:
        """Return who the sampler runs as. For what it may not open itself, it has to ask kvtop.

        That takes milliseconds, so for a command it keeps the user, who is also the command's.
        """
        if self._is_command or not _may_become_nobody():
            return Credentials(os.geteuid(), os.getegid(), tuple(os.getgroups()), CAP_SYS_PTRACE)
        # With the mount option hidepid, even the list of a process's threads needs this capability.
        hides_processes = b"hidepid=" in proc_bytes("self/mounts")
        return NOBODY._replace(capabilities=CAP_SYS_PTRACE if hides_processes else 0)

    def _send(self, command: Command, *arguments: object, descriptors: Iterable[int] = ()) -> None:
        if self._control is not None:
            # If the sampler has exited, `run` reports that. If it is stuck, kvtop must not wait.
            with suppress(OSError):
                message = json.dumps([command, *arguments]).encode()
                socket.send_fds(self._control, [message], list(descriptors))

    def _handle_report(self, report: Report, emit: Emit) -> None:
        self._has_reported.set()
        self.sampled_pids = frozenset(report.pids)
        if len(self._gils) > 2 * MAX_PYTHON_PROCESSES:
            self._gils.clear()
        self._gils.update((pid, range(start, end)) for pid, start, end in report.gils)
        for pid, name in report.open_requests:
            self._open_for_sampler(pid, name)
        self._reads += report.reads
        self._discarded += report.discarded
        self.problem = _problem(report)
        if self.problem:
            self._report(emit, Health.DEGRADED if report.pids else Health.UNAVAILABLE, self.problem)
        elif report.samples:
            self._report(emit, Health.OK, self._caveats(report))
        if report.samples:
            emit(RuntimeSampleBatch(tuple(self._samples(report))))
            intervals = SampledIntervals()
            for sampled_at, pid, tid, _, seconds, _, wait in report.samples:
                if wait is not None:
                    intervals.add(sampled_at, pid, tid, seconds, _cached_wait(WaitRow(*wait)))
            intervals.report(emit)

    def _open_for_sampler(self, pid: int, name: str) -> None:
        descriptors = []
        is_followed = not {pid, *ancestors(pid)}.isdisjoint(self._pids)
        if is_followed and name in TARGET_FILES:
            with suppress(OSError):
                descriptors.append(os.open(f"/proc/{pid}/{name}", os.O_RDONLY | os.O_CLOEXEC))
        self._send(Command.OPENED, pid, name, descriptors=descriptors)
        for descriptor in descriptors:
            os.close(descriptor)

    def _samples(self, report: Report) -> list[StackSample]:
        table = self._table
        frame_ids = [table.intern(_cached_frame(*location)) for location in report.locations]
        stack_ids = [
            table.stack_id([frame_ids[index] for index in stack] or [table.intern(NO_PYTHON_FRAME)])
            for stack in report.stacks
        ]
        samples: list[StackSample] = []
        for sampled_at, pid, tid, is_running, seconds, stack, _ in report.samples:
            thread = pid, tid, self._thread_names.name(pid, tid) or "python"
            samples += samples_of_thread(sampled_at, thread, seconds, stack_ids[stack], is_running)
        return samples

    def _caveats(self, report: Report) -> str:
        caveats = []
        if report.skipped_processes:
            caveats.append(f"Only {MAX_PYTHON_PROCESSES} Python processes are sampled at a time.")
        if report.interval > _NOTABLY_SLOW_INTERVAL_SECONDS:
            caveats.append(
                f"The sampling rate is reduced to stay within {100 * self._cpu_share:g}% of a core."
            )
        if self._discarded > _MAX_DISCARDED_SHARE * max(self._reads, _MIN_READS_TO_JUDGE):
            caveats.append(
                f"More than {100 * _MAX_DISCARDED_SHARE:g}% of the stacks changed while they were "
                "read, and were discarded."
            )
        return " ".join(caveats)


def _may_become_nobody() -> bool:
    if read_permissions().in_user_namespace:
        return False  # It may lack that user.
    # An ordinary user keeps its ID anyway, but root in a locked-down container would fail.
    return os.geteuid() != 0 or has_capabilities(CAP_SETUID | CAP_SETGID)


def _problem(report: Report) -> str:
    if report.unsupported:
        return f"Python function names are missing: {safe_text(report.unsupported)}."
    if report.is_denied:
        return permission_problem()
    return ""


def permission_problem() -> str:
    """Return the message for a process whose memory kvtop may not read, with the fix."""
    reason = f"kvtop may not read the program's memory: {ptrace_permission_hint()}"
    return f"Python function names are missing, because {reason}."


async def _lines(descriptor: int) -> AsyncIterator[bytes]:
    """Yield the lines from a pipe until it is closed. Raises SamplerError for an endless one."""
    partial = b""
    while await wait_readable(descriptor) and (data := os.read(descriptor, PIPE_SIZE)):
        *lines, partial = (partial + data).split(b"\n")
        if len(partial) > MAX_REPORT_BYTES:
            raise SamplerError("its report is too large")
        for line in lines:
            yield line
