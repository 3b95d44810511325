"""Tests the bounded selection of samples on which live views work."""

from __future__ import annotations

import pytest

from kvtop.model.events import Role, StackSample
from kvtop.model.profile.ring import SampleFilter, SampleRing
from kvtop.model.profile.stacks import StackTable

SAMPLES, LIMIT, PERIOD = 24_000, 4000, 1000
FUNCTIONS = 6
"""They take turns, so every sixth sample would be of one of them."""


@pytest.fixture(scope="module")
def ring() -> SampleRing:
    table = StackTable()
    ring = SampleRing(table)
    ring.may_be_thinned = True
    for number in range(SAMPLES):
        stack = table.stack_id([table.frame_id(f"f{number % FUNCTIONS}", "/bin/app")])
        pid = 1 if number % 100 else 2
        sample = StackSample(100 + number / 800, pid, pid, "app", "cpu-clock", PERIOD, stack)
        ring.append(sample, "app", Role.OTHER)
    return ring


def test_every_share_is_within_two_points(ring: SampleRing) -> None:
    counts = ring.stack_counts(SampleFilter(max_samples=LIMIT))

    total = sum(counts.values())
    assert total == pytest.approx(LIMIT, rel=0.05)
    assert [count / total for count in counts.values()] == pytest.approx(
        [1 / FUNCTIONS] * FUNCTIONS, abs=0.02
    )


def test_the_selection_stands_for_the_time_of_all_samples(ring: SampleRing) -> None:
    periods = ring.stack_counts(SampleFilter(max_samples=LIMIT), "period")

    assert sum(periods.values()) == pytest.approx(SAMPLES * PERIOD, rel=0.05)


def test_every_second_of_the_window_has_its_part(ring: SampleRing) -> None:
    seconds = {int(time) for time in ring.times(SampleFilter(max_samples=LIMIT))}

    assert seconds == set(range(100, 130))


def test_a_window_that_moves_on_keeps_its_samples(ring: SampleRing) -> None:
    before = ring.times(SampleFilter(100, 120, max_samples=LIMIT))
    after = ring.times(SampleFilter(101, 121, max_samples=LIMIT))

    assert [time for time in before if time >= 101] == [time for time in after if time <= 120]


def test_a_process_below_the_bound_keeps_all_of_its_samples(ring: SampleRing) -> None:
    assert len(ring.times(SampleFilter(pids=frozenset([2]), max_samples=LIMIT))) == SAMPLES // 100
