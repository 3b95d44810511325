"""Normalization of units, and conversion of fractional weights to integers."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.model.profile.units import common_unit, integer_weights, parse_unit

SECONDS = {"s": 1.0, "ms": 1e-3, "us": 1e-6, "ns": 1e-9}


@pytest.mark.parametrize(
    ("spellings", "unit"),
    [
        (("ns", "nanoseconds", "nsec", "Nanos"), ("ns", 1)),
        (("us", "\u00b5s", "\u03bcs", "usec", "microseconds", "micros"), ("us", 1)),
        (("ms", "msec", "milliseconds", "millis"), ("ms", 1)),
        (("s", "sec", "secs", "Second", "seconds"), ("s", 1)),
        (("min", "minutes"), ("s", 60)),
        (("day", "days"), ("s", 86400)),
        (("hour", "hrs"), ("s", 3600)),
        (("B", "byte", "bytes"), ("bytes", 1)),
        (("KiB", "kB", "kilobytes", "kibibytes"), ("bytes", 1024)),
        (("MiB", "MB", "megabytes"), ("bytes", 1 << 20)),
        (("", "none", "count", "Samples"), ("samples", 1)),
        ((" cycles ", "cycles"), ("cycles", 1)),
    ],
)
def test_common_spellings_of_a_unit_are_recognized(
    spellings: tuple[str, ...], unit: tuple[str, int]
) -> None:
    assert {name: parse_unit(name) for name in spellings} == dict.fromkeys(spellings, unit)


@pytest.mark.parametrize(
    ("weights", "unit", "expected", "expected_unit"),
    [
        ([3, 1], "samples", [3, 1], "samples"),
        ([3.0, 1.0], "samples", [3, 1], "samples"),
        ([0.5, 0.25], "samples", [500, 250], "samples/1000"),
        # These fractions are small enough to be rounded away.
        ([1000.25, 2000.5], "samples", [1000, 2000], "samples"),
        # Round numbers stay in nanoseconds, because the next run's may not be round.
        ([10_000_000, 30_000_000], "nanoseconds", [10_000_000, 30_000_000], "ns"),
        ([0.87, 0.13], "seconds", [870_000_000, 130_000_000], "ns"),
        ([0.5, 1.0], "ms", [500_000, 1_000_000], "ns"),
        ([2, 3], "s", [2, 3], "s"),
        ([1.5, 2], "KiB", [1536, 2048], "bytes"),
        ([-3, 4], "bytes", [-3, 4], "bytes"),
    ],
)
def test_the_unit_changes_only_to_represent_fractions(
    weights: list[float], unit: str, expected: list[int], expected_unit: str
) -> None:
    groups, new_unit = integer_weights({"": dict(enumerate(weights))}, unit)
    assert (list(groups[""].values()), new_unit) == (expected, expected_unit)


@given(
    st.lists(st.floats(1e-6, 1e6) | st.integers(1, 10**9), min_size=1, max_size=20),
    st.sampled_from(sorted(SECONDS)),
)
def test_conversion_preserves_the_total_time(weights: list[float], unit: str) -> None:
    groups, new_unit = integer_weights({"": dict(enumerate(weights))}, unit)
    name, _, divisor = new_unit.partition("/")
    size = SECONDS[name] / float(divisor or 1)
    total = sum(weights) * SECONDS[unit]
    assert sum(groups[""].values()) * size == pytest.approx(total, rel=2e-3)


def test_stacks_without_weight_are_dropped() -> None:
    assert integer_weights({"a": {1: 0, 2: 5}, "b": {}}, "samples") == (
        {"a": {2: 5}, "b": {}},
        "samples",
    )
    assert integer_weights({}, "ns") == ({}, "ns")


def test_the_common_unit_is_the_finest_of_one_quantity() -> None:
    assert common_unit(["ms", "ns", "ms"]) == ("ns", {"ms": 10**6, "ns": 1})
    assert common_unit(["samples", "samples/1000"]) == (
        "samples/1000",
        {"samples": 1000, "samples/1000": 1},
    )
    assert common_unit(["ns/1000", "s"]) == ("ns/1000", {"ns/1000": 1, "s": 10**12})
    assert common_unit(["cpu/cycles/"]) == ("cpu/cycles/", {"cpu/cycles/": 1})
    assert common_unit(["ms", "samples"]) is None


def test_weights_beyond_int64_are_rejected() -> None:
    with pytest.raises(ValueError, match="too large"):
        integer_weights({"": {1: 10**30}}, "bytes")
