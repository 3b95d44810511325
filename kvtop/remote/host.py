"""One ``--ssh`` host: forwards its events in local time, and reconnects after an outage."""

from __future__ import annotations

import asyncio
import logging
import time
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, repeat
from typing import Any

from kvtop.collectors.perf.record import PerfRecord
from kvtop.collectors.perf.stat import PerfStat
from kvtop.config.settings import Config
from kvtop.config.values import Address
from kvtop.events import (
    Batch,
    CollectorStatus,
    Emit,
    Event,
    Health,
    HostStatus,
    LogLine,
    Marker,
    MarkerKind,
    NodeState,
    NodeStatus,
    PipelineStats,
    SampleBatch,
    TargetsChanged,
)
from kvtop.profile.stacks import StackTable
from kvtop.recording.codec import DecodeError, Decoder
from kvtop.recording.lines import decode_event
from kvtop.recording.samples import SampleDecoder
from kvtop.remote.agent import ProcessIdentity, pack_options
from kvtop.remote.collectors import SSH_COLLECTOR, RemoteCollectors
from kvtop.remote.connection import (
    AgentCallFailed,
    AgentConnection,
    ConnectionFailed,
    invalid_data_message,
)
from kvtop.remote.memory_ceiling import MemoryCeiling
from kvtop.remote.merging import add_earlier_stream
from kvtop.remote.messages import RESET, AgentMethod, ErrorKind
from kvtop.remote.ssh import reword
from kvtop.remote.translation import shift_timestamps
from kvtop.state.run_state import RunInfo, RunState
from kvtop.util.async_tasks import cancel
from kvtop.util.bounded import LimitError
from kvtop.util.formatting import clock

_log = logging.getLogger("kvtop.remote")

_RETRY_DELAYS = (1.0, 2.0, 5.0, 10.0, 20.0, 30.0)
"""Seconds before each attempt to reconnect. The last one repeats."""
_MAX_NEW_FRAMES = 1 << 22
"""Per batch, where a few bytes can refer to a deep stack. Fits 32,000 stacks of 127 frames."""
_SAMPLES_PER_SLICE = 1000
_MAX_CPU_SECONDS_PER_BATCH = 2.0
"""An honest batch takes milliseconds."""
_StartResult = tuple[RunInfo, tuple[ProcessIdentity, ...]]


@dataclass(frozen=True, slots=True)
class Outage:
    """A period without a connection."""

    since: float
    """The monotonic time of the last message from the host."""
    since_wall: float
    """The same moment in Unix time."""
    reason: str
    """Why the connection, or the latest attempt to restore it, failed."""

    @property
    def time_of_day(self) -> str:
        """The start of the outage as HH:MM:SS."""
        return clock(self.since_wall)

    @property
    def summary(self) -> str:
        """A short message without the reason."""
        return f"No connection since {self.time_of_day}; the data shown is stale."

    def describe(self, retry_delay: float | None) -> str:
        """Return the full message. ``retry_delay`` is None if kvtop will not reconnect."""
        action = "Start kvtop again." if retry_delay is None else f"Retrying in {retry_delay:g} s."
        return f"{self.summary} {action} {self.reason}"


