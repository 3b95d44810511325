"""The program that runs on a host of ``--ssh``: collectors whose events go to standard output.

It needs Python's standard library and perf, and writes no file. It ends with its standard input, or
when nothing has come for `MAX_SECONDS_OF_SILENCE` seconds.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from kvtop.collectors.perf.annotate.source_lines import AnnotateError, SampleRange
from kvtop.collectors.runtimes.async_tasks import TaskListError
from kvtop.config.settings import Config, NoTargetError, UsageError
from kvtop.doctor.environment import all_checks
from kvtop.events import Batch, Event, PipelineStats, StackIssue, StackIssueKind, TargetsChanged
from kvtop.events.trace import TraceView
from kvtop.linux.procfs import read_stat
from kvtop.linux.scheduling import yielding_cpu
from kvtop.linux.subprocesses import wait_readable
from kvtop.profile.frames import Frame
from kvtop.recording.codec import DecodeError, Decoder, pack
from kvtop.recording.samples import SampleEncoder
from kvtop.remote.messages import ANEW, HELLO, MAX_SECONDS_OF_SILENCE, Lines, Outbox
from kvtop.session.base import StartError
from kvtop.session.local import AttachedSession, LocalSession
from kvtop.session.recorder import cpu_model
from kvtop.util import redact
from kvtop.util.async_tasks import cancel, first_completed

MAX_BYTES_ON_THEIR_WAY = 4 << 20
"""Beyond that samples are dropped: the connection is too slow for them."""
_BOOT = Path("/proc/sys/kernel/random/boot_id")
_SCREEN_CHECKS = ("terminal", "python")
OPTIONS_OF_HOST = (
    *("attach", "attach_name", "cgroup", "container", "unit", "all"),
    *("frequency", "event", "period", "delay", "call_graph", "python_frames", "refresh"),
    *("cluster", "readonly", "no_redact"),
)


def pack_options(config: Config) -> dict[str, Any]:
    return {name: getattr(config, name) for name in OPTIONS_OF_HOST}


def _unpack_options(raw: dict[str, Any]) -> Config:
    options = {name: raw[name] for name in OPTIONS_OF_HOST}
    options["attach"] = tuple(options["attach"])
    return Config(**options)


class SendingSession(LocalSession):
    """A session whose events go to the other side; samples are not kept here."""

    outbox: Outbox

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self._encoder = SampleEncoder(self._ring.table)
        self._dropped = 0

    def emit(self, event: Event) -> None:
        self.collectors.note_source_locations(event)
        if isinstance(event, Batch):
            self._emit_samples(event)
            return
        if isinstance(event, TargetsChanged):
            self._retarget(event.targets)
        self.state.apply(event)
        if isinstance(event, PipelineStats) and self._dropped:
            flaw = StackIssue(
                StackIssueKind.LOST,
                "ssh",
                self._dropped,
                cause="the connection is too slow for all of them",
                hint="sample less often (-F)",
            )
            event = replace(
                event, lost=event.lost + self._dropped, stack_issues=(*event.stack_issues, flaw)
            )
        self.outbox.put(pack(event))

    def _emit_samples(self, event: Any) -> None:
        if self.outbox.backlog > MAX_BYTES_ON_THEIR_WAY:
            self._dropped += len(event.samples)
            return
        table = self._ring.table
        for line in self._encoder.lines(type(event).__name__, event.samples):
            self.outbox.put(line)
        # Nobody holds stacks here: what was not seen for two generations is forgotten.
        if table.maybe_compact():
            self._encoder = SampleEncoder(table)
            self.outbox.put([ANEW])


class AgentSession(AttachedSession, SendingSession):
    """Processes of this host that were chosen as for ``kvtop --attach``."""


class Agent:
    """Answers one session over two pipes; ``run`` returns when that is gone."""

    def __init__(self, source: int, sink: int) -> None:
        self._source = source
        self._outbox = Outbox(sink)
        self._session: SendingSession | None = None
        self._calls: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        for fd in (self._source, self._outbox.fd):
            os.set_blocking(fd, False)
        facts = {"cpus": os.cpu_count() or 1, "cpu": cpu_model()}
        self._outbox.put_bytes(b"\n")
        self._outbox.put([HELLO, facts])
        try:
            with suppress(OSError, DecodeError):
                await first_completed(self._outbox.run(), self._read())
        finally:
            _end_by_force(5.0)
            await cancel(*self._calls)
            if self._session is not None:
                await self._session.stop()

    async def _read(self) -> None:
        lines = Lines()
        while await wait_readable(self._source, MAX_SECONDS_OF_SILENCE):
            data = os.read(self._source, 1 << 16)
            if not data:
                return
            for message in lines.feed(data):
                if message[0] == "ping":
                    self._outbox.put(["pong", message[1], time.monotonic()])
                else:
                    task = asyncio.create_task(self._answer(*message[1:]))
                    self._calls.add(task)
                    task.add_done_callback(self._calls.discard)

    async def _answer(self, number: int, method: str, *arguments: Any) -> None:
        try:
            answer: list[Any] = ["result", number, await self._call(method, *arguments)]
        except UsageError as error:
            kind = "target" if isinstance(error, NoTargetError) else "usage"
            answer = ["error", number, kind, str(error)]
        except (StartError, AnnotateError, TaskListError) as error:
            answer = ["error", number, "failed", str(error)]
        except OSError as error:
            answer = ["error", number, "failed", f"{error.strerror or error}."]
        self._outbox.put(answer)

    async def _call(self, method: str, *arguments: Any) -> Any:
        if method == "doctor":
            return [check for check in await all_checks() if check.area not in _SCREEN_CHECKS]
        if method == "start":
            raw, identified, nodes = arguments
            config = _unpack_options(raw)
            redact.set_enabled(not config.no_redact)
            if identified:  # by the agent before this one, whose connection was lost
                config = replace(config, attach=_still_there(identified))
            elif config.attach:
                identified = identities(config.attach)
            self._session = _watch_nodes(config, nodes) if nodes else AgentSession(config)
            self._session.outbox = self._outbox
            await self._session.start()
            return self._session.state.info, identified
        assert self._session is not None
        collectors = self._session.collectors
        match method, arguments:
            case "finish", ():
                await self._session.finish()
            case "reduce_overhead", ():
                collectors.reduce_overhead()
            case "boost_sampling", ():
                collectors.boost_sampling()
            case "follow_waits", (bool() as on,):
                collectors.follow_waits(on)
            case "follow_wakers", (bool() as on,):
                collectors.follow_wakers(on)
            case "follow_tool", (tool,):
                collectors.follow_tool(None if tool is None else TraceView(tool))
            case "annotate", (frame, start, end, pids):
                span = SampleRange(start, end, None if pids is None else frozenset(pids))
                return await collectors.annotate_processes(Decoder().value(Frame, frame), span)
            case "list_tasks", (int() as pid,):
                return await collectors.list_tasks(pid)
            case _:
                raise DecodeError(f"there is no call {method}")
        return None


def _watch_nodes(config: Config, nodes: dict[str, Any]) -> SendingSession:
    # Imported only here, so that --attach has data sooner.
    from kvtop.remote.nodes import NodesSession, unpack_store

    session = NodesSession(config, unpack_store(nodes))
    session.may_be_down = nodes["may_be_down"]
    return session


def identities(pids: Iterable[int]) -> list[tuple[int, float, str]]:
    """Return (PID, start after boot in seconds, boot): no other process will ever have the same."""
    boot = _BOOT.read_text().strip()
    stats = {pid: read_stat(pid) for pid in pids}
    return [(pid, stat.started, boot) for pid, stat in stats.items() if stat is not None]


def _still_there(identified: list[Any]) -> tuple[int, ...]:
    """Return the PIDs that still belong to the same process."""
    now = identities(pid for pid, *_ in identified)
    alive = tuple(identity[0] for identity in now if list(identity) in identified)
    if not alive:
        raise UsageError("what was profiled has exited meanwhile.")
    return alive


def _end_by_force(after: float) -> None:
    """Exit after some seconds, whatever hangs; the kernel ends our children (PR_SET_PDEATHSIG)."""
    timer = threading.Timer(after, os._exit, (1,))
    timer.daemon = True
    timer.start()


def main() -> None:
    """Run over standard input and output; what else prints goes to standard error."""
    sink = os.dup(1)
    os.dup2(2, 1)
    # perf and its children are looked for where an administrator's shell looks, too.
    os.environ["PATH"] = f"{os.environ.get('PATH', '/usr/bin:/bin')}:/usr/local/bin:/usr/sbin:/sbin"
    with yielding_cpu():
        asyncio.run(Agent(0, sink).run())
