"""Builds profiles, and runs that have nothing but samples."""

from __future__ import annotations

from typing import Any

from kvtop.profile.model import Profile, ProfileMeta
from kvtop.profile.ring import Origin, SampleRing
from kvtop.profile.stacks import StackTable
from kvtop.profile.tree import Groups
from kvtop.state.run_state import RunInfo, RunState


def profile_from(groups: Groups, table: StackTable, meta: ProfileMeta, **fields: Any) -> Profile:
    """Return a profile with one thread for each group."""
    threads = {Origin(comm=name): dict(counts) for name, counts in groups.items()}
    return Profile(table, meta, threads, **fields)


def empty_state(table: StackTable) -> RunState:
    """Return a run in which nothing has happened yet."""
    return RunState(RunInfo("app", "", "", "", "", 0.0, 0.0, has_cluster=False), SampleRing(table))
