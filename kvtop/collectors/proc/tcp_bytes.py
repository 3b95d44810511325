"""Measures how many bytes processes exchange with other hosts over TCP.

The kernel counts bytes per socket and not per process. So the result is a lower bound: it misses
UDP, and whatever a connection carried between the last reading and its end.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from contextlib import suppress

from kvtop.linux.listeners import sockets_held
from kvtop.linux.procfs import proc_link
from kvtop.linux.sock_diag import all_connections, open_netlink

_MAX_NAMESPACES = 8
"""Listing the sockets of one network namespace takes a few milliseconds."""
_LOOPBACK_PREFIXES = "127.", "[::1]"


class TcpBytes:
    """Compares successive listings of the sockets."""

    def __init__(self) -> None:
        self._totals: dict[str, dict[int, int]] = {}
        """The bytes of each socket so far, by network namespace and inode."""
        self._owners: dict[int, int] = {}
        """The PID by inode, or 0 if none of the processes had the socket."""

    def read(self, pids: Collection[int]) -> Counter[int]:
        """Return the bytes since the previous call by PID. List the busiest processes first."""
        by_namespace: dict[str, list[int]] = {}
        for pid in pids:
            if namespace := proc_link(f"{pid}/ns/net"):
                by_namespace.setdefault(namespace, []).append(pid)
        previous, self._totals = self._totals, {}
        known, self._owners = self._owners, {}
        moved = Counter[int]()
        for namespace, members in list(by_namespace.items())[:_MAX_NAMESPACES]:
            totals = self._totals[namespace] = _bytes_by_inode(members[0])
            before = previous.get(namespace, totals)
            added = {inode: total - before.get(inode, 0) for inode, total in totals.items()}
            self._owners |= {inode: known[inode] for inode in totals if inode in known}
            self._find_owners({inode for inode in added if added[inode] > 0}, members)
            for inode, count in added.items():
                if count > 0 and (pid := self._owners[inode]):
                    moved[pid] += count
        return moved

    def _find_owners(self, inodes: set[int], pids: Collection[int]) -> None:
        unknown = inodes - self._owners.keys()
        for pid in pids:
            if unknown:
                held = sockets_held(pid, unknown)
                self._owners |= dict.fromkeys(held, pid)
                unknown -= held
        self._owners |= dict.fromkeys(unknown, 0)


def _bytes_by_inode(pid: int) -> dict[int, int]:
    if (netlink := open_netlink(pid)) is None:
        return {}
    with netlink, suppress(OSError):
        return {
            connection.inode: info.bytes_acked + info.bytes_received
            for connection in all_connections(netlink)
            if connection.inode and (info := connection.tcp_info) is not None
            if not connection.peer.startswith(_LOOPBACK_PREFIXES)
        }
    return {}
