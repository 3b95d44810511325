"""Ranks items without letting near ties trade places at every refresh."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from typing import TypeVar

Item = TypeVar("Item")


def steady_order(
    shown: Iterable[Item],
    current: Iterable[Item],
    identity: Callable[[Item], Hashable],
    outweighs: Callable[[Item, Item], bool],
) -> list[Item]:
    """Return the ``current`` items in the order of the ``shown`` ones, and new ones last.

    Each then moves up past those that it clearly ``outweighs``.
    """
    positions = {identity(item): position for position, item in enumerate(shown)}
    ordered: list[Item] = []
    for item in sorted(current, key=lambda each: positions.get(identity(each), len(positions))):
        position = len(ordered)
        while position and outweighs(item, ordered[position - 1]):
            position -= 1
        ordered.insert(position, item)
    return ordered
