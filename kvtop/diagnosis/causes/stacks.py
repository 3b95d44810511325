"""Recognizes kinds of work by the functions on the stacks of a cause.

If 120 of the 200 samples of a `Cause` have ``memcpy`` or ``malloc`` on their stack,
`share_of_copying` is 0.6. The rules in `label_rules` compare such measurements with their
thresholds. All shares are between 0 and 1.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from functools import cached_property

from msgspec import Struct

from kvtop.analysis.functions.native_work import GARBAGE_COLLECTION, NativeWork, recognize, share_of
from kvtop.analysis.outline.call_paths import is_application
from kvtop.analysis.outline.model import IMPORTING, Part
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import Row
from kvtop.analysis.wall_time.slices import Slice
from kvtop.analysis.wall_time.sqlite_backoff import is_sqlite_backoff
from kvtop.analysis.wall_time.stack_traits import StackTraits
from kvtop.diagnosis.decision_table import ratio
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.model.events import ThreadState
from kvtop.model.profile.code_origin import is_in_extension_module, is_in_runtime
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.hotspots import leaves_of, share_with, system_calls
from kvtop.model.profile.model import Profile

_COPYING = re.compile(
    r"_*(GI_|libc_|int_|[jtm][eci]_)*([mc]alloc|realloc|free|mem(cpy|move))(?P<variant>_\w+)?"
    r"|operator (new|delete).*|runtime\.(mallocgc|memmove|growslice)"
)
"""Matches the functions that allocate, free or copy memory in C, C++ and Go."""
_PAGE_FAULT = "asm_exc_page_fault", "el0_da"  # x86-64 and arm64
_SYSCALL_ENTRY = "do_syscall_64", "el0_svc"
_ALWAYS_INLINED = re.compile(
    r"<?(std|core|alloc|__gnu_cxx)::.*::"
    r"(operator\W+|begin|end|size|deref|index|next|add|sqrt|precondition_check)"
)
"""Matches trivial functions of the C++ and Rust libraries, which an optimized build inlines."""
_DATABASE_CALL = re.compile(r"\.(execute\w*|commit)\b")


class CauseStacks(Struct, frozen=True, dict=True):
    """Measurements derived from the sampled stacks of a slowdown's cause."""

    snapshot: Snapshot
    work: Part
    """The node of the tree of time (the outline) whose stacks explain the cause. It is usually the
    cause's own node, but for queued requests it is what the worker did meanwhile."""
    state: ThreadState
    slices: Sequence[Slice]
    """The time that each thread spent in the cause's thread state and function."""
    row: Row | None
    """The row of the slow requests' latency breakdown in which the cause lies, such as their time
    in a queue. None if the cause is not about traced requests."""
    is_typical: bool
    """Whether the cause affects typical requests, rather than only the slowest few."""
    has_most_time: bool
    """Whether the cause has over half of the total time, not counting run-queue delay."""

    @cached_property
    def _traits(self) -> StackTraits:
        most_common = Counter(self.work.stacks).most_common(1)
        return self.snapshot.stacks.timeline.traits(most_common[0][0] if most_common else None)

    @cached_property
    def _samples(self) -> Profile:
        return Profile.from_counts(self.snapshot.profile.table, self.work.stacks)

    @cached_property
    def _native_samples(self) -> Profile:
        """The cause's samples, with native frames if possible.

        Stacks that were read from a runtime such as CPython have no native frames. If the cause has
        most of the time, perf's samples of the same threads are used instead.
        """
        has_native_leaves = any(not frame.language for frame in leaves_of(self._samples))
        is_most = self.has_most_time and self.is_typical
        if has_native_leaves or not is_most:
            return self._samples
        tids, by_thread = (
            {piece.tid for piece in self.slices},
            self.snapshot.profile.counts_by_thread,
        )
        own = {origin: counts for origin, counts in by_thread.items() if origin.tid in tids}
        return Profile(self.snapshot.profile.table, counts_by_thread=own)

    @cached_property
    def known_work(self) -> NativeWork | None:
        """The main activity recognized from library function names, such as compression, or None.

        For slow requests, it may be the activity of another process that they wait for.
        """
        if self.row is None or (self.row.phase is Phase.QUEUED and not self.row.hops):
            is_on_cpu = self.state is ThreadState.ON_CPU
            return recognize(self._native_samples) if is_on_cpu else None
        is_tail = not self.is_typical
        working = (
            reason for reason in self.row.reasons if reason.state is not ThreadState.RUNNABLE
        )
        main = max(working, key=lambda reason: reason.times.of(is_tail), default=None)
        return main.native if main else None

    @cached_property
    def share_of_known_work(self) -> float:
        """The share of CPU time in `known_work`, or 0 if no activity was recognized.

        The true share may be higher if some stacks lack symbols.
        """
        return self.known_work.share if self.known_work else 0.0

    @cached_property
    def share_of_collector(self) -> float:
        """The share of the cause's samples in the garbage collector."""
        return share_of(self._native_samples, GARBAGE_COLLECTION)

    @cached_property
    def share_of_copying(self) -> float:
        """The share of the cause's samples that allocate, free or copy memory."""
        return share_with(self._native_samples, _copies)

    @cached_property
    def share_of_page_faults(self) -> float:
        """The share of the cause's samples in the kernel's page fault handler."""
        return share_with(self._native_samples, lambda frame: frame.symbol in _PAGE_FAULT)

    @cached_property
    def share_of_system_calls(self) -> float:
        """The share of the cause's samples inside system calls."""
        return share_with(self._native_samples, lambda frame: frame.symbol in _SYSCALL_ENTRY)

    @cached_property
    def system_calls(self) -> list[str]:
        """The names of the system calls with the most samples."""
        return list(system_calls(self._native_samples))

    @cached_property
    def main_system_call(self) -> str:
        """The system call that has most of the time in system calls, or "" if none has."""
        shares = system_calls(self._native_samples)
        return next((name for name in shares if shares[name] > self.share_of_system_calls / 2), "")

    @cached_property
    def uninlined_functions(self) -> list[Frame]:
        """The sampled functions of C++ and Rust that any optimizer would have inlined."""
        leaves = leaves_of(self._native_samples)
        # A runtime such as V8 is so large that some of these are left even in a release build.
        has_runtime = self.work.function is not None and bool(self.work.function.frame.language)
        trivial = (frame for frame in leaves if _ALWAYS_INLINED.fullmatch(frame.symbol))
        return [
            frame
            for frame in trivial
            if (is_in_extension_module(frame) if has_runtime else not is_in_runtime(frame))
        ]

    @cached_property
    def uninlined_count(self) -> int:
        """The number of sampled functions that an optimizer would have inlined."""
        return len(self.uninlined_functions)

    @cached_property
    def share_of_uninlined(self) -> float:
        """The share of the cause's samples in functions that should have been inlined."""
        leaves = leaves_of(self._native_samples)
        return ratio(sum(leaves[frame] for frame in self.uninlined_functions), leaves.total())

    @cached_property
    def is_importing(self) -> bool:
        """Whether most of the cause's time is spent while a module is being imported."""
        return self.work.imported is not None or self.work.category == IMPORTING

    @cached_property
    def in_event_loop(self) -> bool:
        """Whether the cause's function runs inside an event loop, and so can block the loop."""
        return self.work.function is not None and self._traits.in_event_loop

    @cached_property
    def connects(self) -> bool:
        """Whether the cause's time goes to opening connections."""
        is_connecting = self.row is not None and self.row.phase is Phase.CONNECTING
        return is_connecting or self._traits.connects

    @cached_property
    def is_in_busy_handler(self) -> bool:
        """Whether a sleep looks like SQLite's busy handler, which retries a locked database.

        Either the sleep is inside a database call, or its durations match SQLite's backoff delays.
        """
        is_in_call = any(map(_DATABASE_CALL.search, self._traits.calls))
        return (self._traits.in_library and is_in_call) or is_sqlite_backoff(self.slices)


def _copies(frame: Frame) -> bool:
    """Return whether a function allocates, frees or copies memory.

    An allocator linked into the program counts, but application functions with similar names, such
    as ``free_slots``, do not.
    """
    match = None if frame.kind is FrameKind.MANAGED else _COPYING.fullmatch(frame.symbol)
    return match is not None and not (match["variant"] and is_application(frame))
