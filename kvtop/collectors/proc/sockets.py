"""The connections of processes, for `activity` and `tools.syscalls`: who waits for whose answer.

`Sockets` reads the table of all sockets now and then, as that takes milliseconds, and answers from
it. Its methods get a process, whose network namespace counts, the inodes of its sockets, and the
ports at which it listens: there it is the server, elsewhere the client.
"""

from __future__ import annotations

import os
import re
import socket
import time
from collections import Counter
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import islice
from math import inf
from pathlib import Path
from typing import NamedTuple

from kvtop.collectors.proc.postgres import query_and_holder, query_for
from kvtop.linux import sock_diag
from kvtop.linux.procfs import all_pids, proc_link, proc_text, read_stat
from kvtop.linux.sock_diag import CONTROL_FRAME_SECONDS, SLOW_SECONDS, Connection
from kvtop.util.sanitize import safe_text

CPU_BUDGET, _LATER_CPU_BUDGET = 0.008, 0.002
"""Part of a core that reading all sockets may take."""
_MAX_PROCESSES = 1000
_UNIX = "unix "


class Upstream(NamedTuple):
    """The server whose answer a process waits for, as ADDRESS:PORT; '' if it waits for none."""

    address: str = ""
    connections: int = 0
    """How many of the process's connections wait for that server."""


NO_UPSTREAM = Upstream()


class SlowClient(NamedTuple):
    """A client that has waited for an answer for so many ``seconds``."""

    connection: Connection
    seconds: float
    asked_at_once: bool = False
    """After the answer before: load generators do that, and clients that wait for news."""


class PacketCounts(NamedTuple):
    """Packets of data that a process received from its clients and sent to other servers."""

    from_clients: int = 0
    to_servers: int = 0
    received: int = 0
    """Bytes of the answers of this server:"""
    server: str = ""
    dropped: int = 0
    """Connections that a listening socket had no room for."""


