"""Reads the credentials of a process, and drops kvtop's privileges to match them.

The gateway's worker process imports this module, so it must stay quick to import.

Sources: credentials(7), capabilities(7), prctl(2) and proc_pid_status(5).
"""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

# Capabilities, as bits of a capability set (linux/capability.h).
CAP_DAC_OVERRIDE = 1 << 1
CAP_DAC_READ_SEARCH = 1 << 2
CAP_SETGID = 1 << 6
CAP_SETUID = 1 << 7
CAP_SYS_PTRACE = 1 << 19
CAP_SYS_ADMIN = 1 << 21
_CAPABILITIES_WITHOUT_ACCESS = 1 << 10 | 1 << 14 | 1 << 23 | 1 << 24
"""What servers are given to bind a low port, lock memory, and raise their priority or limits:
CAP_NET_BIND_SERVICE, CAP_IPC_LOCK, CAP_SYS_NICE and CAP_SYS_RESOURCE."""
_ENTRY_64, _ENTRY_32 = struct.Struct("=QQ"), struct.Struct("=II")
"""An entry of the auxiliary vector: its type and its value."""

# Entries of the auxiliary vector (getauxval(3)).
_AT_UID, _AT_EUID, _AT_GID, _AT_EGID, _AT_SECURE = 11, 12, 13, 14, 23

_PR_SET_DUMPABLE = 4
_PR_SET_KEEPCAPS = 8
_PR_SET_NO_NEW_PRIVS = 38
_PR_CAP_AMBIENT = 47
_PR_CAP_AMBIENT_RAISE = 2
_LINUX_CAPABILITY_VERSION_3 = 0x20080522

# Loaded at import: dlopen(3) is not safe between fork and exec.
_libc = ctypes.CDLL(None, use_errno=True)


class Credentials(NamedTuple):
    """The identity under which kvtop acts on behalf of a process."""

    uid: int
    gid: int
    groups: tuple[int, ...] = ()
    capabilities: int = 0
    """A set of ``CAP_*`` bits."""


NOBODY = Credentials(uid=65534, gid=65534)
"""Unprivileged credentials, used when it is unknown which user supplied a path."""


def parse_credentials(status: str, shares_user_namespace: bool) -> Credentials:
    """Return the credentials to use for a process, given the text of its /proc/PID/status.

    They never allow more than the process, or the user who controls it, can do already. A setuid
    program counts as the user who started it. All capabilities are left out, except that a process
    which may read every file keeps that right: otherwise the source of ``sudo python app.py`` in a
    private home directory could not be shown.

    Raises KeyError or ValueError if the text is not such a file.
    """
    fields = {}
    for line in status.split("\n"):
        name, _, value = line.partition(":")
        fields[name] = value.split()
    real_uid, effective_uid = map(int, fields["Uid"][:2])
    real_gid, effective_gid = map(int, fields["Gid"][:2])
    # A daemon that only called seteuid(2) still has root as its real user.
    uid = real_uid or effective_uid
    gid = real_gid or effective_gid
    effective_capabilities = int(fields["CapEff"][0], 16)
    reads_every_file = bool(effective_capabilities & (CAP_DAC_OVERRIDE | CAP_DAC_READ_SEARCH))
    # Capabilities in another user namespace mean nothing in ours.
    keeps_read_access = reads_every_file and shares_user_namespace and uid == effective_uid
    capabilities = CAP_DAC_READ_SEARCH if keeps_read_access else 0
    return Credentials(uid, gid, tuple(map(int, fields["Groups"])), capabilities)


def without_gains_from_exec(credentials: Credentials, auxv: bytes) -> Credentials:
    """Return ``credentials`` without what a setuid program or file capabilities have added.

    A process could give kvtop a path to open, and then execute a program such as sudo, which makes
    root its real user for a while. ``auxv``, the content of /proc/PID/auxv, still says who executed
    the program. A process can forge ``auxv`` with PR_SET_MM_MAP, so it is used only to remove
    permissions.
    """
    if not auxv:
        return NOBODY  # The process is exiting, and has given up its memory already.
    entries = parse_auxv(auxv)
    if entries.get(_AT_SECURE) == 0 or entries.get(_AT_UID) == 0:
        return credentials
    if not entries:
        # During execve(2): the capabilities are new already, but the program has not run yet.
        return credentials if credentials.uid == 0 else credentials._replace(capabilities=0)
    real_ids = entries.get(_AT_UID), entries.get(_AT_GID)
    is_set_id = real_ids != (entries.get(_AT_EUID), entries.get(_AT_EGID))
    has_changed_ids = real_ids != (credentials.uid, credentials.gid)
    if has_changed_ids and (is_set_id or credentials.uid == 0):
        return NOBODY
    return credentials._replace(capabilities=0)


