"""Monitors a running third-party Raft store through its processes, logs and status pages."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from kvtop.collectors.cluster.status import LogStatusCollector, TargetsCallback, follow
from kvtop.linux.command_lines import read_command_lines
from kvtop.linux.process_owner import FirstOwners
from kvtop.linux.procfs import all_pids, read_stat
from kvtop.model.events import Emit, NodeState, Role, Target
from kvtop.targets.attach import AttachError, resolve
from kvtop.util.sanitize import safe_text
from kvtop.util.user_regex import UserPattern
from kvtop.workload.external.monitor import ExternalStore, RoleTracker, why_no_leader


class ExternalClusterCollector(LogStatusCollector):
    """Emits a NodeStatus per node, and TargetsChanged when the nodes' processes change."""

    warn_after_seconds = 2.0
    """The existing log lines are read at once, so a leader should show up quickly."""

    def __init__(
        self, store: ExternalStore, path: Path, on_change: TargetsCallback, interval: float = 0.5
    ) -> None:
        super().__init__(partial(why_no_leader, store, path.parent), interval)
        self.title = f"{len(store.nodes)} nodes of {path.name}"
        self._store = store
        self._on_change = on_change
        self._roles = RoleTracker(store, path.parent)
        self._pid_by_node: dict[str, int] = {}
        """PIDs by node name, for nodes that can be told apart only by their start order."""
        self._first_owners = FirstOwners()

    async def discover_targets(self) -> tuple[Target, ...]:
        """Return the running nodes. Raises AttachError if none can be profiled."""
        targets = await self._find()
        if not targets and (pids := [node.pid for node in self._nodes.values() if node.pid]):
            resolve(pids)  # raises an error that says why they cannot be profiled
        if not targets:
            pattern = safe_text(self._store.find, 60)
            raise AttachError(f"no process has a command line that matches {pattern!r}")
        return targets

    async def run(self, emit: Emit) -> None:
        """Read the logs and track the processes until cancelled."""
        await self._read(emit)
        async with asyncio.TaskGroup() as group:
            group.create_task(super().run(emit))
            group.create_task(self._read_logs(emit))
            group.create_task(follow(self._find, self._on_change, emit))

    async def _read_logs(self, emit: Emit) -> None:
        while True:
            await asyncio.sleep(self.interval / 2)
            await self._read(emit)

    async def _read(self, emit: Emit) -> None:
        for name, text in self._roles.lines():
            self._roles.read(name, text)
            await asyncio.sleep(0)  # a long log must not freeze the screen
        statuses = self._roles.statuses(time.monotonic())
        self.status_by_node = {status.name: status for status in statuses}

    async def _find(self) -> tuple[Target, ...]:
        words = await asyncio.to_thread(read_command_lines, all_pids())
        commands = {pid: " ".join(command) for pid, command in words.items()}
        pids = self._assign_pids(commands)
        targets = []
        for name in self._store.nodes:
            pid = pids.get(name)
            state = NodeState.UP if pid else NodeState.DOWN
            self.set_process(name, pid, state, host="", status_port=0)
            if pid is None:
                self._roles.ended(name)
                continue
            self._roles.started(name)
            with suppress(AttachError):  # it belongs to another user, or has just exited
                (target,) = resolve((pid,))
                targets.append(replace(target, label=name, role=Role.UNKNOWN))
        return tuple(targets)

    def _assign_pids(self, commands: Mapping[int, str]) -> dict[str, int]:
        """Assign processes to nodes by the number in their command lines or their start order."""
        find, names, owners = self._store.find, self._store.nodes, self._first_owners
        if "{n}" in find:
            patterns = {name: self._store.for_node(find, name) for name in names}
            matches = {
                name: _matching(p, commands, owners, one_node=True) for name, p in patterns.items()
            }
            return {name: pids[0] for name, pids in matches.items() if pids}
        pids = _matching(find, commands, owners)
        if not self._pid_by_node and 0 < len(pids) < len(names):
            raise AttachError(
                f"{len(pids)} of {len(names)} nodes are running, and kvtop cannot tell which: "
                "start the others, or put the node number {n} in find"
            )
        # Keep earlier assignments, because a node that forks has a child with its command line.
        regex = UserPattern(find)
        self._pid_by_node = {
            n: p for n, p in self._pid_by_node.items() if regex.search(commands.get(p, ""))
        }
        missing = (name for name in names if name not in self._pid_by_node)
        new = (pid for pid in pids if pid not in self._pid_by_node.values())
        self._pid_by_node |= dict(zip(missing, new, strict=False))
        return self._pid_by_node


def _matching(
    pattern: str, commands: Mapping[int, str], owners: FirstOwners, one_node: bool = False
) -> list[int]:
    """Return the processes whose command lines match, oldest first, without wrapper processes.

    A wrapper is a matching parent of a matching process. If the pattern is that of ``one_node``, a
    child with an identical command line is only a fork, and does not make its parent a wrapper.
    """
    owners.follow_user_changes()
    regex = UserPattern(pattern)
    matches = (pid for pid, command in commands.items() if regex.search(command))
    stats = [read_stat(pid) for pid in matches if owners.allows(pattern, pid)]
    alive = [stat for stat in stats if stat is not None and not stat.ended]
    parents = {
        stat.parent
        for stat in alive
        if not one_node or commands[stat.pid] != commands.get(stat.parent)
    }
    alive.sort(key=lambda stat: (stat.started, stat.pid))
    pids = [stat.pid for stat in alive if stat.pid not in parents]
    owners.remember(pattern, pids[:1] if one_node else pids)
    return pids
