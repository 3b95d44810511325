"""A cluster that somebody else runs: asks its members, and finds those that run on this machine."""

from __future__ import annotations

import asyncio
import ipaddress
import socket
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import ClassVar

import psutil

from kvtop.collectors.cluster import status as cluster
from kvtop.collectors.cluster.status import ClusterCollector, EtcdMember
from kvtop.collectors.targets.attach import AttachError, resolve
from kvtop.events import Emit, LogLine, NodeState, NodeStatus, Role, Target
from kvtop.util.http_client import HttpError, NoResponseError
from kvtop.util.sanitize import safe_text
from kvtop.workload.status import fetch_status

Address = tuple[str, int]


@dataclass(slots=True)
class _Endpoint:
    address: Address
    etcd: EtcdMember | None = None
    version: str = ""
    """Of which store it is; empty until it answers."""
    started_at: float | None = None
    """When its process was started (Unix time), if it says so."""
    claimed_pid: int | None = None


class EndpointsCollector(ClusterCollector):
    """Emits NodeStatus per endpoint, TargetsChanged when the local processes among them change.

    An endpoint is named as the user wrote it. One that does not answer is SILENT, and its kind
    is asked for again: something else may listen there when it answers the next time.
    """

    state_if_silent: ClassVar[NodeState | None] = NodeState.SILENT

    def __init__(self, addresses: Iterable[Address], on_change: cluster.TargetsCallback) -> None:
        super().__init__()
        self._endpoints = {_name(address): _Endpoint(address) for address in addresses}
        self._on_change = on_change
        self._names_by_id: dict[int, str] = {}
        """By the number that etcd gives a member; all members fill it."""
        self._unconfirmed: set[tuple[str, int]] = set()
        """Listeners that were not the member at the last check: they may have been restarted."""
        self._warnings: set[str] = set()
        for name, endpoint in self._endpoints.items():
            self.set_process(name, None, NodeState.UP, *endpoint.address)  # so that it is asked

    @property
    def title(self) -> str:
        kinds = ", ".join(sorted({one.version for one in self._endpoints.values()} - {""}))
        count = len(self._endpoints)
        return f"{count} endpoint{'' if count == 1 else 's'}: {kinds or 'no answer yet'}"

    async def fetch_node_status(
        self, name: str, pid: int | None, host: str, port: int
    ) -> NodeStatus:
        """Ask for the status as of etcd, then as of a node of kvtop. Raises HttpError."""
        endpoint = self._endpoints[name]
        member = endpoint.etcd or EtcdMember(host, port)
        try:
            status = await member.read(name, pid, self._names_by_id)
        except HttpError as error:
            member.close()
            if endpoint.etcd is not None or isinstance(error, NoResponseError):
                endpoint.etcd = None
                raise HttpError(str(error).removeprefix(f"{name}: ")) from None
            return await self._ask_kvtop(name, pid, host, port)
        endpoint.etcd, endpoint.claimed_pid = member, None
        endpoint.version = f"etcd {safe_text(member.version, 20)}"
        endpoint.started_at = member.started
        return status

    async def _ask_kvtop(self, name: str, pid: int | None, host: str, port: int) -> NodeStatus:
        try:
            report = await fetch_status(host, port, cluster.TIMEOUT)
        except HttpError:
            text = "this is neither etcd (3.4 or newer, without TLS) nor a node's status port"
            raise HttpError(text) from None
        endpoint = self._endpoints[name]
        endpoint.version, endpoint.claimed_pid = "kvtop", report.pid
        return replace(cluster.from_report(name, report), pid=pid)

    async def discover_targets(self) -> tuple[Target, ...]:
        """Ask each endpoint once; return those that run here, to which perf can attach."""
        await asyncio.gather(*map(self._read_status, list(self._nodes.values())))
        targets = await self._find_local(lambda event: None)
        self._warnings.clear()  # Nobody has read them: `run` gives them again.
        return targets

    async def run(self, emit: Emit) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(super().run(emit))
            group.create_task(
                cluster.follow(partial(self._find_local, emit), self._on_change, emit)
            )

    async def _find_local(self, emit: Emit) -> tuple[Target, ...]:
        addresses = {name: endpoint.address for name, endpoint in self._endpoints.items()}
        pids = await asyncio.to_thread(find_listeners, addresses)
        targets: dict[int, Target] = {}
        before, self._unconfirmed = self._unconfirmed, set()
        for name, endpoint in self._endpoints.items():
            pid = pids.get(name)
            if pid is not None and not self._is_the_member(name, pid):
                self._unconfirmed.add((name, pid))
                # After a restart the member has yet to tell its new PID: only twice is a reason.
                if (name, pid) in before and endpoint.version:
                    text = f"PID {pid}, which listens there, only forwards to the member"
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
            targets[pid] = replace(target, label=name, role=Role.UNKNOWN)
        return tuple(targets.values())

    def _is_the_member(self, name: str, pid: int) -> bool:
        """Whether the process is the one that answers: ssh and container proxies listen too."""
        endpoint = self._endpoints[name]
        if endpoint.claimed_pid is not None:
            return endpoint.claimed_pid == pid
        if not endpoint.version:
            return False  # It has never answered.
        if endpoint.started_at is None:
            return True  # It does not say more.
        try:
            # Two readings differ by clock ticks and steps.
            return abs(psutil.Process(pid).create_time() - endpoint.started_at) <= 2.0
        except psutil.Error:
            return False

    def _warn(self, emit: Emit, name: str, text: str) -> None:
        if text not in self._warnings:
            self._warnings.add(text)
            emit(LogLine(time.monotonic(), name, "warning", f"Not profiled: {text}."))


def _name(address: Address) -> str:
    host, port = address
    return safe_text(f"[{host}]:{port}" if ":" in host else f"{host}:{port}", 80)


def find_listeners(addresses: Mapping[str, Address]) -> dict[str, int]:
    """Find the local processes that listen on the addresses; only root sees other users' ones."""
    interfaces = psutil.net_if_addrs().values()
    own_ips = {a.address.partition("%")[0] for group in interfaces for a in group}
    listening: dict[Address, int] = {}
    for connection in psutil.net_connections("tcp"):
        if connection.status != psutil.CONN_LISTEN or not connection.laddr:
            continue
        if connection.pid is not None:
            ip, port = connection.laddr
            listening[ip.removeprefix("::ffff:"), port] = connection.pid
    pids = {}
    for name, (host, port) in addresses.items():
        for ip in _ips_of(host):
            if ip not in own_ips and not ipaddress.ip_address(ip).is_loopback:
                continue
            pid = next(
                (listening[a, port] for a in (ip, "0.0.0.0", "::") if (a, port) in listening), 0
            )
            if pid:
                pids[name] = pid
                break
    return pids


def _ips_of(host: str) -> list[str]:
    try:
        answers = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return []
    return [str(address[0]).partition("%")[0] for *_, address in answers]
