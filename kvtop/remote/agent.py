"""The program that runs on an ``--ssh`` host: it runs collectors and streams their events back.

It needs only Python's standard library and perf, and writes no files. It exits when its standard
input is closed, or when the session has been silent for `MAX_SECONDS_OF_SILENCE`.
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
from kvtop.collectors.targets.attach import AttachError
from kvtop.collectors.targets.lookup import UnclearService, find_services
from kvtop.config.settings import Config, NoTargetError, UsageError
from kvtop.doctor.check import Check
from kvtop.doctor.environment import all_checks
from kvtop.doctor.requests import check_request_tracer
from kvtop.events import REQUEST_TRACER
from kvtop.events.trace import TraceView
from kvtop.linux.procfs import read_stat
from kvtop.linux.scheduling import yielding_cpu
from kvtop.linux.subprocesses import wait_readable
from kvtop.profile.frames import Frame
from kvtop.recording.codec import DecodeError, Decoder
from kvtop.remote.messages import (
    HELLO,
    MAX_SECONDS_OF_SILENCE,
    AgentMethod,
    ErrorKind,
    MessageParser,
    Outbox,
)
from kvtop.remote.sending import SendingSession
from kvtop.session.errors import StartError
from kvtop.session.local import AttachedSession
from kvtop.session.machine import MachineSession
from kvtop.session.recorder import cpu_model
from kvtop.state.run_state import RunInfo
from kvtop.util import redact
from kvtop.util.async_tasks import cancel, first_completed

_READ_SIZE = 1 << 16
_SHUTDOWN_TIMEOUT = 5.0
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_LOCAL_CHECK_AREAS = ("terminal", "python")
"""The checks of ``kvtop doctor`` that concern only the machine with the screen."""
_FORWARDED_OPTIONS = (
    *("attach", "services", "attach_name", "cgroup", "container", "unit", "all"),
    *("frequency", "event", "period", "delay", "call_graph", "runtime_frames", "refresh"),
    *("cluster", "readonly", "no_redact", "no_bpf", "keeps_rates"),
)

ProcessIdentity = tuple[int, float, str]
"""A PID, the process's start time and the boot ID. Unlike a PID alone, this is never reused."""


def pack_options(config: Config) -> dict[str, Any]:
    """Return the options that an agent needs, as JSON values."""
    return {name: getattr(config, name) for name in _FORWARDED_OPTIONS}


def _unpack_options(raw: dict[str, Any]) -> Config:
    options = {name: raw[name] for name in _FORWARDED_OPTIONS}
    options["attach"] = tuple(options["attach"])
    options["services"] = tuple(options["services"])
    return Config(**options)


def _with_services_found(config: Config) -> Config:
    """Replace names and ports by PIDs. Raises UsageError."""
    try:
        found = find_services(config.services, config.first_owners)
    except AttachError as error:
        is_ambiguous = isinstance(error, UnclearService) and error.is_ambiguous
        raise (UsageError if is_ambiguous else NoTargetError)(f"{error}.") from None
    return replace(config, attach=(*config.attach, *found.pids), services=(), sockets=found.sockets)


class AgentSession(AttachedSession, SendingSession):
    """Profiles running processes of this host, selected as for ``kvtop --attach``."""

    TRACES_REQUESTS = False
    """The requests of several hosts are not merged."""


class AgentMachineSession(MachineSession, SendingSession):
    """Measures this whole host, as ``kvtop --all`` does."""