class Sockets:
    """The connections of processes, those in containers too."""

    def __init__(self, budget: float = CPU_BUDGET) -> None:
        self.budget = budget
        self._namespaces: dict[int, _Namespace] = {}
        """By the inode of the namespace."""
        self._by_pid: dict[int, _Namespace] = {}
        self._programs: dict[str, tuple[int, str]] = {}
        """PIDs and names of server programs by address; '' if the name says nothing."""

    def read_often(self, often: bool) -> None:
        self.budget = CPU_BUDGET if often else _LATER_CPU_BUDGET

    def with_program(self, pid: int, address: str) -> str:
        """The address of a server with its program if known: ``postgres at 127.0.0.1:5432``."""
        if not address.startswith(("127.", "[::1]", _UNIX)):
            return address
        if address not in self._programs:
            if len(self._programs) >= _MAX_PROCESSES:
                self._programs.clear()
            sockets = {f"socket:[{inode}]" for inode in self._ends_at(pid, address) if inode}
            self._programs[address] = _owner(sockets) if sockets else (0, "")
        _, name = self._programs[address]
        if address.startswith(_UNIX):
            return name
        return f"{name} at {address}" if name else address

    def cpu_of(self, address: str) -> float:
        """The CPU seconds of a server that is known to `with_program`, else 0."""
        stat = read_stat(self._programs.get(address, (0, ""))[0])
        return 0.0 if stat is None else stat.cpu

    def _ends_at(self, pid: int, address: str) -> list[int]:
        """The inodes of the sockets that a server has at this address."""
        namespace, number = self._namespace(pid), int(re.split("[: ]", address)[-1])
        if not address.startswith(_UNIX):
            return [c.inode for c in namespace.table.values() if c.listens and c.port == number]
        with suppress(OSError):
            return [sock_diag.unix_peer(namespace.link, number)] if namespace.link else []
        return []

    def query(self, pid: int, inodes: Iterable[int], address: str) -> tuple[str, str]:
        """`query_for` of a PostgreSQL of this machine that is known to `with_program`."""
        server, name = self._programs.get(address, (0, ""))
        if name == "postgres" and address.startswith(_UNIX):
            return query_and_holder(server)
        connections = map(self._namespace(pid).table.get, inodes)
        ports = {c.port for c in connections if c is not None and c.peer == address}
        return query_for(server, ports) if name == "postgres" else ("", "")

    def name(self, pid: int, inode: int) -> str:
        """Return `Connection.name`, or ``unix PATH``; '' if neither is known."""
        self.read(pid, time.monotonic())
        namespace = self._namespace(pid)
        if (connection := namespace.table.get(inode)) is not None:
            return connection.name
        with suppress(OSError):
            path = None if namespace.link is None else sock_diag.unix_path(namespace.link, inode)
            return "" if path is None else f"unix {path}".strip()
        return ""

    def _namespace(self, pid: int) -> _Namespace:
        namespace = self._by_pid.get(pid)
        if namespace is None:
            inode = 0
            with suppress(OSError):
                inode = Path(f"/proc/{pid}/ns/net").stat().st_ino
            if inode not in self._namespaces:
                self._namespaces[inode] = _Namespace(sock_diag.open_netlink(pid))
            if len(self._by_pid) >= _MAX_PROCESSES:
                self._by_pid.clear()
            namespace = self._by_pid[pid] = self._namespaces[inode]
        return namespace

    def read(self, pid: int, now: float) -> float:
        """Read the table of a process's sockets if it is time to; return when it was read last."""
        namespace = self._namespace(pid)
        namespace.read(now, self.budget)
        return namespace.read_at

    def ports_of(self, pid: int, inodes: Collection[int]) -> frozenset[int]:
        """The ports at which these sockets serve clients, even if another process listens there."""
        if inodes:  # the table takes milliseconds to read
            self.read(pid, time.monotonic())
        namespace = self._namespace(pid)
        connections = map(namespace.table.get, inodes)
        local_ports = {connection.port for connection in connections if connection is not None}
        return namespace.ports & local_ports

    def has_backlog(self, pid: int, inodes: Collection[int], ports: frozenset[int]) -> bool:
        """Whether connections or requests wait to be taken by the process with these sockets."""
        own = map(self._namespace(pid).table.get, inodes)
        return any(c.queue and c.port in ports for c in own if c is not None)

    def is_delayed_by_nagle(self, pid: int, ports: frozenset[int], inode: int = 0) -> bool:
        """Return whether Nagle delays this socket, or for 0 any socket at the ports."""
        table = self._namespace(pid).table
        if inode:
            return inode in table and table[inode].is_delayed_by_nagle
        return any(c.is_delayed_by_nagle for c in table.values() if c.port in ports)

    def slow_clients(
        self, pid: int, inodes: Collection[int], ports: frozenset[int], has_query: bool = False
    ) -> list[SlowClient]:
        """The clients that wait for an answer, or seem to.

        Servers share a port, but each has to answer only where it has taken the connection. One of
        PostgreSQL's processes says if it ``has_query``: where a quick one came just before, in the
        same step of the kernel's clock, the connection does not tell.
        """
        namespace, slow = self._namespace(pid), []
        for one in namespace.clients(inodes, ports):
            since_sent, since_received, *_ = one.traffic
            at_once = namespace.asked_at_once[one.inode] > 1 and since_sent >= since_received
            seconds = since_received if has_query or at_once else one.client_wait_seconds
            if seconds >= SLOW_SECONDS and one.inode not in namespace.feeds:
                slow.append(SlowClient(one, seconds, at_once))
        return slow

    def follow_clients(self, pid: int, inodes: Collection[int], ports: frozenset[int]) -> None:
        """Note what only two readings of the table tell together; call it after each."""
        namespace = self._namespace(pid)
        for one in namespace.clients(inodes, ports):
            before = namespace.last_table.get(one.inode, one)
            if one.traffic[2:] == before.traffic[2:]:  # No packet came or went, as with most.
                continue
            if one.pushed_data(before):
                namespace.feeds.add(one.inode)
            if one.received_back_to_back_request(before):
                namespace.asked_at_once[one.inode] += 1
            elif one.bytes_received > before.bytes_received and (
                one.pure_acks_sent == before.pure_acks_sent
                or abs(one.traffic.since_sent - one.traffic.since_received) > CONTROL_FRAME_SECONDS
            ):
                del namespace.asked_at_once[one.inode]

    def waits(self, pid: int, slow: Iterable[SlowClient], interval: float) -> list[float]:
        """How many seconds each client waited that was ``slow`` ``interval`` seconds ago and has
        been answered since, or has given up."""
        table = self._namespace(pid).table
        waits = []
        for before, seconds, _ in slow:
            now = table.get(before.inode)
            if now is None or now.traffic.packets_sent > before.traffic.packets_sent:
                # After it was seen, it waited on for half of the interval on average.
                waits.append(seconds + min(seconds - SLOW_SECONDS, interval / 2))
        return waits

    def upstream(
        self, pid: int, inodes: Collection[int], clients: Collection[SlowClient] = ()
    ) -> Upstream:
        """The server that most of these connections wait for.

        Only questions count that were asked while one of the ``clients`` waited.
        """
        if inodes:
            self.read(pid, time.monotonic())
        namespace = self._namespace(pid)
        since = max((client.seconds for client in clients), default=inf)
        oldest = since + CONTROL_FRAME_SECONDS
        # `Connection.has_pending_request` says what this is for.
        within = SLOW_SECONDS if since == inf else oldest

        at_once = len(clients) or 1
        own = namespace.asking(inodes, within, at_once)
        asking = [c for c in own if c.traffic.since_sent <= oldest]
        certain = [c for c in asking if c.sent_last]
        servers = Counter(c.peer for c in certain or asking)
        for server, _ in servers.most_common(1):
            # The table also has short-lived connections, which are missing among the inodes.
            to_server = (inode for inode, c in namespace.table.items() if c.peer == server)
            return Upstream(server, len(namespace.asking(to_server, within, at_once)))
        return NO_UPSTREAM

    def long_asking(self, pid: int, inodes: Iterable[int]) -> list[Connection]:
        """Some of these connections to servers that have asked, and not just now."""
        asking = self._namespace(pid).asking(inodes, within=0.0)
        return [c for c in asking if not 0 < c.traffic.since_sent < SLOW_SECONDS][:20]

    def ignored(self, pid: int, earlier: Iterable[Connection]) -> list[Connection]:
        """Those of which `Connection.is_ignored` is true now."""
        if (link := self._namespace(pid).link) is not None:
            with suppress(OSError):
                again = (one.read_again(link) for one in earlier)
                return [one for one in again if one is not None and one.is_orphaned]
        return []

    def is_tcp(self, pid: int, inode: int) -> bool:
        """Whether it is a socket of TCP: of others the kernel does not know which end sent last."""
        connection = self._namespace(pid).table.get(inode)
        return connection is not None and connection.is_tcp

    def count_packets(
        self, pid: int, inodes: Iterable[int], ports: frozenset[int]
    ) -> dict[int, PacketCounts]:
        """Count the packets of data by inode; clients are connected to one of the ``ports``."""
        table = self._namespace(pid).table
        counts = {}
        for inode in inodes:
            connection = table.get(inode)
            if connection is not None and connection.listens:
                counts[inode] = PacketCounts(dropped=connection.drops)
            elif connection is not None and connection.is_open:
                traffic = connection.traffic
                counts[inode] = (
                    PacketCounts(from_clients=traffic.packets_received)
                    if connection.port in ports
                    else PacketCounts(
                        0, traffic.packets_sent, connection.bytes_received, connection.peer
                    )
                )
        return counts

    def peer(self, pid: int, inode: int, ports: frozenset[int], writes: bool) -> str | None:
        """The server that a call waits for which reads or writes this socket: '' if it is unknown,
        None if the call waits for no answer. ``unix 99`` is whom the Unix socket 99 leads to."""
        self.read(pid, time.monotonic())
        namespace = self._namespace(pid)
        connection = namespace.table.get(inode)
        with suppress(OSError):
            if namespace.link is None:
                return None
            if connection is None:
                path = sock_diag.unix_path(namespace.link, inode)
                # None means TCP, too new for the table: where there are ``ports`` it is likely a
                # client's.
                if path is None:
                    return None if ports else ""
                return None if path else f"{_UNIX}{inode}"  # Only a server's end has a path.
            if connection.port in namespace.ports:
                return None
            if writes or (connection.read_again(namespace.link) or connection).has_pending_request(
                inf
            ):
                return connection.peer
        return None


