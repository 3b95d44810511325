"""Reduces each thread to one stack and one state, as a thread dump shows it.

The input is a thread dump, or the slices of a time range. The longest slice of the main kernel
state stands for the thread, except that one with a runtime's stack, or with any stack, is
preferred. Over 10 s:

    thread   slices                                    result
    1        7 s on CPU in parse, 3 s in recv          on CPU in parse
    2        10 s waiting for a lock in save           waiting in save, and still

A thread is *still* if it never left its wait. Suspended tasks get one entry for each distinct
stack. The search for hangs builds on these results.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence

from msgspec import Struct

from kvtop.analysis.wall_time.process_totals import ProcessTotals, ThreadTotals
from kvtop.analysis.wall_time.slices import Slice, seconds_by, total_seconds
from kvtop.analysis.wall_time.stack_traits import StackTraits, inspect_stack
from kvtop.analysis.wall_time.task_waits import classify_task
from kvtop.analysis.wall_time.thread_state import thread_state
from kvtop.analysis.wall_time.wait_samples import NOT_BLOCKED
from kvtop.model.events import Holder, KernelState, OnChild, OnSocket, ThreadState, WaitObject
from kvtop.model.profile.languages.language import LOCK_WAITS
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.thread_dump import SeenStack, SeenThread, ThreadDump
lazy from kvtop.analysis.timeline import Timeline

MIN_SHARE_OF_RANGE = 0.8
"""Fraction of a time range for which a thread must have been observed to count as blocked
throughout. It is below 1 because the collectors start at different times."""
MAX_SHARE_OF_RETRY = 0.001
"""Fraction of its time that a thread may spend retrying a wait and still count as blocked
throughout. A JVM thread wakes once a second to retry a monitor, and curl wakes to check its timers.
"""


class ThreadStack(Struct, frozen=True, eq=False):
    """A thread and the stack where it spent most of a time range, or a group of waiting tasks."""

    process: ProcessTotals
    tid: int
    """The TID. It is 0 for tasks, and 0 or negative for a group of merged threads."""
    name: str
    state: ThreadState
    stack: int | None
    """The ID of the thread's stack in the run's stack table. For a thread dump, it is an index into
    the list that `stacks_in_dump` returns."""
    traits: StackTraits
    """What the frames of the stack reveal, such as the library call that blocks."""
    channel: KernelState
    """The raw kernel state, such as a futex wait. ``state`` is its interpretation."""
    is_still: bool
    """Whether the thread or task was in one and the same wait throughout."""
    waits_on: WaitObject | None = None
    holder: Holder | None = None
    """The thread or process that can end the wait, such as a lock's owner. It is set only if the
    thread stayed in the same wait throughout."""
    count: int = 1
    is_task: bool = False
    has_run: bool = False
    """Whether the thread was on a CPU or runnable at any time in the range."""

    @property
    def pid(self) -> int:
        """The ID of the thread's process."""
        return self.process.pid

    @property
    def own_name(self) -> str:
        """The thread's name, or "" if it merely repeats the process's name."""
        return "" if self.process.label.startswith(self.name) else self.name


def thread_stacks(timeline: Timeline, span: SampleFilter) -> list[ThreadStack]:
    """Return a `ThreadStack` for each thread and group of waiting tasks at the end of ``span``.

    ``span`` must have a start and an end.
    """
    assert span.start is not None and span.end is not None
    holders, slices = timeline.holders(span), defaultdict[tuple[int, int], list[Slice]](list)
    for piece in timeline.slices(span):
        slices[piece.pid, piece.tid].append(piece)
    exited = {thread.tid for thread in timeline.threads(span) if thread.end <= span.end}
    min_seconds = MIN_SHARE_OF_RANGE * (span.end - span.start)

    stacks: list[ThreadStack] = []
    for process in timeline.processes(span):
        threads = [
            _of_thread(process, thread, slices[process.pid, tid], holders.get(tid), min_seconds)
            for tid, thread in process.threads.items()
            if tid not in exited and slices[process.pid, tid]
        ]
        polled = timeline.last_tasks(process.pid, span) if threads else ()
        tasks = ((stack, still_seconds >= min_seconds) for stack, still_seconds in polled)
        stacks += [*threads, *_of_tasks(process, threads, tasks, timeline.traits)]
    return stacks


def stacks_in_dump(thread_dump: ThreadDump) -> tuple[list[ThreadStack], list[SeenStack]]:
    """Return a dump's threads and tasks, and the list of stacks that their ``stack`` indexes."""
    ids: dict[SeenStack, int] = {}
    traits: list[StackTraits] = []

    def id_of(stack: SeenStack) -> int:
        if stack not in ids:
            ids[stack], frames = len(ids), list(stack)
            traits.append(
                inspect_stack(
                    frames, lambda frame: thread_dump.source_lines.get((frame.file, frame.line))
                )
            )
        return ids[stack]

    stacks: list[ThreadStack] = []
    for seen in thread_dump.processes:
        activity = seen.activity
        process = ProcessTotals(activity.label, activity.pid, thread_dump.seconds, {}, [activity])
        numbered = ((thread, id_of(thread.stack)) for thread in seen.threads)
        threads = [
            _of_dumped_thread(process, thread, stack, traits[stack]) for thread, stack in numbered
        ]
        tasks = ((id_of(task), False) for task in seen.tasks)
        stacks += [*threads, *_of_tasks(process, threads, tasks, traits.__getitem__)]
    return stacks, list(ids)


