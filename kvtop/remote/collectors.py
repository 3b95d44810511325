"""Implementations of `Collectors` that forward each call to the agents on remote hosts."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from kvtop.analysis.profiles import Measure, profile_of
from kvtop.collectors.perf.annotate.source_lines import AnnotateError
from kvtop.collectors.runtimes.async_tasks import TaskListError
from kvtop.events import PIDS_PER_HOST, CollectorStatus, Emit, Health, LogLine, pid_on_host
from kvtop.events.trace import TraceView
from kvtop.linux.output_files import OutputDirectory
from kvtop.profile.frames import Frame
from kvtop.profile.listing import Listing
from kvtop.profile.ring import SampleFilter, host_of
from kvtop.recording.codec import DecodeError, Decoder, decode_str
from kvtop.remote.connection import AgentCallFailed, AgentConnection, ConnectionFailed
from kvtop.remote.merging import Merger
from kvtop.remote.messages import AgentMethod
from kvtop.session.base import Collectors
from kvtop.session.collectors import pids_to_annotate
from kvtop.state.run_state import RunState
from kvtop.util.async_tasks import cancel, result_within

SSH_COLLECTOR = "ssh"
"""The name under which the connection reports its health and writes to the log."""
_NO_PERF_DATA = "perf.data is not fetched over ssh, because it is only usable on its own host"
_NOT_CONNECTED = "the host is not connected."
_CALL_ERRORS = (AgentCallFailed, ConnectionFailed, DecodeError)


class RemoteCollectors(Collectors):
    """The collectors of one host. Settings that outlast a call are restored after a reconnect."""

    def __init__(
        self,
        state: RunState,
        emit: Emit,
        *,
        connection: AgentConnection | None,
        reword: Callable[[str], str],
    ) -> None:
        """``reword`` adapts the agent's messages for a user on this machine."""
        self.connection = connection
        """None while the host is disconnected."""
        self.state = state
        self._emit = emit
        self._reword = reword
        self._settings: dict[AgentMethod, tuple[object, ...]] = {}
        """The latest arguments of each call that has to be repeated to a new agent."""
        self._tasks: set[asyncio.Task[None]] = set()

    def reconnected(self, connection: AgentConnection) -> None:
        """Switch to a new agent, and give it the settings of the previous one."""
        self.connection = connection
        for method, arguments in self._settings.items():
            self._send(method, *arguments)

    async def stop(self) -> None:
        """Cancel the calls that are still in flight."""
        await cancel(*self._tasks)

    async def finish(self, within: float) -> None:
        """Stop sampling, and wait up to ``within`` seconds for the last events."""
        with suppress(TimeoutError):
            await result_within(self._call_and_log(AgentMethod.FINISH), within)

    def reduce_overhead(self) -> None:
        """Switch the agent to its settings for long runs."""
        self._set(AgentMethod.REDUCE_OVERHEAD)

    def boost_sampling(self) -> None:
        """Have the agent sample more often for a while."""
        self._send(AgentMethod.BOOST_SAMPLING)

    def follow_waits(self, on: bool) -> None:
        """Have the agent sample waits faster, or stop doing so."""
        self._set(AgentMethod.FOLLOW_WAITS, on)

    def follow_tool(self, tool: TraceView | None) -> None:
        """Replace the running trace. None only stops it."""
        self._settings[AgentMethod.FOLLOW_TOOL] = (tool,)
        self._run_in_background(self._switch_trace(tool))

    async def annotate(self, frame: Frame, start: float, end: float, label: str | None) -> Listing:
        """Return a function's samples by line and instruction. Raises AnnotateError."""
        pids = pids_to_annotate(self.state, frame, start, end, label)
        remote_pids = None if pids is None else sorted({pid_on_host(pid) for pid in pids})
        if self.connection is None:
            raise AnnotateError(_NOT_CONNECTED)
        start, end = self.connection.clock.remote(start), self.connection.clock.remote(end)
        try:
            raw = await self._call(AgentMethod.ANNOTATE, frame, start, end, remote_pids)
            listing: Listing = Decoder().value(Listing, raw)
        except _CALL_ERRORS as error:
            raise AnnotateError(self._reword(str(error))) from None
        return replace(listing, remark=self._reword(listing.remark)) if listing.remark else listing

    async def list_tasks(self, pid: int) -> str:
        """Return where a process's tasks or goroutines wait. Raises TaskListError."""
        try:
            return decode_str(await self._call(AgentMethod.LIST_TASKS, pid_on_host(pid)))
        except _CALL_ERRORS as error:
            raise TaskListError(self._reword(str(error))) from None

    async def save_perf_data(self, directory: OutputDirectory, window: float) -> None:
        """Raise ValueError, because raw samples stay on their host."""
        raise ValueError(_NO_PERF_DATA)

    async def _switch_trace(self, view: TraceView | None) -> None:
        await self._call_and_log(AgentMethod.FOLLOW_TOOL, view)
        if view is not None and self.connection is not None:
            # Clear only now, because readings of an earlier trace may have been in flight.
            self.state.traces.clear(view)

    def _set(self, method: AgentMethod, *arguments: object) -> None:
        self._settings[method] = arguments
        self._send(method, *arguments)

    def _send(self, method: AgentMethod, *arguments: object) -> None:
        self._run_in_background(self._call_and_log(method, *arguments))

    def _run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _call_and_log(self, method: AgentMethod, *arguments: object) -> None:
        try:
            await self._call(method, *arguments)
        except (AgentCallFailed, ConnectionFailed) as error:
            if self.connection is not None:  # A lost connection has been reported already.
                self._emit(LogLine(time.monotonic(), SSH_COLLECTOR, "error", str(error)))

    async def _call(self, method: AgentMethod, *arguments: object) -> Any:
        if self.connection is None:
            raise ConnectionFailed(_NOT_CONNECTED)
        return await self.connection.call(method, *arguments)


