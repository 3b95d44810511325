"""Finds out which user holds the other end of a loopback connection.

A store without a secret belongs to the user who started it. TCP carries no credentials, but
sock_diag(7) reports the owner of any socket in this network namespace, and needs no privileges.
"""

from __future__ import annotations

import os
import socket
import struct
from typing import Any

SocketAddress = tuple[Any, ...]
"""A numeric IPv4 or IPv6 address and a port, as `socket.getsockname` returns them."""

# linux/netlink.h, linux/sock_diag.h and linux/inet_diag.h
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_REQUEST = struct.Struct("=IHH8xBB6x2s2s16s16s4x8s")
"""A struct nlmsghdr (length, type, flags), and a struct inet_diag_req_v2 (family, protocol, source
and destination port, source and destination address, cookie)."""
_ANY_COOKIE = b"\xff" * 8
_REPLY = struct.Struct("=4xH10xxB62xII")
"""The type in a struct nlmsghdr, and the state, UID and inode in a struct inet_diag_msg."""
_TCP_LISTEN = 10


def is_trusted(user: int | None) -> bool:
    """Return whether a UID is that of this process, or root."""
    return user in (os.geteuid(), 0)


def peer_user(own: SocketAddress, peer: SocketAddress | None) -> int | None:
    """Return the UID that owns the peer's end of a connection.

    Return None if that end is on another host, or if no process has it open.
    """
    return None if peer is None else _find_owner(peer, own, is_listener=False)


def listener_user(address: SocketAddress) -> int | None:
    """Return the UID that listens on a local address, or None if that is unknown."""
    return _find_owner(address, (address[0], 0), is_listener=True)


def _find_owner(source: SocketAddress, destination: SocketAddress, is_listener: bool) -> int | None:
    family = socket.AF_INET6 if ":" in source[0] else socket.AF_INET
    try:
        request = _REQUEST.pack(
            *(_REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, family, socket.IPPROTO_TCP),
            *(port.to_bytes(2) for port in (source[1], destination[1])),
            *(socket.inet_pton(family, host) for host in (source[0], destination[0])),
            _ANY_COOKIE,
        )
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as netlink:
            netlink.send(request)
            reply = netlink.recv(_REPLY.size)
    except OSError:
        return None
    kind, state, user, inode = _REPLY.unpack(reply.ljust(_REPLY.size, b"\0"))
    # A socket that its process has closed has no inode, and the kernel may report it as root's.
    # If the connection is gone altogether, the kernel reports any listener on the same port.
    is_found = kind == _SOCK_DIAG_BY_FAMILY and inode and (state == _TCP_LISTEN) == is_listener
    return int(user) if is_found else None
