"""Notices when an attached process may have a descendant that has left its tree.

A daemon's parent exits, and the kernel hands the daemon to an ancestor that is a subreaper, or else
to the init of its PID namespace. If that happens between two readings, nothing in /proc says whose
daemon it is. But /proc does show whether those ancestors have gained or reaped any child at all.
"""

from __future__ import annotations

import time

from kvtop.linux import stat_file
from kvtop.linux.process_tree import children_of
from kvtop.linux.procfs import ancestors, namespace_pid, proc_bytes, read_stat

_INIT = 1


class OrphanWatch:
    """Watches the processes that would adopt the orphans of one process's descendants."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        lineage = pid, *ancestors(pid)
        self._adopters = {_INIT, *lineage} - {pid}
        # A process that was started with nsenter or docker exec does not descend from its init.
        inits = (each for each in lineage if each != _INIT and namespace_pid(str(each)) == _INIT)
        self._knows_adopters = namespace_pid(str(pid)) == pid or any(inits)
        self._began_at = time.clock_gettime(time.CLOCK_BOOTTIME)
        self._reaped_faults = self._read_reaped_faults()
        self._suspects: set[int] = set()
        """The processes that may be such orphans."""

    def may_have_orphans(self, has_lost_parent: bool, counted: set[int]) -> bool:
        """Return whether an orphan that is not in ``counted`` may have run since the last call.

        ``has_lost_parent`` says whether any descendant has exited in that time.
        """
        had_suspects = bool(self._suspects)
        before, self._reaped_faults = self._reaped_faults, self._read_reaped_faults()
        pids = set(self._suspects)
        if has_lost_parent or had_suspects:  # An orphan can leave orphans too.
            pids.update(child for pid in self._adopters for child in children_of(pid))
        self._suspects = set(filter(self._may_be_descendant, pids - counted))
        has_reaped = before is None or before != self._reaped_faults
        return had_suspects or bool(self._suspects) or (has_lost_parent and has_reaped)

    def _may_be_descendant(self, pid: int) -> bool:
        stat = read_stat(pid)
        if stat is None or stat.started < self._began_at:
            return False
        return proc_bytes(f"{pid}/cgroup") == proc_bytes(f"{self._pid}/cgroup")

    def _read_reaped_faults(self) -> int | None:
        """Return the page faults of all children that the adopters have reaped, if it is known."""
        stats = [stat_file.fields(proc_bytes(f"{pid}/stat")) for pid in self._adopters]
        if not self._knows_adopters or not all(stats):
            return None
        return sum(int(fields[stat_file.CHILDREN_MINOR_FAULTS]) for fields in stats)
