"""Completes a thread's account of a time range from what was seen of that thread in that range.

A thread that blocks for 1 ms in every second is rarely sampled while it does. Those waits get the
stacks of the samples that did find it in the same state and on the same object, or else none.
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
"""Waits that take less of a thread's time lose their waker, and their futex if it was not sampled.

A thread of a pool is woken by every other one, and some threads wait on a new futex every time.
"""
_MARGIN = 1.25
"""The two are sampled apart, so a small overlap may be a sampling error."""


def with_known_states(account: ThreadAccount) -> dict[AccountEntry, float]:
    """Return an account's seconds, with its unsampled waits divided like the sampled ones."""
    entries = _without_small_details(account)
    if unsampled := entries.pop(AccountEntry(None), 0.0):
        seen = {key: value for key, value in account.wait_samples.items() if key.state is not None}
        unobserved = {WaitSample(KernelState.UNOBSERVED, None, None): 1.0}
        for wait_sample, seconds in divide(unsampled, seen or unobserved):
            entry = AccountEntry(wait_sample.state, wait_sample.waits_on, stack=wait_sample.stack)
            entries[entry] = entries.get(entry, 0.0) + seconds
    return entries


def _without_small_details(account: ThreadAccount) -> dict[AccountEntry, float]:
    min_seconds = MIN_SHARE_WITH_WAKER * sum(account.seconds.values())
    objects = (wait_sample.waits_on for wait_sample in account.wait_samples)
    sampled = {each.address for each in objects if isinstance(each, OnFutex)}
    entries: dict[AccountEntry, float] = {}
    for entry, seconds in account.seconds.items():
        if seconds < min_seconds:
            state, waits_on, _, stack = entry
            is_unsampled = isinstance(waits_on, OnFutex) and waits_on.address not in sampled
            entry = AccountEntry(state, None if is_unsampled else waits_on, 0, stack)
        entries[entry] = entries.get(entry, 0.0) + seconds
    return entries


class StackFinder(Struct, dict=True):
    """Finds the stacks of one thread's entries."""

    entries: Mapping[AccountEntry, float]
    wait_samples: WaitSamples
    traits: TraitsOf
    missed_seconds: float = 0.0
    """For how long the sampler of these stacks was not running. They say nothing about then."""

    def waits(self) -> Iterator[tuple[AccountEntry, float]]:
        """Yield the thread's waits, each with a stack if one is known."""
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
            for seen, part in divide(covered, wait_samples):
                yield (
                    AccountEntry(
                        seen.state or entry.state, entry.waits_on, entry.waker, seen.stack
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
            by_stack[WaitSample(None, None, wait_sample.stack)] += seconds
        for wait_sample, seconds in self._stateless_stacks.get(state, {}).items():
            by_stack[wait_sample] += seconds
        return by_stack

    @cached_property
    def _stateless_stacks(self) -> Mapping[KernelState | None, WaitSamples]:
        """The stacks that were sampled without a state, by the state that they must have had.

        A runtime's blocking call names it. Any other stack is known to have had a state only if
        the two together take more time than those calls leave, so that they must overlap.
        """
        stateless = self._index.of_state(None, None)
        if not stateless:
            return {}
        by_state: defaultdict[KernelState | None, WaitSamples] = defaultdict(dict)
        seconds: defaultdict[KernelState | None, float] = defaultdict(float)
        for entry, value in self.entries.items():
            if entry.state not in NOT_BLOCKED and entry.stack is None:
                seconds[entry.state] += value

        left, unnamed = dict(seconds), {}
        for wait_sample, part in divide(sum(seconds.values()), stateless):
            states = self.traits(wait_sample.stack).blocks_in
            if not states:
                unnamed[wait_sample] = stateless[wait_sample]
            # The call's usual state comes first, and gets whatever the others have no room for.
            seen, weight = (
                [state for state in states if state in left],
                stateless[wait_sample] / part,
            )
            for state in seen:
                if taken := min(part, left[state]):
                    by_state[state][wait_sample] = weight * taken
                    left[state] -= taken
                    part -= taken
            if seen and part:
                by_state[seen[0]][wait_sample] = (
                    by_state[seen[0]].get(wait_sample, 0.0) + weight * part
                )
        for other, value in left.items():
            if value:
                by_state[other] |= _certain_part(unnamed, value / sum(left.values()))
        return by_state


def _certain_part(stacks: WaitSamples, share_of_state: float) -> WaitSamples:
    """Return what is left of each stack even if all time in other states was spent in it."""
    elsewhere = (1 - share_of_state) * sum(stacks.values())
    return {key: value - elsewhere for key, value in stacks.items() if value > _MARGIN * elsewhere}
