"""Recognizes the processes of kvtop's own store, and finds the status port of each node.

Any process can have the command line of a node, and kvtop is often root. So a port is used only
while that very process listens on it, and only on a loopback address.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import pairwise

from msgspec import Struct

from kvtop.linux.command_lines import read_command_lines
from kvtop.linux.process_owner import Owner, owner_of, within_budget
from kvtop.linux.procfs import (
    all_pids,
    arguments,
    descendants,
    socket_inodes,
)
from kvtop.linux.sock_diag import tcp_listeners
from kvtop.util.process import NODE_MODULE
from kvtop.workload.status import node_name

_MAX_NODES = 64
"""A forged command line must not fill the Raft pane."""
_CPU_SECONDS_PER_SEARCH = 0.5
"""For each user's nodes. A real one takes a millisecond."""
_LOOPBACK_BY_WILDCARD = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}


class Store(Struct, frozen=True):
    """What the nodes of one cluster on this machine have in common."""

    owner: Owner
    cluster: str
    """The cluster's ID."""


class NodeProcess(Struct, frozen=True):
    """A process with the command line of a node."""

    store: Store
    name: str
    pid: int
    status_port: int
    """0 if it has none yet."""
    local_peers: tuple[str, ...]
    """The names of all nodes that it expects on loopback addresses."""


def store_of(pids: Sequence[int]) -> Store | None:
    """Return the cluster if each process is a node that can be polled, or starts only those."""
    nodes: list[NodeProcess | None] = []
    for pid in pids:
        if (node := _as_node(pid)) is not None:
            nodes.append(node)
        else:
            nodes += [_as_node(child) for child in descendants(pid)] or [None]
        if None in nodes:
            return None
    stores = {node.store if node and status_host(node) else None for node in nodes}
    return stores.pop() if len(stores) == 1 else None


def nodes_of(store: Store) -> dict[str, NodeProcess]:
    """Return the running nodes of a cluster, by name."""
    nodes: dict[str, NodeProcess] = {}
    commands = read_command_lines(all_pids())
    candidates = (pid for pid, command in commands.items() if NODE_MODULE in command)
    for node in map(_as_node, within_budget(candidates, _CPU_SECONDS_PER_SEARCH)):
        if node is not None and node.store == store:
            nodes.setdefault(node.name, node)
    return nodes


def status_host(node: NodeProcess) -> str | None:
    """Return a loopback address at which the node itself listens on its status port right now."""
    inodes_by_host = defaultdict[str, list[int]](list)
    for listener in tcp_listeners():
        if listener.port == node.status_port:
            host = listener.local.rpartition(":")[0]
            inodes_by_host[_LOOPBACK_BY_WILDCARD.get(host, host)].append(listener.inode)
    for host, inodes in inodes_by_host.items():
        # Several sockets can share an address, and any of them may get the connection.
        if _is_loopback(host) and socket_inodes(node.pid).issuperset(inodes):
            return host.strip("[]")
    return None


def _is_loopback(host: str) -> bool:
    return host.startswith("127.") or host in ("[::1]", "localhost")


def _port_chosen_by_kernel(pid: int, options: Mapping[str, str]) -> int:
    """Return the one port that a node listens on although its command line lacks it, or 0."""
    addresses = ",".join(options.get(name, "") for name in ("--peers", "--listen", "--resp"))
    named = {address.rpartition(":")[2] for address in addresses.split(",")}
    inodes = socket_inodes(pid)
    ports = (listener.port for listener in tcp_listeners() if listener.inode in inodes)
    return min((port for port in ports if str(port) not in named), default=0)


def _as_node(pid: int) -> NodeProcess | None:
    command = arguments(pid)
    if NODE_MODULE not in command or (owner := owner_of(pid)) is None:
        return None
    options = dict(pairwise(command))
    with suppress(KeyError, ValueError):
        peers = [peer.partition("=") for peer in options["--peers"].split(",")]
        local = [
            int(number) for number, _, address in peers if _is_loopback(address.rpartition(":")[0])
        ]
        number = int(options["--id"])
        port = int(options["--status-port"]) or _port_chosen_by_kernel(pid, options)
        if all(0 <= each < _MAX_NODES for each in (number, *local)):
            store = Store(owner, options["--cluster"])
            return NodeProcess(store, node_name(number), pid, port, tuple(map(node_name, local)))
    return None
