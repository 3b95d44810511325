"""Finds the name and the status port of a member's process, and connects only to its own ports.

Any process can have a member's command line, and kvtop is often root. So a port is used only on a
loopback address, and only while that very process listens on it.
"""

from __future__ import annotations

import os
import re
import socket
from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from functools import partial

from kvtop.collectors.cluster.description import Settings
from kvtop.linux.process_owner import user_of
from kvtop.linux.procfs import socket_inodes
from kvtop.linux.sock_diag import (
    Connection,
    TooManySocketsError,
    all_connections,
    open_in_network_of,
    open_netlink,
    tcp_listeners,
)
from kvtop.util.http_client import NoResponseError

_LOOPBACK_BY_WILDCARD = {"0.0.0.0": "127.0.0.1", "::": "::1"}
_NAME = re.compile(r"\w[\w.-]{0,59}", re.ASCII)
"""It may become part of the path of a log file."""
_PORT = re.compile(r"(?:(?P<scheme>https?)://)?(?:.*:)?(?P<port>[0-9]{1,5})/?")
_MAX_PORTS = 8


def option_values(command: Sequence[str], option: str) -> list[str]:
    """Return the values of ``-option x`` and ``--option=x``. Go accepts either number of dashes."""
    values = []
    for word, following in zip(command, [*command[1:], ""], strict=True):
        name, equals, value = word.partition("=")
        if name.lstrip("-") == option.lstrip("-") and name.startswith("-") == option.startswith(
            "-"
        ):
            values.append(value if equals else following)
    return values


def name_in(command: Sequence[str], settings: Settings) -> str:
    """Return the member's name, if its command line has it. The number 1 is "node1"."""
    values = option_values(command, settings.name_option) if settings.name_option else []
    if not values or not _NAME.fullmatch(name := values[-1]):
        return ""
    return f"node{name}" if name.isdecimal() else name


def status_ports(
    pid: int, command: Sequence[str], settings: Settings
) -> list[tuple[str, int, str]]:
    """Return the host, port and scheme at which a process may have its pages, the likeliest first.

    The scheme is empty if the command line does not tell. Ports that the description does not lead
    to are never tried: a stray request can upset the port on which a store talks to its peers.
    """
    schemes: dict[int, str] = {}
    for option in settings.port_options:
        for address in ",".join(option_values(command, option)).split(","):
            if match := _PORT.fullmatch(address):
                schemes.setdefault(int(match["port"]), match["scheme"] or "")
    hosts = loopback_hosts(pid)
    if 0 in schemes:  # The kernel has chosen it, so it is one that the command line lacks.
        named = set(re.findall(r"[0-9]+", " ".join(command)))
        schemes |= {port: schemes[0] for port in sorted(hosts) if str(port) not in named}
    ports = dict.fromkeys((*schemes, *settings.ports))
    found = [(hosts[port], port, schemes.get(port, "")) for port in ports if port in hosts]
    return found[:_MAX_PORTS]


def loopback_hosts(pid: int) -> dict[int, str]:
    """Return a loopback address for each port on which a process listens right now."""
    listeners = defaultdict[tuple[str, int], list[Connection]](list)
    for listener in tcp_listeners(pid):
        host = _host_of(listener)
        listeners[_LOOPBACK_BY_WILDCARD.get(host, host), listener.port].append(listener)
    # Several sockets can share an address, and any of them may get the connection.
    own = _own_inodes(pid, [each for shared in listeners.values() for each in shared])
    return {
        port: host
        for (host, port), shared in listeners.items()
        if _is_loopback(host) and all(each.inode in own for each in shared)
    }


def listens_at(pid: int, host: str, port: int) -> bool:
    """Return whether a process holds an address of this machine. This may wait for DNS."""
    addresses = _local_addresses(host)
    listeners = [
        listener
        for listener in (tcp_listeners() if addresses else ())
        if listener.port == port and _host_of(listener) in {*addresses, *_LOOPBACK_BY_WILDCARD}
    ]
    return bool(listeners) and not _own_inodes(pid, listeners).isdisjoint(
        listener.inode for listener in listeners
    )


def is_this_machine(host: str) -> bool:
    """Return whether a name or an address is one of this machine's. This may wait for DNS."""
    return bool(_local_addresses(host))


def open_socket_to(pid: int, host: str, port: int) -> socket.socket:
    """Return a socket for connecting to a process's port, even in a container. Raises HttpError."""
    if loopback_hosts(pid).get(port) != host:
        raise NoResponseError(f"PID {pid} does not listen on port {port}")
    new_socket = partial(socket.socket, socket.AF_INET6 if ":" in host else socket.AF_INET)
    opened = open_in_network_of(pid, new_socket)
    # Then it was found in kvtop's own namespace, as in `tcp_listeners`.
    return new_socket() if opened is None else opened


def connections_between(pids: Collection[int]) -> frozenset[int]:
    """Return the inodes of the sockets whose other end is one of these processes', or kvtop's."""
    own = frozenset[int]().union(*map(socket_inodes, (*pids, os.getpid())))
    found: set[int] = set()
    for netlink in filter(None, map(open_netlink, pids)):
        with closing(netlink), suppress(OSError, TooManySocketsError):
            connections = [each for each in all_connections(netlink) if each.inode in own]
            ends = {(_plain(each.local), _plain(each.peer)) for each in connections}
            found |= {
                each.inode
                for each in connections
                if (_plain(each.peer), _plain(each.local)) in ends
            }
    return frozenset(found)


def _own_inodes(pid: int, listeners: Sequence[Connection]) -> frozenset[int]:
    inodes = socket_inodes(pid)
    if inodes or os.geteuid() == 0:
        return inodes
    # An ordinary user cannot look into another user's process, and has no privilege to lose.
    owner = user_of(pid)
    return frozenset(listener.inode for listener in listeners if listener.uid == owner)


def _plain(address: str) -> str:
    """Remove the prefix of an IPv4 address on an IPv6 socket."""
    return address.replace("[", "").replace("]", "").removeprefix("::ffff:")


def _host_of(listener: Connection) -> str:
    return _plain(listener.local).rpartition(":")[0]


def _is_loopback(host: str) -> bool:
    return host.startswith("127.") or host == "::1"


def _local_addresses(host: str) -> set[str]:
    try:
        results = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        return set()
    addresses = set()
    for family, kind, _, _, address in results:
        with suppress(OSError), socket.socket(family, kind) as probe:
            probe.bind(address)
            addresses.add(str(address[0]).partition("%")[0])
    return addresses
