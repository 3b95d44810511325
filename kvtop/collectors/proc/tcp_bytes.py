"""Measures how many bytes processes exchange with other hosts over TCP.

The kernel counts bytes per socket and not per process. So the result is a lower bound: it misses
UDP, and whatever a connection carried between the last reading and its end.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from contextlib import suppress

from kvtop.linux.process_owner import within_budget
from kvtop.linux.procfs import proc_link, socket_inodes
from kvtop.linux.sock_diag import TooManySocketsError, all_connections, open_netlink

_MAX_NAMESPACES = 8
"""Cap on the network namespaces read, because listing each one's sockets takes a few
milliseconds."""
_MAX_REMEMBERED_NAMESPACES = 64
"""Cap on the namespaces whose last listing is kept while their processes are idle."""
_CPU_SECONDS_TO_FIND_OWNERS = 0.05
"""CPU budget, per user, for finding the owners of sockets. It covers about 10,000 descriptors."""
_LOOPBACK_PREFIXES = "127.", "[::1]"


class TcpBytes:
    """Measures each process's TCP traffic by comparing successive socket listings."""

    def __init__(self) -> None:
        self.is_complete = True
        """False if the last reading left out sockets, because there was too much to search."""
        self._totals: dict[str, dict[int, int]] = {}
        """The bytes of each socket so far, by network namespace and inode. The namespace that was
        listed last comes last."""
        self._owners: dict[int, int] = {}
        """Maps a socket inode to its owner's PID."""

    def read(self, pids: Collection[int]) -> Counter[int]:
        """Return each process's non-loopback TCP bytes since the previous call, by PID.

        Put the busiest processes first in ``pids``, because only a limited number are searched.
        The known owners of sockets are added, because the kernel goes on sending while they block.
        """
        pids = dict.fromkeys([*pids, *self._owners.values()])
        by_namespace: dict[str, list[int]] = {}
        for pid in pids:
            if namespace := proc_link(f"{pid}/ns/net"):
                by_namespace.setdefault(namespace, []).append(pid)
        known, self._owners = self._owners, {}
        moved, self.is_complete = Counter[int](), True
        for namespace, members in list(by_namespace.items())[:_MAX_NAMESPACES]:
            try:
                totals = _bytes_by_inode(members[0])
            except TooManySocketsError:
                self._totals.pop(namespace, None)
                self.is_complete = False
                continue
            before = self._totals.pop(namespace, totals)
            self._totals[namespace] = totals
            added = {inode: total - before.get(inode, 0) for inode, total in totals.items()}
            self._owners |= {inode: known[inode] for inode in totals if inode in known}
            self._find_owners({inode for inode in added if added[inode] > 0}, members)
            for inode, count in added.items():
                if count > 0 and inode in self._owners:
                    moved[self._owners[inode]] += count
        # The processes of these namespaces did run, so their listings are out of date.
        for namespace in list(by_namespace)[_MAX_NAMESPACES:]:
            self._totals.pop(namespace, None)
        self._totals = dict(list(self._totals.items())[-_MAX_REMEMBERED_NAMESPACES:])
        return moved

    def _find_owners(self, inodes: set[int], pids: Collection[int]) -> None:
        unknown = inodes - self._owners.keys()
        unsearched = len(pids)
        for pid in within_budget(pids, _CPU_SECONDS_TO_FIND_OWNERS):
            if not unknown:
                return
            held = unknown & socket_inodes(pid)
            self._owners |= dict.fromkeys(held, pid)
            unknown -= held
            unsearched -= 1
        if unknown and unsearched:
            self.is_complete = False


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
