"""Determines which user owns a process.

Root may hand a recording to that user, so it must not contain other users' processes. A group of
processes belongs to root only if all of them run as root. So nginx, with its master and workers,
belongs to the workers' user. Processes of two non-root users never have one owner.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator

from msgspec import Struct, field

from kvtop.linux.credentials import has_gained_access, user_who_gained_privileges
from kvtop.linux.procfs import live_task, proc_bytes, proc_link, proc_text, read_stat

ROOT = 0
_USERS_PER_SEARCH = 4
"""The total CPU budget of `within_budget`, as a multiple of the budget per user."""


class Owner(Struct, frozen=True):
    """A process's user IDs and PID namespace. The same UID in another container is another user."""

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

    A setuid program counts as the user who ran it, since that user chooses its name and arguments.
    """
    if not (uids := _uids(pid)):
        return None
    if any(uids):
        return next(uid for uid in uids if uid != ROOT)
    return user_who_gained_privileges(proc_bytes(f"{live_task(pid)}/auxv")) or ROOT


class Privileges(Struct, frozen=True):
    """What decides who could read a process's data."""

    uids: frozenset[int]
    is_elevated: bool = False
    """Whether an ordinary user has started it as a setuid or setgid program, or one with file
    capabilities that give access to more data."""


def privileges_of(pid: int) -> Privileges | None:
    """Return the privileges of a process, or None if it has exited."""
    auxv, uids = proc_bytes(f"{live_task(pid)}/auxv"), _uids(pid)
    is_elevated = False
    if user_who_gained_privileges(auxv):
        permitted = proc_text(f"{pid}/status").partition("\nCapPrm:")[2].partition("\n")[0]
        is_elevated = has_gained_access(auxv, int(permitted or "0", 16))
    return Privileges(frozenset(uids), is_elevated) if uids else None


def within_budget(pids: Iterable[int], cpu_seconds: float) -> Iterator[int]:
    """Yield the PIDs, allowing the caller ``cpu_seconds`` to inspect each user's processes.

    Once a user's budget is spent, that user's remaining PIDs are skipped. One user's slow processes
    therefore cannot crowd out those of others.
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
    """Return a process's UIDs in kvtop's user namespace, from /proc/PID/status.

    The owner of its /proc files would not do, because that is root for a non-dumpable process.
    """
    line = proc_text(f"{pid}/status").partition("\nUid:")[2].partition("\n")[0]
    return [int(uid) for uid in line.split()]


def _pid_namespace(pid: int) -> str:
    return proc_link(f"{live_task(pid)}/ns/pid")


class _Account(Struct, frozen=True):
    """A process's user, and whether it is in a container.

    Unlike `Owner`, this stays the same when the container restarts.
    """

    user: int
    is_in_container: bool


class FirstOwners(Struct):
    """Remembers which users first ran the processes that a target's name or port matched.

    Another user's process then cannot become the target by taking the same name or port.
    """

    _accounts: dict[str, set[_Account]] = field(default_factory=dict)
    _matched_as_root: set[tuple[str, int, float]] = field(default_factory=set)
    """The (name or port, PID, start time) of each target process that runs as root, but may still
    switch to another user.
    """

    def remember(self, word: str, pids: Collection[int]) -> None:
        """Make the users of ``pids`` the owners of the name or port ``word``, unless it has any."""
        if not self._accounts.get(word):
            self._accounts[word] = set(filter(None, map(_account_of, pids)))
        if self._has_only_root(word):
            stats = filter(None, map(read_stat, pids))
            self._matched_as_root.update((word, *stat.identity) for stat in stats)

    def follow_user_changes(self) -> None:
        """Check whether remembered root processes have permanently switched to another user.

        The first such user becomes a second owner of the process's name or port. Call this
        regularly, because a process's user cannot be read after it exits.
        """
        for match in list(self._matched_as_root):
            word, pid, started = match
            uids, account, stat = _uids(pid), _account_of(pid), read_stat(pid)
            if stat is None or stat.started != started or not self._has_only_root(word):
                self._matched_as_root.remove(match)
            elif account is not None and ROOT not in uids:
                self._accounts[word].add(account)

    def allows(self, word: str, pid: int) -> bool:
        """Return whether the user of ``pid`` may run a target with the name or port ``word``."""
        accounts = self._accounts.get(word)
        return not accounts or _account_of(pid) in accounts

    def _has_only_root(self, word: str) -> bool:
        return {account.user for account in self._accounts[word]} == {ROOT}


def _account_of(pid: int) -> _Account | None:
    user, namespace = user_of(pid), _pid_namespace(pid)
    if user is None or not namespace:
        return None
    return _Account(user, namespace != proc_link("self/ns/pid"))
