"""Polls the members of a running cluster (``--endpoints``), and finds their local processes."""

from __future__ import annotations

import asyncio
import ipaddress
import os
import socket
import time
from collections.abc import Iterable, Mapping
from functools import partial
from typing import ClassVar

import psutil
from msgspec import Struct
from msgspec.structs import replace

from kvtop.collectors.cluster import status as cluster
from kvtop.collectors.cluster.status import ClusterCollector, EtcdMember
from kvtop.linux.listeners import listening_sockets
from kvtop.linux.process_owner import FirstOwners, within_budget
from kvtop.linux.procfs import all_pids, socket_inodes
from kvtop.model.events import Emit, LogLine, NodeState, NodeStatus, Role, Target
from kvtop.targets.attach import AttachError, resolve
from kvtop.util.http_client import HttpError, NoResponseError
from kvtop.util.sanitize import safe_text
from kvtop.workload.status import fetch_status

Address = tuple[str, int]
_CPU_SECONDS_TO_FIND_LISTENERS = 0.5
"""For each user's processes. It is enough for about 100,000 descriptors."""
_MAX_START_TIME_ERROR = 2.0
"""Seconds by which two readings of a process's start time can differ, due to clock adjustments."""


class _Endpoint(Struct):
    address: Address
    etcd: EtcdMember | None = None
    version: str = ""
    """The kind of store, such as "etcd 3.5.16". Empty until the endpoint has responded."""
    started_at: float | None = None
    """The Unix time at which its process started, if it reports that."""
    claimed_pid: int | None = None


