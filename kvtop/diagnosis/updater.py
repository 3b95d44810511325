"""Keeps the diagnosis of a run up to date, cheaply enough to be queried on every screen refresh.

The dashboard and the reports pass a `Scope` to a `DiagnosisUpdater`. The work is done at two
speeds:

- An analysis runs all rules, about every 5 s, and more often after a change (see `schedule`). Its
  result is a `Verdict`, whose findings are templates. A template names the cause, but can leave the
  numbers open.
- Rendering happens whenever there is new data, and in a replay on every call. It fills the
  templates with the numbers of the dashboard's tables. It also prepends the findings that must not
  lag: crashes, stopped processes, and the state of a cluster.

A healthy program's first problem shows at once, and so does the result after a change such as a new
sampled event. Otherwise the headline of a moving window is debounced. It changes only when two
analyses in a row disagree with it:

    seconds              5   10   15   20   25
    the analysis finds   A   B    A    B    B
    the screen shows     A   A    A    A    B

When the load changes, the window restarts at `Scope.since`. This creates a new scope, with its own
cache and no previous headline. A scope's thread filter affects the tables of functions and waits,
but not the diagnosis.

A finding has the same numbers as the panes, because both use the same `FunctionTables`, and the
panes get their request table from here. The `Analyzer` determines which rules run.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from functools import partial
from math import inf, nextafter

from msgspec import Struct, field
from msgspec.structs import replace

from kvtop.analysis.functions.shown_tables import MAX_CACHED_SCOPES, FunctionTables
from kvtop.analysis.outline.model import Outline, Portion, portions_in
from kvtop.analysis.requests.outline import by_statement
from kvtop.analysis.requests.routes import Traffic, traffic_in
from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.pool_waits import with_cut_stacks
from kvtop.analysis.wall_time.slices import Slice, without_waits_for_children
from kvtop.config.crash_log import report_crash
from kvtop.diagnosis.base_analyzer import Analysis, Analyzer
from kvtop.diagnosis.finding_templates import Panes
from kvtop.diagnosis.live_outline import LiveOutline
from kvtop.diagnosis.model import Diagnosis
from kvtop.diagnosis.rule_runner import Verdict
from kvtop.diagnosis.schedule import (
    MAX_SECONDS_BETWEEN_ANALYSES,
    SECONDS_BETWEEN_ANALYSES,
    AnalysisSchedule,
)
from kvtop.model.profile.scope import Scope, TimeRange
from kvtop.model.state.run_state import RunState
from kvtop.util.bounded_dict import BoundedDict
from kvtop.util.scheduler import BOOSTED_SHARE, Job

_MIN_NEW_SHARE_OF_TRAFFIC = 1 / 8
"""Refresh interval of the request table, as a fraction of the time window that the table covers.
The interval is capped at `_MAX_SECONDS_BETWEEN_TRAFFIC`.
"""
_MAX_SECONDS_BETWEEN_TRAFFIC = 4.0
_SECONDS_SHOWN = 2.0
"""Seconds for which the table of waits or slow requests counts as visible after a view last asked
for it."""
_MAX_MOMENTS = 1800
"""Number of past diagnoses to keep: one per second for half an hour."""
_MAX_SECONDS_TO_MOMENT = 5
"""How many seconds `recall` searches backward for a saved diagnosis. A diagnosis is saved at every
screen refresh, by default once a second.
"""


class _Moment(Struct, frozen=True):
    """The diagnosis that was on the screen at one time in the past.

    It omits stacks, because stack IDs can become invalid later.
    """

    window: float
    range: TimeRange
    diagnosis: Diagnosis


class _ScopeCache(Struct):
    schedule: AnalysisSchedule
    cpu_outline: LiveOutline
    active_outline: LiveOutline
    analysis: Analysis = field(default_factory=Analysis)
    analysis_revision: object = None
    shown: Verdict = Verdict()
    """The verdict on the screen. It can lag one analysis behind, to avoid flicker."""
    details_shown_at: float = -inf
    traffic: Traffic | None = None
    traffic_until: float = -inf
    traffic_revision: object = None
    diagnosis: Diagnosis = field(default_factory=Diagnosis)
    diagnosed_at: float = -inf
    diagnosed_event: object = None
    diagnosed_revision: object = None
    slices: Sequence[Slice] | None = ()
    """The thread-time slices behind the wait tables. They are refreshed between analyses while
    those tables are visible."""
    slices_until: float = -inf
    slices_job: Job = field(
        default_factory=lambda: Job(1.0, MAX_SECONDS_BETWEEN_ANALYSES, share=BOOSTED_SHARE)
    )

    @property
    def is_contested(self) -> bool:
        """Whether the latest verdict is being held back because it disagrees with the one shown."""
        return self.shown is not self.analysis.verdict

    def set_analysis(self, analysis: Analysis, may_keep: bool) -> None:
        """Store an analysis, and update the verdict that is shown.

        ``may_keep`` enables debouncing: the old verdict may stay on screen if this analysis is the
        first to disagree with it (see `Verdict.outlasts`). ``may_keep`` also keeps the same problem
        in the headline where possible (see `Verdict.after`).
        """
        if may_keep:
            analysis.verdict = analysis.verdict.after(self.shown)
        is_kept = may_keep and not self.is_contested and self.shown.outlasts(analysis.verdict)
        self.analysis = analysis
        if not is_kept:
            self.shown = analysis.verdict

    def set_traffic(self, traffic: Traffic | None, until: float) -> None:
        """Store the request table, and the time up to which it is complete."""
        self.traffic, self.traffic_until = traffic, until

    def shows_details(self, state: RunState) -> bool:
        """Return whether the table of waits or of slow requests is on the screen."""
        return state.newest - self.details_shown_at < _SECONDS_SHOWN


class DiagnosisUpdater:
    """Keeps a run's diagnosis up to date. Create it with `new_diagnosis_updater`."""

    def __init__(
        self,
        state: RunState,
        tables: FunctionTables,
        kind_of_analyzer: Callable[[RunState], type[Analyzer]],
        *,
        is_final: bool = False,
        is_live: bool = False,
    ) -> None:
        """Create an updater for a run.

        ``is_final`` means that measuring is over, so even a short run is diagnosed. ``is_live``
        enables rate limits on expensive work. Leave it off for a replay, which must be
        deterministic.
        """
        self._is_live = is_live
        self._state = state
        self.tables = tables
        self._kind_of_analyzer = kind_of_analyzer
        self._is_final = is_final
        self._latest_analyzer: Analyzer | None = None
        self._caches = BoundedDict[Scope, _ScopeCache](MAX_CACHED_SCOPES)
        self._failure = "", Diagnosis()
        self._moments = BoundedDict[int, _Moment](_MAX_MOMENTS)
        """Past diagnoses, keyed by the monotonic second at which they were shown."""
        self._frozen: tuple[TimeRange | None, Diagnosis] = None, Diagnosis()

    @property
    def _analyzer(self) -> Analyzer:
        kind, analyzer = self._kind_of_analyzer(self._state), self._latest_analyzer
        if analyzer is None or type(analyzer) is not kind:
            analyzer = self._latest_analyzer = kind(self._state, self.tables, self._is_final)
        return analyzer

    def diagnosis(self, scope: Scope) -> Diagnosis:
        """Return the diagnosis of the time window or range that ``scope`` selects.

        The same object is returned until its content changes or a new analysis runs. An internal
        error is written to the crash log and shown as `Diagnosis.pending`.
        """
        frozen_range, frozen = self._frozen
        try:
            diagnosis = self._diagnosis(scope.of_threads(None))
            return frozen if scope.range is not None and scope.range == frozen_range else diagnosis
        except Exception as error:
            if self._failure[0] != repr(error):
                message = f"Internal error in the diagnosis: {report_crash(error)}"
                self._failure = repr(error), Diagnosis(pending=message)
            return self._failure[1]

    def keep_details_fresh(self, scope: Scope) -> None:
        """Keep the table of waits refreshed between analyses, for a short time.

        Views that show waits or slow requests call this on each refresh.
        """
        self._cache(scope.of_threads(None)).details_shown_at = self._state.newest

    def recent_diagnosis(self, scope: Scope) -> Diagnosis | None:
        """Return the cached diagnosis without running any rules, or None if it is stale."""
        state, cache = self._state, self._cache(scope.of_threads(None))
        is_recent = 0 <= state.newest - cache.diagnosed_at < SECONDS_BETWEEN_ANALYSES
        return cache.diagnosis if is_recent and cache.diagnosed_event == state.perf.event else None

    def traffic(self, scope: Scope) -> Traffic | None:
        """Return the request table for a time range, or None if the tracer reported nothing."""
        self.diagnosis(scope)
        return self._cache(scope.of_threads(None)).traffic

    def freeze(self, scope: Scope, fixed: Scope) -> None:
        """Keep the diagnosis as it is when the user pauses the screen.

        Pausing turns the moving time window ``scope`` into the time range ``fixed``. Afterward,
        ``diagnosis(fixed)`` returns the last result for ``scope``.
        """
        self._frozen = fixed.range, self._cache(scope.of_threads(None)).diagnosis

    def recall(self, scope: Scope, chosen: TimeRange) -> Scope:
        """Restore the diagnosis that was shown at the end of the past time range ``chosen``.

        Return ``scope``, limited to the time window of that diagnosis. A load change may have cut
        that window short. If no diagnosis was saved for that time, return ``scope`` limited to
        ``chosen``, so that this range is analyzed anew.
        """
        seconds = (int(chosen.end) - age for age in range(_MAX_SECONDS_TO_MOMENT))
        moments = filter(None, map(self._moments.get, seconds))
        moment = next((moment for moment in moments if moment.range.last <= chosen.end), None)
        if moment is None or moment.window != scope.window:
            return scope.limited_to(chosen)
        fixed = scope.limited_to(moment.range)
        anew = self.diagnosis(fixed)
        shown = dataclasses.replace(
            moment.diagnosis, breakdown=anew.breakdown, requests=anew.requests
        )
        self._frozen = moment.range, shown
        return fixed

    def _remember(self, scope: Scope, diagnosis: Diagnosis) -> None:
        state = self._state
        start, end = scope.span(state.info.started, max(state.newest, state.sampled_until))
        words = Diagnosis(
            diagnosis.findings,
            diagnosis.summary,
            diagnosis.pending,
            load_verdict=diagnosis.load_verdict,
            cluster_condition=diagnosis.cluster_condition,
        )
        shown = TimeRange(start, nextafter(max(start, end), inf))
        self._moments[int(end)] = _Moment(scope.window, shown, words)
        # Evict by age too. `kvtop watch` asks less often than once a second, so the size limit
        # alone would keep hours of diagnoses.
        while next(iter(self._moments)) < end - _MAX_MOMENTS:
            self._moments.popitem(last=False)

    def slices(self, scope: Scope) -> Sequence[Slice] | None:
        """Return the thread time that the diagnosis is based on, split by thread, state and stack.

        The result is None if the analyzer does not use thread time.
        """
        self.diagnosis(scope)
        return self._cache(scope.of_threads(None)).slices

    def _cache(self, scope: Scope) -> _ScopeCache:
        # ``all_frames`` affects only how stacks are drawn.
        scope = replace(scope, all_frames=False)
        changed_at = scope.since.time if scope.since else self._state.info.started
        cache = self._caches.pop(scope, None)
        # A replay that has gone back must not keep the rows or the headline of a later time.
        if cache is None or self._state.newest < cache.diagnosed_at:
            usual_pause, table = self._analyzer.seconds_between_analyses, self._state.table
            schedule = AnalysisSchedule(self._state, self._is_live, changed_at, usual_pause)
            cache = _ScopeCache(schedule, LiveOutline(table), LiveOutline(table))
        self._caches[scope] = cache  # The most recently used one is last.
        return cache

    def _diagnosis(self, scope: Scope) -> Diagnosis:
        state, cache = self._state, self._cache(scope)
        data = state.event_count, state.sample_revision, state.sources.revision, state.perf.event
        # Several panes ask on each tick. A replay can also change its state without an event.
        if data != cache.diagnosed_revision or not self._is_live:
            self._update(scope, cache)
            cache.diagnosed_revision = data
        return cache.diagnosis

    def _update(self, scope: Scope, cache: _ScopeCache) -> None:
        revision = self._analyzer.revision()
        is_first = self._awaits_first_result(scope, cache.analysis)
        is_due = cache.schedule.is_due(is_first)
        is_new_analysis = is_due or revision != cache.analysis_revision
        if is_new_analysis:
            with cache.schedule.analyzing():
                analysis = self._analyzer.analyze(scope)
            is_moving = not self._analyzer.is_complete(scope) and not is_first
            cache.set_analysis(analysis, is_moving and revision == cache.analysis_revision)
            cache.analysis_revision = revision
            cache.cpu_outline.allow_new_shape()
            cache.active_outline.allow_new_shape()
            cache.set_traffic(cache.analysis.traffic, self._state.newest)
            self._set_slices(cache, analysis.slices)
        else:
            self._update_shown_waits(scope, cache)
            self._update_traffic(scope, cache)
        panes = self._panes(scope, cache)
        diagnosis = self._analyzer.render(scope, cache.analysis, cache.shown, panes)
        if is_new_analysis or diagnosis != cache.diagnosis:
            cache.diagnosis = diagnosis
        if scope.range is None:
            self._remember(scope, diagnosis)
        cache.diagnosed_at, cache.diagnosed_event = self._state.newest, self._state.perf.event

    def _set_slices(self, cache: _ScopeCache, slices: Sequence[Slice] | None) -> None:
        cache.slices, cache.slices_until = slices, self._state.activity.last_time

    def _update_shown_waits(self, scope: Scope, cache: _ScopeCache) -> None:
        """Refresh the table of waits, if visible, so that it keeps up with the CPU table."""
        state, job = self._state, cache.slices_job
        if not self._is_live or self._analyzer.is_complete(scope) or not cache.slices:
            return
        has_new_reading = state.activity.last_time > cache.slices_until
        if cache.shows_details(state) and has_new_reading and job.is_due:
            with job:
                self._set_slices(cache, timeline_of(state).slices(self._analyzer.span(scope)))

    def _update_traffic(self, scope: Scope, cache: _ScopeCache) -> None:
        state = self._state
        revision = state.requests.served.revision, state.requests.traces.revision, int(state.newest)
        seconds = cache.traffic.seconds if cache.traffic else 0.0
        rest = min(_MIN_NEW_SHARE_OF_TRAFFIC * seconds, _MAX_SECONDS_BETWEEN_TRAFFIC)
        is_resting = self._is_live and state.newest - cache.traffic_until < rest
        if revision != cache.traffic_revision and not is_resting:
            cache.set_traffic(traffic_in(state, scope), state.newest)
            cache.traffic_revision = revision

    def _awaits_first_result(self, scope: Scope, analysis: Analysis) -> bool:
        if self._analyzer.is_complete(scope):
            return False
        needed_seconds = self._analyzer.seconds_for_problems(scope)
        return analysis.verdict.summary is None or analysis.seconds < needed_seconds

    def _panes(self, scope: Scope, cache: _ScopeCache) -> Panes:
        """Return the data that the dashboard now shows, so findings quote the same numbers."""
        slices = cache.slices or ()

        def cpu_outline() -> Outline:
            return cache.cpu_outline.of_cpu_samples(self.tables.cpu(scope).profile.counts)

        def active_outline() -> Outline:
            return cache.active_outline.of(slices, active_portions)

        def active_portions() -> list[Portion]:
            active = [piece for piece in slices if piece.state.is_active]
            active = with_cut_stacks(self._state.table, active)
            return by_statement(portions_in(without_waits_for_children(active)), cache.traffic)

        cpu = partial(self.tables.cpu, scope)
        return Panes(cpu, cpu_outline, active_outline, cache.traffic, self.tables.locator)
