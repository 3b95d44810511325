"""Gives states and stacks to those waits of a thread in which no sample was taken.

The input is the `ThreadAccount` of a whole time range. At first, a wait gets a stack only from a
sample of the same second. But a thread that blocks for 10 ms in every second is rarely sampled
while it does, so most of its waits have no stack. They now get the stacks of the samples that did
find the same thread in the same state, on the same object if possible:

    without a stack   samples in the whole range       result
    0.6 s in fsync    two in save, and one in rotate   0.4 s in save, 0.2 s in rotate
    0.1 s asleep      none                             0.1 s without a stack

The module `process_time` first calls `with_known_states`, and then `StackFinder.waits`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cached_property

from msgspec import Struct

from kvtop.analysis.wall_time.accounts import AccountEntry, ThreadAccount, divide
from kvtop.analysis.wall_time.wait_samples import (
    NOT_BLOCKED,
    TraitsOf,
    WaitSample,
    WaitSampleIndex,
    WaitSamples,
)
from kvtop.model.events import KernelState, OnFutex

MIN_SHARE_WITH_WAKER = 0.005
"""Fraction of a thread's time below which a wait is merged with similar waits. Merging drops the
waker, and also the futex address unless a sample saw that futex. There would otherwise be very many
entries, because pool threads all wake each other, and some threads use a new futex for every wait.
"""
_SAMPLING_ERROR_FACTOR = 1.25
"""Safety margin for inferring a stack's kernel state. The stack's time must exceed the time of all
other states by this factor, because stacks and states are sampled separately."""


def with_known_states(account: ThreadAccount) -> dict[AccountEntry, float]:
    """Return a thread's time breakdown, with any unknown kernel states filled in.

    Some waits were too short to be sampled, so their state is unknown. Their time is divided in
    proportion to the waits that were sampled. If no wait was sampled, the time counts as
    unobserved.
    """
    entries = _without_small_details(account)
    if unsampled := entries.pop(AccountEntry(None), 0.0):
        sampled = {
            key: value for key, value in account.wait_samples.items() if key.state is not None
        }
        unobserved = {WaitSample(KernelState.UNOBSERVED, None, None): 1.0}
        for wait_sample, seconds in divide(unsampled, sampled or unobserved):
            entry = AccountEntry(wait_sample.state, wait_sample.waits_on, stack=wait_sample.stack)
            entries[entry] = entries.get(entry, 0.0) + seconds
    return entries


def _without_small_details(account: ThreadAccount) -> dict[AccountEntry, float]:
    min_seconds = MIN_SHARE_WITH_WAKER * sum(account.seconds.values())
    objects = (wait_sample.waits_on for wait_sample in account.wait_samples)
    sampled_futexes = {awaited.address for awaited in objects if isinstance(awaited, OnFutex)}
    entries: dict[AccountEntry, float] = {}
    for entry, seconds in account.seconds.items():
        if seconds < min_seconds:
            state, waits_on, _, stack = entry
            is_unsampled = isinstance(waits_on, OnFutex) and waits_on.address not in sampled_futexes
            entry = AccountEntry(state, None if is_unsampled else waits_on, 0, stack)
        entries[entry] = entries.get(entry, 0.0) + seconds
    return entries


class StackFinder(Struct, dict=True):
    """Finds stacks for one thread's waits, among the samples of that thread."""

    entries: Mapping[AccountEntry, float]
    wait_samples: WaitSamples
    traits: TraitsOf
    missed_seconds: float = 0.0
    """Seconds during which the stack sampler was not running. Up to this much wait time is
    deliberately left without a stack.
    """

    def waits(self) -> Iterator[tuple[AccountEntry, float]]:
        """Yield (entry, seconds) for each of the thread's waits, with a stack if known."""
        stackless = {}
        for entry, seconds in self.entries.items():
            if entry.state in NOT_BLOCKED:
                continue
            if entry.stack is None:
                stackless[entry] = seconds
            else:
                yield entry, seconds
        covered_share = max(0.0, 1 - self.missed_seconds / (sum(stackless.values()) or 1.0))
        for entry, seconds in stackless.items():
            wait_samples = self._wait_samples_of(entry)
            covered = covered_share * seconds if wait_samples else 0.0
            for sample, part in divide(covered, wait_samples):
                yield (
                    AccountEntry(
                        sample.state or entry.state, entry.waits_on, entry.waker, sample.stack
                    ),
                    part,
                )
            if covered < seconds:
                yield entry, seconds - covered

    @cached_property
    def _index(self) -> WaitSampleIndex:
        with_stack = {
            key: value for key, value in self.wait_samples.items() if key.stack is not None
        }
        return WaitSampleIndex(with_stack)

    def _wait_samples_of(self, entry: AccountEntry) -> WaitSamples:
        state, waits_on = entry.state, entry.waits_on
        assert state is not None
        if waits_on is not None and (same_object := self._index.of_wait(state, waits_on)):
            return same_object
        by_stack: defaultdict[WaitSample, float] = defaultdict(float)
        for wait_sample, seconds in self._index.of_state(state, waits_on).items():
            # OTHER stands for unrelated calls, and a runtime has no stack between its requests.
            if state is KernelState.OTHER and self.traits(wait_sample.stack).is_managed:
                continue
            by_stack[WaitSample(None, None, wait_sample.stack)] += seconds
        for wait_sample, seconds in self._stateless_stacks.get(state, {}).items():
            by_stack[wait_sample] += seconds
        return by_stack

    @cached_property
    def _stateless_stacks(self) -> Mapping[KernelState | None, WaitSamples]:
        """The stacks that were sampled without a kernel state, grouped by their inferred state.

        A stack that ends in a known blocking call, such as ``Thread.sleep``, must have been in a
        state that the call can cause. These stacks are assigned first. `_certain_part` infers the
        states of the other stacks from the time that remains, unless another sample of the same
        stack has shown its state.
        """
        stateless = self._index.of_state(None, None)
        if not stateless:
            return {}
        by_state: defaultdict[KernelState | None, WaitSamples] = defaultdict(dict)
        seconds: defaultdict[KernelState | None, float] = defaultdict(float)
        for entry, value in self.entries.items():
            if entry.state not in NOT_BLOCKED and entry.stack is None:
                seconds[entry.state] += value

        # `part` is this stack's share of the measured wait time. `weight` converts measured seconds
        # back to sample weight.
        unassigned, without_known_call = dict(seconds), {}
        for wait_sample, part in divide(sum(seconds.values()), stateless):
            states = self.traits(wait_sample.stack).blocks_in
            if not states:
                without_known_call[wait_sample] = stateless[wait_sample]
            # The call's usual state comes first, and gets any time that does not fit into the other
            # states.
            possible_states, weight = (
                [state for state in states if state in unassigned],
                stateless[wait_sample] / part,
            )
            for state in possible_states:
                if taken := min(part, unassigned[state]):
                    by_state[state][wait_sample] = weight * taken
                    unassigned[state] -= taken
                    part -= taken
            if possible_states and part:
                by_state[possible_states[0]][wait_sample] = (
                    by_state[possible_states[0]].get(wait_sample, 0.0) + weight * part
                )
        with_state = {sample.stack for sample in self.wait_samples if sample.state is not None}
        for remaining_state, value in unassigned.items():
            if value:
                certain = _certain_part(without_known_call, value / sum(unassigned.values()))
                by_state[remaining_state] |= {
                    sample: part
                    for sample, part in certain.items()
                    if sample.stack not in with_state
                }
        return by_state


def _certain_part(stacks: WaitSamples, share_of_state: float) -> WaitSamples:
    """Return the minimum time that each stack must have spent in a given kernel state.

    Suppose that the state takes 80% of 10 s, which leaves 2 s for other states. A stack that was
    seen for 9 s must then have spent at least 7 s in this state. A stack that was seen for 1 s may
    never have been in it. Stacks with up to 2.5 s are omitted, because of `_SAMPLING_ERROR_FACTOR`.
    """
    elsewhere = (1 - share_of_state) * sum(stacks.values())
    return {
        key: value - elsewhere
        for key, value in stacks.items()
        if value > _SAMPLING_ERROR_FACTOR * elsewhere
    }
