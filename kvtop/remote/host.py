"""One machine of ``--ssh``: passes on its events in our times, and connects again after a loss."""

from __future__ import annotations

import asyncio
import logging
import time
from dataclasses import dataclass, replace
from functools import partial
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
from kvtop.recording.samples import KINDS, SampleDecoder
from kvtop.remote.agent import pack_options
from kvtop.remote.collectors import CONNECTION, RemoteCollectors
from kvtop.remote.connection import AgentCallFailed, AgentConnection, ConnectionFailed
from kvtop.remote.memory_ceiling import MemoryCeiling
from kvtop.remote.merging import add_earlier_stream
from kvtop.remote.messages import ANEW
from kvtop.remote.ssh import reword
from kvtop.remote.translation import shift_timestamps
from kvtop.state.run_state import RunInfo, RunState
from kvtop.util.async_tasks import cancel
from kvtop.util.bounded import LimitError
from kvtop.util.formatting import clock
from kvtop.util.sanitize import safe_text

_log = logging.getLogger("kvtop.remote")
PAUSES = (1.0, 2.0, 5.0, 10.0, 20.0, 30.0)  # seconds between two attempts to connect
_MAX_NEW_FRAMES = 1 << 22
"""Per batch, where a few bytes can refer to a deep stack. Fits 32,000 stacks of 127 frames."""
_SAMPLES_PER_SLICE = 1000
_MAX_CPU_SECONDS_PER_BATCH = 2.0
"""An honest batch takes milliseconds."""
_STARTED = tuple[RunInfo, tuple[tuple[int, float, str], ...]]
"""What the agent answers to "start": the run, and the ``identities`` of ``--attach``."""


