"""The `Collectors` of other machines: each call goes to the agent there, which has the real ones.

What is recorded on demand is asked for again when a lost agent is replaced by a new one.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from kvtop.collectors.perf.annotate.source_lines import AnnotateError
from kvtop.collectors.runtimes.async_tasks import TaskListError
from kvtop.events import PIDS_PER_HOST, CollectorStatus, Emit, Health, LogLine, pid_on_host
from kvtop.events.trace import TraceView
from kvtop.linux.output_files import OutputDirectory
from kvtop.profile.frames import Frame
from kvtop.profile.listing import Listing
from kvtop.profile.ring import SampleFilter, host_of
from kvtop.recording.codec import DecodeError, Decoder
from kvtop.remote.connection import AgentCallFailed, AgentConnection, ConnectionFailed
from kvtop.remote.merging import Merger
from kvtop.session.base import Collectors
from kvtop.session.collectors import pids_to_annotate
from kvtop.state.run_state import RunState
from kvtop.util.async_tasks import cancel, result_within

CONNECTION = "ssh"
NO_PERF_DATA = "perf.data can be read on its own host only and is not fetched"
NOT_CONNECTED = "there is no connection."
_FAILURES = (AgentCallFailed, ConnectionFailed, DecodeError)


class RemoteCollectors(Collectors):
    """The collectors of one machine; ``reword`` changes an agent's sentences for readers here."""

    def __init__(
        self,
        state: RunState,
        emit: Emit,
        *,
        connection: AgentConnection | None,
        reword: Callable[[str], str],
    ) -> None:
        self.connection = connection
        self.state = state
        self._emit = emit
        self._reword = reword
        self._recorded_on_demand: dict[str, tuple[object, ...]] = {}
        """The arguments of calls by method, to repeat them to a new agent."""
        self._tasks: set[asyncio.Task[None]] = set()

    def reconnected(self, connection: AgentConnection) -> None:
        """Ask a new agent for what the one before recorded on demand."""
        self.connection = connection
        for method, arguments in self._recorded_on_demand.items():
            self._send(method, *arguments)

    async def finish(self, within: float) -> None:
        with suppress(TimeoutError):
            await result_within(self._call_and_log("finish"), within)

    def reduce_overhead(self) -> None:
        self._record("reduce_overhead")

    def boost_sampling(self) -> None:
        self._send("boost_sampling")

    async def stop(self) -> None:
        await cancel(*self._tasks)

    def _record(self, method: str, *arguments: object) -> None:
        self._recorded_on_demand[method] = arguments
        self._send(method, *arguments)

    def _send(self, method: str, *arguments: object) -> None:
        self._run(self._call_and_log(method, *arguments))

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _call_and_log(self, method: str, *arguments: object) -> None:
        try:
            await self._call(method, *arguments)
        except (AgentCallFailed, ConnectionFailed) as error:
            if self.connection is not None:
                self._emit(LogLine(time.monotonic(), CONNECTION, "error", str(error)))

    async def _call(self, method: str, *arguments: object) -> Any:
        if self.connection is None:
            raise ConnectionFailed(NOT_CONNECTED)
        return await self.connection.call(method, *arguments)

    def follow_waits(self, on: bool) -> None:
        if not on:
            self._recorded_on_demand.pop("follow_wakers", None)
        self._record("follow_waits", on)

    def follow_wakers(self, on: bool) -> None:
        self._record("follow_wakers", on)

    def follow_tool(self, tool: TraceView | None) -> None:
        self._recorded_on_demand["follow_tool"] = (tool,)
        self._run(self._follow_tool(tool))

    async def _follow_tool(self, tool: TraceView | None) -> None:
        await self._call_and_log("follow_tool", tool)
        if tool is not None and self.connection is not None:
            self.state.traces.clear(tool)  # only now: old rows may have been on their way

    async def annotate(self, frame: Frame, start: float, end: float, label: str | None) -> Listing:
        pids = pids_to_annotate(self.state, frame, start, end, label)
        remote_pids = None if pids is None else sorted({pid_on_host(pid) for pid in pids})
        if self.connection is None:
            raise AnnotateError(NOT_CONNECTED)
        span = [self.connection.clock.remote(moment) for moment in (start, end)]
        try:
            raw = await self._call("annotate", frame, *span, remote_pids)
            listing: Listing = Decoder().value(Listing, raw)
        except _FAILURES as error:
            raise AnnotateError(self._reword(str(error))) from None
        return replace(listing, remark=listing.remark and self._reword(listing.remark))

    async def list_tasks(self, pid: int) -> str:
        try:
            answer_json = await self._call("list_tasks", pid_on_host(pid))
            answer: str = Decoder().value(str, answer_json)
        except _FAILURES as error:
            raise TaskListError(self._reword(str(error))) from None
        return answer

    async def save_perf_data(self, directory: OutputDirectory, window: float) -> None:
        raise ValueError(NO_PERF_DATA)


