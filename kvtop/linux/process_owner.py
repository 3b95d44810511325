"""Says whose a process is. Root may hand a recording to that user, so no other belongs in it.

The rule: processes that run as root count as root's only if there are no others among them. So
nginx, with its master and workers, belongs to the workers' user. Processes of two users other than
root never have one owner.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

from msgspec import Struct, field

from kvtop.linux.credentials import user_who_gained_privileges
from kvtop.linux.procfs import live_task, proc_bytes, proc_link, proc_text, read_stat

ROOT = 0
_USERS_PER_SEARCH = 4
"""So many users can each use up their time in `within_budget`."""


class Owner(Struct, frozen=True):
    """Whose data a process may hold. The same user ID in another container is somebody else."""

    uids: frozenset[int]
    """The real, effective, saved and file system user IDs, which are usually the same."""
    pid_namespace: str

    @property
    def is_root(self) -> bool:
        """Whether all user IDs are root's."""
        return self.uids == {ROOT}


def owner_of(pid: int) -> Owner | None:
    """Return the owner of a process, or None if it has exited or may not be inspected."""
    namespace, uids = _pid_namespace(pid), _uids(pid)
    return Owner(frozenset(uids), namespace) if uids and namespace else None


def user_of(pid: int) -> int | None:
    """Return the user who controls a process, or None if it has exited.

    A setuid program is its caller's, who chooses its name and arguments.
    """
    if not (uids := _uids(pid)):
        return None
    if any(uids):
        return next(uid for uid in uids if uid != ROOT)
    return user_who_gained_privileges(proc_bytes(f"{live_task(pid)}/auxv")) or ROOT


def within_budget(pids: Iterable[int], cpu_seconds: float) -> Iterator[int]:
    """Yield processes, except those of users on whom the caller has spent ``cpu_seconds``.

    Anybody can start processes that are slow to inspect. This way they crowd out only their own.
    """
    spent = defaultdict[int | None, float](float)
    deadline = time.thread_time() + _USERS_PER_SEARCH * cpu_seconds
    for pid in pids:
        user = user_of(pid)
        if spent[user] < cpu_seconds:
            if (before := time.thread_time()) > deadline:
                return
            yield pid
            spent[user] += time.thread_time() - before


def _uids(pid: int) -> list[int]:
    """Return the IDs in our user namespace. The files of a non-dumpable process look root's."""
    line = proc_text(f"{pid}/status").partition("\nUid:")[2].partition("\n")[0]
    return [int(uid) for uid in line.split()]


def _pid_namespace(pid: int) -> str:
    return proc_link(f"{live_task(pid)}/ns/pid")


class _Account(Struct, frozen=True):
    """What stays of an owner after a restart, which gives a container a new namespace."""

    user: int
    is_in_container: bool


class FirstOwners(Struct):
    """Ties each name or port to those who had it first. Anybody can take it during a restart."""

    _accounts: dict[str, set[_Account]] = field(default_factory=dict)
    _matched_as_root: set[tuple[str, int, float]] = field(default_factory=set)
    """The word, PID and start time of each process that may still give up root."""

    def remember(self, word: str, pids: Collection[int]) -> None:
        """Note whose processes ``word`` stands for, unless that is known already."""
        if not self._accounts.get(word):
            self._accounts[word] = set(filter(None, map(_account_of, pids)))
        if self._has_only_root(word):
            stats = filter(None, map(read_stat, pids))
            self._matched_as_root.update((word, *stat.identity) for stat in stats)

    def follow_user_changes(self) -> None:
        """Tie a word of root's also to the first user whom one of its processes becomes for good.

        Call this regularly: nothing tells the user of a process after its exit.
        """
        for match in list(self._matched_as_root):
            word, pid, started = match
            uids, account, stat = _uids(pid), _account_of(pid), read_stat(pid)
            if stat is None or stat.started != started or not self._has_only_root(word):
                self._matched_as_root.remove(match)
            elif account is not None and ROOT not in uids:
                self._accounts[word].add(account)

    def allows(self, word: str, pid: int) -> bool:
        """Return whether ``word`` may stand for a process."""
        accounts = self._accounts.get(word)
        return not accounts or _account_of(pid) in accounts

    def _has_only_root(self, word: str) -> bool:
        return {account.user for account in self._accounts[word]} == {ROOT}


def _account_of(pid: int) -> _Account | None:
    user, namespace = user_of(pid), _pid_namespace(pid)
    if user is None or not namespace:
        return None
    return _Account(user, namespace != proc_link("self/ns/pid"))