class _Namespace:
    """The TCP sockets of a network namespace by inode, read no more often than is cheap."""

    def __init__(self, link: socket.socket | None) -> None:
        self.link = link
        self.table: dict[int, Connection] = {}
        self.last_table: dict[int, Connection] = {}
        self.feeds = set[int]()
        """Connections at which a server sends news unasked: what comes in there is no question."""
        self.asked_at_once = Counter[int]()
        """By inode, how many times in a row."""
        self.ports = frozenset[int]()
        """Local ports with a listener: connections at these were opened by the other end."""
        self.read_at = self._next_read_at = 0.0

    def clients(self, inodes: Iterable[int], ports: frozenset[int]) -> Iterable[Connection]:
        connections = filter(None, map(self.table.get, inodes))
        return islice((one for one in connections if one.is_open and one.port in ports), 500)

    def asking(self, inodes: Iterable[int], within: float, at_once: int = 1) -> list[Connection]:
        """Those to servers of which `Connection.awaits_response` is true."""
        connections = filter(None, map(self.table.get, inodes))
        to_servers = (one for one in connections if one.is_open and one.port not in self.ports)
        return [one for one in to_servers if one.awaits_response(within, at_once)]

    def read(self, now: float, budget: float) -> None:
        """Read the table again if it is time to; ``budget`` is the part of a core for that."""
        if now < self._next_read_at or self.link is None:
            return
        began = time.thread_time()
        with suppress(OSError):
            connections = sock_diag.all_connections(self.link)
            self.last_table = self.table
            self.table = {connection.inode: connection for connection in connections}
            self.feeds &= self.table.keys()
            for inode in self.asked_at_once.keys() - self.table.keys():
                del self.asked_at_once[inode]
            self.ports = frozenset(c.port for c in connections if c.listens)
        pause = max(0.2, (time.thread_time() - began) / budget)
        self.read_at, self._next_read_at = now, now + pause


_MEANINGLESS_NAMES = re.compile(r"python|node|java|ruby|perl|php|sh$|bash|docker-proxy")
"""Names of processes that do not say which program it is."""


def _owner(sockets: Collection[str]) -> tuple[int, str]:
    """The PID and name of the program that has one of these open."""
    for pid in all_pids():
        with suppress(OSError):
            links = (proc_link(f"{pid}/fd/{fd}") for fd in os.listdir(f"/proc/{pid}/fd"))  # noqa: PTH208
            if any(link in sockets for link in links):
                name = safe_text(proc_text(f"{pid}/comm").strip(), 40)
                return pid, "" if _MEANINGLESS_NAMES.match(name) else name
    return 0, ""