class Agent:
    """Serves one session over a pair of pipes."""

    def __init__(self, read_fd: int, write_fd: int) -> None:
        self._read_fd = read_fd
        self._outbox = Outbox(write_fd)
        self._session: SendingSession | None = None
        self._running_calls: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """Serve calls until the session has gone, and then stop all collectors."""
        for fd in (self._read_fd, self._outbox.fd):
            os.set_blocking(fd, False)
        self._outbox.put_bytes(b"\n")  # The login shell may have left a line unfinished.
        self._outbox.put([HELLO, {"cpus": os.cpu_count() or 1, "cpu": cpu_model()}])
        try:
            with suppress(OSError, DecodeError):
                await first_completed(self._outbox.run(), self._read())
        finally:
            _force_exit_after(_SHUTDOWN_TIMEOUT)
            await cancel(*self._running_calls)
            if self._session is not None:
                await self._session.stop()

    async def _read(self) -> None:
        parser = MessageParser()
        while await wait_readable(self._read_fd, MAX_SECONDS_OF_SILENCE):
            data = os.read(self._read_fd, _READ_SIZE)
            if not data:
                return
            for message_type, *fields in parser.feed(data):
                if message_type == "ping":
                    self._outbox.put(["pong", fields[0], time.monotonic()])
                else:
                    task = asyncio.create_task(self._respond(*fields))
                    self._running_calls.add(task)
                    task.add_done_callback(self._running_calls.discard)

    async def _respond(self, call_id: int, method: str, *arguments: Any) -> None:
        try:
            response: list[Any] = ["result", call_id, await self._call(method, arguments)]
        except NoTargetError as error:
            response = ["error", call_id, ErrorKind.NO_TARGET, str(error)]
        except UsageError as error:
            response = ["error", call_id, ErrorKind.USAGE, str(error)]
        except (StartError, AnnotateError, TaskListError) as error:
            response = ["error", call_id, ErrorKind.FAILED, str(error)]
        except OSError as error:
            response = ["error", call_id, ErrorKind.FAILED, f"{error.strerror or error}."]
        self._outbox.put(response)

    async def _call(self, method: str, arguments: tuple[Any, ...]) -> Any:
        if method == AgentMethod.DOCTOR:
            return await _check_host()
        if method == AgentMethod.START:
            return await self._start(*arguments)
        assert self._session is not None
        return await _call_collectors(self._session, method, arguments)

    async def _start(
        self, options: dict[str, Any], identities: list[Any], nodes: dict[str, Any] | None
    ) -> tuple[RunInfo, list[ProcessIdentity]]:
        """Start profiling, and return the run's description and the attached processes.

        After a reconnect, ``identities`` is what the previous agent returned. ``nodes`` describes
        the members of an external cluster on this host, if that is what to watch.
        """
        config = _unpack_options(options)
        redact.set_enabled(not config.no_redact)
        if identities:
            config = replace(config, attach=_surviving_pids(identities))
        elif config.attach:
            identities = _identify(config.attach)
        config = _with_services_found(config)
        session_type = AgentMachineSession if config.all else AgentSession
        self._session = _nodes_session(config, nodes) if nodes else session_type(config)
        self._session.outbox = self._outbox
        await self._session.start()
        return self._session.state.info, identities


async def _check_host() -> list[Check]:
    """Run the checks of ``kvtop doctor`` that concern this host."""
    obstacle = "requests are not traced over --ssh", "install kvtop on that host, and run it there"
    return [
        check_request_tracer(lambda: obstacle) if check.name == REQUEST_TRACER else check
        for check in await all_checks()
        if check.area not in _LOCAL_CHECK_AREAS
    ]


async def _call_collectors(session: SendingSession, method: str, arguments: tuple[Any, ...]) -> Any:
    collectors = session.collectors
    match method, arguments:
        case AgentMethod.FINISH, ():
            await session.finish()
        case AgentMethod.REDUCE_OVERHEAD, ():
            collectors.reduce_overhead()
        case AgentMethod.BOOST_SAMPLING, ():
            collectors.boost_sampling()
        case AgentMethod.FOLLOW_WAITS, (bool() as on,):
            collectors.follow_waits(on)
        case AgentMethod.FOLLOW_TOOL, (view,):
            collectors.follow_tool(None if view is None else TraceView(view))
        case AgentMethod.ANNOTATE, (frame, start, end, pids):
            span = SampleRange(start, end, None if pids is None else frozenset(pids))
            return await collectors.annotate_processes(Decoder().value(Frame, frame), span)
        case AgentMethod.LIST_TASKS, (int() as pid,):
            return await collectors.list_tasks(pid)
        case _:
            raise DecodeError(f"invalid call of {method}")
    return None


def _nodes_session(config: Config, nodes: dict[str, Any]) -> SendingSession:
    # Imported only here, so that --attach has data sooner.
    from kvtop.remote.nodes import NodesSession, unpack_store

    session = NodesSession(config, unpack_store(nodes))
    session.may_be_down = nodes["may_be_down"]
    return session


def _identify(pids: Iterable[int]) -> list[ProcessIdentity]:
    boot_id = _BOOT_ID.read_text().strip()
    stats = {pid: read_stat(pid) for pid in pids}
    return [(pid, stat.started, boot_id) for pid, stat in stats.items() if stat is not None]


def _surviving_pids(identities: list[Any]) -> tuple[int, ...]:
    """Return the PIDs that still belong to the same processes. Raises UsageError if none does."""
    expected = {tuple(identity) for identity in identities}
    current = _identify(pid for pid, _, _ in identities)
    pids = tuple(identity[0] for identity in current if identity in expected)
    if not pids:
        raise UsageError("the profiled processes have exited.")
    return pids


def _force_exit_after(seconds: float) -> None:
    """Exit even if shutting down hangs. The kernel then kills our children (PR_SET_PDEATHSIG)."""
    timer = threading.Timer(seconds, os._exit, (1,))
    timer.daemon = True
    timer.start()


def main() -> None:
    """Run the agent over standard input and output."""
    # Redirect stray prints to standard error, where they cannot corrupt the protocol.
    protocol_fd = os.dup(1)
    os.dup2(2, 1)
    # A non-interactive shell often lacks the directories where administrators install perf.
    os.environ["PATH"] = f"{os.environ.get('PATH', '/usr/bin:/bin')}:/usr/local/bin:/usr/sbin:/sbin"
    with yielding_cpu():
        asyncio.run(Agent(0, protocol_fd).run())
