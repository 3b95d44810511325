"""Labels for the span of time that a screen shows."""

from __future__ import annotations

from math import inf

from kvtop.model.profile.scope import Scope, TimeRange
from kvtop.model.state.run_state import RunState
from kvtop.util.formatting import clock, span_text


def clock_text(unix_seconds: float) -> str:
    """Format a time of day, with hundredths of a second unless they are zero."""
    seconds, hundredths = divmod(round(unix_seconds * 100), 100)
    return clock(seconds) + (f".{hundredths:02d}" if hundredths else "")


def range_text(range: TimeRange, wall_offset: float) -> str:
    """Format a range of monotonic time as two times of day."""
    return f"{clock_text(range.start + wall_offset)}–{clock_text(range.end + wall_offset)}"


def is_whole_run(state: RunState, scope: Scope) -> bool:
    """Return whether the scope's time range covers the entire run, and the run is over."""
    start, _ = scope.span(-inf, state.newest)
    is_over = state.newest < scope.range.end if scope.range else state.command_finished
    return start <= state.info.started and is_over


def time_text(state: RunState, scope: Scope) -> str:
    """Return "last 30 s" for a live window, or the start and end of a fixed one."""
    if is_whole_run(state, scope):
        return "whole run"
    if scope.range is not None:
        return range_text(scope.range, state.info.wall_offset)
    start, end = scope.span(state.info.started, state.sampled_until)
    return f"last {span_text(max(1, round(end - start)))}"


def window_text(state: RunState, scope: Scope) -> str:
    """Describe a time window and the event that restarted it: "last 6 s, since the kill"."""
    text, since = time_text(state, scope), scope.since
    start, _ = scope.span(state.info.started, state.newest)
    is_cut_short = scope.range is None and since is not None and since.time == start
    return f"{text}, since {since.cause}" if is_cut_short and since and since.cause else text


def short_window_text(state: RunState, scope: Scope) -> str:
    """Describe a time window briefly, as "last 30 s" or just "since the kill"."""
    return window_text(state, scope).removeprefix(f"{time_text(state, scope)}, ")
