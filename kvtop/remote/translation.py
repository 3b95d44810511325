"""Translates a remote host's events into the terms of the local run.

Timestamps move to the local clock. With several hosts, PIDs and labels are also made unique.
Fields are selected by their declared type (`kvtop.events.field_types`), never by their name, so a
counter cannot be mistaken for a timestamp.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import is_dataclass, replace
from functools import cache
from typing import Any, TypeVar, get_type_hints

from kvtop.events import (
    PIDS_PER_HOST,
    Batch,
    Event,
    HostName,
    Label,
    LogLine,
    Marker,
    NodeStatus,
    ProcessId,
    Timestamp,
)
from kvtop.profile.ring import HOST_SEPARATOR

_T = TypeVar("_T")
_Converters = Mapping[object, Callable[[Any], Any]]
"""For each field type to translate, the function that returns the new value."""


def shift_timestamps(event: Event, offset: float) -> Event:
    """Return a copy of an event with ``offset`` seconds added to all of its timestamps."""
    if isinstance(event, Batch):
        samples = [sample._replace(time=sample.time + offset) for sample in event.samples]
        return type(event)(tuple(samples))

    def shift(time: float | None) -> float | None:
        return None if time is None else time + offset

    return _convert_fields(event, {Timestamp: shift, Timestamp | None: shift})


def with_unique_ids(event: Event, host_number: int, host: str) -> Event:
    """Return a copy of an event whose PIDs and names differ from those of all other hosts.

    Hosts are numbered from 1.
    """
    first_pid = host_number * PIDS_PER_HOST

    def unique_pid(pid: int) -> int:
        return first_pid + pid % PIDS_PER_HOST

    def with_host(name: str) -> str:
        return f"{host}{HOST_SEPARATOR}{name}"

    def unique_optional_pid(pid: int | None) -> int | None:
        return unique_pid(pid) if pid else pid  # 0 and None do not stand for a process.

    if isinstance(event, Batch):
        samples = [
            sample._replace(pid=unique_pid(sample.pid), tid=unique_pid(sample.tid))
            for sample in event.samples
        ]
        return type(event)(tuple(samples))
    match event:
        case Marker():
            return replace(event, text=with_host(event.text), label=event.label or host)
        case NodeStatus():
            return replace(event, name=with_host(event.name), pid=unique_optional_pid(event.pid))
        case LogLine():
            return replace(event, text=with_host(event.text))
    converters: _Converters = {
        ProcessId: unique_optional_pid,
        ProcessId | None: unique_optional_pid,
        tuple[ProcessId, ...]: lambda pids: tuple(map(unique_pid, pids)),
        Label: lambda label: with_host(label) if label else label,
        HostName: lambda _: host,
    }
    return _convert_fields(event, converters)


def _convert_fields(value: _T, converters: _Converters) -> _T:
    """Copy a value, converting the fields of the given types at any depth."""
    copy: Any = value
    if type(value) is tuple:
        copy = tuple([_convert_fields(item, converters) for item in copy])
    elif is_dataclass(value) or isinstance(value, tuple):  # That tuple has named fields.
        fields = {}
        cls: type = type(value)
        for name, field_type in _declared_types(cls).items():
            old = getattr(value, name)
            convert = converters.get(field_type)
            fields[name] = _convert_fields(old, converters) if convert is None else convert(old)
        copy = cls(**fields)
    result: _T = copy
    return result


@cache
def _declared_types(cls: type) -> dict[str, object]:
    return get_type_hints(cls, include_extras=True)
