"""Finds the running processes that the options select."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from kvtop.collectors.privacy import ForeignProcesses
from kvtop.config.settings import Config
from kvtop.linux.procfs import descendants
from kvtop.model.events import Target
from kvtop.targets.attach import attachable, children, member_target, resolve
from kvtop.targets.rules import MAX_TARGETS, ProcessSelection, find


def selection(config: Config) -> ProcessSelection:
    """Return the process selection criteria from the command-line options."""
    return ProcessSelection(
        config.attach,
        config.attach_name,
        config.cgroup,
        container=config.container,
        unit=config.unit,
        sockets=config.sockets,
        first_owners=config.first_owners,
    )


class SelectedTargets(NamedTuple):
    """The processes that are selected at the start of a run."""

    targets: tuple[Target, ...]
    foreign_pids: ForeignProcesses | None
    """The children that are left out. None for a cgroup, all of whose processes are selected."""
    unprofiled_pids: tuple[int, ...]
    """The PIDs beyond the limit on targets. Their requests are still counted."""


def select_targets(config: Config, warn: Callable[[str], None]) -> SelectedTargets:
    """Return the processes that the options select, and their children. Raises AttachError."""
    criteria = selection(config)
    matches = find(criteria)
    selected = resolve(matches.pids)
    room = max(0, MAX_TARGETS - len(selected))
    foreign_pids = None
    # A cgroup already includes the children of its processes.
    found = []
    if not criteria.is_group:
        foreign_pids = ForeignProcesses(matches.pids, warn, criteria.sockets)
        own = (child for child in children(matches.pids) if child.pid not in foreign_pids)
        found = list(islice(own, room + 1))

    if matches.warning:
        warn(matches.warning)
    family = list(matches.beyond_limit)
    if len(found) > room:
        count = len(descendants(*matches.pids))
        warn(f"Only {room} of {count:,} child processes are profiled.")
        all_children = descendants(*matches.pids, *matches.beyond_limit)
        family += (pid for pid in all_children if pid not in (foreign_pids or ()))
    prior_children = (replace(child, is_prior_child=True) for child in found[:room])
    targets = *selected, *prior_children
    return SelectedTargets(
        targets, foreign_pids, tuple(set(family) - {target.pid for target in targets})
    )


def cluster_targets(names_by_pid: Mapping[int, str], given: Sequence[int]) -> tuple[Target, ...]:
    """Return targets for the local cluster members, followed by the other ``given`` PIDs.

    Processes that cannot be profiled are left out.
    """
    members = (member_target(pid, name) for pid, name in names_by_pid.items())
    others = [pid for pid in given if pid not in names_by_pid and attachable(pid)]
    return *filter(None, members), *resolve(others)
