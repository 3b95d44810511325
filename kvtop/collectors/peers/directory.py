"""Says who holds the other end of a member's socket: a peer, kvtop itself, or else a client."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence, Set
from typing import NamedTuple

from msgspec import Struct

from kvtop.linux.process_owner import user_of
from kvtop.linux.procfs import all_pids, nearest_roots, read_stat, socket_inodes
from kvtop.linux.sock_diag import Connection
from kvtop.model.state.run_state import default_label
from kvtop.targets.peers import (
    Server,
    host_of,
    other_ends,
    port_of,
    possible_peers,
    read_servers,
    server_at,
)
from kvtop.util.process_names import safe_name

MAX_PROCESSES = 64
"""Of one group. The links grow with the square of their number."""
_MEMBERS_OF_WHOLE_CLUSTER = 3

Group = Mapping[int, str]
"""The processes that are peers as soon as they are connected: the name of each, by its PID."""


class Described(Struct, frozen=True):
    """What a cluster's description has revealed."""

    names_by_pid: Mapping[int, str]
    """The members on this machine."""
    names_by_host: Mapping[str, str] = {}
    """The other members, by their IP address."""
    status_ports: Mapping[int, int] = {}
    """Where kvtop reads each local member, by its PID."""
    status_requests: frozenset[str] = frozenset()
    """What kvtop asks there, such as "GET /status"."""


class End(NamedTuple):
    """A member's socket whose other end is a member's too. That can be the same one."""

    member: str
    peer: str
    connection: Connection
    was_seen_before: bool


class PeerDirectory(Struct, frozen=True):
    """One reading of the members' sockets. It never changes, so other threads may use it."""

    groups: Sequence[Group] = ()
    described: Described | None = None
    servers: Mapping[int, Server] = {}
    """The processes of the groups, by PID."""
    ends: Mapping[int, End] = {}
    """By inode."""
    probes: frozenset[int] = frozenset()
    """The inodes of the members' sockets whose other end is kvtop's."""

    def group_of(self, pid: int) -> Group:
        """Return a process with its possible peers; empty if it has none."""
        return next((group for group in self.groups if pid in group), {})

    def peer_at(self, pid: int, address: str) -> str:
        """Return the name of the local member that a process reaches at ``HOST:PORT``, or ""."""
        if pid not in self.servers:
            return ""
        group = self.group_of(pid)
        servers = (self.servers[other] for other in group if other in self.servers)
        called = server_at(address, self.servers[pid], servers)
        return group[called.pid] if called else ""


class Search(NamedTuple):
    """Whose peers are looked for."""

    targets: Mapping[int, str]
    """Their labels, by PID."""
    described: Described | None = None


def find_groups(search: Search) -> list[Group]:
    """Search all processes for the possible peers of the targets. This blocks."""
    stats = [stat for stat in map(read_stat, all_pids()) if stat and not stat.ended]
    if search.described is not None:
        names = search.described.names_by_pid
        # A member may be a script whose child has the sockets.
        children = {pid: names[root] for pid, root in nearest_roots(stats, names).items()}
        return [dict([*names.items(), *children.items()][:MAX_PROCESSES])]
    targets = search.targets
    programs = {stat.comm for stat in stats if stat.pid in targets}
    # Anybody can give a program a target's name, and must not hide requests that way.
    users = set(map(user_of, targets))
    namesakes = {
        stat.pid: stat for stat in stats if stat.comm in programs and user_of(stat.pid) in users
    }
    return [
        {
            pid: targets.get(pid) or default_label(safe_name(namesakes[pid].comm), pid)
            for pid in _without_clients(pids, targets.keys())
        }
        for pids in possible_peers(namesakes.values())
        if len(pids) <= MAX_PROCESSES and not targets.keys().isdisjoint(pids)
    ]


def _without_clients(pids: Sequence[int], targets: Set[int]) -> Sequence[int]:
    """Leave out a client that has an unused port, as for a debugger.

    An idle leader can look the same, so this is done only if the user has selected a whole cluster.
    """
    if len(targets & set(pids)) < _MEMBERS_OF_WHOLE_CLUSTER:
        return pids
    clients = {
        server.pid
        for server in read_servers(set(pids) - targets)
        if server.ports.isdisjoint(end.port for end in server.connections)
    }
    return [pid for pid in pids if pid not in clients]


def read_directory(previous: PeerDirectory) -> PeerDirectory:
    """Read the sockets of a directory's groups again. This blocks."""
    pids = [pid for group in previous.groups for pid in group]
    described = previous.described
    own_sockets = socket_inodes(os.getpid()) if described else frozenset()
    servers = {server.pid: server for server in read_servers(pids, own_sockets)}
    ends = {}
    for group in previous.groups:
        listening = [servers[pid] for pid in group if pid in servers and servers[pid].addresses]
        holders = other_ends(listening)
        for server in listening:
            remote = dict(_remote_peers(server, described)) if described else {}
            for connection in server.connections:
                inode = connection.inode
                peer = group.get(holders.get(inode, 0))
                # A peer that has given up on a connection no longer holds its other end.
                earlier = previous.ends[inode].peer if inode in previous.ends else ""
                if peer := peer or remote.get(inode) or earlier:
                    ends[inode] = End(group[server.pid], peer, connection, bool(earlier))
    probes = frozenset[int]().union(*(server.probes for server in servers.values()))
    return PeerDirectory(previous.groups, described, servers, ends, probes)


def _remote_peers(server: Server, described: Described) -> Iterator[tuple[int, str]]:
    """Yield the inode of each connection with a member on another host, and that member's name.

    Clients often run on the members' hosts too. So if the server calls other hosts at a port that
    it has itself, only that port is for peers, and those hosts are members even without a name.
    """
    ports = server.ports
    remote = [end for end in server.connections if host_of(end.peer) not in server.hosts]
    to_own_ports = [
        end.peer for end in remote if end.port not in ports and port_of(end.peer) in ports
    ]
    names = {host: host for host in map(host_of, to_own_ports)} | dict(described.names_by_host)
    peer_ports = set(map(port_of, to_own_ports)) or ports - {described.status_ports.get(server.pid)}
    for end in remote:
        name = names.get(host_of(end.peer))
        if name and (end.port in peer_ports or end.port not in ports):
            yield end.inode, name
