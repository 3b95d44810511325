"""The process that owns a cluster and its load: ``python -m kvtop.workload.supervisor.main``.

It reads commands from standard input and writes events to standard output, one JSON object a line;
``protocol.py`` has them all. It starts nothing before the command ``start``. All children are
forked from its main thread, so ``perf record -p`` of that thread follows them.

It ends everything, removes the temporary data and perf's files of its children, and exits 0 on
``stop``, on the end of its standard input (its user has died), SIGTERM, SIGINT and SIGHUP. If it
is killed itself, the kernel kills its children (PR_SET_PDEATHSIG). Start it in a session of its
own, so that the terminal's Ctrl-C does not reach it.
"""

from __future__ import annotations

import os
import select
import selectors
import signal
import stat
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from kvtop.workload.process import adopt_orphans
from kvtop.workload.supervisor.child_output import INTERVAL, ChildOutputParser
from kvtop.workload.supervisor.children import (
    UNKNOWN_EXIT_CODE,
    ForkedNode,
    LineReader,
    SupervisedChild,
    TemporaryFiles,
    kill_orphans,
    living_children,
    reap_orphans,
    remove_perf_files,
)
from kvtop.workload.supervisor.plan import LAUNCHER, Plan, make_plan
from kvtop.workload.supervisor.protocol import (
    SLOW_DISK_DELAY,
    Command,
    DiskDelayChanged,
    Error,
    Event,
    Exited,
    Heal,
    InternalFault,
    Kill,
    LoadChanged,
    Partition,
    PartitionChanged,
    Pause,
    Paused,
    ProtocolError,
    Restart,
    RestoreDisk,
    Resume,
    Resumed,
    Serving,
    SetLoad,
    SlowDisk,
    Start,
    Started,
    Stop,
    Stopped,
    command_from_json,
    event_from_json,
    to_json,
)

if TYPE_CHECKING:
    from kvtop.workload.external.log_parser import ExternalStoreLines

_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_PAUSE_SECONDS = 0.01
"""Between two turns: if nodes write much, many of their lines are then read at once."""
_CHECK_SECONDS = 0.25
_MIN_NODE_SECONDS = 0.7
"""A child of the launcher that lives so long is a node: scripts run other things first."""
MAX_BUFFERED_BYTES = 4 << 20
"""Bytes kept for a slow reader; further lines are dropped."""