class Host:
    """`RemoteSession` calls `connect`, `prepare`, `go_on`, and always `stop`.

    The agent's events go to ``emit``. If the connection breaks, it is made anew with ``reconnect``;
    without, the run on this host has ended. ``name`` is '' if there is only one host.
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
        """``nodes`` are those of a user's own store on this host, from `nodes.pack_store`."""
        self.name = name
        self.ended = False
        """True once every target has exited, or nothing more can come."""
        self.failed = False
        """True once nothing more can come."""
        self.loss: Loss | None = None
        self.goodbye = ""
        """How the run on this host ended, or would end now; '' if nothing is wrong."""
        self._config = config
        self._address = address
        self._reconnect = reconnect
        self._nodes = nodes
        self._reword = partial(reword, address=name or address, sudo=config.ssh_sudo)
        self._connection: AgentConnection | None = None
        self._keeping_connected: asyncio.Task[None] | None = None
        self._decoder = Decoder()
        self._table = table
        self._samples = SampleDecoder(table, _MAX_NEW_FRAMES)
        self._emit = emit
        self._memory_ceiling = MemoryCeiling(len(config.ssh))
        self._early: list[Event] | None = []
        """Events from before there was a store to keep them in."""
        self._identities: tuple[Any, ...] = ()
        """The processes of ``--attach``: their PIDs may belong to others after a loss."""
        self._delay: float | None = None
        self._earlier_streams: PipelineStats | None = None
        """The sums of the streams before the present one; ``_all_streams`` includes that."""
        self._all_streams: PipelineStats | None = None

    async def connect(self) -> RunInfo:
        """Start the agent and its collectors. Raises ConnectionFailed, CallFailed."""
        connection, info = await self._connect(self._config)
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

    def prepare(self, state: RunState) -> None:
        """Take the store that all hosts share; it is made when the first one has answered."""
        self.collectors = RemoteCollectors(
            state, self._emit, connection=self._connection, reword=self._reword
        )

    def go_on(self, connecting: asyncio.Task[RunInfo]) -> None:
        """Pass events on from now on; ``connecting`` runs `connect`, which may take longer."""
        early, self._early = self._early or [], None
        for event in early:
            self._emit(event)
        if not connecting.done():
            reason = f"{self._address} has not answered yet."
            self._report_host(HostStatus(time.monotonic(), self.name, False, 0.0, reason))
        self._keeping_connected = asyncio.create_task(self._keep_connected(connecting))

    async def stop(self) -> None:
        if self._keeping_connected is not None:
            await cancel(self._keeping_connected)
            await self.collectors.stop()
        if self._connection is not None:
            await self._connection.close()

    async def _connect(self, config: Config) -> tuple[AgentConnection, RunInfo]:
        connection = self.connection_type(
            self._address,
            self._config.ssh_command,
            self._config.ssh_sudo,
            handle=lambda message: self._take(connection, message),
        )
        self._samples = SampleDecoder(self._table, _MAX_NEW_FRAMES)
        try:
            await connection.open()
            self._report_collectors(Health.STARTING)
            options = pack_options(config)
            answer = await connection.call("start", options, self._identities, self._nodes)
            info, self._identities = self._decoder.value(_STARTED, answer)
            self._connection = connection
            return connection, info
        except AgentCallFailed as error:
            if self._nodes is not None:
                # Other hosts' nodes run, or the whole session would fail: the pattern is right.
                self._nodes["may_be_down"] = True
            raise AgentCallFailed(error.kind, self._reword(str(error))) from None
        except DecodeError as error:
            text = f"{self._address} sent what kvtop cannot read: {safe_text(str(error), 120)}."
            raise ConnectionFailed(text) from None
        finally:
            if self._connection is not connection:
                await connection.close()

    def _report_connected(self, connection: AgentConnection, text: str) -> None:
        now = time.monotonic()
        wrong = 1000 * connection.clock.error
        self._report_host(HostStatus(now, self.name, True, connection.clock.error))
        self._emit(LogLine(now, CONNECTION, "info", f"{text}, wrong by {wrong:.2f} ms at most"))
        self._emit(CollectorStatus(now, CONNECTION, Health.OK))

    def _report_host(self, status: HostStatus) -> None:
        if self.name:
            self._emit(status)
        if not status.connected and self._nodes is not None:
            for node in self._nodes["nodes"]:
                silent = NodeState.SILENT
                self._emit(NodeStatus(status.time, node, None, silent, error=status.reason))

    def _take(self, connection: AgentConnection, message: list[Any]) -> None:
        """Turn a message into an event in this machine's times, and pass it on."""
        self._memory_ceiling.check()
        if message[0] == ANEW:
            self._samples = SampleDecoder(self._table, _MAX_NEW_FRAMES)
        elif not self._samples.define(message):
            if message[0] in KINDS:
                event: Event = self._samples.batch(message)
            else:
                event = self._decoder.value(Event, message)
            event = self._localize(shift_timestamps(event, connection.clock.offset))
            if self._early is not None:
                self._early.append(event)
                return
            if isinstance(event, PipelineStats) and self.name:
                self._report_host(HostStatus(event.time, self.name, True, connection.clock.error))
            if isinstance(event, Batch):
                self._emit_in_slices(event)
            else:
                self._emit(event)

    def _emit_in_slices(self, batch: Batch) -> None:
        """Pass a batch on, unless that takes too long: each late sample shifts the whole ring."""
        began = time.thread_time()
        for start in range(0, len(batch.samples), _SAMPLES_PER_SLICE):
            if time.thread_time() - began > _MAX_CPU_SECONDS_PER_BATCH:
                raise LimitError("a batch of samples takes too long to store")
            self._emit(type(batch)(batch.samples[start : start + _SAMPLES_PER_SLICE]))

    def _localize(self, event: Event) -> Event:
        """Correct what only this side knows: delays, the end of the run, wording of remedies."""
        match event:
            case SampleBatch() if event.samples:
                self._delay = max(0.0, time.monotonic() - event.samples[-1].time)
            case PipelineStats():
                stats = replace(event, delay=None if event.delay is None else self._delay)
                self._all_streams = add_earlier_stream(self._earlier_streams, stats)
                return self._all_streams
            case TargetsChanged():
                self.ended = not (event.targets or self._config.all or self._nodes)
            case CollectorStatus() if event.reason and event.collector != "stress":
                return replace(event, reason=self._reword(event.reason))
        return event

    async def _keep_connected(self, connecting: asyncio.Task[RunInfo]) -> None:
        """Wait until a connection is lost, and make a new one, until the session stops."""
        heard_at: float | None = None
        try:
            info = await connecting
            connection = self._connection
            assert connection is not None
            self._report_connected(connection, f"times are by the clock of {info.host}")
            reason = await self._until_lost(connection)
            heard_at = connection.heard_at
        except (ConnectionFailed, AgentCallFailed) as error:
            reason = str(error)
        while True:
            loss = self._report_lost(heard_at, reason)
            if self.failed:
                return
            try:
                connection = await self._connect_again(loss)
            except AgentCallFailed as error:
                self.loss = None
                self._give_up(f"The connection is back, but nothing to profile: {error}")
                return
            self.loss, self.goodbye = None, ""
            text = f"connected again after {time.monotonic() - loss.time:.0f} s"
            self._emit(Marker(time.monotonic(), MarkerKind.NOTE, text))
            self._report_connected(connection, f"{text}; times are by the clock over there")
            reason = await self._until_lost(connection)
            heard_at = connection.heard_at

    async def _until_lost(self, connection: AgentConnection) -> str:
        if self.collectors.connection is None:
            self.collectors.reconnected(connection)
        reason = await asyncio.shield(connection.lost)
        await connection.close()
        return reason

    def _report_lost(self, heard_at: float | None, reason: str) -> Loss:
        """Report everywhere that there is no connection; ``heard_at`` is None if none ever was."""
        _log.error("%s", reason)
        now = time.monotonic()
        since = now if heard_at is None else heard_at
        loss = self.loss = Loss(since, since + time.time() - now, reason)
        self.goodbye = reason.rstrip(".")
        if heard_at is not None:
            self.goodbye = f"the connection was lost: {self.goodbye}"
        self.collectors.connection = None
        self._earlier_streams = self._all_streams
        self._report_host(HostStatus(now, self.name, False, 0.0, reason))
        what = "no connection" if heard_at is None else "connection lost"
        self._emit(Marker(since, MarkerKind.GAP, what))
        if self._reconnect:
            self._emit(LogLine(now, CONNECTION, "error", loss.text(PAUSES[0])))
        else:
            self._give_up(loss.text(None))
        return loss

    def _give_up(self, text: str) -> None:
        self.failed = self.ended = True
        self._report_collectors(Health.UNAVAILABLE, text)
        self._emit(LogLine(time.monotonic(), CONNECTION, "error", text))

    async def _connect_again(self, loss: Loss) -> AgentConnection:
        """Try until it works. Raises CallFailed if there is nothing to profile any more."""
        config = replace(self._config, delay=0)
        attempt = 0
        while True:
            pause = PAUSES[min(attempt, len(PAUSES) - 1)]
            self._report_collectors(Health.UNAVAILABLE, loss.text(pause), loss.short)
            await asyncio.sleep(pause)
            attempt += 1
            try:
                connection, _ = await self._connect(config)
                return connection
            except ConnectionFailed as error:
                reason = str(error)
            except AgentCallFailed as error:
                if error.kind != "failed" and config.attach:
                    raise
                reason = str(error)
            loss = self.loss = replace(loss, reason=reason)
            _log.warning("attempt %d: %s", attempt, reason)
            self._report_host(HostStatus(time.monotonic(), self.name, False, 0.0, reason))

    def _report_collectors(self, health: Health, reason: str = "", short: str = "") -> None:
        """Report one state for all collectors; most of them say ``short`` instead of ``reason``."""
        if self._early is not None:
            return
        now = time.monotonic()
        known = (CONNECTION, PerfRecord.name, PerfStat.name, *self.collectors.state.collectors)
        for name in dict.fromkeys(known):
            text = reason if name in (CONNECTION, PerfRecord.name) else short or reason
            self._emit(CollectorStatus(now, name, health, text))


@dataclass(frozen=True, slots=True)
class Loss:
    """A lost connection; ``time`` (monotonic) and ``wall`` (Unix) are of the last message."""

    time: float
    wall: float
    reason: str
    """One sentence, of the newest attempt to connect."""

    @property
    def clock(self) -> str:
        return clock(self.wall)

    @property
    def banner(self) -> str:
        return f" CONNECTION LOST {self.clock} "

    @property
    def short(self) -> str:
        return f"No connection since {self.clock}: what is shown is from before."

    def text(self, pause: float | None) -> str:
        then = "Start kvtop again." if pause is None else f"The next attempt is in {pause:g} s."
        return f"{self.short} {then} {self.reason}"
