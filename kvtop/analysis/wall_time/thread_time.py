"""Divides the time of one thread into slices, by state and by stack."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from kvtop.analysis.wall_time.possible_waits import Channels
from kvtop.analysis.wall_time.process_totals import ProcessTotals, ThreadTotals
from kvtop.analysis.wall_time.slices import Slice
from kvtop.analysis.wall_time.stack_traits import StackTraits
from kvtop.analysis.wall_time.thread_state import ThreadState, classify_wait
from kvtop.events import KernelState

_UNAMBIGUOUS_CHANNELS = frozenset(
    (
        KernelState.FILE_LOCK,
        KernelState.TRANSACTION,
        KernelState.SYNC,
        KernelState.DISK,
        KernelState.PEER,
        KernelState.PIPE,
    )
)
"""The kernel's word is final for these. A stack that disagrees was sampled at another moment."""
_MAX_STRAY_SLEEP_PER_CPU_SECOND = 0.5
"""A line that is blocked for longer may well sleep, inside an extension module."""


class StackWait(NamedTuple):
    """The time that a thread was blocked in one wait channel with one stack."""

    channel: KernelState
    stack: int | None
    seconds: float


def divide_waits(
    seconds_by_channel: Mapping[KernelState, float],
    stack_weights: Mapping[int, int],
    possible_waits: Callable[[int], Channels],
) -> Iterator[StackWait]:
    """Match a thread's wait channels with its stacks, which were sampled independently.

    Every channel keeps its seconds, and every stack gets a part of the total in proportion to its
    weight. Each stack is first filled from the channels that are possible in it. What then remains
    of the channels is spread over what remains of the stacks.
    """
    total_weight = sum(stack_weights.values())
    if not total_weight:
        for channel, seconds in seconds_by_channel.items():
            yield StackWait(channel, None, seconds)
        return

    total_seconds = sum(seconds_by_channel.values())
    unassigned = dict(seconds_by_channel)
    room = {stack: total_seconds * weight / total_weight for stack, weight in stack_weights.items()}
    for stack in stack_weights:
        for channel in possible_waits(stack):
            seconds = min(room[stack], unassigned.get(channel, 0.0))
            if seconds > 0:
                yield StackWait(channel, stack, seconds)
                unassigned[channel] -= seconds
                room[stack] -= seconds

    total_unassigned = sum(unassigned.values())
    for stack, room_seconds in room.items():
        for channel, seconds in unassigned.items():
            if room_seconds > 0 and seconds > 0:
                yield StackWait(channel, stack, room_seconds * seconds / total_unassigned)


