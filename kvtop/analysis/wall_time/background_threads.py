"""Finds the threads of a server that sleep between chores of their own, such as a pool's reaper.

Their stacks can look like that of a request handler. But a handler also waits for its next request,
or else is seen in the requests that it serves.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence, Set

from msgspec.structs import replace

from kvtop.analysis.wall_time.process_totals import ProcessTotals, ThreadTotals
from kvtop.analysis.wall_time.slices import Slice, seconds_by
from kvtop.model.events import OTHER_THREADS, ThreadState
from kvtop.model.state.history import KeptReport

MIN_SHARE_ASLEEP = 0.9
"""Of a thread's time. One that sleeps less may wait for requests in the rest."""


def background_threads(
    process: ProcessTotals, slices: Sequence[Slice], reports: Sequence[KeptReport]
) -> set[int]:
    """Return the threads whose sleep no request waits for. ``reports`` are of the same range."""
    if not process.is_server:
        return set()
    sleeps = [piece for piece in slices if _may_be_pause(piece, process)]
    sleepers = [
        process.threads[tid]
        for tid, seconds in seconds_by(sleeps, lambda piece: piece.tid).items()
        if tid != OTHER_THREADS and seconds >= MIN_SHARE_ASLEEP * process.threads[tid].seconds
    ]
    if not sleepers:
        return set()
    if process.traced_waits is None:
        tids = {thread.tid for thread in sleepers if _outsleeps_clients(thread, process)}
    else:
        tids = _unseen_in(reports, sleepers)
    # Few requests are observed, so one thread of a pool stands for all that sleep in its place.
    of_requests = {piece.stack for piece in sleeps if piece.tid not in tids}
    of_requests.discard(None)
    return tids - {piece.tid for piece in sleeps if piece.stack in of_requests}


def with_sleeps_idle(slices: Iterable[Slice], tids: Set[int]) -> list[Slice]:
    """Make the sleeps of some threads idle. `wakers` reverts that if another thread waits."""
    return [
        replace(piece, state=ThreadState.IDLE)
        if piece.tid in tids and piece.state is ThreadState.SLEEP
        else piece
        for piece in slices
    ]


def _may_be_pause(piece: Slice, process: ProcessTotals) -> bool:
    """Return whether a slice is a sleep, and holds up no job, event loop or handshake."""
    stack = piece.traits
    if not piece.is_sleep or stack.in_worker or stack.in_event_loop or stack.in_handshake:
        return False
    # A batch job that backs off may have a port too, for metrics or a debugger.
    return process.receives_requests or not stack.in_library


def _unseen_in(reports: Sequence[KeptReport], threads: Sequence[ThreadTotals]) -> set[int]:
    """Return the threads that no request depended on, and that clearly outlived every request."""
    awaited = {tid for report in reports for tid in report.tids}
    longest = max((report.longest for report in reports), default=0.0)
    return {each.tid for each in threads if each.tid not in awaited and longest < each.seconds / 2}


def _outsleeps_clients(thread: ThreadTotals, process: ProcessTotals) -> bool:
    """Return whether a thread mostly slept while, according to polls, no client was waiting."""
    # Polls do not see a quick request, so only the seconds without any wake-up count.
    waiting = process.share_of_time(lambda interval: interval.inbound.slow_clients)
    return max(waiting, process.slow_request_share) * process.seconds < thread.dormant_seconds / 2
