"""Groups the processes of this machine into services.

A process belongs to its parent's service if it is

- a worker: a forked copy, the same program again, or a process that shares the parent's port; or
- a step: another program that the parent runs for a short while, as make runs a compiler.

Any other process is the main process of a new service. That includes a shell's job, a program with
its own port, and a program that has run for too long to be a step. It also includes a process in
another unit, container or session, which is how init, sshd, tmux and most supervisors start
programs.

A service has one owner (see `kvtop.linux.process_owner`). So a process whose user differs from its
parent's joins only as the worker of a root master whose workers all have that user.
"""

from __future__ import annotations

import re
import time
from collections import defaultdict
from collections.abc import Collection, Mapping, Set
from itertools import accumulate
from math import inf
from typing import NamedTuple

from msgspec import Struct

from kvtop.linux.command_lines import read_command_lines
from kvtop.linux.listeners import MAX_LISTENERS, ListeningSocket, listening_sockets
from kvtop.linux.process_owner import ROOT, user_of, within_budget
from kvtop.linux.procfs import (
    ProcStat,
    all_pids,
    descendants,
    descriptor_count,
    environment,
    proc_link,
    read_stat,
    socket_inodes,
)
from kvtop.model.events import Service
from kvtop.targets.attach import user_name
from kvtop.targets.invocation import Invocation, parse_invocation
from kvtop.targets.public_arguments import public_arguments
from kvtop.targets.rules import ProcessSelection, cgroups_of, container_names
from kvtop.util import redact
from kvtop.util.sanitize import safe_text
from kvtop.util.scheduler import Job

KERNEL = "kernel"
OWN_CLUSTER = "kvtop's Raft cluster"
"""The name of the service that has the demo's nodes and clients."""
_SUPERVISOR_MODULE = "kvtop.workload.supervisor.main"
MAX_SCRIPT_STEP_SECONDS = 2.0
"""The age in seconds at which the child of a script or wrapper becomes a separate service, if it
runs a different program. The limit is short because a script's child may be a server.
"""
MAX_PROGRAM_STEP_SECONDS = 60.0
"""The age in seconds at which a compiled program's child becomes a separate service. It applies
only outside systemd units, and to children that run a different program. It is long enough that a
compiler stays part of make's service.
"""
_START_UP_SECONDS = 5.0
"""Seconds for which a process counts as new. A new process may still change its title, user or
cgroup, so its details are reread whenever it has run.
"""
_REREAD_SECONDS = 30.0
"""Seconds between rereads of a process's details. Rereading is needed because /proc/PID/stat does
not reveal a changed process title.
"""
_PORTS_SECONDS = 5.0
"""Seconds between reads of a network namespace's listening sockets. Each read makes the kernel walk
its connection table.
"""
_CPU_SECONDS_FOR_FIRST_PORTS = 0.5
"""The CPU budget per user for the first scan for listening ports. It covers about 100,000
descriptors."""
_CPU_SECONDS_FOR_LATER_PORTS = 0.05
"""The CPU budget per user for each later scan for listening ports. Any remaining processes wait for
the next scan."""
_MAX_NAME_LENGTH, _MAX_COMMAND_LENGTH = 60, 200
_MAX_ARGUMENT_LENGTH, _MAX_REDACTED_LENGTH = 512, 8192
"""The most characters kept per argument and per command line before redaction, which could
otherwise take 0.2 s on hostile input. The limits are high enough to keep Java's main class.
"""
_SHORT_ID_LENGTH = 12
_CONTAINER = re.compile(r"(?<!conmon-)\b([0-9a-f]{64})\b|/lxc(?:\.payload\.|/)([^/]+)")
_UNIT = re.compile(r".*/[^/]+\.(?:service|scope)(?=/|$)")


class _Placement(NamedTuple):
    unit_path: str = ""
    container: str = ""


class _Description(NamedTuple):
    """A service's display strings, which are cached because redacting them is slow."""

    name: str
    command: str
    user: str
    screen_command: str = ""


class _Process(Struct):
    """The cached details of a process. Only ``stat`` is read again in every scan."""

    stat: ProcStat
    reread_at: float
    command: list[str]
    invocation: Invocation
    executable: str
    """The path of the executable. Like ``network``, it is "" if permission is denied."""
    network: str
    placement: _Placement
    user: int | None
    sockets: frozenset[int] = frozenset()
    """The inodes of the process's listening sockets, as of the last scan of its descriptors."""
    search_due_at: float = -inf
    """The time at which the process became due for a scan for listening sockets. It is infinity if
    ``sockets`` is up to date.
    """
    description: _Description | None = None


