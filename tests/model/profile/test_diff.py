"""Normalization and significance of the changes between two profiles."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from hypothesis import given

from kvtop.model.profile.diff import Comparator, Noise, Side, aligned_trees
from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import call_tree
from tests.factories.stacks import STACKS, Stacks, paths_of, stack_counts

# Function 0 drops from 500 samples to 100, while function 1 stays at 500.
BEFORE = Side({0: 500, 1: 500}, seconds=10.0)
AFTER = Side({0: 100, 1: 500}, seconds=10.0)


def test_by_share_an_unchanged_function_grows_when_another_shrinks() -> None:
    comparator = Comparator(BEFORE, AFTER, "share")

    optimized, unchanged = comparator.change(500, 100), comparator.change(500, 500)

    assert optimized.before_rate == pytest.approx(0.5)
    assert optimized.after_rate == pytest.approx(1 / 6)
    assert not optimized.may_be_noise
    assert unchanged.delta == pytest.approx(5 / 6 - 0.5)


def test_by_time_an_unchanged_function_stays_the_same() -> None:
    comparator = Comparator(BEFORE, AFTER, "time")

    optimized, unchanged = comparator.change(500, 100), comparator.change(500, 500)

    assert optimized.delta == pytest.approx(-40.0)
    assert not optimized.may_be_noise
    assert unchanged.delta == 0
    assert unchanged.may_be_noise


@pytest.mark.parametrize(("confidence", "may_be_noise"), [(0.91, False), (0.92, True)])
def test_a_frame_gets_its_share_of_the_error_probability(
    confidence: float, may_be_noise: bool
) -> None:
    # For 40 and 60 of 200, p is 0.0209. The frame has a quarter of the samples: 4p = 0.084.
    side = Side({0: 200}, 10.0)

    change = Comparator(side, side, "share", Noise(1.0, confidence)).change(40, 60)

    assert change.may_be_noise is may_be_noise


def test_weights_that_stand_for_few_samples_may_be_noise() -> None:
    assert Comparator(BEFORE, AFTER, "time", Noise(0.02)).change(500, 100).may_be_noise


def sample_steady_program(rng: random.Random, samples: int) -> Counter[int]:
    """Sample 2,000 functions, most of which are so rare that each run sees different ones."""
    functions = range(2000)
    return Counter(rng.choices(functions, [1 / (rank + 5) for rank in functions], k=samples))


def changed_functions(before: Counter[int], after: Counter[int]) -> list[int]:
    comparator = Comparator(Side(before, 100.0), Side(after, 1.0), "share")
    return [
        function
        for function in before.keys() | after.keys()
        if not comparator.change(before[function], after[function]).may_be_noise
    ]


@pytest.mark.live
def test_a_short_sample_of_a_steady_program_rarely_shows_a_change() -> None:
    rng = random.Random(3)
    comparisons = 40

    false_positives = sum(
        len(changed_functions(sample_steady_program(rng, 8000), sample_steady_program(rng, 60)))
        for _ in range(comparisons)
    )

    assert false_positives < comparisons / 4


def test_a_new_hot_function_is_detected_in_a_short_sample() -> None:
    rng = random.Random(3)
    before, after = sample_steady_program(rng, 8000), sample_steady_program(rng, 60)
    new_function = 9999
    after[new_function] = 8

    assert changed_functions(before, after) == [new_function]


@given(STACKS, STACKS)
def test_aligned_trees_keep_the_weights_of_each_side(before: Stacks, after: Stacks) -> None:
    table = StackTable()
    sides = {"": stack_counts(table, before)}, {"": stack_counts(table, after)}

    for aligned, side in zip(aligned_trees(*sides, table), sides, strict=True):
        separate = call_tree(side, table)
        expected = {
            paths_of(separate)[node]: (separate.total[node], separate.self_weight[node])
            for node in range(len(separate))
        }
        for node in range(len(aligned)):
            weights = aligned.total[node], aligned.self_weight[node]
            assert weights == expected.get(paths_of(aligned)[node], (0, 0))


def test_a_change_against_an_empty_side_is_not_significant() -> None:
    change = Comparator(Side({0: 9}, 1.0), Side({}, 0.0), "share").change(9, 0)

    assert change.after_rate == 0
    assert change.may_be_noise


def test_a_comparison_by_time_needs_both_durations() -> None:
    with pytest.raises(ValueError, match="duration"):
        Comparator(Side({0: 9}, 1.0), Side({}, 0.0), "time")
