"""What can be changed in a running node. Each setting trades speed, and none affects safety."""

from __future__ import annotations

from msgspec import Struct

ON, OFF = "on", "off"
AT_ONCE, WITH_HEARTBEAT = "at-once", "with-heartbeat"
TICK_MS = 10
"""The resolution of a node's timers."""
HEARTBEAT_RANGE = 10, 100
ELECTION_TIMEOUT_RANGE = 200, 1000
"""In milliseconds. Any election timeout is at least two heartbeats."""


class Tuning(Struct, frozen=True):
    """The fields have the names and the values of kvtop's options."""

    group_commit: str = ON
    """`OFF` lets the leader take the next write only when the last one has been committed."""
    pipelining: str = ON
    """`OFF` allows one unacknowledged AppendEntries for each follower."""
    replicate: str = AT_ONCE
    heartbeat: int = 40
    election_timeout: int = 250
    """The minimum. Both times are milliseconds, which a node rounds to its ticks."""


def value_text(value: str | int) -> str:
    """Return a setting's value in words."""
    return f"{value} ms" if isinstance(value, int) else value.replace("-", " ")


def describe_change(old: Tuning, new: Tuning) -> str:
    """Return the settings of ``new`` that differ, such as "group commit off"."""
    changed = (
        name for name in Tuning.__struct_fields__ if getattr(old, name) != getattr(new, name)
    )
    return ", ".join(
        f"{name.replace('_', ' ')} {value_text(getattr(new, name))}" for name in changed
    )