def user_who_gained_privileges(auxv: bytes) -> int | None:
    """Return the UID that executed a program with setuid, setgid or file capabilities, or None.

    This works even if the process has changed its UID since.
    """
    entries = parse_auxv(auxv)
    return entries.get(_AT_UID) if entries.get(_AT_SECURE) else None


def has_gained_access(auxv: bytes, capabilities: int) -> bool:
    """Return whether an ordinary user has executed a program that may read more than that user.

    ``capabilities`` is the permitted set of the process.
    """
    if not user_who_gained_privileges(auxv):
        return False
    entries = parse_auxv(auxv)
    real_ids = entries.get(_AT_UID), entries.get(_AT_GID)
    is_set_id = real_ids != (entries.get(_AT_EUID), entries.get(_AT_EGID))
    return is_set_id or bool(capabilities & ~_CAPABILITIES_WITHOUT_ACCESS)


def parse_auxv(auxv: bytes) -> dict[int, int]:
    """Parse a 64-bit or 32-bit auxiliary vector into a dict keyed by ``AT_*`` type.

    The dict is empty during execve(2).
    """
    entries = dict(_entries(auxv, _ENTRY_32 if is_32_bit_auxv(auxv) else _ENTRY_64))
    return entries if _AT_SECURE in entries else {}


def is_32_bit_auxv(auxv: bytes) -> bool:
    """Return whether an auxiliary vector is that of a 32-bit program.

    The types are small numbers. Read with the wrong size, their upper halves hold values.
    """
    return any(kind >> 32 for kind, _ in _entries(auxv, _ENTRY_64))


def _entries(auxv: bytes, entry: struct.Struct) -> Iterator[tuple[int, int]]:
    return entry.iter_unpack(auxv[: len(auxv) - len(auxv) % entry.size])


def has_capabilities(wanted: int) -> bool:
    """Return whether this process has all of these ``CAP_*`` bits in its effective set."""
    return _capability_sets()[0] & wanted == wanted


@contextmanager
def without_capabilities(unwanted: int) -> Iterator[None]:
    """Remove the ``unwanted`` ``CAP_*`` bits from this thread's effective set for the block."""
    before = _capability_sets()
    if not before[0] & unwanted:
        yield
        return
    _set_capabilities(before[0] & ~unwanted, *before[1:])
    try:
        yield
    finally:
        _set_capabilities(*before)


def drop_privileges(credentials: Credentials) -> None:
    """Switch this single-threaded process to ``credentials`` permanently.

    The user and groups change only if the process is root. Of the requested capabilities, it keeps
    those that it already has, even across execve(2). A process that was root cannot regain any
    others.

    Raises OSError if the kernel refuses any step. The caller must not continue then.
    """
    if os.geteuid() == 0:
        _prctl(_PR_SET_NO_NEW_PRIVS, 1)
        _prctl(_PR_SET_KEEPCAPS, 1)
        # A user namespace may forbid setgroups(2) even if it would change nothing.
        if set(os.getgroups()) != set(credentials.groups):
            os.setgroups(credentials.groups)
        os.setresgid(credentials.gid, credentials.gid, credentials.gid)
        os.setresuid(credentials.uid, credentials.uid, credentials.uid)
    _limit_capabilities(credentials.capabilities)
    # Keeps processes of the same user from attaching a debugger or reading our descriptors.
    _prctl(_PR_SET_DUMPABLE, 0)


def _capability_sets() -> list[int]:
    """Return the six 32-bit words of capget(2).

    They are the low halves of the effective, permitted and inheritable sets, then the high halves.
    """
    header = ctypes.create_string_buffer(struct.pack("=Ii", _LINUX_CAPABILITY_VERSION_3, 0))
    sets = (ctypes.c_uint32 * 6)()
    check_libc_result(_libc.capget(header, sets))
    return list(sets)


def _set_capabilities(*sets: int) -> None:
    header = ctypes.create_string_buffer(struct.pack("=Ii", _LINUX_CAPABILITY_VERSION_3, 0))
    check_libc_result(_libc.capset(header, (ctypes.c_uint32 * 6)(*sets)))


def _limit_capabilities(wanted: int) -> None:
    kept = wanted & _capability_sets()[1]
    _set_capabilities(kept, kept, kept)
    for number in range(kept.bit_length()):
        if kept & (1 << number):
            _prctl(_PR_CAP_AMBIENT, _PR_CAP_AMBIENT_RAISE, number)


def _prctl(option: int, first: int, second: int = 0) -> None:
    arguments = map(ctypes.c_ulong, (first, second, 0, 0))
    check_libc_result(_libc.prctl(option, *arguments))


def check_libc_result(result: int) -> None:
    """Raise OSError with the current errno if a libc function returned -1."""
    if result == -1:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
