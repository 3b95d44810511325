"""``@immutable``: a frozen dataclass with slots that takes a quarter of the time to make.

kvtop makes 130 such classes when it starts, each node and client of its cluster 40. For each, the
standard library writes six methods as text and compiles them; here that is ``__init__`` alone.
Nothing stops an assignment at run time: mypy reports it.

``msgspec.Struct`` is quicker still, but needs to be installed: ``--ssh`` runs most of these classes
on hosts that have Python alone.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, fields
from operator import attrgetter
from typing import Any, TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def immutable(cls: type[T]) -> type[T]:
    # Without a docstring, dataclass would make one from the signature.
    cls.__doc__ = cls.__doc__ or cls.__name__
    new_class: Any = dataclass(slots=True, repr=False, eq=False)(cls)
    methods: dict[str, Callable[..., Any]] = {"__repr__": _repr}
    if "__eq__" not in cls.__dict__:
        methods |= _compare_by_value([item.name for item in fields(new_class) if item.compare])
    for name, method in methods.items():
        if name not in cls.__dict__:
            setattr(new_class, name, method)
    result: type[T] = new_class
    return result


def _compare_by_value(names: list[str]) -> dict[str, Callable[..., Any]]:
    values: Callable[[object], object] = attrgetter(*names) if names else lambda instance: ()

    def equal(self: object, other: object) -> bool:
        return values(self) == values(other) if type(other) is type(self) else NotImplemented

    def hashed(self: object) -> int:
        return hash(values(self))

    return {"__eq__": equal, "__hash__": hashed}


def _repr(self: Any) -> str:
    shown = (f"{item.name}={getattr(self, item.name)!r}" for item in fields(self) if item.repr)
    return f"{type(self).__qualname__}({', '.join(shown)})"
