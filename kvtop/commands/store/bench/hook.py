"""The base class of kvtop's pyperf hooks, which add a measurement to each run's metadata."""

from __future__ import annotations

from typing import Self


class MetadataHook:
    """A pyperf hook that measures from its creation until ``teardown``, across all batches."""

    @classmethod
    def load(cls) -> type[Self]:
        """Return the hook's class, as the entry point of an installed hook would."""
        return cls

    def __enter__(self) -> None:
        pass

    def __exit__(self, *exception: object) -> None:
        pass
