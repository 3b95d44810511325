"""Revisions, which tell a reader whether a part of a run's state has changed.

A part takes a new ``revision`` when it is created and whenever its data changes. All come from one
counter, so a part never repeats a revision of the one that it replaces, as when a replay rewinds.
The difference between two revisions therefore means nothing.
"""

from __future__ import annotations

from itertools import count

_counter = count(1)


def next_revision() -> int:
    """Return a number that is higher than all earlier ones. Any thread may call this."""
    return next(_counter)
