"""Profiles the servers on this machine that the targets' slow requests wait for.

Their samples only explain those requests. They are kept apart, so that the flamegraph and the
function tables stay about the processes that the user chose.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from kvtop.collectors.bpf.python_stacks import PythonStacks
from kvtop.collectors.perf.command import Sampling
from kvtop.collectors.perf.record import PerfRecord
from kvtop.collectors.privacy import Privacy
from kvtop.collectors.proc.upstreams import UpstreamCounters
from kvtop.collectors.runtime_sampler.collector import RuntimeDriver
from kvtop.config.settings import Config
from kvtop.linux.procfs import (
    ancestors,
    descendants,
    live_task,
    proc_link,
    process_exists,
    read_stat,
)
from kvtop.model.events import (
    Batch,
    Emit,
    Event,
    LateFrames,
    LogLine,
    StackSample,
    UpstreamActivity,
    UpstreamBatch,
)
from kvtop.model.state.run_state import RunState
from kvtop.session.jobs import Collector
from kvtop.targets.attach import attachable, comm_of

MAX_SERVERS = 4
MAX_PROCESSES_PER_SERVER = 64


class UpstreamProfiler:
    """Profiles the local servers that the targets' slow requests wait for."""

    def __init__(
        self,
        state: RunState,
        config: Config,
        launch: Callable[[Collector, Emit], asyncio.Task[None]],
        emit: Emit,
        read_sources: Callable[[Iterable[StackSample]], None],
    ) -> None:
        """Create a profiler with no servers yet.

        ``launch(collector, handler)`` runs a collector, and passes its events to the handler.
        ``read_sources`` receives the samples whose source code the privacy policy allows kvtop to
        show.
        """
        self._state = state
        self._config = config
        self._launch = launch
        self._emit = emit
        self._read_sources = read_sources
        self._privacy = Privacy(lambda: [target.pid for target in state.targets.values()])
        self._servers: list[int] = []
        self._pids: tuple[int, ...] = ()
        self._record: PerfRecord | None = None
        self._runtimes: RuntimeDriver | None = None
        self._python_stacks = PythonStacks(state.table)
        self._counters = UpstreamCounters()

    async def finish(self) -> None:
        """Wait for the source line lookups of the upstream servers' samples, before a report."""
        if self._record is not None:
            await self._record.late_lines.finish(self._forward)

    async def close(self) -> None:
        """Unload the BPF program. Call this after the collectors have stopped."""
        await self._python_stacks.close()

    def add(self, pids: Sequence[int]) -> None:
        """Profile the servers that these processes belong to, with all of their workers."""
        self._servers = list(filter(process_exists, self._servers))
        known = len(self._servers)
        servers = {pid: _main_process(pid) for pid in pids}
        for server in dict.fromkeys(servers.values()):
            if server in self._servers or len(self._servers) >= MAX_SERVERS:
                continue
            if attachable(server):
                self._servers.append(server)
                text = f"slow requests wait for {comm_of(server)} (PID {server}): profiling it too"
                self._emit(LogLine(time.monotonic(), "requests", "info", text))
        self._counters.add(pid for pid in pids if servers[pid] in self._servers)
        if len(self._servers) > known:
            families = (
                (pid, *descendants(pid))[:MAX_PROCESSES_PER_SERVER] for pid in self._servers
            )
            self._pids = tuple(dict.fromkeys(pid for family in families for pid in family))
            self._sample()

    def _sample(self) -> None:
        if self._record is not None:
            self._record.retarget(self._pids)
            if self._runtimes is not None:
                self._runtimes.follow(self._pids)
            return
        table, config = self._state.table, self._config
        self._record = PerfRecord(
            table,
            Sampling(
                self._pids, config.frequency, "auto", is_detuned=not config.has_exact_frequency
            ),
            python_stacks=self._python_stacks,
        )
        self._record.window.disable()  # Nothing annotates these samples.
        self._launch(self._record, self._forward)
        self._launch(self._counters, self._forward)
        if self._config.runtime_frames != "off":
            self._runtimes = RuntimeDriver(table, self._pids, python_stacks=self._python_stacks)
            self._launch(self._runtimes, self._forward)

    def _forward(self, event: Event) -> None:
        """Forward only samples and counters. Other events would be mistaken for the targets'."""
        if isinstance(event, UpstreamActivity):
            self._emit(replace(event, process=self._privacy.activity(event.process)))
        if isinstance(event, LateFrames):
            self._emit(event)
        if not isinstance(event, Batch):
            return
        samples = self._privacy.samples(self._state.table, event.samples)
        self._read_sources(sample for sample in samples if not self._privacy.is_private(sample.pid))
        self._emit(UpstreamBatch(samples))


def _main_process(pid: int) -> int:
    """Return the topmost ancestor that runs the same program, such as PostgreSQL's postmaster."""
    program = proc_link(f"{live_task(pid)}/exe")
    for ancestor in ancestors(pid):
        # Compare the name too, because a supervisor may use the same interpreter as its service.
        if proc_link(f"{ancestor}/exe") != program or comm_of(ancestor) != comm_of(pid):
            break
        if not _is_worker_of(pid, ancestor):
            break
        pid = ancestor
    return pid


def _is_worker_of(pid: int, parent: int) -> bool:
    """Return whether a process is a fork of its parent, or shares the parent's process group.

    A launcher that only has the same interpreter starts each service anew, in a group of its own.
    """
    own, other = read_stat(pid), read_stat(parent)
    if own is None or other is None:
        return False
    return own.is_forked_copy or own.process_group == other.process_group
