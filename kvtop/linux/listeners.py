"""Finds listening TCP sockets, and the processes that hold them (proc_pid_net(5)).

/proc shows the network namespace of any process, whereas netlink would need root to enter it.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Collection
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from kvtop.linux.procfs import proc_link

_LISTEN = b"0A"
_MAX_DESCRIPTORS = 4096
"""A server opens its ports before its connections, of which it may have a million."""


class ListeningSocket(NamedTuple):
    """The address on which a socket accepts connections, and the user who created it."""

    address: IPv4Address | IPv6Address
    port: int
    uid: int


def listening_sockets(pid: int) -> dict[int, ListeningSocket]:
    """Return the listening sockets in a process's network namespace, by inode."""
    sockets = {}
    for table in ("tcp", "tcp6"):
        with suppress(OSError), Path(f"/proc/{pid}/net/{table}").open("rb") as file:
            for line in islice(file, 1, None):
                _, local, _, state, _, _, _, uid, _, inode, *_ = line.split()
                if state != _LISTEN:
                    break  # The kernel lists these first.
                address, port = local.decode().split(":")
                sockets[int(inode)] = ListeningSocket(_address(address), int(port, 16), int(uid))
    return sockets


def _address(digits: str) -> IPv4Address | IPv6Address:
    """Parse an address that is printed as 32-bit words in the machine's byte order."""
    words = struct.unpack(f">{len(digits) // 8}I", bytes.fromhex(digits))
    address = ip_address(struct.pack(f"={len(words)}I", *words))
    return (isinstance(address, IPv6Address) and address.ipv4_mapped) or address


def sockets_held(pid: int, inodes: Collection[int]) -> frozenset[int]:
    """Return those of the sockets that a process has open; none if we may not look."""
    if not inodes:
        return frozenset()
    try:
        with os.scandir(f"/proc/{pid}/fd") as entries:
            links = {proc_link(f"{pid}/fd/{fd.name}") for fd in islice(entries, _MAX_DESCRIPTORS)}
    except OSError:
        return frozenset()
    return frozenset(inode for inode in inodes if f"socket:[{inode}]" in links)
