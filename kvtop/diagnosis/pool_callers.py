"""Names the code that waits for a worker pool, if the cause is the work of that pool.

This is for causes outside of a route's row for the pool, which names that code itself: the work of
a program whose requests are not traced, a command's run, and a call that a worker makes.
"""

from __future__ import annotations

from collections import Counter

from kvtop.analysis.outline.causes import main_function
from kvtop.analysis.outline.model import TimeCategory
from kvtop.analysis.wall_time.pool_waits import cut_stacks, pool_wait, runs_job
from kvtop.analysis.wall_time.slices import Slice, total_seconds
from kvtop.diagnosis.causes.cause import Cause
from kvtop.diagnosis.places import Place, place_of
from kvtop.model.events import ThreadState
from kvtop.model.profile.code_origin import CodeOrigin, code_origin


def pool_callers(cause: Cause) -> Place | None:
    """Return the call path that submits most of the jobs in which the cause's time is spent.

    The cause must have most of the pool's time, and one function most of the waits for the pool.
    """
    snapshot, table = cause.snapshot, cause.snapshot.profile.table

    def is_job(piece: Slice) -> bool:
        return piece.stack is not None and table.cached(runs_job)(piece.stack)

    waits = [piece for piece in snapshot.breakdown.slices if piece.awaits_pool]
    if not waits or (cause.row is not None and cause.row.awaits_jobs and cause.row.places):
        return None
    of_cause = total_seconds(filter(is_job, cause.slices))
    of_pool = total_seconds(filter(is_job, snapshot.work))
    if of_cause <= max(of_pool, total_seconds(cause.slices)) / 2:
        return None
    running, seconds = Counter[int](), snapshot.program.seconds
    cut = cut_stacks(table, (piece.stack for piece in waits if piece.stack is not None))
    for piece in waits:
        wait = table.cached(pool_wait)(piece.stack) if piece.stack in cut else None
        if piece.stack is not None and wait is not None and not wait.is_queued:
            # Tasks share the time of their thread, although each of them waits all the time.
            running[cut[piece.stack]] += round(1e6 * (piece.task_count * seconds or piece.seconds))
    function = main_function(table, running, TimeCategory(ThreadState.THREAD))
    if function is None or function.total_share <= 1 / 2:
        return None
    if function.total_share * running.total() / 1e6 <= of_pool / 2:
        return None  # Most jobs come from a framework, or nobody waits for them.
    if code_origin(function.frame) is not CodeOrigin.APPLICATION:
        return None  # That main waits for its workers says nothing.
    return place_of(table, running, function.frame, is_wait=True)
