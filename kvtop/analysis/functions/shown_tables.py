"""Caches the function tables on the screen, so that perf top and the diagnosis share them."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct, field
from msgspec.structs import replace

from kvtop.analysis.functions.source_locations import SourceLocator
from kvtop.analysis.functions.tables import CpuFunctions, cpu_functions, wait_functions
from kvtop.analysis.profiles import profile_of, without_clients
from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.rows import BreakdownRow
from kvtop.analysis.wall_time.slices import Slice
from kvtop.model.profile.scope import Scope
from kvtop.model.state.run_state import RunState
from kvtop.util.bounded_dict import BoundedDict

MAX_CACHED_SCOPES = 4
"""How many time windows have their function tables cached. This is enough for switching back and
forth between a few."""


class _ScopeTables(Struct):
    """The cached tables of one time window, keyed by process label (None for all processes)."""

    cpu: dict[str | None, CpuFunctions] = field(default_factory=dict)
    cpu_revision: object = None
    waits: dict[str | None, tuple[BreakdownRow, ...]] = field(default_factory=dict)
    slices: Sequence[Slice] = ()


class FunctionTables:
    """A cache of a run's function tables, by CPU time and by waiting time."""

    def __init__(self, state: RunState) -> None:
        self._state = state
        self.locator = SourceLocator(state)
        self._by_scope = BoundedDict[Scope, _ScopeTables](MAX_CACHED_SCOPES)

    def cpu(self, scope: Scope, label: str | None = None) -> CpuFunctions:
        """Return the application's functions by CPU time, for one target or all but clients."""
        state, tables = self._state, self._tables_of(scope)
        samples = without_clients(state, scope.filter(state.sampled_until, label))
        revision = state.sample_revision, state.sources.revision, samples.start
        if revision != tables.cpu_revision:
            tables.cpu_revision, tables.cpu = revision, {}
        if label not in tables.cpu:
            tables.cpu[label] = cpu_functions(profile_of(state, samples), self.locator)
        return tables.cpu[label]

    def waits(
        self, scope: Scope, slices: Sequence[Slice] | None, label: str | None = None
    ) -> tuple[BreakdownRow, ...]:
        """Return the table of where threads are blocked, for one target or for all.

        If you already have the slices of all threads in the scope, pass them as ``slices``, because
        they are expensive to compute.
        """
        state, timeline = self._state, timeline_of(self._state)
        if slices is None or scope.tids is not None:
            return wait_functions(timeline.slices(scope.filter(state.newest, label)), self.locator)
        tables = self._tables_of(scope)
        if slices is not tables.slices:
            tables.slices, tables.waits = slices, {}
        if label not in tables.waits:
            labels = {pid: timeline.origin(pid, pid).label for pid in state.threads.processes}
            pids = {pid for pid, name in labels.items() if label in (None, name)}
            selected = (piece for piece in slices if piece.pid in pids)
            tables.waits[label] = wait_functions(selected, self.locator)
        return tables.waits[label]

    def _tables_of(self, scope: Scope) -> _ScopeTables:
        # `all_frames` changes only how stacks are drawn.
        return self._by_scope.use(replace(scope, all_frames=False), _ScopeTables)