class Supervisor:
    """One cluster. Everything happens in the main thread.

    A node is a `SupervisedChild` of this process. Only somebody's own store may have one program
    that starts all nodes, the launcher: then `_find_forked` looks for them among the launcher's
    children. If the launcher has ended, the kernel has made them children of this process, the
    orphans.
    """

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._writer = EventWriter(sys.stdout.fileno())
        self._leftovers = TemporaryFiles()
        self._children: dict[str, SupervisedChild | ForkedNode] = {}
        self._plan = Plan({}, {})
        self._lines: ChildOutputParser | ExternalStoreLines = ChildOutputParser(self._emit)
        self._next_check = 0.0
        self._serves = False
        self._failed_clients: set[str] = set()
        """Clients that ended with an error since the last election: they are not started again."""
        self._orphans: list[int] = []
        """PIDs that run on after the launcher."""
        self._first_seen: dict[int, float] = {}
        """By PID of a launcher's child that is no node yet: when it was first seen."""
        self._changed_load: SetLoad | None = None
        """The newest load change, for clients that start after it."""
        self._stopping = False

    def run(self) -> int:
        adopt_orphans()
        wake_read, wake_write = os.pipe()
        os.set_blocking(wake_write, False)
        signal.set_wakeup_fd(wake_write, warn_on_full_buffer=False)
        for number in _SIGNALS:
            signal.signal(number, lambda number, frame: self._carry_out(Stop()))
        signal.signal(signal.SIGCHLD, lambda number, frame: None)
        signal.signal(signal.SIGPIPE, signal.SIG_IGN)
        self._listen(wake_read, lambda line: None)
        self._listen(sys.stdin.fileno(), self._on_command)
        try:
            while not self._stopping:
                self._turn()
        finally:
            self._end_everything()
        return 0

    def _turn(self) -> None:
        time.sleep(_PAUSE_SECONDS)
        for key, _ in self._selector.select(_CHECK_SECONDS):
            reader: LineReader = key.data
            if not reader.read():
                self._selector.unregister(key.fd)
                if key.fd == sys.stdin.fileno():
                    self._stopping = True
        self._reap()
        now = time.monotonic()
        if now >= self._next_check:
            self._next_check = now + _CHECK_SECONDS
            self._find_forked(now)
            self._lines.poll(now)
            if self._serves:
                self._launch_clients()
        self._writer.flush()

    # --- commands ------------------------------------------------------------------------------

    def _on_command(self, line: bytes) -> None:
        if not line.strip() or self._stopping:
            return
        try:
            self._carry_out(command_from_json(line))
        except PermissionError:
            text = "That process has become another user's: run kvtop with sudo to end or pause it."
            self._emit(Error(time.monotonic(), text))
        except (ProtocolError, LookupError, OSError, ValueError) as error:
            text = error.args[0] if isinstance(error, LookupError) else str(error)
            self._emit(Error(time.monotonic(), str(text)))

    def _carry_out(self, command: Command) -> None:
        match command:
            case Start():
                try:
                    self._start_cluster(command)
                except OSError:
                    self._stopping = True  # nothing runs, so nobody need wait for a leader
                    raise
            case Kill(name):
                self._node(name).signal(signal.SIGKILL)
            case Pause(name):
                self._node(name).signal(signal.SIGSTOP)
                self._emit(Paused(time.monotonic(), name))
            case Resume(name):
                self._node(name).signal(signal.SIGCONT)
                self._emit(Resumed(time.monotonic(), name))
            case Restart(name):
                self._restart(name)
            case Partition(name) | Heal(name):
                self._send_to_node(command)
                partitioned = isinstance(command, Partition)
                self._emit(PartitionChanged(time.monotonic(), name, partitioned))
            case SlowDisk(name) | RestoreDisk(name):
                self._send_to_node(command)
                delay = SLOW_DISK_DELAY if isinstance(command, SlowDisk) else 0.0
                self._emit(DiskDelayChanged(time.monotonic(), name, delay))
            case SetLoad():
                self._set_load(command)
            case Stop():
                self._stopping = True

    def _send_to_node(self, fault: InternalFault) -> None:
        node = self._node(fault.name)
        if fault.name not in self._plan.controlled:
            raise ValueError("only kvtop's own store supports partitions and slow disks")
        assert isinstance(node, SupervisedChild)
        node.send(fault)

    def _set_load(self, command: SetLoad) -> None:
        clients = self._plan.controlled - self._plan.ports.keys()
        if not clients:
            raise ValueError("the load cannot be changed: kvtop runs no stress clients here")
        self._changed_load = command
        for name in clients:
            self._send_load(name)
        self._emit(LoadChanged(time.monotonic(), command.rate))

    def _send_load(self, name: str) -> None:
        client = self._children.get(name)
        if isinstance(client, SupervisedChild) and self._changed_load is not None:
            with suppress(
                BrokenPipeError
            ):  # It has just ended, and gets the load when it restarts.
                client.send(self._changed_load)

    def _node(self, name: str) -> SupervisedChild | ForkedNode:
        child = self._children.get(name)
        if child is None or child.kind != "node":
            nodes = ", ".join(sorted(self._plan.ports))
            raise LookupError(f"{name} does not run (nodes: {nodes or 'none'})")
        return child

    def _restart(self, name: str) -> None:
        """Restart a node; all of them if a launcher starts them together."""
        if name not in self._plan.ports:
            raise LookupError(f"there is no node {name}")
        if LAUNCHER in self._plan.commands:
            for child in self._children.values():
                child.kill()
            kill_orphans()
            self._reap()
            self._serves = False
            self._launch_nodes()
            return
        if name in self._children:
            self._children[name].kill()
        self._reap()
        self._launch(name, "node")

    # --- starting ------------------------------------------------------------------------------

    def _start_cluster(self, options: Start) -> None:
        if self._plan.commands:
            raise ValueError("the cluster was started already")
        directory = Path(options.dir or tempfile.mkdtemp(prefix="kvtop-")).absolute()
        if options.dir is None or options.is_temporary:
            self._leftovers.add_path(directory)
        directory.mkdir(parents=True, exist_ok=True)
        # Modules for other stores are imported only here, so that kvtop's own starts sooner.
        if options.cluster == "raft":
            self._plan = make_plan(options, directory, INTERVAL)
        elif options.cluster == "etcd":
            from kvtop.workload.etcd.cluster import make_etcd_plan, watch_leaders

            self._plan = make_etcd_plan(options, directory, INTERVAL)
            ports = {name: port for name, (port, _) in self._plan.ports.items()}
            self._listen(watch_leaders(ports), lambda line: self._emit(event_from_json(line)))
        else:
            from kvtop.workload.external.config import load_store, make_external_plan
            from kvtop.workload.external.log_parser import ExternalStoreLines

            store = load_store(Path(options.cluster), directory)
            self._lines = ExternalStoreLines(store, directory, self._emit)
            self._plan = make_external_plan(store, options.no_stress, directory)
        self._launch_nodes()

    def _launch_nodes(self) -> None:
        if LAUNCHER in self._plan.commands:
            self._launch(LAUNCHER, LAUNCHER)
            return
        for name in self._plan.ports:
            self._launch(name, "node")

    def _launch_clients(self) -> None:
        """Start the clients that do not run; one that has finished its load starts again."""
        for name in self._plan.commands.keys() - self._plan.ports.keys() - self._children.keys():
            if name not in (LAUNCHER, *self._failed_clients):
                self._launch(name, "client")
                self._send_load(name)

    def _launch(self, name: str, kind: str) -> None:
        plan = self._plan
        child = SupervisedChild(
            name, kind, plan.commands[name], plan.directory, takes_commands=name in plan.controlled
        )
        output, errors = child.pipes
        # The lambdas keep the child, and so its pipes: a launcher's nodes write to them after it.
        self._listen(output.fileno(), lambda line: self._lines.output(child.name, line))
        self._listen(errors.fileno(), lambda line: self._lines.log(child.name, line))
        self._add_child(child)

    def _add_child(self, child: SupervisedChild | ForkedNode) -> None:
        self._children[child.name] = child
        if child.kind != LAUNCHER:
            self._lines.started(child.name, child.kind)
            ports = self._plan.ports.get(child.name, (None, None))
            self._emit(Started(time.monotonic(), child.name, child.kind, child.pid, *ports))

    def _find_forked(self, now: float) -> None:
        """Find the nodes that the launcher started: its children that live for a while."""
        known_pids = {child.pid for child in self._children.values()}
        reap_orphans(known_pids)
        missing = [name for name in self._plan.ports if name not in self._children]
        if LAUNCHER not in self._plan.commands or not missing:
            return
        launcher = self._children.get(LAUNCHER)
        if launcher is not None:
            pids = living_children(launcher.pid)
        else:
            pids = [pid for pid in living_children(os.getpid()) if pid in self._orphans]
        new_pids = [pid for pid in pids if pid not in known_pids]
        self._first_seen = {pid: self._first_seen.get(pid, now) for pid in new_pids}
        nodes = [pid for pid, seen in self._first_seen.items() if now - seen >= _MIN_NODE_SECONDS]
        for name, pid in zip(missing, nodes, strict=False):
            self._add_child(ForkedNode(name, pid))

    def _listen(self, descriptor: int, on_line: Callable[[bytes], None]) -> None:
        reader = LineReader(descriptor, on_line)
        self._selector.register(descriptor, selectors.EVENT_READ, reader)

    # --- endings -------------------------------------------------------------------------------

    def _reap(self) -> None:
        for name, child in list(self._children.items()):
            code = child.poll()
            if code is None:
                continue
            self._close_pipes(child)
            del self._children[name]
            self._leftovers.add_dead(child.pid)
            self._report_end(child, code)

    def _report_end(self, child: SupervisedChild | ForkedNode, code: int) -> None:
        now = time.monotonic()
        last = self._lines.ended(child.name)
        if child.kind == LAUNCHER:
            self._orphans = living_children(os.getpid())
            has_failed = code != 0 or not self._orphans  # a script may leave nodes and end with 0
            if has_failed and code != -signal.SIGKILL:  # that was this process
                how = f"exited with code {code}" if code >= 0 else f"was ended by signal {-code}"
                text = f"The program of start {how}: {last or 'it wrote nothing'}"
                self._emit(Error(now, text))
                self._stopping = self._stopping or not self._orphans
            return
        if child.kind == "client":
            if code == 0:
                return  # it begins anew
            self._failed_clients.add(child.name)
        returncode = None if code < 0 or code == UNKNOWN_EXIT_CODE else code
        killer = -code if code < 0 else None
        reason = "" if code in (0, UNKNOWN_EXIT_CODE, -signal.SIGKILL) else last
        self._emit(Exited(now, child.name, child.kind, child.pid, returncode, killer, reason))

    def _close_pipes(self, child: SupervisedChild | ForkedNode) -> None:
        for pipe in child.pipes:
            if pipe.fileno() in self._selector.get_map():
                reader: LineReader = self._selector.get_key(pipe.fileno()).data
                reader.drain()
                if child.kind == LAUNCHER:
                    continue  # nodes that run on write to it
                self._selector.unregister(pipe.fileno())
            pipe.close()
        if isinstance(child, SupervisedChild) and child.process.stdin is not None:
            child.process.stdin.close()

    def _end_everything(self) -> None:
        for number in _SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        for child in self._children.values():
            with suppress(PermissionError):  # it has become another user's
                child.signal(signal.SIGKILL)
        for child in self._children.values():
            with suppress(PermissionError):
                child.kill()
        kill_orphans()
        pids = [child.pid for child in self._children.values()]
        self._reap()
        for pid in pids:
            remove_perf_files(pid)
        self._leftovers.remove_all()
        self._emit(Stopped(time.monotonic()))
        self._writer.finish(1.0)

    def _emit(self, event: Event) -> None:
        if isinstance(event, Serving):
            self._serves = True
            self._failed_clients.clear()
        self._writer.write(to_json(event).encode() + b"\n")


class EventWriter:
    """Writes whole lines to a descriptor; only a pipe or socket is made non-blocking."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._waiting = bytearray()
        self.dropped = 0
        mode = os.fstat(descriptor).st_mode
        if stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode):
            # A terminal's flag would be shared with the shell that owns it.
            os.set_blocking(descriptor, False)

    def write(self, line: bytes) -> None:
        """Send a line now or later, never half of it."""
        if len(self._waiting) + len(line) > MAX_BUFFERED_BYTES:
            self.dropped += 1
            return
        self._waiting += line
        self.flush()

    def flush(self) -> bool:
        """Send what waits as far as the reader takes it; True if nothing waits any more."""
        while self._waiting:
            try:
                del self._waiting[: os.write(self._descriptor, self._waiting)]
            except BlockingIOError:
                return False
            except OSError:
                self._waiting.clear()  # the reader has gone
        return True

    def finish(self, seconds: float) -> None:
        """Give the reader this long to take the rest."""
        while not self.flush():
            if not select.select([], [self._descriptor], [], seconds)[1]:
                return


if __name__ == "__main__":
    sys.exit(Supervisor().run())