class ServiceFinder:
    """Lists the services. Repeated scans read little more than each process's /proc/PID/stat."""

    def __init__(self) -> None:
        self._processes: dict[int, _Process] = {}
        self._listening: dict[str, dict[int, ListeningSocket]] = {}
        """The listening sockets, keyed by network namespace and then by inode."""
        self._ports_read_at: dict[str, float] = {}
        self._ports_job = Job(1.0, _PORTS_SECONDS)
        self.may_lack_ports = False
        """Whether the last port scan was incomplete because of a time or size limit."""
        self._container_names: dict[str, str] = {}

    def scan(self, stats: Mapping[int, ProcStat] | None = None) -> tuple[Service, ...]:
        """Return all services that this user can see, in the order of their PIDs.

        With ``stats``, only those processes are grouped, and their /proc/PID/stat is not read.
        """
        if stats is None:
            stats = {pid: stat for pid in all_pids() if (stat := read_stat(pid)) is not None}
        now = time.clock_gettime(time.CLOCK_BOOTTIME)
        self._read_processes(stats, now)
        self._ports_job.run_if_due(lambda: self._read_ports(now))
        self._read_container_names()
        groups = _group(self._processes, now)
        return tuple(self._service(groups[pid]) for pid in sorted(groups))

    def sockets_of(self, pid: int) -> list[ListeningSocket]:
        """Return the sockets on which a process listened in the last scan."""
        process = self._processes[pid]
        listening = self._listening.get(process.network, {})
        return [listening[inode] for inode in process.sockets if inode in listening]

    def invocation_of(self, pid: int) -> Invocation:
        """Return the program and script that a process was running at the last scan."""
        return self._processes[pid].invocation

    def service_of_step(self, pid: int) -> Service:
        """Describe one process of the last scan as if it were a service of its own."""
        return self._service([self._processes[pid]])

    def _read_processes(self, stats: Mapping[int, ProcStat], now: float) -> None:
        known, self._processes = self._processes, {}
        stale = {
            pid
            for pid, stat in stats.items()
            if (old := known.get(pid)) is None or _is_outdated(old, stat, now)
        }
        commands = read_command_lines(stale)
        for pid, stat in stats.items():
            process = (
                _read_process(stat, commands.get(pid, []), now) if pid in stale else known[pid]
            )
            if pid in stale and pid in known and known[pid].stat.started == stat.started:
                process.sockets = known[pid].sockets
                process.search_due_at = min(now, known[pid].search_due_at)
            process.stat = stat
            self._processes[pid] = process

    def _read_ports(self, now: float) -> None:
        """Find each process's listening sockets, as far as the CPU budget allows."""
        budget = _CPU_SECONDS_FOR_LATER_PORTS if self._listening else _CPU_SECONDS_FOR_FIRST_PORTS
        visible = {pid: process for pid, process in self._processes.items() if process.network}
        with_new_sockets = self._read_listeners(visible, now, budget)
        order = {}
        for pid, process in visible.items():
            if process.network in with_new_sockets:
                process.search_due_at = min(now, process.search_due_at)
            if process.search_due_at <= now and process.network in self._listening:
                order[pid] = process.search_due_at, descriptor_count(pid)
        for pid in within_budget(sorted(order, key=order.__getitem__), budget):
            process, listening = visible[pid], self._listening[visible[pid].network]
            held = socket_inodes(pid) if listening else ()
            process.sockets = frozenset(inode for inode in held if inode in listening)
            process.search_due_at = inf
        complete = {key for key, table in self._listening.items() if len(table) < MAX_LISTENERS}
        self.may_lack_ports = any(
            process.network not in complete or process.search_due_at < now - _PORTS_SECONDS
            for process in visible.values()
        )

    def _read_listeners(self, visible: dict[int, _Process], now: float, budget: float) -> set[str]:
        """Reread each network namespace's listening sockets, if they are stale.

        Return the namespaces that have new sockets.
        """
        first_pids = {process.network: pid for pid, process in reversed(visible.items())}
        self._listening = {
            key: self._listening[key] for key in first_pids if key in self._listening
        }
        read_at = self._ports_read_at = {
            key: self._ports_read_at.get(key, -inf) for key in first_pids
        }
        due = sorted(
            (read_at[key], pid)
            for key, pid in first_pids.items()
            if now - read_at[key] >= _PORTS_SECONDS
        )
        with_new_sockets = set()
        for pid in within_budget((pid for _, pid in due), budget):
            network, listening = visible[pid].network, listening_sockets(pid)
            if listening.keys() - self._listening.get(network, {}).keys():
                with_new_sockets.add(network)
            self._listening[network], read_at[network] = listening, now
        return with_new_sockets

    def _read_container_names(self) -> None:
        running = {process.placement.container for process in self._processes.values()} - {""}
        if running - self._container_names.keys():
            names = container_names()
            self._container_names = {
                key: safe_text(names.get(key) or _short_id(key), _MAX_NAME_LENGTH)
                for key in running
            }

    def _service(self, members: list[_Process]) -> Service:
        main = members[0]
        main.description = main.description or _describe(main)
        pids = tuple(member.stat.pid for member in members)
        return Service(
            main.description.name,
            main.stat.pid,
            pids,
            main.description.command,
            main.description.user,
            ports=tuple(sorted({socket.port for pid in pids for socket in self.sockets_of(pid)})),
            unit=safe_text(main.placement.unit_path.rpartition("/")[2], _MAX_NAME_LENGTH),
            container=self._container_names.get(main.placement.container, ""),
            started=main.stat.started,
            screen_command=main.description.screen_command,
        )


