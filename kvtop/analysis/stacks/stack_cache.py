"""A cache for values that are computed from a stack and from the source code of its frames.

The timeline uses it for what a stack reveals about a wait, and the source locator for call sites.
Both read source lines, which may arrive later than the stack does.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

from kvtop.model.profile.frames import Frame
from kvtop.model.state.run_state import RunState

MAX_STACKS = 50_000
"""Number of cached stacks above which the cache is cleared. Even a program whose stacks rarely
repeat takes minutes to reach it."""


class StackCache[Value, Source]:
    """Caches one computed value per stack ID.

    A value may depend on source code, which arrives function by function while a large program
    runs. New source code invalidates only the stacks that were missing it.

    Args:
        state: The run whose stacks are cached. Its table never reuses a stack ID.
        read_source: Returns the needed part of a frame's source, or None if it is missing.
        compute: Computes the value from a stack's frames, outermost first, and a cached
            ``read_source``.
    """

    def __init__(
        self,
        state: RunState,
        read_source: Callable[[Frame], Source],
        compute: Callable[[list[Frame], Callable[[Frame], Source]], Value],
    ) -> None:
        self._state = state
        self._read_source = read_source
        self._compute = compute
        self._values: dict[int, Value] = {}
        self._sources: dict[Frame, Source] = {}
        self._stacks_by_frame: dict[Frame, set[int]] = defaultdict(set)
        self._rename_count = state.table.rename_count
        self._generation = state.table.generation
        self._sources_revision = state.sources.revision

    def get(self, stack: int) -> Value:
        """Return the value for a stack, computing it if necessary."""
        self._drop_stale_values()
        if stack not in self._values:

            def source_of(frame: Frame) -> Source:
                self._stacks_by_frame[frame].add(stack)
                if frame not in self._sources:
                    self._sources[frame] = self._read_source(frame)
                return self._sources[frame]

            self._values[stack] = self._compute(self._state.table.resolved(stack), source_of)
        return self._values[stack]

    def _drop_stale_values(self) -> None:
        """Drop the values that are out of date.

        Late debug information can alter stacks, the stack table can free them, and missing source
        code can arrive.
        """
        state = self._state
        if state.table.rename_count != self._rename_count or len(self._values) > MAX_STACKS:
            self._rename_count = state.table.rename_count
            self._values.clear()
            self._sources.clear()
            self._stacks_by_frame.clear()
        if state.table.generation != self._generation:
            self._generation = state.table.generation
            self._forget_dropped_stacks()
        if state.sources.revision == self._sources_revision:
            return
        self._sources_revision = state.sources.revision
        for frame in [frame for frame, source in self._sources.items() if source is None]:
            source = self._sources[frame] = self._read_source(frame)
            if source is not None:
                for stack in self._stacks_by_frame.pop(frame, ()):
                    self._values.pop(stack, None)

    def _forget_dropped_stacks(self) -> None:
        table = self._state.table
        self._values = {stack: value for stack, value in self._values.items() if stack in table}
        kept = set(self._values)
        for frame in list(self._sources):
            self._stacks_by_frame[frame] &= kept
            if not self._stacks_by_frame[frame]:
                del self._stacks_by_frame[frame], self._sources[frame]
