"""Follows the connections of one process, in its roles as a server and as a client.

`Sockets` answers questions about the present. `NetworkMonitor` asks them repeatedly, and sums up
the answers for each interval.
"""

from __future__ import annotations

import random
import time
from collections import Counter
from collections.abc import Callable
from statistics import fmean
from typing import NamedTuple

from msgspec import Struct, field

from kvtop.collectors.proc.postgres import PendingQuery, is_running_query
from kvtop.collectors.proc.sockets import NO_UPSTREAM, PacketCounts, SlowClient, Sockets, Upstream
from kvtop.linux.procfs import descriptor_count, descriptors, live_task, socket_inodes
from kvtop.linux.scans import Scan
from kvtop.linux.sock_diag import Connection
from kvtop.model.events import InboundActivity, OutboundActivity

_PORTS_INTERVAL = 5.0
"""Seconds between two lookups of a server's listening ports, which rarely change."""
_CLIENT_CHECK_INTERVAL_RANGE = 0.4, 1.0
"""Bounds in seconds of the interval between client checks. It is randomized to avoid lockstep with
periodic clients."""
_MAX_LISTED_FILES = 65_536
"""Cap on the descriptors listed to count open files, which takes about 0.1 s. Newer kernels report
the count directly."""


class NetworkReading(Struct, frozen=True):
    """The parts of a `ProcessActivity` that come from sockets."""

    inbound: InboundActivity
    outbound: OutboundActivity
    nagle_delays: int
    query: str
    """The query that the process waits for, if its peer is a PostgreSQL server on this host."""
    lock_holder: str
    """The transaction holding the lock that `query` waits for."""


class _Tally(Struct):
    polls: int = 0
    polls_with_backlog: int = 0
    nagle_delays: int = 0
    packets_from_clients: int = 0
    packets_to_servers: int = 0
    new_connections: int = 0
    dropped_connections: int = 0
    waits_by_server: Counter[str] = field(default_factory=Counter)
    """The number of polls that found a thread waiting for each server."""
    bytes_by_server: Counter[str] = field(default_factory=Counter)


class _ClientWaits(NamedTuple):
    clients: list[SlowClient]
    latencies: list[float]
    """The wait in seconds of each slow client that has since been served or has given up."""
    upstream: Upstream
    """The upstream server that the process was waiting for while its own clients were waiting."""


