"""A dictionary of limited size, for tables whose keys a target chooses.

The confined sampler needs it too, and may import no library such as cachetools.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any, TypeVar

_Key = TypeVar("_Key")
_Value = TypeVar("_Value")


class BoundedDict(OrderedDict[_Key, _Value]):
    """Drops its oldest entry when a new key would exceed ``max_size``. Reading costs no extra."""

    def __init__(self, max_size: int) -> None:
        super().__init__()
        self._max_size = max_size

    def __setitem__(self, key: _Key, value: _Value) -> None:
        super().__setitem__(key, value)
        if len(self) > self._max_size:
            self.popitem(last=False)

    def __reduce__(self) -> tuple[Any, ...]:
        """Support pickle and copy, which would call the constructor without ``max_size``."""
        return type(self), (self._max_size,), None, None, iter(self.items())

    def use(self, key: _Key, create: Callable[[], _Value]) -> _Value:
        """Return an entry, created if it is missing, and make it the last to be dropped."""
        if key in self:
            self.move_to_end(key)
        else:
            self[key] = create()
        return self[key]
