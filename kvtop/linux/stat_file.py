"""The format of /proc/PID/stat and /proc/PID/task/TID/stat, from proc_pid_stat(5).

    4211 (my (odd) name) S 4200 4211 ...

The name may contain anything, so the fields begin after the last parenthesis. The constants are
indexes into `fields`. Most callers want `procfs.read_stat`, which converts the values.
"""

from __future__ import annotations

from signal import SIGCHLD

STATE = 0
PARENT = 1
PROCESS_GROUP = 2
SESSION = 3
FOREGROUND_GROUP = 5
FLAGS = 6
MINOR_FAULTS = 7
CHILDREN_MINOR_FAULTS = 8
MAJOR_FAULTS = 9
CHILDREN_MAJOR_FAULTS = 10
USER_TICKS = 11
SYSTEM_TICKS = 12
CHILDREN_USER_TICKS = 13
CHILDREN_SYSTEM_TICKS = 14
THREADS = 17
START_TICKS = 19
VIRTUAL_BYTES = 20
RESIDENT_PAGES = 21
START_OF_STACK = 25
IGNORED_SIGNALS = 30
ARGUMENT_AREA = slice(45, 47)
WAIT_STATUS = 49

# The bits of FLAGS, from linux/sched.h.
PF_EXITING = 0x4
PF_FORKNOEXEC = 0x40
PF_KTHREAD = 0x200000


def comm(content: bytes) -> bytes:
    """Return the process or thread name from the content of a /proc stat file."""
    return content.rpartition(b")")[0].partition(b"(")[2]


def fields(content: bytes) -> list[bytes]:
    """Return the fields after the name. There are none if the file could not be read."""
    return _after_name(content).split()


def state(content: bytes) -> bytes:
    """Return the state, such as b"R", or b"" if the file could not be read.

    This is quicker than `fields`, which matters where every thread is polled.
    """
    return _after_name(content).lstrip()[:1]


def discards_children(fields: list[bytes]) -> bool:
    """Return whether a process ignores SIGCHLD. The kernel then drops its children's usage."""
    return len(fields) > IGNORED_SIGNALS and bool(int(fields[IGNORED_SIGNALS]) & 1 << SIGCHLD - 1)


def _after_name(content: bytes) -> bytes:
    return content.rpartition(b")")[2]