def _of_dumped_thread(
    process: ProcessTotals, thread: SeenThread, stack: int, traits: StackTraits
) -> ThreadStack:
    totals = ThreadTotals(seconds=process.seconds)
    totals.dormant_seconds = 0.0 if thread.has_run else process.seconds
    state = thread_state(thread.state, traits, process, totals, thread.waits_on)
    if state is ThreadState.IDLE and not thread.stack:
        state = ThreadState.UNOBSERVED  # Without a stack, idling cannot be confirmed.
    holder = thread.holder or _child_as_holder(thread.tid, thread.waits_on)
    return ThreadStack(
        process,
        thread.tid,
        thread.name,
        state,
        stack,
        traits,
        thread.state,
        thread.is_still,
        thread.waits_on,
        holder if thread.is_still else None,
        has_run=thread.has_run,
    )


def _of_thread(
    process: ProcessTotals,
    thread: ThreadTotals,
    slices: Sequence[Slice],
    holder: Holder | None,
    min_seconds: float,
) -> ThreadStack:
    """Summarize a thread's slices as one `ThreadStack`.

    The thread must have been observed for ``min_seconds`` to count as blocked throughout.
    """
    # The slices of an event loop's wait may have the stacks of its tasks, which are listed apart.
    own = [piece for piece in slices if not piece.task_count] or [slices[0].without_stack()]
    observed = [piece for piece in own if piece.state is not ThreadState.UNOBSERVED] or own
    main = _main_slice(observed)
    is_blocked = main.channel not in NOT_BLOCKED and main.state is not ThreadState.UNOBSERVED
    is_still = is_blocked and thread.tid > 0 and thread.seconds >= min_seconds
    is_still = is_still and not _has_run(process, thread, observed, main)
    waits_on = next(filter(None, seconds_by(observed, lambda piece: piece.waits_on)), None)
    holder = holder or _child_as_holder(thread.tid, waits_on)
    return ThreadStack(
        process,
        thread.tid,
        thread.name,
        main.state,
        main.stack,
        main.traits,
        main.channel,
        is_still,
        waits_on if is_still else main.waits_on,
        holder if is_still else None,
        count=max(1, round(main.thread_count)),
        has_run=thread.cpu_demand_seconds > 0,
    )


def _child_as_holder(tid: int, waits_on: WaitObject | None) -> Holder | None:
    return Holder(tid, waits_on.pid) if isinstance(waits_on, OnChild) else None


def _main_slice(slices: Sequence[Slice]) -> Slice:
    """Return the longest slice in the predominant state, preferring slices with runtime stacks."""
    state = next(iter(seconds_by(slices, _as_seen)))
    candidates = (piece for piece in slices if _as_seen(piece) is state)
    return max(
        candidates,
        key=lambda piece: (piece.traits.is_managed, piece.stack is not None, piece.seconds),
    )


def _as_seen(piece: Slice) -> KernelState:
    """Return a slice's kernel state, with a wait for a CPU counted as running.

    Run-queue delay has no stack of its own, so this lets `_main_slice` use a running slice's stack.
    """
    return KernelState.RUNNING if piece.channel is KernelState.RUNNABLE else piece.channel


def _has_run(
    process: ProcessTotals, thread: ThreadTotals, slices: Iterable[Slice], main: Slice
) -> bool:
    """Return whether a thread left the wait ``main``, other than briefly to retry it."""
    if thread.cpu_demand_seconds and not _may_retry(process, main):
        return True
    elsewhere = (piece for piece in slices if not _is_same_wait(piece, main))
    return total_seconds(elsewhere) > MAX_SHARE_OF_RETRY * thread.seconds


def is_monitor(traits: StackTraits) -> bool:
    """Return whether a stack waits for a runtime's lock, such as a Java monitor.

    Such a wait may have a timeout in the kernel, but the runtime just retries when it expires.
    """
    return traits.is_managed and traits.blocks_in == LOCK_WAITS


def _may_retry(process: ProcessTotals, wait: Slice) -> bool:
    """Return whether this kind of wait wakes up periodically without making progress."""
    is_tcp = isinstance(wait.waits_on, OnSocket) and ":" in wait.waits_on.peer
    if is_tcp and wait.channel is KernelState.POLL:
        traffic = (reading.outbound for reading in process.intervals)
        return not any(outbound.packets_sent or outbound.bytes_received for outbound in traffic)
    return is_monitor(wait.traits)


def _is_same_wait(piece: Slice, main: Slice) -> bool:
    """Return whether a slice is consistent with a thread that never left the wait ``main``."""
    if piece.channel is KernelState.RUNNABLE:
        return True  # How long a retry waits for a CPU depends only on the machine.
    own, other = piece.traits, main.traits
    is_comparable = piece.stack is not None and own.is_managed == other.is_managed
    if is_comparable and (own.function, own.callee_path) != (other.function, other.callee_path):
        return False
    return piece.channel is main.channel or {piece.channel, main.channel} <= set(LOCK_WAITS)


def _of_tasks(
    process: ProcessTotals,
    threads: Sequence[ThreadStack],
    tasks: Iterable[tuple[int, bool]],
    traits_of: Callable[[int], StackTraits],
) -> Iterator[ThreadStack]:
    """Yield one `ThreadStack` for each group of identical async tasks.

    Each item of ``tasks`` is (stack ID, whether the task is known not to have run).
    """
    loops = [thread for thread in threads if thread.channel is KernelState.EVENTS]
    is_loop_still = bool(loops) and all(loop.is_still for loop in loops)
    # Python's tasks cannot have run if no event loop has woken up.
    counts = Counter(
        (stack, is_still or (is_loop_still and traits_of(stack).has_gil))
        for stack, is_still in tasks
    )
    for (stack, is_still), count in counts.items():
        traits = traits_of(stack)
        state, channel = classify_task(traits, process), KernelState.EVENTS
        yield ThreadStack(
            process, 0, "", state, stack, traits, channel, is_still, count=count, is_task=True
        )
