"""Builds profiles, and runs that have nothing but samples."""

from __future__ import annotations

from typing import Any

from kvtop.model.profile.model import Profile, ProfileMeta, Split
from kvtop.model.profile.ring import Origin, SampleFilter, SampleRing, Weight
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import Groups
from kvtop.model.state.run_state import RunInfo, RunState


def profile_from(groups: Groups, table: StackTable, meta: ProfileMeta, **fields: Any) -> Profile:
    """Return a profile with one thread for each group."""
    threads = {Origin(comm=name): dict(counts) for name, counts in groups.items()}
    return Profile(table, meta, threads, **fields)


def empty_state(table: StackTable) -> RunState:
    """Return a run in which nothing has happened yet."""
    return RunState(RunInfo("app", "", "", "", 0.0, 0.0, has_cluster=False), SampleRing(table))


def grouped(
    ring: SampleRing, samples: SampleFilter, split: Split, weight: Weight = "samples"
) -> Groups:
    """Return the stack counts of a ring by group."""
    threads = ring.stack_counts_by_origin(samples, weight)
    return Profile(ring.table, counts_by_thread=threads).groups(split)
