"""Tunes the garbage collector for work that builds large, long-lived data."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager

_OBJECTS_PER_COLLECTION = 2_000_000


@contextmanager
def rare_collections() -> Iterator[None]:
    """Collect garbage only rarely, as a context manager or a decorator.

    Nearly all objects of a loaded file survive, and scanning them would take a tenth of the time.
    They are frozen at the end, so that no later collection scans them either.
    """
    thresholds = gc.get_threshold()
    gc.set_threshold(_OBJECTS_PER_COLLECTION)
    try:
        yield
    finally:
        gc.freeze()
        gc.set_threshold(*thresholds)
