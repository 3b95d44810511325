"""The process of one node: ``python -m kvtop.workload.node.main --id 0 --peers 0=HOST:PORT ...``.

It writes the JSON events "serving", "failure" and "trace" to standard output, and log lines of the
form "LEVEL: message" to standard error. The supervisor reads both.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging.handlers
import os
import queue
import signal
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import uvloop

from kvtop.util.process import die_with_parent, raise_open_file_limit
from kvtop.util.signals import not_ignored
from kvtop.workload.node.kvserver import KvServer, Options
from kvtop.workload.node.service import KvService
from kvtop.workload.node.state_machine import UnsupportedData
from kvtop.workload.node.status_server import StatusServer, build_report, request_totals
from kvtop.workload.raft.core import Raft
from kvtop.workload.raft.types import RaftRole
from kvtop.workload.resp.commands import RespCommands
from kvtop.workload.resp.server import RespServer
from kvtop.workload.rpc.addresses import NodeAddress, parse_address, parse_peers
from kvtop.workload.rpc.provider import MAX_CONNECTIONS, Provider
from kvtop.workload.rpc.secret import SECRET_VARIABLE
from kvtop.workload.status import UNPROVEN, NodeReport, node_name
from kvtop.workload.storage.directory import DirectoryInUse
from kvtop.workload.storage.snapshots import DamagedSnapshot
from kvtop.workload.storage.wal import SEGMENT_SIZE, DamagedLog
from kvtop.workload.supervisor import protocol
from kvtop.workload.supervisor.control import listen_for_commands
from kvtop.workload.tracing import RequestTracer, write_trace

PASSWORD_VARIABLE = "KVTOP_RESP_PASSWORD"
"""The environment variable that holds the RESP password. There is no command-line option for it,
because any user can read a command line."""

RESERVED_FILES = 200
"""File descriptors that are kept free for the WAL, snapshots, peers and the status port."""
_MAX_BACKLOG = 1024
_MIN_CONNECTIONS = 8
_GIL_SWITCH_SECONDS = 0.0005
"""The GIL switch interval. With Python's default of 5 ms, a busy snapshot thread would delay the
event loop after each system call."""
_RESTART_DELAY_SECONDS = 1.0
"""The pause before a node that ran out of memory restarts. It lets the log thread finish and other
programs free memory."""
_WAIT_NOTICE_SECONDS = 5.0
"""How long an unproven node waits for a leader before it logs why there may be none. Nodes that are
started together need less."""

logger = logging.getLogger("node")


def build_parser() -> argparse.ArgumentParser:
    """Return the parser for the options that the supervisor or ``raft_server`` passes to a node."""
    parser = argparse.ArgumentParser(prog="kvtop.workload.node.main", description=__doc__)
    parser.add_argument("--id", type=int, required=True)
    parser.add_argument("--peers", type=parse_peers, required=True, metavar="ID=HOST:PORT,...")
    parser.add_argument("--listen", type=parse_address, metavar="HOST:PORT")
    parser.add_argument("--voters", metavar="ID,...", help="voters of a new cluster (all peers)")
    parser.add_argument("--join", action="store_true", help="join a running cluster")
    parser.add_argument("--force-new-cluster", action="store_true", help="forget all other members")
    parser.add_argument("--skip-entry", type=int, default=0, help="log index not to apply")
    parser.add_argument("--dir", type=Path, required=True)
    parser.add_argument("--status-port", type=int, default=0)
    parser.add_argument("--resp", type=parse_peers, metavar="ID=HOST:PORT,...", help="RESP ports")
    parser.add_argument("--cluster", type=int, default=0, help="ID that all nodes share")
    parser.add_argument("--snapshot-entries", type=int, default=100_000)
    parser.add_argument("--segment-size", type=int, default=SEGMENT_SIZE, metavar="BYTES")
    parser.add_argument("--trace", action="store_true", help="report requests and stalls")
    parser.add_argument("--parent", type=int, default=0, help="exit when this PID does")
    parser.add_argument("--server-config", help="unused here; kv_stress_test looks for it in /proc")
    parser.add_argument("--control", action="store_true", help="read faults from standard input")
    return parser


def options_from(arguments: argparse.Namespace) -> Options:
    """Convert the parsed command line to the options of a `KvServer`. Raises ValueError."""
    peers: dict[int, NodeAddress] = arguments.peers
    if arguments.id not in peers:
        raise ValueError(f"--peers does not name node {arguments.id}")
    voters = tuple(sorted(peers))
    if arguments.voters:
        voters = tuple(int(node) for node in arguments.voters.split(","))
    return Options(
        id=arguments.id,
        peers=peers,
        voters=() if arguments.join else voters,
        directory=arguments.dir,
        cluster=arguments.cluster,
        snapshot_entries=arguments.snapshot_entries,
        segment_size=arguments.segment_size,
        force_new_cluster=arguments.force_new_cluster,
        skip_entry=arguments.skip_entry,
    )


class Node:
    """A `KvServer` with its three listeners: RPC, HTTP status and, optionally, RESP."""

    def __init__(
        self, options: Options, listen: NodeAddress, status_port: int, resp: dict[int, NodeAddress]
    ) -> None:
        """Create the node. ``resp`` maps node IDs to their Redis protocol addresses."""
        self._started = time.monotonic()
        self._resp = resp.get(options.id)
        self._listen = listen
        self._status_port = status_port
        self._logged_role: tuple[RaftRole, int, str | None] | None = None
        self._reported_term = 0
        self._reported_problem = ""
        self._wait_notice: asyncio.TimerHandle | None = None
        self.server = KvServer(options, self._report_changes)
        self.provider = Provider()
        KvService(self.server, self.report).register(self.provider)
        self.status = StatusServer(
            self.report,
            partial(request_totals, self.server),
            (listen.host, options.peers[options.id].host),
            is_shared=bool(self.provider.secret),
        )
        password = os.environ.get(PASSWORD_VARIABLE, "").encode()
        commands = RespCommands(self.server, resp, self.report)
        self.resp_server = RespServer(commands.table(), password)

    def limit_connections(self, open_files: int) -> None:
        """Cap the RPC and RESP connections, so that the WAL never lacks a file descriptor.

        ``open_files`` is the process's descriptor limit. Room is left for the listen backlog,
        because even refusing a connection briefly needs a descriptor.
        """
        backlog = min(_MAX_BACKLOG, open_files // 8)
        listeners = (self.provider, self.resp_server)
        available = (open_files - RESERVED_FILES) // len(listeners) - backlog
        for listener in listeners:
            listener.backlog = backlog
            listener.max_connections = max(_MIN_CONNECTIONS, min(MAX_CONNECTIONS, available))

    def report(self) -> NodeReport:
        """Return the node's current status."""
        return build_report(self.server, self.provider, self._started)

    async def start(self) -> None:
        """Open the ports and start the replica. Raises OSError, ValueError."""
        unset_variable = "" if self.provider.secret else SECRET_VARIABLE
        await self.provider.start(self._listen.host, self._listen.port, unset_variable)
        self.status.start(self._listen.host, self._status_port, asyncio.get_running_loop())
        if self._resp is not None:
            unset_variable = "" if self.resp_server.password else PASSWORD_VARIABLE
            await self.resp_server.start(self._resp.host, self._resp.port, unset_variable)
        self.server.start()
        recovered = self.server.recovered
        if recovered.torn_bytes:
            logger.warning("discarded a torn write of %d bytes from the log", recovered.torn_bytes)
        if recovered.entries or recovered.snapshot:
            index = recovered.snapshot.meta.index if recovered.snapshot else 0
            template = "recovered %d entries after index %d in %.2f s"
            logger.info(template, len(recovered.entries), index, recovered.seconds)
        self._wait_notice = asyncio.get_running_loop().call_later(
            _WAIT_NOTICE_SECONDS, self._explain_wait
        )

    def _explain_wait(self) -> None:
        raft = self.server.raft
        if raft.hard_state.is_unproven and raft.leader is None and raft.configuration.voters:
            logger.warning("%s %s", node_name(raft.id), UNPROVEN)

    async def stop(self) -> None:
        """Close the ports and stop the replica."""
        if self._wait_notice is not None:
            self._wait_notice.cancel()
        await self.provider.stop()
        await self.resp_server.stop()
        await self.status.stop()
        await self.server.stop()

    def obey(self, command: protocol.Command) -> None:
        """Inject or remove a fault, or change the tuning, at the supervisor's command."""
        match command:
            case protocol.Tune():
                self.server.tune(command)
            case protocol.Partition():
                self.server.peers.partitioned = True
            case protocol.Heal():
                self.server.peers.partitioned = False
            case protocol.SlowDisk():
                self.server.persister.sync_delay = protocol.SLOW_DISK_DELAY
            case protocol.RestoreDisk():
                self.server.persister.sync_delay = 0.0
            case protocol.PlantHotspot():
                self.server.audits_entries = True
            case protocol.RemoveHotspot():
                self.server.audits_entries = False

    def _report_changes(self) -> None:
        server = self.server
        self._log_role(server.raft)
        if server.serving and self._reported_term != server.raft.term:
            self._reported_term = server.raft.term
            _write_event(event="serving", term=server.raft.term)
        problem = server.failure or server.disk.full_reason
        if problem != self._reported_problem:
            self._reported_problem = problem
            name = node_name(server.options.id)
            if problem:
                _write_event(event="failure", text=problem)
                logger.error("%s: %s", name, problem)
            else:
                logger.info("%s can write again", name)

    def _log_role(self, raft: Raft) -> None:
        leader = None if raft.leader is None else node_name(raft.leader)
        role = raft.role, raft.term, leader
        if role == self._logged_role:
            return
        self._logged_role = role
        own_name = node_name(raft.id)
        if leader == own_name:
            logger.info("%s leads in term %d", leader, raft.term)
        elif leader is not None:
            logger.info("%s follows %s in term %d", own_name, leader, raft.term)
        elif raft.role is RaftRole.CANDIDATE:
            logger.info("%s is a candidate in term %d", own_name, raft.term)

    def on_exception(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Handle an exception that reached the event loop."""
        if not isinstance(context.get("exception"), MemoryError):
            loop.default_exception_handler(context)
            return
        logger.error("%s is out of memory", node_name(self.server.options.id))
        if self.server.failure:
            _restart_process()
        self.server.yield_leadership()


def _restart_process() -> NoReturn:
    """Re-execute this process, since only the state on disk can be trusted after a MemoryError."""
    time.sleep(_RESTART_DELAY_SECONDS)
    # --force-new-cluster must take effect only once.
    os.execv(sys.executable, [word for word in sys.orig_argv if word != "--force-new-cluster"])


def _write_event(**event: object) -> None:
    with suppress(BrokenPipeError):  # The store keeps working without a reader.
        sys.stdout.write(json.dumps(event) + "\n")
        sys.stdout.flush()


async def _run(arguments: argparse.Namespace) -> int:
    loop = asyncio.get_running_loop()
    stopping = asyncio.Event()
    for number in not_ignored(signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopping.set)
    try:
        options = options_from(arguments)
        listen = arguments.listen or options.peers[options.id]
        node = Node(options, listen, arguments.status_port, arguments.resp or {})
        loop.set_exception_handler(node.on_exception)
        node.limit_connections(raise_open_file_limit(4 * MAX_CONNECTIONS))
        await node.start()
    except (DamagedLog, DamagedSnapshot, OSError, ValueError) as error:
        logger.error("%s", error)
        return 2 if isinstance(error, (DirectoryInUse, UnsupportedData)) else 1
    if arguments.trace:
        # Trace several batches per time slot. Other clients send requests too, so a sampled request
        # may not be in the first batch.
        node.server.trace(RequestTracer(write_trace, max_rows=50, min_rows=40, rows_per_slot=4))
    if arguments.control:
        listen_for_commands(node.obey)
    await stopping.wait()
    await node.stop()
    return 0


def main() -> int:
    """Run a node until SIGTERM or SIGINT, and return the exit code."""
    arguments = build_parser().parse_args()
    die_with_parent(arguments.parent)
    os.umask(0o077)  # other users must not read the data
    # Log from a thread, because a write to a terminal blocks after Ctrl-S.
    log = logging.handlers.QueueListener(queue.SimpleQueue(), logging.StreamHandler())
    handlers = [logging.handlers.QueueHandler(log.queue)]
    logging.basicConfig(handlers=handlers, level="INFO", format="%(levelname)s: %(message)s")
    log.start()
    sys.setswitchinterval(_GIL_SWITCH_SECONDS)
    try:
        return uvloop.run(_run(arguments))
    except MemoryError:
        logger.error("out of memory during start-up: restarting")
        _restart_process()
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    finally:
        log.stop()


if __name__ == "__main__":
    code = main()
    sys.stdout.flush()
    # Skip the interpreter's shutdown. Everything that was acknowledged is already on disk.
    os._exit(code)
