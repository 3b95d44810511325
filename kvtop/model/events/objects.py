"""Which objects a Python process accumulates, as evidence for the diagnosis of a memory leak.

`kvtop.runtimes.python.census` measures this from outside the process. It estimates the numbers by
type from a sample of pymalloc's pools, and finds containers by following references from modules
and running functions. The findings about leaks and OOM kills use the result to say what grew.

The events have the names of types and attributes, but never the program's data.
"""

from __future__ import annotations

from msgspec import Struct


class TypeGrowth(Struct, frozen=True):
    """The estimated increase of the live objects of one type."""

    name: str
    per_second: float
    """The net number of objects gained per second."""


class ContainerGrowth(Struct, frozen=True):
    """A dict, list, set, deque or cache that has become longer."""

    name: str
    """The global or attribute that holds it, as in "Store.by_id"; empty if no plain identifier."""
    is_inside: bool
    """Whether ``name`` refers to an outer container or a function that has this container in it.

    For a growing list at ``GROUPS[key]``, this is True and ``name`` is "GROUPS".
    """
    type: str
    length: int
    """The current number of entries."""
    max_length: int | None
    """The limit on the number of entries, as a deque or a cache may have. None without one, and
    also if something else keeps the entries alive, so that the limit frees nothing."""
    per_second: float
    """The net number of entries gained per second."""
    item_type: str
    """The type of what a recent entry holds; empty if that is only shared objects.

    An object counts as shared if it has many references, as None does.
    """
    bytes_per_second: float
    """The container's growth, estimated from recent entries and the objects that belong to them."""


class ObjectGrowth(Struct, frozen=True):
    """The difference between two counts of a process's objects, some seconds apart.

    The runtime sampler, which reads an interpreter's memory, emits this only for a process whose
    memory grows, and at most every 20 s.
    """

    time: float
    pid: int
    bytes_per_second: float
    """The growth of all small objects, without buffers above 512 bytes and native memory."""
    types: tuple[TypeGrowth, ...]
    """The types with a notable part of the gained bytes, sorted by those bytes, largest first."""
    containers: tuple[ContainerGrowth, ...]
    """The few containers that grew most, sorted by bytes per second, largest first."""