@dataclass
class ThreadSlicer:
    """Combines the counters and the stack samples of one thread."""

    process: ProcessTotals
    thread: ThreadTotals
    running_stacks: Mapping[int, int]
    """The weights of its on-CPU samples, by stack ID."""
    blocked_stacks: Mapping[int, int]
    """The weights of its off-CPU samples. Empty if none were recorded."""
    traits: Callable[[int | None], StackTraits]
    gap_seconds: float = 0.0
    """For how long the runtime sampler, whose weights are nanoseconds, missed the process."""

    def slices(self) -> list[Slice]:
        """Return slices that add up to the thread's lifetime."""
        return [*self._running_slices(), *self._blocked_slices()]

    def _slice(
        self,
        state: ThreadState,
        seconds: float,
        stack: int | None = None,
        channel: KernelState = KernelState.RUNNING,
    ) -> Slice:
        pid, tid = self.process.pid, self.thread.tid
        thread_count = self.thread.seconds / self.process.seconds
        return Slice(pid, tid, thread_count, state, seconds, stack, self.traits(stack), channel)

    def _running_slices(self) -> Iterator[Slice]:
        thread = self.thread
        total_weight = sum(self.running_stacks.values())
        for stack, weight in self.running_stacks.items():
            if seconds := thread.cpu_seconds * weight / total_weight:
                yield self._slice(ThreadState.ON_CPU, seconds, stack)
        if thread.cpu_seconds and not total_weight:
            yield self._slice(ThreadState.ON_CPU, thread.cpu_seconds)
        if thread.run_queue_seconds:
            yield self._slice(ThreadState.RUNNABLE, min(thread.run_queue_seconds, thread.seconds))

    def _blocked_slices(self) -> Iterator[Slice]:
        thread = self.thread
        blocked_seconds = thread.seconds - thread.cpu_seconds - thread.run_queue_seconds
        if blocked_seconds <= 0:
            return
        polls = Counter(thread.wait_channels)
        del polls[KernelState.RUNNING]
        if not polls:
            yield self._slice(ThreadState.IDLE, blocked_seconds, channel=KernelState.OTHER)
            return
        seconds_by_channel = {
            channel: blocked_seconds * count / polls.total() for channel, count in polls.items()
        }
        stacks = self.blocked_stacks or self._running_stacks_near_a_wait()
        missed_share = self._missed_share(blocked_seconds)
        for matched in divide_waits(seconds_by_channel, stacks, self._possible_waits):
            wait = self._reconcile(matched)
            state = self._classify(wait)
            if missed_share < 1:
                yield self._slice(
                    state, (1 - missed_share) * wait.seconds, wait.stack, wait.channel
                )
            if missed_share > 0:
                yield self._slice(state, missed_share * wait.seconds, None, wait.channel)

    def _missed_share(self, blocked_seconds: float) -> float:
        """Return the share of the blocked time that fell into gaps, and so has no known stack."""
        sampled_seconds = sum(self.blocked_stacks.values()) / 1e9
        unsampled_seconds = max(0.0, blocked_seconds - sampled_seconds)
        return min(self.gap_seconds, unsampled_seconds) / blocked_seconds

    def _possible_waits(self, stack: int | None) -> Channels:
        return self.traits(stack).possible_waits

    def _running_stacks_near_a_wait(self) -> dict[int, int]:
        """Guess where it waits: a thread that blocks often is also sampled on its way there."""
        return {
            stack: weight
            for stack, weight in self.running_stacks.items()
            if any(channel in self.thread.wait_channels for channel in self._possible_waits(stack))
        }

    def _reconcile(self, wait: StackWait) -> StackWait:
        """Resolve a contradiction between a wait channel and the stack it was matched with."""
        traits = self.traits(wait.stack)
        if _is_runtime_mutex(wait.channel, traits):
            return wait._replace(stack=None)
        if wait.channel in traits.possible_waits:
            return wait
        if not self.blocked_stacks:
            return wait._replace(stack=None)  # The stack was only a guess.
        if self._is_stray_sleep(wait):
            return wait._replace(stack=self._likeliest_stack(wait._replace(stack=None)))
        if not traits.identifies_wait:
            return wait
        if wait.channel in _UNAMBIGUOUS_CHANNELS:
            return wait._replace(stack=self._likeliest_stack(wait))
        # A mutex fits any stack, because the GIL contains one.
        if wait.channel is KernelState.MUTEX or traits.function is None:
            return wait
        if _is_java_library_thread(traits):
            # Thread dumps are rare. One that catches a pool thread in a brief write or lock must
            # not turn seconds in which the kernel saw it idle into such a wait.
            return wait
        return wait._replace(channel=traits.possible_waits[0])

    def _is_stray_sleep(self, wait: StackWait) -> bool:
        """Return whether a sleep was matched with a Python line that computes and has no sleep.

        Such a line is now and then found blocked, as in a page fault, which polls rarely see.
        """
        if wait.channel is not KernelState.SLEEP or wait.stack is None:
            return False
        if not self.traits(wait.stack).has_gil:
            return False
        total_weight = sum(self.running_stacks.values()) or 1
        cpu_share = self.running_stacks.get(wait.stack, 0) / total_weight
        return wait.seconds < _MAX_STRAY_SLEEP_PER_CPU_SECOND * cpu_share * self.thread.cpu_seconds

    def _likeliest_stack(self, wait: StackWait) -> int | None:
        """Return the most frequent stack that fits a wait's channel, or else its current stack."""
        stacks = self.blocked_stacks
        fitting = (stack for stack in stacks if wait.channel in self._possible_waits(stack))
        return max(fitting, key=stacks.__getitem__, default=wait.stack)

    def _classify(self, wait: StackWait) -> ThreadState:
        state = classify_wait(wait.channel, self.traits(wait.stack), self.process, self.thread)
        # A thread can wait for the GIL only for as long as other threads want to run.
        if state is ThreadState.GIL and wait.seconds > self._cpu_demand_of_other_threads:
            return ThreadState.IDLE
        return state

    @cached_property
    def _cpu_demand_of_other_threads(self) -> float:
        others = (thread for thread in self.process.threads.values() if thread is not self.thread)
        return sum(thread.cpu_demand_seconds for thread in others)


def _is_java_library_thread(traits: StackTraits) -> bool:
    """Return whether a stack is that of a Java thread which runs no job of the application."""
    return traits.awaits_work and traits.is_managed and not traits.has_gil


def _is_runtime_mutex(channel: KernelState, traits: StackTraits) -> bool:
    """Return whether an idle worker waits for a mutex of its runtime, as during a JVM's GC.

    The function on its stack has nothing to do with that wait.
    """
    if channel is not KernelState.MUTEX:
        return False
    if not traits.awaits_work or traits.has_gil:
        return False
    return traits.is_managed or channel not in traits.possible_waits
