"""Finds what the other side of a wait did: a lock's holder, a worker, a server or a child.

The input is a `Cause`. If it is a wait, the result is the second clause of the headline, for
`main_finding`. For example:

    ms         0                              80
    thread 1   | waits for a lock in pay      | woken by thread 2
    thread 2   | waits for the disk in save   |

If the scheduler was traced, the wake-up identifies thread 2, and the clause is "the holder waits
for disk I/O in save". Otherwise, kvtop knows only that thread 2 waited long enough to explain the
delay, and the clause begins with "meanwhile another thread". The holder of a native mutex is never
guessed: it is either observed or reported as unknown. For traced requests and a command's children,
the other side comes from the outline's nodes below the cause.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import replace
from statistics import median_low

import msgspec

from kvtop.analysis.outline.call_paths import call_path
from kvtop.analysis.outline.causes import causes, main_function
from kvtop.analysis.outline.model import (
    Outline,
    Part,
    ReasonOfRow,
    TimeCategory,
)
from kvtop.analysis.requests.observed import UNNAMED_PROCESS
from kvtop.analysis.requests.slow_route import WITHOUT_WORK
from kvtop.analysis.requests.stages import STORE_PHASES, Phase
from kvtop.analysis.requests.table import outlasts_one_sleep
from kvtop.analysis.requests.tail_work import MIN_SHARE_OF_OTHER_SIDE
from kvtop.analysis.threads.lock_holders import holders_work
from kvtop.analysis.wall_time.mutex_holders import waits_on_mutex
from kvtop.analysis.wall_time.process_totals import most_common_name
from kvtop.analysis.wall_time.slices import (
    Slice,
    main_state,
    majority,
    microseconds_by_stack,
    seconds_by,
    total_seconds,
)
from kvtop.diagnosis.causes.cause import Cause
from kvtop.diagnosis.metrics import command_name
from kvtop.diagnosis.places import place_of
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.waiters import Wait
from kvtop.diagnosis.wording.headlines import Clause
from kvtop.diagnosis.wording.phrases import activity, named_thread, optional
from kvtop.diagnosis.wording.rows import is_all_the_work, reason_phrase
from kvtop.model.events import KernelState, OnSocket, ThreadState
from kvtop.model.profile.code_origin import is_in_c_library
from kvtop.model.profile.labels import object_name
from kvtop.model.profile.stacks import StackTable
from kvtop.util.formatting import duration_text, listing, significant

LOCK_STATES = ThreadState.LOCK, ThreadState.CONNECTION, ThreadState.GIL
_ENDED_BY_A_THREAD = *LOCK_STATES, ThreadState.QUEUE, ThreadState.THREAD
_AT_WORK = KernelState.RUNNING, KernelState.SYNC, KernelState.DISK, KernelState.STOPPED


def other_side(cause: Cause) -> Clause | None:
    """Return a clause on what the lock holder, worker, server or child did during a wait.

    If that names no work, the clause says what the wait coincides with.
    """
    if cause.reply_period:
        timer = "it fires" if cause.state is ThreadState.TIMER else "a timer releases the replies"
        how = timer if waits_for_tick(cause) else "replies go out in batches"
        return Clause(f"{how} every {duration_text(significant(cause.reply_period, 2))}")
    awaited = _awaited_activity(cause)
    is_idle = cause.reason is None or cause.reason.state in WITHOUT_WORK
    if cause.concurrent_place and (awaited is None or awaited.place is None or is_idle):
        return Clause("meanwhile the server runs", cause.concurrent_place, " ")
    if is_idle and _are_all_members_idle(cause):
        return Clause("all members are idle meanwhile, so they wait for a timer or the network")
    return awaited


def waits_for_tick(cause: Cause) -> bool:
    """Return whether replies go out in batches because of a timer, and not of slow rounds."""
    route = cause.subject.route
    if route is None or not cause.reply_period:
        return False
    return route.waits_for_tick or _are_all_members_idle(cause)


def _are_all_members_idle(cause: Cause) -> bool:
    """Return whether no member of a store does enough to explain why its requests wait."""
    snapshot, route, row, reason = cause.snapshot, cause.subject.route, cause.row, cause.reason
    if route is None or row is None or reason is None or route.is_tail or row.hops or reason.hops:
        return False
    is_store = snapshot.traffic is not None and snapshot.traffic.serves_peers
    is_named = row.phase in STORE_PHASES or cause.state in (ThreadState.SLEEP, ThreadState.TIMER)
    if is_named or not is_store or len(snapshot.program.processes) == 1:
        return False
    busy = total_seconds(piece for piece in snapshot.breakdown.slices if piece.channel in _AT_WORK)
    # Requests overlap, and one wait can hold up all of them.
    waiting = min(route.table.count * row.times.mean, snapshot.program.seconds)
    return busy < MIN_SHARE_OF_OTHER_SIDE * waiting


def _awaited_activity(cause: Cause) -> Clause | None:
    # The first clause says "waiting for garbage collection" already.
    if cause.waits_for_collector and cause.phase is Phase.BLOCKED:
        return None
    if cause.row is not None and cause.row.has_telling_reasons and not cause.waits_as_task:
        return _inside_of_row(cause)
    if cause.state is ThreadState.CHILD:
        return (
            _activity_of_children(cause.snapshot)
            if cause.subject.run is None
            else _inside_of_child(cause)
        )
    if cause.state is ThreadState.LOCK and majority(cause.slices, waits_on_mutex):
        return _activity_of_mutex_holders(cause)
    if cause.state in _ENDED_BY_A_THREAD and cause.slices:
        return _activity_of_wakers(cause) or _concurrent_activity(cause)
    return None


def wait_in(snapshot: Snapshot, state: ThreadState, slices: Collection[Slice]) -> Wait:
    """Return a `Wait` in ``state`` that names the server or lock holder that ``slices`` await.

    If there are several, the one that was waited for most is named.
    """
    program = snapshot.program.only({piece.pid for piece in slices})
    if state is ThreadState.FILE_LOCK:
        return Wait(state, program.lock_holder)
    if state is not ThreadState.UPSTREAM:
        return Wait(state)
    socket = majority(slices, lambda piece: piece.waits_on)
    if isinstance(socket, OnSocket):
        return Wait(state, socket.peer)
    if majority(slices, lambda piece: piece.channel is KernelState.PEER):
        return Wait(state)
    # An event loop waits on all of its sockets, so use the server that most often had a response
    # pending.
    return Wait(
        state, most_common_name(interval.outbound.upstream for interval in program.intervals)
    )


def _inside_of_row(cause: Cause) -> Clause | None:
    """Describe what the awaited thread or server mainly did while requests waited for it."""
    reasons = _reasons_below(cause.part) or cause.pool_work
    known = [part for part in reasons if part.state is not ThreadState.UNOBSERVED]
    weight = cause.part.weight
    if any(part.function for part in known):
        # Ignore run-queue delay, which only prolongs the function that the user can change.
        weight -= sum(part.weight for part in known if part.state is ThreadState.RUNNABLE)
        known = [part for part in known if part.state is not ThreadState.RUNNABLE]
    largest = max(known, key=lambda part: part.weight, default=None)
    if largest is None or largest.weight < MIN_SHARE_OF_OTHER_SIDE * weight:
        return None
    if not isinstance(largest.about, ReasonOfRow):
        return None
    row, reason = largest.about
    if reason.is_between_calls or (reason.is_unexplained_call and row.hops and not reason.hops):
        return None  # The first clause already says which server is awaited.
    if reason.process == UNNAMED_PROCESS and largest.function is None:
        return None  # Neither who nor where is known.
    if cause.phase is Phase.QUEUED and cause.work is not cause.part and cause.place is not None:
        # For queued requests, the first clause names the worker's function already.
        return None
    if reason.native is not None and (
        cause.stacks.known_work or not is_all_the_work(reason.native)
    ):
        # Leave out a native activity, such as compression, if the cause's label can name it or if
        # it is only a part of the CPU time.
        reason = replace(reason, native=None)
    is_named = largest.function is not None and not (reason.hops or reason.is_garbage_collection)
    blamed = largest.function.frame if largest.function and is_named else None
    is_wait = reason.state is not ThreadState.ON_CPU
    table = cause.snapshot.profile.table
    place = place_of(table, largest.stacks, blamed, is_wait) if blamed else None
    return Clause(reason_phrase(row, reason), place)


def _reasons_below(wait: Part) -> list[Part]:
    """Return what the awaited thread did during ``wait``, a node of the time breakdown tree.

    The result has one node per category. Tree levels that only divide the wait by function are
    skipped.
    """
    reasons: dict[TimeCategory | None, Part] = {}
    for child in wait.children:
        for part in _reasons_below(child) if child.category == wait.category else [child]:
            same = reasons.get(part.category)
            weight = part.weight + (same.weight if same else 0.0)
            reasons[part.category] = msgspec.structs.replace(same or part, weight=weight)
    return list(reasons.values())


def _inside_of_child(cause: Cause) -> Clause | None:
    """Return a clause naming a child command's hot call path, or None if the child mostly waits.

    If that path has at most half of the child's CPU time, and a shared library outside the path has
    more than half, the library is named instead.
    """
    table, inside = cause.snapshot.profile.table, Outline(cause.part.weight, cause.part.children)
    part = next(iter(causes(inside)), None)
    if part is None or part.state is not ThreadState.ON_CPU:
        return None
    blamed = part.function.frame if part.function else None
    place = place_of(table, part.stacks, blamed)
    computing = [child for child in inside.parts if child.state is ThreadState.ON_CPU]
    seconds = part.weight * place.shares[0] if place else 0.0
    if seconds <= sum(child.weight for child in computing) / 2:
        library = _library_with_most(table, computing)
        named = {function.frame.object for function in place.functions} if place else set()
        if library is not None and library not in named:
            return Clause(f"most of its CPU time is in {object_name(library)}")
    if place is not None and place.main.frame == part.end:
        # Quote the same time as the function's row in the outline, which includes a few samples
        # from outside of the function.
        seconds = part.weight
    return Clause(f"{duration_text(seconds)} of that is", place) if place else None


def _library_with_most(table: StackTable, parts: Sequence[Part]) -> str | None:
    """Return the shared library with over half of the self time in ``parts``, or None.

    Time in libc counts toward its caller. Grouping by library also catches the time of threads that
    a library started, whose stacks have none of the program's functions.
    """
    seconds = defaultdict[str, float](float)
    for part in parts:
        seconds_per_weight = part.weight / (sum(part.stacks.values()) or 1)
        for stack, weight in part.stacks.items():
            frames = map(table.frame, reversed(table.cached(call_path)(stack).functions))
            leaf = next((frame.object for frame in frames if not is_in_c_library(frame)), "")
            seconds[leaf] += weight * seconds_per_weight
    half = sum(part.weight for part in parts) / 2
    return next((name for name in seconds if ".so" in name and seconds[name] > half), None)


def _activity_of_children(snapshot: Snapshot) -> Clause | None:
    children = snapshot.children
    commands = children.commands or sorted(set(map(command_name, snapshot.child_labels)))
    if not commands:
        return None
    table = snapshot.profile.table
    place = children.function and place_of(table, children.stacks, children.function.frame)
    return Clause(f"the children run {listing(commands)}", place)


def _activity_of_mutex_holders(cause: Cause) -> Clause | None:
    snapshot, waits = cause.snapshot, list(filter(waits_on_mutex, cause.slices))
    timeline, table = snapshot.stacks.timeline, snapshot.profile.table
    if work := holders_work(timeline, table, snapshot.span, waits, snapshot.breakdown.slices):
        return _main_activity_clause(snapshot, "the holder", work)
    holders = timeline.holders(snapshot.span)
    if known := [holders[piece.tid] for piece in waits if piece.tid in holders]:
        # These waits are still in progress. If the holder exists, the finding about a hang will
        # name it once they have lasted long enough.
        return None if any(holder.pid for holder in known) else Clause("the holder has exited")
    return _unknown(snapshot, "the holder is unknown")


def _activity_of_wakers(cause: Cause) -> Clause | None:
    """Describe what the waking threads did during the waits. This needs scheduler tracing."""
    snapshot, waits = cause.snapshot, cause.slices
    if any(piece.task_count for piece in waits):
        return None
    during = snapshot.stacks.timeline.wakers_during(snapshot.span, waits, snapshot.breakdown.slices)
    if total_seconds(during) < total_seconds(waits) / 2:
        return None
    # Exclude the time in which the waker was itself waiting in the same way.
    own_turn = [piece for piece in during if piece.state is not cause.state]
    delaying = list(filter(_may_delay_others, own_turn))
    if total_seconds(delaying) <= total_seconds(own_turn) / 2:
        return None
    if snapshot.program.is_server and _may_poll(cause, delaying):
        return _unknown(snapshot, "cause unknown")
    who = "the holder" if cause.state in LOCK_STATES else "another thread"
    return _main_activity_clause(snapshot, who, delaying)


def _concurrent_activity(cause: Cause) -> Clause | None:
    """Describe what other threads did during the wait that ``cause`` blames.

    Activity in the function that waits is preferred to activity elsewhere. There is no proof that
    the other threads held the lock, so the clause says only "meanwhile".
    """
    snapshot, waits, function = cause.snapshot, cause.slices, cause.work.function
    longest_wait = max(seconds_by(waits, lambda piece: piece.tid).values())
    # Tasks share their thread's time, so the holder has only one task's part of it.
    tasks = sum(piece.task_count for piece in waits)
    enough = MIN_SHARE_OF_OTHER_SIDE * longest_wait / max(1.0, tasks)
    waiters = {piece.tid for piece in waits}
    only_waiter = waiters if len(waiters) == 1 and not tasks else ()

    # Idle time is included, because a holder that sleeps counts as idle.
    inside = snapshot.stacks.within(function, snapshot.breakdown.slices) if function else []
    for candidates in inside, snapshot.work:
        others = [
            piece
            for piece in candidates
            if _may_delay_others(piece)
            and piece.state is not cause.state
            and piece.tid not in only_waiter
            # An event loop computes for all of its tasks, not just for the holder.
            and not (tasks and piece.state is ThreadState.ON_CPU)
        ]
        if others and total_seconds(others) >= enough:
            if _may_poll(cause, others):
                return _unknown(snapshot, "cause unknown")
            return _main_activity_clause(
                snapshot, f"meanwhile another {'task' if tasks else 'thread'}", others
            )
    return None


def _may_poll(cause: Cause, others: Sequence[Slice]) -> bool:
    """Return whether the awaited thread seems to poll, sleeping several times during one wait.

    Measuring single waits and sleeps needs scheduler tracing. Without it, a sleeping thread is
    assumed to poll.
    """
    state, snapshot = main_state(others), cause.snapshot
    if cause.state is not ThreadState.THREAD or state not in (ThreadState.SLEEP, ThreadState.IDLE):
        return False
    asleep = [piece for piece in others if piece.state is state]
    waits, sleeps = (
        snapshot.stacks.timeline.wait_lengths(snapshot.span, slices)
        for slices in (cause.slices, asleep)
    )
    return not (waits and sleeps) or outlasts_one_sleep(median_low(waits), sleeps)


def _unknown(snapshot: Snapshot, text: str) -> Clause:
    fix = snapshot.why_untraced.fix if snapshot.why_untraced else ""
    return Clause(f"{text}{optional(': to see more, ', fix)}")


def _may_delay_others(piece: Slice) -> bool:
    """Return whether a thread's activity could be the reason why other threads wait.

    Working, blocking and sleeping count. Waiting for a lock or a CPU does not.
    """
    if piece.state in (*LOCK_STATES, ThreadState.RUNNABLE):
        return False
    return piece.state.is_active or piece.is_sleep


def _main_activity_clause(snapshot: Snapshot, who: str, work: Sequence[Slice]) -> Clause:
    state, table = main_state(work), snapshot.profile.table
    slices = [piece for piece in work if piece.state is state]
    wait = wait_in(snapshot, ThreadState.SLEEP if state is ThreadState.IDLE else state, slices)
    stacks = microseconds_by_stack(slices)
    function = main_function(table, stacks)
    place = function and place_of(table, stacks, function.frame, state is not ThreadState.ON_CPU)
    return Clause(f"{_with_name(snapshot, who, slices)} {activity(wait)}", place)


def _with_name(snapshot: Snapshot, who: str, slices: Sequence[Slice]) -> str:
    """Return the phrase ``who``, such as "the holder", with a thread's name added if possible.

    The name must account for over half of the time in ``slices``. Slices of async tasks contribute
    no name.
    """
    names = {
        thread.tid: named_thread(who, thread.name, process.label)
        for process in snapshot.program.processes
        for thread in process.threads.values()
        if thread.tid > 0
    }
    return majority(slices, lambda piece: not piece.task_count and names.get(piece.tid)) or who