class MultiHostCollectors(Collectors):
    """The collectors of several hosts. A call goes to all of them, or to the one it concerns."""

    def __init__(
        self,
        collectors: Sequence[RemoteCollectors],
        names: Sequence[str],
        state: RunState,
        merger: Merger,
    ) -> None:
        self._hosts = collectors
        self._names = names
        self._state = state
        self._merger = merger

    async def finish(self, within: float) -> None:
        """Stop sampling on all connected hosts, and wait for their last events."""
        connected = [host for host in self._hosts if host.connection is not None]
        await asyncio.gather(*(host.finish(within) for host in connected))

    def reduce_overhead(self) -> None:
        """Switch all hosts to their settings for long runs."""
        for host in self._hosts:
            host.reduce_overhead()

    def boost_sampling(self) -> None:
        """Have all hosts sample more often for a while."""
        for host in self._hosts:
            host.boost_sampling()

    def follow_waits(self, on: bool) -> None:
        """Sample waits faster on all hosts, or stop doing so."""
        for host in self._hosts:
            host.follow_waits(on)

    def follow_tool(self, tool: TraceView | None) -> None:
        """Replace the running trace on all hosts. None only stops it."""
        if tool is TraceView.MEMORY:
            # Its rows are shares of one host's accesses, so they cannot be merged.
            reason = f"Works with one host only: kvtop --ssh {self._names[0]}."
            self._state.apply(CollectorStatus(time.monotonic(), tool, Health.UNAVAILABLE, reason))
            tool = None
        if tool is not None:
            self._merger.forget(tool)
        for host in self._hosts:
            host.follow_tool(tool)

    async def annotate(self, frame: Frame, start: float, end: float, label: str | None) -> Listing:
        """Annotate on the host with the most samples. Others may run a different build."""
        samples_by_host = {
            name: self._count_samples(frame, SampleFilter(start, end, frozenset((label or name,))))
            for name in ([host_of(label)] if label else self._names)
        }
        chosen = max(samples_by_host, key=lambda name: samples_by_host[name])
        host = self._hosts[self._names.index(chosen)]
        listing = await host.annotate(frame, start, end, label or chosen)
        others = [name for name, samples in samples_by_host.items() if samples and name != chosen]
        if not others:
            return listing
        remark = f"Showing samples from {chosen} only, not from {', '.join(others)}."
        return replace(listing, remark=f"{remark} {listing.remark}".rstrip())

    async def list_tasks(self, pid: int) -> str:
        """Return where a process's tasks or goroutines wait. Raises TaskListError."""
        host_number = pid // PIDS_PER_HOST
        return await self._hosts[host_number - 1].list_tasks(pid)

    async def save_perf_data(self, directory: OutputDirectory, window: float) -> None:
        """Raise ValueError, because raw samples stay on their host."""
        raise ValueError(_NO_PERF_DATA)

    def _count_samples(self, function: Frame, sample_filter: SampleFilter) -> int:
        table = self._state.table
        return sum(
            samples
            for measure in (Measure.CPU, Measure.NATIVE)
            for stack, samples in profile_of(self._state, sample_filter, measure).counts.items()
            if any(table.frame(frame_id).function == function for frame_id in table.frames(stack))
        )