def selection_of(service: Service) -> ProcessSelection:
    """Return the selection that attaches to a whole service, including its future workers.

    The selection lists only processes whose parent is outside the service, because descendants are
    included automatically.
    """
    members = set(service.pids)
    others = (read_stat(pid) for pid in service.pids[1:])
    orphans = (stat.pid for stat in others if stat is not None and stat.parent not in members)
    return ProcessSelection((service.pid, *orphans))


def as_it_is_now(service: Service) -> Service | None:
    """Rescan a service, dropping reused PIDs. Return None if the service has exited."""
    stats = {pid: stat for pid in service.pids if (stat := read_stat(pid)) is not None}
    same = (
        found
        for found in ServiceFinder().scan(stats)
        if (found.pid, found.started) == (service.pid, service.started)
    )
    return next(same, None)


def users_of_services(selected: Collection[int], sockets: Set[ListeningSocket]) -> set[int]:
    """Return the non-root users who run the ``selected`` processes or a root server's workers.

    Only descendants in the same session as a selected process are examined. So a server started
    through a wrapper such as timeout counts, but a server started from a new login session does
    not. If a master holds one of ``sockets``, only the workers that also hold one count.
    """
    family = *selected, *descendants(*selected)
    stats = {pid: stat for pid in family if (stat := read_stat(pid)) is not None}
    sessions = {stat.session for pid, stat in stats.items() if pid in selected}
    near = {pid: stat for pid, stat in stats.items() if stat.session in sessions}
    pids = list(selected)
    finder = ServiceFinder()
    for service in finder.scan(near):
        if holders := [
            pid for pid in service.pids if not sockets.isdisjoint(finder.sockets_of(pid))
        ]:
            pids += holders
        elif user_of(service.pid) == ROOT:
            pids += service.pids
    return set(filter(None, map(user_of, pids)))


# Reading


def _is_outdated(process: _Process, stat: ProcStat, now: float) -> bool:
    """Return whether a process's details should be read again.

    The ``is`` comparison is a shortcut: a caller that reuses a ``stat`` object does so only while
    the process has not run.
    """
    if now >= process.reread_at:
        return True
    is_starting = now - stat.started < _START_UP_SECONDS
    return stat is not process.stat and (is_starting or _has_changed(process.stat, stat))


def _has_changed(old: ProcStat, new: ProcStat) -> bool:
    """Return whether the PID was reused, or the process has called exec or renamed itself."""
    if new.is_kernel_thread:
        return old.started != new.started  # Kernel threads change their names with every work item.
    return (old.started, old.comm, old.is_forked_copy) != (
        new.started,
        new.comm,
        new.is_forked_copy,
    )


