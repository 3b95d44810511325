"""Builds wall-clock and off-CPU profiles from the timeline, for `analysis.profiles`.

Each `Slice` of the timeline becomes a stack that is weighted in nanoseconds, with pseudo frames for
what the real frames do not show:

    slice                                  stack in the profile
    2 s on CPU in render                   render               (left out of an off-CPU profile)
    1 s runnable in render                 render > [waits for a CPU]
    3 s waiting for a lock, no stack       [waits for a lock]
    4 s idle in Queue.get                  left out, unless idle time is asked for
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence

from msgspec import Struct

from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.slices import Slice
from kvtop.model.events import WALL_CLOCK, ThreadState
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.model import CountsByThread, Profile, ProfileMeta
from kvtop.model.profile.ring import Origin, SampleFilter
from kvtop.model.profile.stacks import StackTable, merge_counts
from kvtop.model.state.run_state import RunState

MAX_SEPARATE_POOL_THREADS = 16
"""Maximum size of a thread pool whose threads are shown separately. A larger pool would crowd a
flamegraph, so it is merged into one. A pool is the threads whose names differ only by numbers."""
_FROM_CPU_SAMPLES = ThreadState.ON_CPU, ThreadState.RUNNABLE


class WaitOptions(Struct, frozen=True):
    """Selects how a profile shows waits."""

    includes_idle: bool = False
    """Whether the time of idle, stopped and unobserved threads is included."""
    shows_wakers: bool = False
    """Whether to append a frame that names the waking thread to each wait's stack, where known."""
    includes_run_queue: bool = True


def wall_profile(
    state: RunState, sample_filter: SampleFilter, options: WaitOptions, waits_only: bool
) -> Profile:
    """Return a wall-clock profile, in which each stack is weighted by its nanoseconds.

    Time without a stack gets a pseudo frame that names the thread's state. With ``waits_only``,
    time on a CPU is left out, which gives an off-CPU profile.
    """
    timeline, table = timeline_of(state), state.table
    threads = defaultdict[tuple[int, int], dict[int, int]](dict)
    for piece in timeline.slices(sample_filter):
        if waits_only and piece.state is ThreadState.ON_CPU:
            continue
        if piece.state is ThreadState.RUNNABLE and not options.includes_run_queue:
            continue
        if piece.state.is_active or options.includes_idle:
            stack = _shown_stack(state, piece, options)
            counts = threads[piece.pid, piece.tid]
            counts[stack] = counts.get(stack, 0) + round(1e9 * piece.seconds)
    meta = ProfileMeta(event="off-cpu" if waits_only else WALL_CLOCK, unit="ns")
    return Profile(table, meta, {timeline.origin(*ids): counts for ids, counts in threads.items()})


def _shown_stack(state: RunState, piece: Slice, options: WaitOptions) -> int:
    table, added = state.table, []
    if piece.stack is None or piece.state is ThreadState.RUNNABLE:
        added.append(Frame(f"[{piece.state}]", "", FrameKind.GROUP))
    if options.shows_wakers and piece.waker:
        waker = state.threads.by_tid.get(piece.waker)
        name = waker.name if waker and waker.name else "thread"
        added.append(Frame(f"woken by {name} ({piece.waker})", "", FrameKind.GROUP))
    frames = () if piece.stack is None else _align_with_waits(table, piece.stack, piece.state)
    return table.stack_id([*frames, *map(table.intern, added)])


def _align_with_waits(table: StackTable, stack: int, state: ThreadState) -> Sequence[int]:
    """Return a stack's frame IDs, cut so that CPU samples line up with the stacks of waits.

    The stack of a wait is read from the interpreter, and begins at a Python frame. A CPU sample in
    which BPF has read Python's frames (`StackTable.has_lines`) begins with native frames such as
    ``_start``. Those are removed, or a flamegraph would draw each Python function twice. For time
    in the run queue, the native callees of the last Python frame are removed too.
    """
    frames = table.frames(stack)
    if state not in _FROM_CPU_SAMPLES or not table.cached(StackTable.has_lines)(stack):
        return frames
    python = [i for i, frame in enumerate(frames) if table.frame(frame).kind is FrameKind.MANAGED]
    end = python[-1] + 1 if state is ThreadState.RUNNABLE else len(frames)
    return frames[python[0] : end]


def with_pools_merged(profile: Profile) -> Profile:
    """Merge each large thread pool into one thread with a name such as ``worker-N × 40``."""
    pools = defaultdict[str, CountsByThread](dict)
    for thread, counts in profile.counts_by_thread.items():
        pools[re.sub(r"\d+", "N", thread.comm)][thread] = counts
    threads: CountsByThread = {}
    for pattern, pool in pools.items():
        if len(pool) > MAX_SEPARATE_POOL_THREADS:
            threads[Origin(comm=f"{pattern} × {len(pool)}")] = merge_counts(pool.values())
        else:
            threads |= pool
    return Profile(profile.table, profile.meta, threads)
