"""Changes, their two normalisations, and what is only noise."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from hypothesis import given

from kvtop.profile.diff import Comparator, Side, aligned_trees
from kvtop.profile.stacks import StackTable
from kvtop.profile.tree import call_tree
from tests.factories.stacks import STACKS, Stacks, fold


def test_the_two_normalisations() -> None:
    one, two = Side({0: 500, 1: 500}, 10.0), Side({0: 100, 1: 500}, 10.0)
    hot, cold = (Comparator(one, two, "share").change(500, after) for after in (100, 500))
    assert hot.before_rate == pytest.approx(0.5)
    assert hot.after_rate == pytest.approx(1 / 6)
    assert cold.delta == pytest.approx(5 / 6 - 0.5)  # its part grew
    assert hot.significant()
    hot, cold = (Comparator(one, two, "time").change(500, after) for after in (100, 500))
    assert hot.delta == pytest.approx(-40.0) and hot.significant()
    assert cold.delta == 0 and not cold.significant()  # its time did not


def test_z_against_worked_examples() -> None:
    # 40 and 60 of 200, where 50 are expected: G = 2 (40 ln .8 + 60 ln 1.2 + 160 ln 16/15
    # + 140 ln 14/15) = 5.3614.
    one, two = Side({0: 200}, 10.0), Side({0: 200}, 20.0)
    assert Comparator(one, two, "share").change(40, 60).z == pytest.approx(2.3155, abs=1e-4)
    # 40 in 10 s and 60 in 20 s, where 100/3 and 200/3 are expected: G = 2 (40 ln 1.2 + 60 ln .9).
    assert Comparator(one, two, "time").change(40, 60).z == pytest.approx(-1.3938, abs=1e-4)


def test_noise_stays_inside_the_band_as_often_as_it_says() -> None:
    rng = random.Random(7)
    samples, rounds, outside, far = 2000, 1500, 0, 0
    scale = Comparator(Side({0: samples}, 1), Side({0: samples}, 1), "share")
    for _ in range(rounds):
        one, two = (sum(rng.random() < 0.2 for _ in range(samples)) for _ in range(2))
        seen = scale.change(one, two)
        outside += seen.significant(1.96)
        far += seen.significant(2.576)
    assert 0.03 < outside / rounds < 0.07
    assert 0.003 < far / rounds < 0.02


def test_a_second_of_a_steady_program_shows_no_change() -> None:
    # Two thousand functions, most of them rare: any second holds some that are seen nowhere else.
    rng = random.Random(3)
    functions = range(2000)
    usual = [1 / (n + 5) for n in functions]

    def changed(one: Side, two: Side) -> list[int]:
        scale, before, after = (
            Comparator(one, two, "share"),
            Counter(one.counts),
            Counter(two.counts),
        )
        every = before.keys() | after.keys()
        return [n for n in every if scale.change(before[n], after[n]).significant()]

    told = 0
    for _ in range(40):
        one = Side(Counter(rng.choices(functions, usual, k=8000)), 100.0)
        two = Side(Counter(rng.choices(functions, usual, k=60)), 1.0)
        told += len(changed(one, two))
    assert told < 10, "a mark in every fourth comparison at most"
    # But what really is another thing is told from few samples.
    assert changed(one, Side({**two.counts, 9999: 8}, 1.0)) == [9999]


@given(STACKS, STACKS)
def test_the_trees_of_both_sides_have_the_same_nodes(one: Stacks, two: Stacks) -> None:
    table = StackTable()
    sides = [{"": fold(table, stacks)} for stacks in (one, two)]
    for both, side in zip(aligned_trees(sides[0], sides[1], table), sides, strict=True):
        alone = call_tree(side, table)
        weights = {
            alone.names(n): (alone.total[n], alone.self_weight[n]) for n in range(len(alone))
        }
        for node in range(len(both)):
            found = both.total[node], both.self_weight[node]
            assert found == weights.get(both.names(node), (0, 0))


def test_an_empty_side_says_nothing() -> None:
    one, none = Side({0: 9}, 1.0), Side({}, 0.0)
    gone = Comparator(one, none, "share").change(9, 0)
    assert gone.after_rate == 0 and not gone.significant()
    with pytest.raises(ValueError, match="seconds"):
        Comparator(one, none, "time")
