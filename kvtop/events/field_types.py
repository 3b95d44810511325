"""Types that say what an event's field means.

Events from another host have to be translated: timestamps to the local clock, PIDs and labels to
values that are unique among all hosts. `kvtop.remote` finds those fields by the types below, so
every new field of such a kind must be declared with one of them.
"""

from __future__ import annotations

from typing import Annotated

Timestamp = Annotated[float, "timestamp"]
"""A point in time, in seconds on ``CLOCK_MONOTONIC``. Durations are plain floats."""

ProcessId = Annotated[int, "process ID"]
"""A process ID or a kernel thread ID. 0 stands for none, or for the whole machine."""

Label = Annotated[str, "label"]
"""The display name of a process or device. With several hosts, it is prefixed with its host."""

HostName = Annotated[str, "host name"]
"""The name of the host that sent the event. It is empty unless a run spans several hosts."""

PIDS_PER_HOST = 1 << 22
"""The upper bound of PIDs on Linux (``pid_max`` in proc(5)).

With several hosts, ``N * PIDS_PER_HOST`` is added to the PIDs of host N (counting from 1), which
makes them unique.
"""


def pid_on_host(pid: int) -> int:
    """Return the PID or thread ID that a process has on its own host."""
    return pid % PIDS_PER_HOST if pid >= PIDS_PER_HOST else pid
