"""The stacks of the wall-clock and off-CPU flamegraphs."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Mapping

from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.thread_state import ThreadState
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.ring import GroupKey, Origin, SampleFilter
from kvtop.state.run_state import RunState

MAX_SEPARATE_POOL_THREADS = 16
"""More threads whose names differ only by a number would crowd a flamegraph, so they are merged."""


def nanoseconds_by_stack(
    state: RunState,
    samples: SampleFilter,
    key: GroupKey | None,
    waits_only: bool,
    include_idle: bool,
    native: bool = False,
) -> dict[str, dict[int, int]]:
    """Return the nanoseconds of each stack, by group. Without a ``key``, the only group is ""."""
    timeline, table = timeline_of(state), state.table
    slices = timeline.slices(samples, native)
    origins = {
        each: timeline.origin(*each) for each in {(piece.pid, piece.tid) for piece in slices}
    }
    names = {thread: origin.group(key) if key else "" for thread, origin in origins.items()}
    if key is GroupKey.THREAD:
        names |= _thread_pool_names(origins)
    groups = defaultdict[str, dict[int, int]](dict)
    for piece in slices:
        if waits_only and piece.state is ThreadState.ON_CPU:
            continue
        if piece.state.is_active or include_idle:
            stack = piece.stack
            if stack is None:
                stack = table.stack_id(
                    [table.intern(Frame(f"[{piece.state}]", "", FrameKind.UNKNOWN))]
                )
            counts = groups[names[piece.pid, piece.tid]]
            counts[stack] = counts.get(stack, 0) + round(1e9 * piece.seconds)
    return dict(sorted(groups.items()))


def _thread_pool_names(origins: Mapping[tuple[int, int], Origin]) -> dict[tuple[int, int], str]:
    """Return a common name, such as ``worker-N × 40``, for each thread of a large pool."""
    patterns = {thread: re.sub(r"\d+", "N", origin.comm) for thread, origin in origins.items()}
    sizes = Counter(patterns.values())
    return {
        thread: f"{pattern} × {sizes[pattern]}"
        for thread, pattern in patterns.items()
        if sizes[pattern] > MAX_SEPARATE_POOL_THREADS
    }
