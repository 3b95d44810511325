"""Samples of different events are never added up: a ring shows one event at a time."""

from __future__ import annotations

from kvtop.events import Role, StackSample
from kvtop.profile.ring import GroupKey, SampleFilter, SampleRing
from kvtop.profile.stacks import StackTable


def ring_of(*events: str, separate_events: bool = True) -> tuple[SampleRing, int]:
    """A sample a second, of the events by turns, 5 ms or 5 events each."""
    ring = SampleRing(StackTable())
    if separate_events:
        ring.separate_events()
    stack = ring.table.stack_id([ring.table.frame_id("f", "o")])
    for second, event in enumerate(events):
        ring.append(StackSample(second, 1, 1, "c", event, 5_000_000, stack), "a", Role.OTHER)
    return ring, stack


def test_one_event_needs_no_choice() -> None:
    ring, stack = ring_of("cpu-clock", "cpu-clock")
    assert ring.event is None and ring.stack_counts() == {stack: 2}


def test_folds_are_of_the_event_that_is_shown() -> None:
    ring, stack = ring_of("cpu-clock", "page-faults", "cpu-clock")
    assert ring.events == ["cpu-clock", "page-faults"] and ring.event == "cpu-clock"
    assert ring.stack_counts() == {stack: 2} and list(ring.times()) == [0, 2]
    before = ring.revision
    ring.show_event("page-faults")
    assert ring.revision > before
    assert ring.stack_counts() == {stack: 1}
    assert ring.stack_counts_by(SampleFilter(), GroupKey.LABEL) == {"a": {stack: 1}}


def test_a_filter_may_name_events_and_samples_are_all_there() -> None:
    ring, stack = ring_of("cpu-clock", "page-faults", "cpu-clock")
    every = SampleFilter(events=frozenset(ring.events))
    assert ring.stack_counts(every) == {stack: 3}
    assert len(list(ring.iter_samples())) == 3


def test_states_of_waits_are_no_events_to_choose_from() -> None:
    ring, stack = ring_of("blocked", "ready", separate_events=False)
    assert ring.event is None and ring.stack_counts() == {stack: 2}


def test_later_samples_are_hidden_in_a_replay() -> None:
    ring, stack = ring_of("cpu-clock", "page-faults", "cpu-clock", "cpu-clock")
    for time, samples in ((2.5, 2), (0, 1), (9, 3)):
        before = ring.revision
        ring.show_until(time)
        assert ring.revision > before
        assert ring.stack_counts() == {stack: samples}
        assert (len(ring), ring.last_time) == (min(time // 1, 3) + 1, min(time // 1, 3))
    ring.show_until(-1)
    assert (len(ring), ring.stack_counts(), ring.last_time) == (0, {}, None)