class Host:
    """The local representative of one remote machine.

    `RemoteSession` calls `connect`, `attach_state` and `start_forwarding` in this order, and always
    calls `stop`.
    """

    collectors: RemoteCollectors
    connection_type: type[AgentConnection] = AgentConnection

    def __init__(
        self,
        config: Config,
        address: Address,
        table: StackTable,
        emit: Emit,
        *,
        reconnect: bool,
        name: str = "",
        nodes: dict[str, Any] | None = None,
    ) -> None:
        """Prepare a host.

        Without ``reconnect``, losing the connection ends the run on this host. ``name`` is "" if
        this is the only host. ``nodes`` describes the members of an external cluster that run
        there (see `kvtop.remote.nodes.pack_store`).
        """
        self.name = name
        self.ended = False
        """Whether all targets have exited, or the host has failed."""
        self.failed = False
        """Whether kvtop has given up on the host."""
        self.outage: Outage | None = None
        self.exit_message = ""
        """The problem to report if kvtop exits now, or ""."""
        self._config = config
        self._address = address
        self._table = table
        self._emit = emit
        self._should_reconnect = reconnect
        self._nodes = nodes
        self._reword = partial(reword, address=name or address, sudo=config.ssh_sudo)

        self._connection: AgentConnection | None = None
        self._supervisor: asyncio.Task[None] | None = None
        self._identities: tuple[ProcessIdentity, ...] = ()
        """The attached processes. After an outage, their PIDs may belong to others."""

        self._decoder = Decoder()
        self._samples = self._new_sample_decoder()
        self._memory_ceiling = MemoryCeiling(len(config.ssh))
        self._buffered_events: list[Event] | None = []
        """Events that arrive before there is a run state. None once forwarding has started."""
        self._sample_delay: float | None = None
        self._earlier_stream_totals: PipelineStats | None = None
        """The totals of all previous connections. Each new agent counts from zero."""
        self._stream_totals: PipelineStats | None = None

    async def connect(self) -> RunInfo:
        """Start the agent and its collectors. Raises ConnectionFailed or AgentCallFailed."""
        connection, info = await self._start_agent(self._config)
        return replace(
            info,
            title=f"{self._address}: {info.title}",
            started=connection.clock.local(info.started),
            wall_offset=time.time() - time.monotonic(),
            readonly=self._config.readonly,
            cpus=connection.cpus,
            cpu=connection.cpu,
            remote=str(self._address),
        )

    def attach_state(self, state: RunState) -> None:
        """Accept the run state, which exists only once the first host has responded."""
        self.collectors = RemoteCollectors(
            state, self._emit, connection=self._connection, reword=self._reword
        )

    def start_forwarding(self, connecting: asyncio.Task[RunInfo]) -> None:
        """Emit events from now on. ``connecting`` runs `connect`, and may not be done yet."""
        buffered, self._buffered_events = self._buffered_events or [], None
        for event in buffered:
            self._emit(event)
        if not connecting.done():
            self._report_disconnected(f"{self._address} has not responded yet.")
        self._supervisor = asyncio.create_task(self._supervise(connecting))

    async def stop(self) -> None:
        """Stop reconnecting, and close the connection."""
        if self._supervisor is not None:
            await cancel(self._supervisor)
            await self.collectors.stop()
        if self._connection is not None:
            await self._connection.close()

    # Connecting and reconnecting

    async def _start_agent(self, config: Config) -> tuple[AgentConnection, RunInfo]:
        connection = self.connection_type(
            self._address,
            self._config.ssh_command,
            self._config.ssh_sudo,
            handle=lambda message: self._handle_message(connection, message),
        )
        self._samples = self._new_sample_decoder()
        try:
            await connection.open()
            self._report_collectors(Health.STARTING)
            result = await connection.call(
                AgentMethod.START, pack_options(config), self._identities, self._nodes
            )
            info, self._identities = self._decoder.value(_StartResult, result)
            self._connection = connection
            return connection, info
        except AgentCallFailed as error:
            if self._nodes is not None:
                # There is a retry only if another host has found its nodes. The search pattern
                # is then known to be right, and this host's nodes are merely down.
                self._nodes["may_be_down"] = True
            raise AgentCallFailed(error.kind, self._reword(str(error))) from None
        except DecodeError as error:
            raise ConnectionFailed(invalid_data_message(self._address, error)) from None
        finally:
            if self._connection is not connection:
                await connection.close()

    async def _supervise(self, connecting: asyncio.Task[RunInfo]) -> None:
        """Report on the connection and restore it whenever it is lost, until cancelled."""
        try:
            await connecting
        except (ConnectionFailed, AgentCallFailed) as error:
            outage = self._begin_outage(str(error), last_heard_at=None)
        else:
            assert self._connection is not None
            outage = await self._run_until_lost(self._connection, "connected")
        while not self.failed:
            try:
                connection = await self._reconnect(outage)
            except AgentCallFailed as error:
                self.outage = None
                self._give_up(f"Reconnected, but there is nothing to profile: {error}")
                return
            self.outage, self.exit_message = None, ""
            text = f"reconnected after {time.monotonic() - outage.since:.0f} s"
            self._emit(Marker(time.monotonic(), MarkerKind.NOTE, text))
            outage = await self._run_until_lost(connection, text)

    async def _run_until_lost(self, connection: AgentConnection, log_text: str) -> Outage:
        self._report_connected(connection, log_text)
        if self.collectors.connection is None:
            self.collectors.reconnected(connection)
        reason = await asyncio.shield(connection.lost)
        await connection.close()
        return self._begin_outage(reason, connection.heard_at)

    def _begin_outage(self, reason: str, last_heard_at: float | None) -> Outage:
        """Report that there is no connection. ``last_heard_at`` is None if there never was one."""
        _log.error("%s", reason)
        now = time.monotonic()
        if last_heard_at is None:
            since, marker_text = now, "no connection"
            self.exit_message = reason.rstrip(".")
        else:
            since, marker_text = last_heard_at, "connection lost"
            self.exit_message = f"the connection was lost: {reason.rstrip('.')}"
        outage = self.outage = Outage(since, since + time.time() - now, reason)
        self.collectors.connection = None
        self._earlier_stream_totals = self._stream_totals
        self._report_disconnected(reason)
        self._emit(Marker(since, MarkerKind.GAP, marker_text))
        if self._should_reconnect:
            self._emit(LogLine(now, SSH_COLLECTOR, "error", outage.describe(_RETRY_DELAYS[0])))
        else:
            self._give_up(outage.describe(None))
        return outage

    async def _reconnect(self, outage: Outage) -> AgentConnection:
        """Retry until connected. Raises AgentCallFailed if the attached processes are gone."""
        config = replace(self._config, delay=0)
        delays = chain(_RETRY_DELAYS, repeat(_RETRY_DELAYS[-1]))
        while True:
            delay = next(delays)
            self._report_collectors(Health.UNAVAILABLE, outage.describe(delay), outage.summary)
            await asyncio.sleep(delay)
            try:
                connection, _ = await self._start_agent(config)
                return connection
            except ConnectionFailed as error:
                reason = str(error)
            except AgentCallFailed as error:
                # A process with the same name may appear later, but a PID never comes back.
                if config.attach and error.kind is not ErrorKind.FAILED:
                    raise
                reason = str(error)
            outage = self.outage = replace(outage, reason=reason)
            _log.warning("cannot reconnect: %s", reason)
            self._report_disconnected(reason)

    def _give_up(self, message: str) -> None:
        self.failed = self.ended = True
        self._report_collectors(Health.UNAVAILABLE, message)
        self._emit(LogLine(time.monotonic(), SSH_COLLECTOR, "error", message))

    # Incoming events

    def _new_sample_decoder(self) -> SampleDecoder:
        return SampleDecoder(self._table, _MAX_NEW_FRAMES)

    def _handle_message(self, connection: AgentConnection, message: list[Any]) -> None:
        """Decode a message and forward its event. Raises DecodeError or LimitError."""
        self._memory_ceiling.check()
        if message[0] == RESET:
            self._samples = self._new_sample_decoder()
            return
        event = decode_event(message, self._decoder, self._samples)
        if event is None:
            return
        event = self._localize(shift_timestamps(event, connection.clock.offset))

        if self._buffered_events is not None:
            self._buffered_events.append(event)
        elif isinstance(event, Batch):
            self._emit_in_slices(event)
        else:
            if isinstance(event, PipelineStats) and self.name:
                # These arrive regularly, which keeps the displayed clock error current.
                self._emit(HostStatus(event.time, self.name, True, connection.clock.error))
            self._emit(event)

    def _emit_in_slices(self, batch: Batch) -> None:
        """Emit a batch within a CPU limit: each out-of-order sample shifts the whole ring."""
        cpu_before = time.thread_time()
        for start in range(0, len(batch.samples), _SAMPLES_PER_SLICE):
            if time.thread_time() - cpu_before > _MAX_CPU_SECONDS_PER_BATCH:
                raise LimitError("a batch of samples takes too long to store")
            self._emit(type(batch)(batch.samples[start : start + _SAMPLES_PER_SLICE]))

    def _localize(self, event: Event) -> Event:
        """Add what the agent cannot know: network delay, earlier connections and ssh hints."""
        match event:
            case SampleBatch() if event.samples:
                self._sample_delay = max(0.0, time.monotonic() - event.samples[-1].time)
            case PipelineStats():
                stats = replace(event, delay=None if event.delay is None else self._sample_delay)
                self._stream_totals = add_earlier_stream(self._earlier_stream_totals, stats)
                return self._stream_totals
            case TargetsChanged():
                self.ended = not (event.targets or self._config.all or self._nodes)
            case CollectorStatus() if event.reason and event.collector != "stress":
                return replace(event, reason=self._reword(event.reason))
        return event

    # Status reports

    def _report_connected(self, connection: AgentConnection, log_text: str) -> None:
        now, clock_error = time.monotonic(), connection.clock.error
        if self.name:
            self._emit(HostStatus(now, self.name, connected=True, clock_error=clock_error))
        text = f"{log_text}; timestamps are accurate to {1000 * clock_error:.2f} ms"
        self._emit(LogLine(now, SSH_COLLECTOR, "info", text))
        self._emit(CollectorStatus(now, SSH_COLLECTOR, Health.OK))

    def _report_disconnected(self, reason: str) -> None:
        now = time.monotonic()
        if self.name:
            self._emit(HostStatus(now, self.name, connected=False, clock_error=0.0, reason=reason))
        if self._nodes is not None:
            for node in self._nodes["nodes"]:
                self._emit(NodeStatus(now, node, None, NodeState.SILENT, error=reason))

    def _report_collectors(self, health: Health, reason: str = "", summary: str = "") -> None:
        """Give all collectors the same health. To limit repetition, most show only ``summary``."""
        if self._buffered_events is not None:
            return
        now = time.monotonic()
        detailed = SSH_COLLECTOR, PerfRecord.name
        for name in dict.fromkeys((*detailed, PerfStat.name, *self.collectors.state.collectors)):
            text = reason if name in detailed else summary or reason
            self._emit(CollectorStatus(now, name, health, text))
