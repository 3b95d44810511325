"""Names the functions on both sides of a request's wait for another thread, from the timeline."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from heapq import nlargest

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.requests.evidence import MeasuredCause
from kvtop.analysis.requests.stages import Cause
from kvtop.analysis.requests.tail_latency import Explanation
from kvtop.analysis.source_locations import SourceLocator
from kvtop.analysis.timeline import Timeline
from kvtop.analysis.wall_time.slices import Slice, microseconds_by_stack, seconds_by, total_seconds
from kvtop.events import KernelState, ThreadState
from kvtop.profile.code_origin import CodeOrigin

MAX_PERIODS_EXAMINED = 20
MIN_SHARE_OF_FUNCTION = 0.3
"""Of the waits with a stack. A server may have two or three handlers that wait alike."""
_WAITS_FOR_THREAD = ThreadState.THREAD, ThreadState.LOCK, ThreadState.CONNECTION, ThreadState.QUEUE
_NOT_BLOCKED = KernelState.RUNNING, KernelState.RUNNABLE, KernelState.UNOBSERVED


def with_waiting_functions(
    explanation: Explanation, timeline: Timeline, slices: Sequence[Slice], locator: SourceLocator
) -> Explanation:
    """Add where the handlers wait, and where the thread that they wait for is blocked."""
    cause = explanation.evidence
    if not isinstance(cause, MeasuredCause) or not cause.other_thread:
        return explanation
    if cause.hops or cause.is_garbage_collection:
        return explanation
    steps = (stage.step for request in explanation.requests for stage in request.stages)
    handlers = {step.thread for step in steps if step is not None and not step.other_thread}
    # With a waker, because only such waits lead to the other thread.
    waits = (
        piece
        for piece in slices
        if piece.tid in handlers and piece.waker and piece.state in _WAITS_FOR_THREAD
    )
    function = cause.function
    if function is None and cause.activity not in (ThreadState.ON_CPU, ThreadState.RUNNABLE):
        function = _main_function(_blocked_during(explanation.causes, timeline, slices), locator)
    cause = replace(cause, function=function, waiting_function=_main_function(waits, locator))
    return replace(explanation, evidence=cause)


def _blocked_during(
    periods: Sequence[Cause], timeline: Timeline, slices: Sequence[Slice]
) -> list[Slice]:
    """Return the slices of the thread and kernel state that fill most of some periods."""
    seconds = defaultdict[tuple[int, KernelState], float](float)
    for period in nlargest(MAX_PERIODS_EXAMINED, periods, key=lambda period: period.seconds):
        for interval in timeline.intervals(period.thread, period.began, period.ended):
            seconds[interval.tid, interval.state] += interval.seconds
    blocked = [key for key in seconds if key[1] not in _NOT_BLOCKED]
    if sum(seconds[key] for key in blocked) <= sum(seconds.values()) / 2:
        return []
    longest = max(blocked, key=seconds.__getitem__)
    return [piece for piece in slices if (piece.tid, piece.channel) == longest]


def _main_function(slices: Iterable[Slice], locator: SourceLocator) -> AppFunction | None:
    with_stack = [piece for piece in slices if piece.stack is not None]
    own = [piece for piece in with_stack if piece.traits.origin >= CodeOrigin.ENTRY_POINT]
    for frame, seconds in seconds_by(own, lambda piece: piece.traits.function).items():
        if frame is not None and seconds >= MIN_SHARE_OF_FUNCTION * total_seconds(with_stack):
            locator.request(frame)
            function = AppFunction(frame.function, frame.file, frame.line)
            return locator.locate([function], microseconds_by_stack(own))[0]
    return None
