"""A dictionary of limited size, for tables whose keys a profiled process controls.

The sandboxed sampler uses it too, and cannot import a library such as cachetools.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any


class BoundedDict[Key, Value](OrderedDict[Key, Value]):
    """A dict that evicts its oldest entry when it exceeds ``max_size``. Reads do not reorder it."""

    def __init__(self, max_size: int) -> None:
        super().__init__()
        self._max_size = max_size

    def __setitem__(self, key: Key, value: Value) -> None:
        super().__setitem__(key, value)
        if len(self) > self._max_size:
            self.popitem(last=False)

    def __reduce__(self) -> tuple[Any, ...]:
        """Support pickle and copy, which would call the constructor without ``max_size``."""
        return type(self), (self._max_size,), None, None, iter(self.items())

    def use(self, key: Key, create: Callable[[], Value]) -> Value:
        """Return a key's value, creating it if necessary, and mark it as most recently used."""
        if key in self:
            self.move_to_end(key)
        else:
            self[key] = create()
        return self[key]