class NetworkMonitor:
    """Polls one process's sockets, and summarizes its network activity for each interval."""

    def __init__(self, pid: int, sockets: Sockets, is_postgres: Callable[[], bool]) -> None:
        self._pid = pid
        self._sockets = sockets
        self._is_postgres = is_postgres
        self._tally = _Tally()
        self._table_read_at = 0.0

        self.open_files: int | None = None
        """The number of file descriptors, or None if it is unknown."""
        self._inodes: frozenset[int] = frozenset()
        self._files_scan = Scan(_list_files)
        self._files_due_at = 0.0
        self._query_scan = Scan(PendingQuery.read)
        self._ports: frozenset[int] = frozenset()
        self._ports_read_at = 0.0
        self._packets_by_inode: dict[int, PacketCounts] | None = None

        # A slow request's latency is known only after its response, so reports lag by one check.
        self.slow_clients: list[SlowClient] = []
        self._upstream = NO_UPSTREAM
        self._completed_waits = _ClientWaits([], [], NO_UPSTREAM)
        self._clients_checked_at = 0.0

        self._long_pending: list[Connection] = []
        self._abandoned: list[Connection] = []

    def poll(self, now: float) -> None:
        """Check a server's clients for backlogs and delays, if the socket table has been reread."""
        if not self._ports:
            return
        pid, sockets = self._pid, self._sockets
        read_at = sockets.refresh(pid, now)
        if not read_at or read_at == self._table_read_at:
            return
        self._table_read_at = read_at
        self._tally.polls += 1
        if sockets.has_backlog(pid, self._inodes, self._ports):
            self._tally.polls_with_backlog += 1
        if sockets.is_delayed_by_nagle(pid, self._ports):
            self._tally.nagle_delays += 1
        # A short-lived connection is counted only if it is in both the table and the file list.
        self._refresh_files(now)
        self._count_packets()
        sockets.classify_clients(pid, self._inodes, self._ports)
        if now >= self._clients_checked_at + random.uniform(*_CLIENT_CHECK_INTERVAL_RANGE):
            self._check_clients(now)

    def record_wait(self, server: str, inode: int) -> None:
        """Record that a poll has found a thread blocked on its connection to a server."""
        self._tally.waits_by_server[server] += 1
        self._sockets.refresh(self._pid, time.monotonic())
        if self._sockets.is_delayed_by_nagle(self._pid, self._ports, inode):
            self._tally.nagle_delays += 1

    def read(self, now: float) -> NetworkReading:
        """Return the activity since the previous reading, and start a new interval."""
        self._refresh_files(now)
        if self._ports:
            upstream = self._completed_waits.upstream
        else:
            upstream = self._sockets.upstream(self._pid, self._inodes)
        self._count_packets()
        tally, self._tally = self._tally, _Tally()
        peer = _main_peer(tally, upstream)
        query, lock_holder = self._read_query(peer)
        return NetworkReading(
            inbound=self._inbound(tally),
            outbound=self._read_outbound(tally, peer, upstream),
            nagle_delays=tally.nagle_delays,
            query=query,
            lock_holder=lock_holder,
        )

    def _read_query(self, peer: str) -> tuple[str, str]:
        pending = self._sockets.pending_query(self._pid, self._inodes, peer)
        read = None if pending is None else self._query_scan.poll(pending)
        # Ignore a late result, which belongs to an earlier interval.
        return read.result if read and read.subject is pending else ("", "")

    def _inbound(self, tally: _Tally) -> InboundActivity:
        clients, latencies, _ = self._completed_waits
        return InboundActivity(
            polls=tally.polls,
            polls_with_backlog=tally.polls_with_backlog,
            slow_clients=len(clients),
            slow_latency=fmean(latencies) if latencies else 0.0,
            packets_received=tally.packets_from_clients,
            dropped_connections=tally.dropped_connections,
            has_unix_listener=self._sockets.has_unix_listener(self._pid, self._inodes),
        )

    def _read_outbound(self, tally: _Tally, peer: str, upstream: Upstream) -> OutboundActivity:
        self._sockets.forget_server_if_exited(peer)
        unresponsive = self._find_unresponsive_connection()
        return OutboundActivity(
            peer=self._describe(peer),
            upstream=self._describe(upstream.address),
            pending_calls=upstream.connections,
            packets_sent=tally.packets_to_servers,
            bytes_received=tally.bytes_by_server.total(),
            new_connections=tally.new_connections,
            unresponsive_server="" if unresponsive is None else self._describe(unresponsive.peer),
            cannot_connect=unresponsive is not None and unresponsive.cannot_connect,
            blocked_polls=tally.waits_by_server.total(),
        )

    def _describe(self, address: str) -> str:
        return self._sockets.describe_server(self._pid, address)

    def _find_unresponsive_connection(self) -> Connection | None:
        """Return an outgoing connection that the server does not accept or does not answer.

        A connection counts as unanswered if the process has closed it, but the server's end is
        still open two readings later. A server that had responded would have closed its end at
        once.
        """
        still_abandoned = self._sockets.abandoned(self._pid, self._abandoned)
        self._abandoned = self._sockets.abandoned(self._pid, self._long_pending)
        self._long_pending = self._sockets.long_pending(self._pid, self._inodes)
        connecting = [pending for pending in self._long_pending if pending.cannot_connect]
        if len(connecting) > len(self._long_pending) / 2:
            return connecting[0]
        return next(iter(still_abandoned), None)

    def _refresh_files(self, now: float) -> None:
        if now >= self._files_due_at and (listed := self._files_scan.poll(self._pid)):
            self.open_files, inodes = listed.result
            self._inodes = inodes.difference(self._sockets.of_peers())
            self._files_due_at = now + listed.cpu_seconds / self._sockets.budget
        is_due = now - self._ports_read_at >= _PORTS_INTERVAL
        if is_due:
            self._ports_read_at = now
        if is_due or not self._ports:  # A server that has just started may not listen yet.
            self._ports = self._sockets.serving_ports(self._pid, self._inodes)

    def _check_clients(self, now: float) -> None:
        pid, sockets = self._pid, self._sockets
        latencies = sockets.latencies(pid, self.slow_clients, now - self._clients_checked_at)
        self._completed_waits = _ClientWaits(self.slow_clients, latencies, self._upstream)
        self._clients_checked_at = now
        has_query = self._is_postgres() and is_running_query(pid)
        self.slow_clients = sockets.slow_clients(pid, self._inodes, self._ports, has_query)
        self._upstream = NO_UPSTREAM
        if self.slow_clients:
            self._upstream = sockets.upstream(pid, self._inodes, self.slow_clients)

    def _count_packets(self) -> None:
        previous = self._packets_by_inode
        self._packets_by_inode = self._sockets.count_packets(self._pid, self._inodes, self._ports)
        if previous is None:  # The first totals include traffic from before kvtop attached.
            return
        tally = self._tally
        for inode, new in self._packets_by_inode.items():
            old = previous.get(inode, PacketCounts())
            tally.packets_from_clients += max(0, new.from_clients - old.from_clients)
            tally.packets_to_servers += max(0, new.to_servers - old.to_servers)
            tally.bytes_by_server[new.server] += max(0, new.bytes_received - old.bytes_received)
            if inode in previous:
                tally.dropped_connections += max(0, new.dropped - old.dropped)
            elif new.server:
                tally.new_connections += 1


def _main_peer(tally: _Tally, upstream: Upstream) -> str:
    if tally.waits_by_server:
        return tally.waits_by_server.most_common(1)[0][0]
    if upstream.address:
        return upstream.address
    if tally.bytes_by_server.total():
        return tally.bytes_by_server.most_common(1)[0][0]
    return ""


def _list_files(pid: int) -> tuple[int | None, frozenset[int]]:
    return count_files(pid), socket_inodes(pid)


def count_files(pid: int) -> int | None:
    """Return the number of open files, or None if they are unreadable or too many to list."""
    if count := descriptor_count(pid):
        return count
    listed = descriptors(live_task(pid), _MAX_LISTED_FILES)
    return None if listed is None or len(listed) == _MAX_LISTED_FILES else len(listed)
