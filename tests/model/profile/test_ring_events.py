"""A ring with several perf events counts one at a time, and a replay can hide samples."""

from __future__ import annotations

import pytest

from kvtop.model.events import Role, StackSample
from kvtop.model.profile.model import Split
from kvtop.model.profile.ring import SampleFilter, SampleRing
from kvtop.model.profile.stacks import StackTable
from tests.profiles import grouped


def make_ring(*events: str, separate_events: bool = True) -> tuple[SampleRing, int]:
    """Build a ring with one sample per event, a second apart. Return it and their common stack."""
    ring = SampleRing(StackTable())
    if separate_events:
        ring.separate_events()
    stack = ring.table.stack_id([ring.table.frame_id("f", "o")])
    for second, event in enumerate(events):
        ring.append(StackSample(second, 1, 1, "c", event, 5_000_000, stack), "a", Role.OTHER)
    return ring, stack


def test_a_single_event_needs_no_selection() -> None:
    ring, stack = make_ring("cpu-clock", "cpu-clock")
    assert ring.event is None and ring.stack_counts() == {stack: 2}


def test_only_the_shown_event_is_counted() -> None:
    ring, stack = make_ring("cpu-clock", "page-faults", "cpu-clock")
    assert ring.events == ["cpu-clock", "page-faults"] and ring.event == "cpu-clock"
    assert ring.stack_counts() == {stack: 2} and list(ring.times()) == [0, 2]
    revision = ring.revision
    ring.show_event("page-faults")
    assert ring.revision > revision
    assert ring.stack_counts() == {stack: 1}
    assert grouped(ring, SampleFilter(), Split.COMMAND) == {"a": {stack: 1}}


def test_a_filter_and_iteration_can_reach_all_events() -> None:
    ring, stack = make_ring("cpu-clock", "page-faults", "cpu-clock")
    all_events = SampleFilter(events=frozenset(ring.events))
    assert ring.stack_counts(all_events) == {stack: 3}
    assert len(list(ring.iter_samples())) == 3


def test_events_are_summed_unless_they_are_separated() -> None:
    ring, stack = make_ring("blocked", "ready", separate_events=False)
    assert ring.event is None and ring.stack_counts() == {stack: 2}


@pytest.mark.parametrize(
    ("time", "visible", "cpu_samples", "last_time"), [(2.5, 3, 2, 2), (0, 1, 1, 0), (9, 4, 3, 3)]
)
def test_seeking_shows_the_samples_up_to_that_time(
    time: float, visible: int, cpu_samples: int, last_time: float
) -> None:
    ring, stack = make_ring("cpu-clock", "page-faults", "cpu-clock", "cpu-clock")
    ring.show_until(1)
    revision = ring.revision

    ring.show_until(time)

    assert ring.revision > revision
    assert ring.stack_counts() == {stack: cpu_samples}
    assert (len(ring), ring.last_time) == (visible, last_time)


def test_seeking_before_the_first_sample_hides_everything() -> None:
    ring, _ = make_ring("cpu-clock", "page-faults", "cpu-clock", "cpu-clock")

    ring.show_until(-1)

    assert (len(ring), ring.stack_counts(), ring.last_time) == (0, {}, None)