def _read_process(stat: ProcStat, command: list[str], now: float) -> _Process:
    if stat.is_kernel_thread:
        return _Process(stat, inf, [], Invocation(KERNEL, name=KERNEL), "", "", _Placement(), ROOT)
    pid = stat.pid
    # Stagger the rereads by PID, to spread them over the scans.
    delay = _REREAD_SECONDS - (now + pid) % _REREAD_SECONDS
    started_up = stat.started + _START_UP_SECONDS
    return _Process(
        stat,
        started_up if now < started_up else now + delay,
        command,
        parse_invocation(stat.comm, command),
        executable=proc_link(f"{pid}/exe").removesuffix(" (deleted)"),
        network=proc_link(f"{pid}/ns/net"),
        placement=_placement(cgroups_of(pid)),
        user=user_of(pid),
    )


def _placement(cgroups: list[str]) -> _Placement:
    for path in cgroups:
        if container := _CONTAINER.search(path):
            return _Placement(container=container[1] or container[2])
    # With cgroups version 1, a controller's hierarchy may end above the unit.
    units = (match[0] for path in cgroups if (match := _UNIT.match(path)))
    unit = max(units, key=len, default="")
    return _Placement(unit if unit.endswith(".service") else "")


def _short_id(container: str) -> str:
    return container[:_SHORT_ID_LENGTH] if _CONTAINER.fullmatch(container) else container


def _describe(process: _Process) -> _Description:
    stat = process.stat
    if stat.is_kernel_thread:
        return _Description(KERNEL, "", user_name(0))
    lengths = accumulate(min(len(word), _MAX_ARGUMENT_LENGTH) + 1 for word in process.command)
    count = sum(length <= _MAX_REDACTED_LENGTH for length in lengths)
    if count > 1:
        secrets = redact.secrets_of_environment(environment(stat.pid))
        redact.learn(filter(" ".join(process.command[:count]).__contains__, secrets))
    command = public_arguments(process.command[:count], _MAX_ARGUMENT_LENGTH)
    for_screen = redact.arguments(process.command[:count], _MAX_ARGUMENT_LENGTH)
    name = parse_invocation(redact.text(stat.comm), command).name
    if process.invocation.script == _SUPERVISOR_MODULE:
        name = OWN_CLUSTER
    return _Description(
        safe_text(name, _MAX_NAME_LENGTH),
        safe_text(" ".join(command).rstrip(), _MAX_COMMAND_LENGTH),
        "" if process.user is None else user_name(process.user),
        safe_text(" ".join(for_screen).rstrip(), _MAX_COMMAND_LENGTH),
    )


# Grouping


def _group(processes: dict[int, _Process], now: float) -> dict[int, list[_Process]]:
    """Group processes into services, keyed by main PID. Each list starts with the main process."""
    children = defaultdict[int, list[_Process]](list)
    for process in processes.values():
        children[process.stat.parent].append(process)
    groups: dict[int, list[_Process]] = {}
    kernel = [process for process in processes.values() if process.stat.is_kernel_thread]
    if kernel:
        groups[kernel[0].stat.pid] = kernel
    # Each entry is a process, its service's members, and how long its steps may run.
    pending: list[tuple[_Process, list[_Process], float]] = []

    def add_service(main: _Process) -> None:
        groups[main.stat.pid] = [main]
        pending.append((main, groups[main.stat.pid], _step_seconds(main)))

    for process in processes.values():
        parent = processes.get(process.stat.parent)
        if not process.stat.is_kernel_thread and (parent is None or parent.stat.is_kernel_thread):
            add_service(process)
    while pending:
        parent, members, step_seconds = pending.pop()
        for child in children[parent.stat.pid]:
            if not _belongs_to(parent, child, step_seconds, now):
                add_service(child)
                continue
            members.append(child)
            # A shell that make runs for one command inherits make's time limit for steps.
            runs_one_command = child.invocation.is_shell and len(children[child.stat.pid]) == 1
            pending.append(
                (child, members, step_seconds if runs_one_command else _step_seconds(child))
            )
    _join_unprivileged_workers(groups, processes)
    _merge_units(groups, processes)
    return groups


def _step_seconds(process: _Process) -> float:
    if process.invocation.is_interpreter or process.stat.pid == 1:
        return MAX_SCRIPT_STEP_SECONDS
    # A unit says that its processes belong together, as do postfix's many programs.
    return inf if process.placement.unit_path else MAX_PROGRAM_STEP_SECONDS


