"""Combines the measured time of a process's threads with the stacks that were sampled meanwhile.

The result is a `ThreadAccount` for each thread in a `Span`. Measurements decide how long a wait
took, and samples only divide that time:

    measured        samples in that state        entries of the account
    0.4 s running                                0.4 s running
    0.6 s futex     0.2 s in get, 0.1 s in put   0.4 s futex in get, 0.2 s futex in put

Where the scheduler was not traced, counters give only the total of all waits, so the samples also
decide the states. CPU time gets its stacks later, in `process_time`.

Two shortcuts keep processes with many threads cheap. *Dormant* threads, which stay in one wait
throughout a span, reuse a cached account. `QuietThreads`, a crowd of idle threads, are summed under
the pseudo TID `QUIET_THREADS`. Threads that were never tracked individually are under
`OTHER_THREADS`.

The timeline calls `account_for`, and `running_totals` adds the results up.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import NamedTuple

from msgspec import Struct, field

from kvtop.analysis.wall_time.measured_time import RESOLUTION_SECONDS, MeasuredTime, Span, measure
from kvtop.analysis.wall_time.wait_samples import (
    NOT_BLOCKED,
    ThreadSamples,
    TraitsOf,
    WaitSample,
    WaitSampleIndex,
    WaitSamples,
    join_with_trace,
    read_samples,
    sampled_waits,
)
from kvtop.model.events import (
    OTHER_THREADS,
    QUIET_THREADS,
    KernelState,
    OnFutex,
    OnTimer,
    ThreadInterval,
    WaitObject,
)
from kvtop.model.state.run_state import RunState
from kvtop.model.state.threads import ObservedProcess

MIN_SHARE_OF_STALL = 0.9
"""Fraction of a `Span` for which a thread must be blocked on a native lock, a disk or the kernel to
count as stalled. Such a thread had no time for other requests.
"""
_STALLING_STATES = frozenset(
    (
        KernelState.MUTEX,
        KernelState.UNINTERRUPTIBLE,
        KernelState.FILE_LOCK,
        KernelState.SYNC,
        KernelState.DISK,
    )
)
"""The kernel states that count as a stall regardless of the stack: waits for a lock, a disk or the
kernel."""
_ROUNDING_ERROR = 1e-10

_Cause = tuple[KernelState, WaitObject | None, int]
"""A tuple of (kernel state, awaited object, waker's TID)."""


class AccountEntry(NamedTuple):
    """The key under which a thread's time is summed: state, awaited object, waker and stack."""

    state: KernelState | None
    """The kernel state; None for waits that were too short for any sample to hit them."""
    waits_on: WaitObject | None = None
    waker: int = 0
    """The TID of the thread that ended the wait, or 0 if none is known."""
    stack: int | None = None


_RUNNING = AccountEntry(KernelState.RUNNING)


class _SingleWait(Struct, frozen=True):
    """A single wait that lasts for a whole accounting period.

    The scheduler tracer and the sampler each report what the thread waited on. Both reports are
    stored, because the sampler may know more about the object.
    """

    state: KernelState
    traced_object: WaitObject | None
    sampled_object: WaitObject | None
    stack: int | None
    native_stack: int | None


class ThreadAccount(Struct, eq=False):
    """One thread's time, broken down by kernel state, awaited object, waker and stack.

    Breakdowns can be added up across periods, or across the threads of a pool.
    """

    seconds: dict[AccountEntry, float] = field(default_factory=dict)
    """The thread's seconds, keyed by state, awaited object, waker and stack. The values add up to
    the thread's lifetime within the periods covered.
    """
    wait_samples: WaitSamples = field(default_factory=dict)
    """The seconds of each wait that was seen by polling /proc or by a runtime sampler, such as
    Python's. Only a runtime sampler supplies stacks."""
    native_wait_samples: WaitSamples = field(default_factory=dict)
    """The sampled waits, with native stacks instead of a language runtime's stacks."""
    dormant_seconds: float = 0.0
    """The total length of the accounting periods in which the thread did not run at all."""

    def add(self, other: ThreadAccount, factor: float = 1.0) -> None:
        """Add a multiple of another account. A negative ``factor`` subtracts it."""
        _add_weights(self.seconds, other.seconds, factor)
        if other.wait_samples:
            _add_weights(self.wait_samples, other.wait_samples, factor)
        if other.native_wait_samples:
            _add_weights(self.native_wait_samples, other.native_wait_samples, factor)
        self.dormant_seconds += factor * other.dormant_seconds


class SpanAccount(Struct, eq=False):
    """The time breakdown of each thread of a process, for one period of about a second."""

    span: Span
    threads: dict[int, ThreadAccount] = field(default_factory=dict)
    """The time breakdown of each thread, by TID, except for the threads in ``dormant``."""
    dormant: dict[int, ThreadAccount] = field(default_factory=dict)
    """The time breakdown of each thread that stayed in one wait throughout, by TID. The values are
    shared and describe one second, so they must be scaled by the span's length and never
    modified."""
    untraced: dict[int, dict[AccountEntry, float]] = field(default_factory=dict)
    """The breakdown of the time that the scheduler trace does not cover, by TID. The values are
    relative weights. The order in which the entries occurred is unknown.
    """
    seconds_of_passing_threads: float = 0.0
    """The summed lifetimes of two kinds of threads: those that started or ended during this period,
    and those that are not tracked individually. The sum is capped at the period's length.
    """
    has_stalled_thread: bool = False
    """Whether some thread was blocked on a native lock, a disk or the kernel for nearly all of this
    period.
    """


def divide[Key](seconds: float, weights: Mapping[Key, float]) -> Iterator[tuple[Key, float]]:
    """Split ``seconds`` in proportion to ``weights``, and yield (key, seconds) pairs."""
    total = sum(weights.values())
    return ((key, seconds * weight / total) for key, weight in weights.items() if weight > 0)


def account_for(
    state: RunState, process: ObservedProcess, span: Span, traits: TraitsOf, sums_quiet: bool
) -> SpanAccount:
    """Return the time breakdown of each of a process's threads during ``span``.

    With ``sums_quiet``, large groups of idle threads are merged under the pseudo TID
    `QUIET_THREADS`.
    """
    samples = read_samples(state, process.pid, span)
    threads = measure(
        process, span, {tid: of_thread.cpu_seconds for tid, of_thread in samples.items()}
    )
    # A sampled thread with no measured time of its own belongs to `OTHER_THREADS`.
    for tid in samples.keys() - threads.keys():
        samples[OTHER_THREADS].extend(samples[tid])

    result, length, passing_seconds = SpanAccount(span), span.end - span.start, 0.0
    quiet = [
        tid
        for tid in threads
        if sums_quiet and tid != OTHER_THREADS and process.threads[tid].quiet_since <= span.start
    ]
    if len(quiet) > 1:
        members = [(threads.pop(tid), samples.get(tid)) for tid in quiet]
        result.threads[QUIET_THREADS] = _account_for_quiet_threads(members, span, traits)
    for tid, measured in threads.items():
        if not measured.traced and measured.untraced_seconds < RESOLUTION_SECONDS:
            continue
        is_passing = tid == OTHER_THREADS or measured.end - measured.start < length
        if not is_passing and (wait := _single_wait(measured, samples[tid])):
            result.dormant[tid] = _account_for_one_second(wait)
            if measured.untraced_seconds:
                result.untraced[tid] = result.dormant[tid].seconds
            result.has_stalled_thread |= wait.state in _STALLING_STATES
            continue
        account, untraced = _account_for_thread(measured, samples[tid], traits)
        result.threads[tid] = account
        if untraced:
            result.untraced[tid] = untraced
        lifetime = sum(account.seconds.values())
        if _RUNNING not in account.seconds:
            account.dormant_seconds = lifetime
        if is_passing:
            passing_seconds += lifetime
        stalls = (value for key, value in account.seconds.items() if key.state in _STALLING_STATES)
        result.has_stalled_thread |= sum(stalls) >= MIN_SHARE_OF_STALL * max(length, lifetime)
    result.seconds_of_passing_threads = min(length, passing_seconds)
    return result


def _account_for_thread(
    measured: MeasuredTime, samples: ThreadSamples, traits: TraitsOf
) -> tuple[ThreadAccount, dict[AccountEntry, float]]:
    """Return (a thread's time breakdown, the part that the scheduler trace does not cover)."""
    account = ThreadAccount()
    sampled = _add_wait_samples(account, measured, samples, traits)
    untraced = _untraced_entries(measured, sampled)
    account.seconds = _traced_entries(_traced_seconds(measured), sampled)
    _add_weights(account.seconds, untraced)
    return account, untraced


def _add_wait_samples(
    account: ThreadAccount, measured: MeasuredTime, samples: ThreadSamples, traits: TraitsOf
) -> WaitSamples:
    """Add a thread's wait samples to ``account``, and return the waits that polling observed."""
    sampled, unpaired = sampled_waits(measured, samples.runtime)
    _add_weights(account.wait_samples, sampled)
    if unpaired:
        _add_weights(account.wait_samples, join_with_trace(measured, unpaired, traits))
    if samples.blocked:
        native, unpaired = sampled_waits(measured, samples.blocked)
        _add_weights(account.native_wait_samples, native)
        _add_weights(account.native_wait_samples, join_with_trace(measured, unpaired, traits))
    return sampled


def _account_for_quiet_threads(
    threads: Iterable[tuple[MeasuredTime, ThreadSamples | None]], span: Span, traits: TraitsOf
) -> ThreadAccount:
    """Return one time breakdown for many idle threads, extrapolated from the sampled ones."""
    account, together = ThreadAccount(), MeasuredTime(span.start, span.end)
    traced: defaultdict[_Cause, float] = defaultdict(float)
    for measured, samples in threads:
        for interval in measured.traced:
            traced[interval.state, None, 0] += measured.seconds_of(interval)
        together.untraced_seconds += measured.untraced_seconds
        together.cpu_seconds += measured.cpu_seconds
        together.run_queue_seconds += measured.run_queue_seconds
        if measured.sampled or samples is not None:
            _add_wait_samples(account, measured, samples or ThreadSamples(), traits)
    account.wait_samples = _without_own_objects(account.wait_samples)
    account.native_wait_samples = _without_own_objects(account.native_wait_samples)
    sampled = {key: value for key, value in account.wait_samples.items() if key.state is not None}
    account.seconds = _traced_entries(traced, sampled)
    untraced = _untraced_entries(together, sampled)
    # If no quiet thread was sampled in this span, their waits get the state None, not UNOBSERVED.
    # `attribution.with_known_states` then divides them like the samples of the whole time range.
    untraced[AccountEntry(None)] = untraced.get(AccountEntry(None), 0.0) + untraced.pop(
        AccountEntry(KernelState.UNOBSERVED), 0.0
    )
    _add_weights(account.seconds, untraced)
    return account


def _without_own_objects(wait_samples: WaitSamples) -> WaitSamples:
    """Merge samples that differ only in their futex or timer.

    Each thread of a pool may have its own futex, and sleep for a different time.
    """
    merged: defaultdict[WaitSample, float] = defaultdict(float)
    for (state, waits_on, stack), seconds in wait_samples.items():
        shared = None if isinstance(waits_on, OnFutex | OnTimer) else waits_on
        merged[WaitSample(state, shared, stack)] += seconds
    return dict(merged)


def _single_wait(measured: MeasuredTime, samples: ThreadSamples) -> _SingleWait | None:
    traced, sampled = measured.traced, measured.sampled
    if measured.cpu_seconds or measured.run_queue_seconds:
        return None
    if not sampled and (measured.untraced_seconds or not traced):
        return None
    first_traced, first_sampled = (traced or sampled)[0], (sampled or traced)[0]
    state = first_traced.state
    if state in NOT_BLOCKED or state is not first_sampled.state:
        return None
    if not (_are_parts_of(first_traced, traced) and _are_parts_of(first_sampled, sampled)):
        return None
    stacks = {sample.stack for sample in samples.runtime}
    native_stacks = {sample.stack for sample in samples.blocked}
    if len(stacks) > 1 or len(native_stacks) > 1:
        return None
    stack, native_stack = next(iter(stacks), None), next(iter(native_stacks), None)
    return _SingleWait(state, first_traced.waits_on, first_sampled.waits_on, stack, native_stack)


def _are_parts_of(wait: ThreadInterval, intervals: Iterable[ThreadInterval]) -> bool:
    cause = wait.state, wait.waits_on, 0
    return all((part.state, part.waits_on, part.waker) == cause for part in intervals)


@lru_cache(maxsize=4096)
def _account_for_one_second(wait: _SingleWait) -> ThreadAccount:
    """Return the time breakdown for one second of a wait. The result is cached and shared."""
    wait_sample = WaitSample(wait.state, wait.sampled_object, wait.stack)
    entries = _traced_entries({(wait.state, wait.traced_object, 0): 1.0}, {wait_sample: 1.0})
    account = ThreadAccount(entries, {wait_sample: 1.0}, dormant_seconds=1.0)
    if wait.native_stack is not None:
        account.native_wait_samples[wait_sample._replace(stack=wait.native_stack)] = 1.0
    return account


def _traced_seconds(measured: MeasuredTime) -> dict[_Cause, float]:
    traced: defaultdict[_Cause, float] = defaultdict(float)
    for interval in measured.traced:
        waker = 0 if interval.state in NOT_BLOCKED else interval.waker
        traced[interval.state, interval.waits_on, waker] += measured.seconds_of(interval)
    return traced


def _traced_entries(
    traced: Mapping[_Cause, float], sampled: WaitSamples
) -> dict[AccountEntry, float]:
    """Break down a thread's traced time, taking the stacks of each wait from matching samples."""
    if not traced:
        return {}

    waits = {(state, waits_on) for state, waits_on, _ in traced}
    # The samples add no information.
    if all(sample.stack is None and sample[:2] in waits for sample in sampled):
        return {AccountEntry(*key): seconds for key, seconds in traced.items() if seconds > 0}

    index, entries = WaitSampleIndex(sampled), defaultdict[AccountEntry, float](float)
    traced_states = {state for state, _, _ in traced}
    traced_objects = {waits_on for _, waits_on, _ in traced} - {None}
    for (state, waits_on, waker), seconds in traced.items():
        if state in NOT_BLOCKED:
            entries[AccountEntry(state)] += seconds
            continue
        wait_samples = index.of_wait(state, waits_on)
        if waits_on is None:
            # Leave out the samples of waits that have traced intervals of their own.
            wait_samples = {
                wait_sample: weight
                for wait_sample, weight in wait_samples.items()
                if wait_sample.waits_on not in traced_objects
                if wait_sample.state is state or wait_sample.state not in traced_states
            }
            # A runtime's sampler skips a thread that has no stack, such as a PHP worker in accept.
            # A brief call to a server must not take the time of those waits.
            unsampled = seconds - sum(wait_samples.values())
            if state is KernelState.OTHER and unsampled > 0:
                _add_weights(wait_samples, {WaitSample(state, None, None): unsampled})
        elif not wait_samples:
            # No sample names this object, so use the samples whose object is unknown.
            wait_samples = index.without_object(state)
        for sample, part in divide(
            seconds, wait_samples or {WaitSample(state, waits_on, None): 1.0}
        ):
            entries[
                AccountEntry(sample.state, waits_on or sample.waits_on, waker, sample.stack)
            ] += part
    return dict(entries)


def _untraced_entries(measured: MeasuredTime, sampled: WaitSamples) -> dict[AccountEntry, float]:
    if not measured.untraced_seconds:
        return {}
    entries = {
        AccountEntry(KernelState.RUNNING): measured.cpu_seconds,
        AccountEntry(KernelState.RUNNABLE): measured.run_queue_seconds,
    }
    blocked = measured.blocked_seconds
    for sample, seconds in divide(blocked, sampled):
        entries[AccountEntry(sample.state, sample.waits_on, stack=sample.stack)] = seconds
    if not sampled:
        # If samples only ever found the thread running, or it was mostly running or runnable, its
        # waits were too short to be sampled. Otherwise, no collector was observing it.
        was_busy = bool(measured.sampled) or blocked < measured.untraced_seconds / 2
        entries[AccountEntry(None if was_busy else KernelState.UNOBSERVED)] = blocked
    return {entry: seconds for entry, seconds in entries.items() if seconds > _ROUNDING_ERROR}


def _add_weights[Key](
    total: dict[Key, float], weights: Mapping[Key, float], factor: float = 1.0
) -> None:
    for key, weight in weights.items():
        value = total.get(key, 0.0) + factor * weight
        if value > _ROUNDING_ERROR:
            total[key] = value
        else:
            total.pop(key, None)