class EndpointsCollector(ClusterCollector):
    """Emits a NodeStatus per endpoint, and TargetsChanged when the local processes change.

    An endpoint keeps the name that the user gave. One that does not respond is SILENT, and its kind
    is detected again, because a different program may be listening there next time.
    """

    state_if_silent: ClassVar[NodeState | None] = NodeState.SILENT

    def __init__(self, addresses: Iterable[Address], on_change: cluster.TargetsCallback) -> None:
        super().__init__()
        self._endpoints = {_name(address): _Endpoint(address) for address in addresses}
        self._on_change = on_change
        self._names_by_id: dict[int, str] = {}
        """Endpoint names by etcd member ID. Every member's response adds to it."""
        self._unconfirmed: set[tuple[str, int]] = set()
        """Listeners that did not match their member at the last check, perhaps after a restart."""
        self._warnings: set[str] = set()
        self._first_owners = FirstOwners()
        for name, endpoint in self._endpoints.items():
            self.set_process(
                name, None, NodeState.UP, *endpoint.address
            )  # only UP nodes are polled

    @property
    def title(self) -> str:
        """A heading such as "3 endpoints: etcd 3.5.16"."""
        kinds = ", ".join(
            sorted({endpoint.version for endpoint in self._endpoints.values()} - {""})
        )
        count = len(self._endpoints)
        return f"{count} endpoint{'' if count == 1 else 's'}: {kinds or 'no response yet'}"

    async def fetch_node_status(
        self, name: str, pid: int | None, host: str, port: int
    ) -> NodeStatus:
        """Try etcd's status API first, then that of a kvtop node. Raises HttpError."""
        endpoint = self._endpoints[name]
        member = endpoint.etcd or EtcdMember(host, port)
        try:
            status = await member.read(name, pid, self._names_by_id)
        except HttpError as error:
            member.close()
            if endpoint.etcd is not None or isinstance(error, NoResponseError):
                endpoint.etcd = None
                raise HttpError(str(error).removeprefix(f"{name}: ")) from None
            return await self._fetch_kvtop_status(name, pid, host, port)
        endpoint.etcd, endpoint.claimed_pid = member, None
        endpoint.version = f"etcd {safe_text(member.version, 20)}"
        endpoint.started_at = member.started
        return status

    async def _fetch_kvtop_status(
        self, name: str, pid: int | None, host: str, port: int
    ) -> NodeStatus:
        try:
            report = await fetch_status(host, port, cluster.TIMEOUT)
        except HttpError:
            text = "this is neither etcd (3.4 or newer, without TLS) nor a node's status port"
            raise HttpError(text) from None
        endpoint = self._endpoints[name]
        endpoint.version, endpoint.claimed_pid = "kvtop", report.pid
        return replace(cluster.from_report(name, report), pid=pid)

    async def discover_targets(self) -> tuple[Target, ...]:
        """Poll each endpoint once, and return the local processes that perf can attach to."""
        await asyncio.gather(*map(self._read_status, list(self._nodes.values())))
        targets = await self._find_local(lambda event: None)
        self._warnings.clear()  # They were discarded above, so let `run` emit them again.
        return targets

    async def run(self, emit: Emit) -> None:
        """Poll the endpoints and track their local processes until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(super().run(emit))
            group.create_task(
                cluster.follow(partial(self._find_local, emit), self._on_change, emit)
            )

    async def _find_local(self, emit: Emit) -> tuple[Target, ...]:
        addresses = {name: endpoint.address for name, endpoint in self._endpoints.items()}
        pids = await asyncio.to_thread(find_listeners, addresses)
        targets: dict[int, Target] = {}
        self._first_owners.follow_user_changes()
        before, self._unconfirmed = self._unconfirmed, set()
        for name, endpoint in self._endpoints.items():
            pid = pids.get(name)
            if pid is not None and not self._first_owners.allows(name, pid):
                self._warn(emit, name, f"PID {pid} has that port now, but another owner")
                pid = None
            if pid is not None and not self._is_member_process(name, pid):
                self._unconfirmed.add((name, pid))
                # A restarted member has yet to report its new PID, so warn only the second time.
                if (name, pid) in before and endpoint.version:
                    text = f"PID {pid} listens on that port, but only forwards to the member"
                    self._warn(emit, name, text)
                pid = None
            self.set_process(name, pid, NodeState.UP, *endpoint.address)
            if pid is None or pid in targets:
                continue
            try:
                (target,) = resolve((pid,))
            except AttachError as error:
                self._warn(emit, name, str(error))
                continue
            self._first_owners.remember(name, [pid])
            targets[pid] = replace(target, label=name, role=Role.UNKNOWN)
        return tuple(targets.values())

    def _is_member_process(self, name: str, pid: int) -> bool:
        """Return whether the listener is the member itself, not an ssh tunnel or a proxy."""
        endpoint = self._endpoints[name]
        if endpoint.claimed_pid is not None:
            return endpoint.claimed_pid == pid
        if not endpoint.version:
            return False  # It has never responded.
        if endpoint.started_at is None:
            return True  # There is nothing to compare with.
        try:
            started_at = psutil.Process(pid).create_time()
        except psutil.Error:
            return False
        return abs(started_at - endpoint.started_at) <= _MAX_START_TIME_ERROR

    def _warn(self, emit: Emit, name: str, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            emit(LogLine(time.monotonic(), name, "warning", f"Not profiled: {text}."))


def _name(address: Address) -> str:
    host, port = address
    return safe_text(f"[{host}]:{port}" if ":" in host else f"{host}:{port}", 80)


def find_listeners(addresses: Mapping[str, Address]) -> dict[str, int]:
    """Return the PID that listens on each local address. Only root sees those of other users."""
    interfaces = psutil.net_if_addrs().values()
    local_ips = {a.address.partition("%")[0] for group in interfaces for a in group}
    ports = {port for _, port in addresses.values()}
    wanted = {
        key: each for key, each in listening_sockets(os.getpid()).items() if each.port in ports
    }
    listening: dict[Address, int] = {}
    for pid in within_budget(all_pids() if wanted else (), _CPU_SECONDS_TO_FIND_LISTENERS):
        for inode in wanted.keys() & socket_inodes(pid):
            listening.setdefault((str(wanted[inode].address), wanted[inode].port), pid)
    pids = {}
    for name, (host, port) in addresses.items():
        for ip in _resolve_host(host):
            if ip not in local_ips and not ipaddress.ip_address(ip).is_loopback:
                continue
            pid = next(
                (listening[a, port] for a in (ip, "0.0.0.0", "::") if (a, port) in listening), 0
            )
            if pid:
                pids[name] = pid
                break
    return pids


def _resolve_host(host: str) -> list[str]:
    try:
        results = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return []
    return [str(address[0]).partition("%")[0] for *_, address in results]