def _belongs_to(parent: _Process, child: _Process, step_seconds: float, now: float) -> bool:
    if child.user not in (parent.user, None):
        return False
    if child.stat.ended:
        return True  # A zombie has no details left to classify it by.
    if child.placement != parent.placement:
        return False
    has_own_group = child.stat.process_group != parent.stat.process_group
    if has_own_group and parent.invocation.is_interactive_shell:
        return False
    if _is_worker(parent, child):
        return True
    if child.sockets or child.stat.session != parent.stat.session:
        return False
    if has_own_group or _is_wrapper(parent, child):
        step_seconds = MAX_SCRIPT_STEP_SECONDS
    return now - child.stat.started < step_seconds


def _is_worker(parent: _Process, child: _Process) -> bool:
    ours, theirs = parent.invocation, child.invocation
    if child.stat.is_forked_copy:
        # A daemon is a forked copy too, but of a process that has exited: init has adopted it.
        if parent.executable and child.executable:
            return parent.executable == child.executable
        return child.stat.session == parent.stat.session or child.stat.comm == parent.stat.comm
    if child.sockets and parent.sockets and child.sockets & parent.sockets:
        return True
    if parent.stat.pid == 1 and child.stat.session != parent.stat.session:
        return False  # init adopts anybody's orphans, and they can call themselves what they like.
    if theirs.code.startswith("from multiprocessing.") or theirs.script.startswith("kvtop."):
        return theirs.program.startswith("python") and ours.is_interpreter
    # Without a script, an interpreter's name does not say what it runs.
    is_identified = not theirs.is_interpreter or bool(theirs.script)
    return is_identified and (theirs.program, theirs.script) == (ours.program, ours.script)


def _is_wrapper(parent: _Process, child: _Process) -> bool:
    names = {child.invocation.program, child.invocation.script, child.stat.comm} - {""}
    return any(word.rpartition("/")[2] in names for word in parent.command[1:])


def _join_unprivileged_workers(
    groups: dict[int, list[_Process]], processes: dict[int, _Process]
) -> None:
    """Merge each master process that runs as root with its unprivileged workers.

    If the workers belong to several users, each user's workers are merged into a separate service
    instead.
    """
    main_pids = {member.stat.pid: pid for pid, members in groups.items() for member in members}
    pools_by_master = defaultdict[int, dict[int | None, list[int]]](dict)
    for pid in sorted(groups):
        child = processes[pid]
        parent = processes.get(child.stat.parent)
        if parent is not None and _is_unprivileged_worker(parent, child):
            pools_by_master[main_pids[parent.stat.pid]].setdefault(child.user, []).append(pid)
    for master, pools in pools_by_master.items():
        for workers in pools.values():
            main, *others = [master, *workers] if len(pools) == 1 else workers
            for pid in others:
                groups[main] += groups.pop(pid)


def _is_unprivileged_worker(parent: _Process, child: _Process) -> bool:
    if parent.user != ROOT or not child.user or child.placement != parent.placement:
        return False
    # cron and sshd give a user's program a session of its own, whatever it calls itself.
    if child.stat.session != parent.stat.session:
        return False
    if child.sockets and parent.sockets and child.sockets & parent.sockets:
        return True
    # A user can fake the command line, so the executable must match too, if it is visible.
    return child.executable in (parent.executable, "") and _is_worker(parent, child)


def _merge_units(groups: dict[int, list[_Process]], processes: dict[int, _Process]) -> None:
    """Merge the services that share a systemd unit and a user.

    A unit is skipped if one of its services started another, as happens under sshd and cron.
    """
    mains_by_unit = defaultdict[str, list[_Process]](list)
    for main, *_ in groups.values():
        if main.placement.unit_path:
            mains_by_unit[main.placement.unit_path].append(main)
    for mains in mains_by_unit.values():
        parents = (processes.get(main.stat.parent) for main in mains)
        if any(parent and parent.placement == mains[0].placement for parent in parents):
            continue
        oldest_by_user: dict[int, int] = {}
        for main in sorted(mains, key=lambda main: (main.stat.started, main.stat.pid)):
            pid = main.stat.pid
            user = next((member.user for member in groups[pid] if member.user), ROOT)
            if (oldest := oldest_by_user.setdefault(user, pid)) != pid:
                groups[oldest] += groups.pop(pid)
