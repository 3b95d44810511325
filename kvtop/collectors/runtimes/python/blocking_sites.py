"""Estimates whether a runnable thread without the GIL computes, or was only woken from a wait."""

from __future__ import annotations

from collections import Counter

from kvtop.collectors.runtimes.python.code_objects import Location
from kvtop.collectors.runtimes.python.stack_reader import Stack

_MAX_SITES = 4096


class BlockingSites:
    """Remembers the lines at which threads block, and in which states they were seen there.

    A line can do both: ``zlib.compress`` computes without the GIL, and then blocks to get it back.
    """

    def __init__(self) -> None:
        self._woken = Counter[Location]()
        """It has a key for every known site."""
        self._computing = Counter[Location]()

    def __contains__(self, stack: Stack) -> bool:
        return bool(stack) and stack[-1] in self._woken

    def add_blocked(self, stack: Stack) -> None:
        """Note that a thread was blocked in a stack's innermost line."""
        if len(self._woken) >= _MAX_SITES:
            self._woken.clear()
            self._computing.clear()
        if stack:
            self._woken.setdefault(stack[-1], 0)

    def add_woken(self, stack: Stack) -> None:
        """Note that a thread had been woken there, and had not run yet."""
        self.add_blocked(stack)
        self._woken.update(stack[-1:])

    def add_computing(self, stack: Stack) -> None:
        """Note that a thread certainly used CPU time there."""
        if stack in self:
            self._computing[stack[-1]] += 1

    def probability_of_computing(self, stack: Stack) -> float:
        """Return how likely it is (0..1) that a runnable thread at a known site was preempted."""
        computing = self._computing[stack[-1]]
        return computing / (computing + self._woken[stack[-1]] + 1)