class HostsCollectors(Collectors):
    def __init__(
        self,
        collectors: Sequence[RemoteCollectors],
        names: Sequence[str],
        state: RunState,
        merger: Merger,
    ) -> None:
        self._by_host = dict(zip(names, collectors, strict=True))
        self._state = state
        self._merger = merger

    async def finish(self, within: float) -> None:
        connected = [host for host in self._by_host.values() if host.connection is not None]
        await asyncio.gather(*(host.finish(within) for host in connected))

    def reduce_overhead(self) -> None:
        for collectors in self._by_host.values():
            collectors.reduce_overhead()

    def boost_sampling(self) -> None:
        for collectors in self._by_host.values():
            collectors.boost_sampling()

    def follow_waits(self, on: bool) -> None:
        for collectors in self._by_host.values():
            collectors.follow_waits(on)

    def follow_wakers(self, on: bool) -> None:
        for collectors in self._by_host.values():
            collectors.follow_wakers(on)

    def follow_tool(self, tool: TraceView | None) -> None:
        if tool is TraceView.MEMORY:
            # Its rows are shares of a host's accesses, and do not say of which process.
            reason = f"Works with one host only: kvtop --ssh {next(iter(self._by_host))}."
            now = time.monotonic()
            self._state.apply(CollectorStatus(now, tool, Health.UNAVAILABLE, reason))
            tool = None
        if tool is not None:
            self._merger.forget(tool)
        for collectors in self._by_host.values():
            collectors.follow_tool(tool)

    async def annotate(self, frame: Frame, start: float, end: float, label: str | None) -> Listing:
        """Annotate on the host with most samples: others may run another version of the code."""
        counts = {
            name: _samples_of(
                self._state, frame, SampleFilter(start, end, frozenset((label or name,)))
            )
            for name in ([host_of(label)] if label else self._by_host)
        }
        host = max(counts, key=lambda name: counts[name])
        listing = await self._by_host[host].annotate(frame, start, end, label or host)
        also = [name for name, samples in counts.items() if samples and name != host]
        remark = f"Samples of {host} alone, not of {', '.join(also)}." if also else ""
        return replace(listing, remark=" ".join(filter(None, (remark, listing.remark))))

    async def list_tasks(self, pid: int) -> str:
        host = [*self._by_host.values()][pid // PIDS_PER_HOST - 1]
        return await host.list_tasks(pid)

    async def save_perf_data(self, directory: OutputDirectory, window: float) -> None:
        raise ValueError(NO_PERF_DATA)


def _samples_of(state: RunState, frame: Frame, filter: SampleFilter) -> int:
    table = state.table
    return sum(
        samples
        for ring in (state.ring, state.runtime_samples)
        for stack, samples in ring.stack_counts(filter).items()
        if any(table.frame(frame_id).function == frame for frame_id in table.frames(stack))
    )
