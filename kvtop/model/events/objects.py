"""Which objects a process accumulates. Events have names of types and attributes, but no values."""

from __future__ import annotations

from msgspec import Struct


class TypeGrowth(Struct, frozen=True):
    """The estimated increase of the live objects of one type."""

    name: str
    per_second: float


class ContainerGrowth(Struct, frozen=True):
    """A dict, list, set, deque or cache that has become longer."""

    name: str
    """Its global or attribute, as in "Store.by_id"; empty if that is no plain identifier."""
    is_inside: bool
    """Whether that is a container or a function that has this one in it."""
    type: str
    length: int
    max_length: int | None
    per_second: float
    item_type: str
    """What a recent entry holds; empty if that is only shared objects."""
    bytes_per_second: float
    """Estimated from that entry and the objects that belong to it."""


class ObjectGrowth(Struct, frozen=True):
    """The difference between two counts of a process's objects, some seconds apart."""

    time: float
    pid: int
    bytes_per_second: float
    """Of all small objects. Buffers above 512 bytes and native memory are not counted."""
    types: tuple[TypeGrowth, ...]
    containers: tuple[ContainerGrowth, ...]
    """Both have those first that gain most bytes."""
