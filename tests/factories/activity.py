"""Builds `ProcessActivity` events from flat keyword arguments, which keeps scenarios short."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import fields, is_dataclass, replace
from typing import Any, NamedTuple

from kvtop.events import Event, KernelState, ProcessActivity, ThreadActivity
from kvtop.recording.upgrade import with_polls

_GROUPS = {
    field.name: field.default for field in fields(ProcessActivity) if is_dataclass(field.default)
}


def process_activity(
    time: float, interval: float, label: str, pid: int, **values: Any
) -> ProcessActivity:
    """Return an activity, moving each of ``values`` into the group that declares it.

    ``slow_clients=3`` sets ``inbound.slow_clients``. The name of the group may be added as a
    prefix where that reads better, as in ``io_calls=5``. An unknown name raises TypeError.
    """
    groups = {}
    for group_name, empty_group in _GROUPS.items():
        members = {
            field.name: values.pop(key)
            for field in fields(empty_group)
            for key in (field.name, f"{group_name}_{field.name}")
            if key in values
        }
        groups[group_name] = replace(empty_group, **members)
    return ProcessActivity(time, interval, label, pid, **groups, **values)


class PolledThread(NamedTuple):
    """The fields of `ThreadActivity`, and how many polls found the thread in each state."""

    tid: int
    name: str
    cpu_seconds: float
    run_queue_seconds: float
    timeslices: int
    polls: Iterable[tuple[KernelState, int]]
    thread_count: float = 1.0


def polled(activity: ProcessActivity, *threads: PolledThread) -> tuple[Event, ...]:
    """Return the sampled intervals of some threads, and the activity with their counters."""
    counters = tuple(ThreadActivity(*thread[:5], thread.thread_count) for thread in threads)
    return with_polls(replace(activity, threads=counters), [dict(each.polls) for each in threads])
