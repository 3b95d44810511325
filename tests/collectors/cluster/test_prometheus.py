"""Parsing the Prometheus text format, and quantiles of its histograms."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.cluster.prometheus import (
    Buckets,
    RecentQuantile,
    Selector,
    increase,
    least_maximum,
    parse,
    quantile,
)

TEXT = """\
# HELP etcd_disk_wal_fsync_duration_seconds The latency distributions of fsync called by WAL.
# TYPE etcd_disk_wal_fsync_duration_seconds histogram
etcd_disk_wal_fsync_duration_seconds_bucket{le="0.001"} 90
etcd_disk_wal_fsync_duration_seconds_bucket{le="0.002"} 99
etcd_disk_wal_fsync_duration_seconds_bucket{le="+Inf"} 100
etcd_disk_wal_fsync_duration_seconds_sum 0.25
etcd_disk_wal_fsync_duration_seconds_count 100
etcd_network_peer_sent_bytes_total{To="a54"} 7.554356e+06
etcd_debugging_mvcc_keys_total 8482 1700000000000
etcd_debugging_mvcc_keys_totality 1
"""
FSYNC = "etcd_disk_wal_fsync_duration_seconds"
KEYS = "etcd_debugging_mvcc_keys_total"
COUNTS = st.lists(st.integers(0, 10**6), min_size=1, max_size=12)


def histogram(observed: list[int]) -> Buckets:
    """Build buckets of 1, 2, 4, ... ms from the count in each. The last one is unbounded."""
    total, buckets = 0, []
    for number, count in enumerate(observed):
        total += count
        bound = math.inf if number == len(observed) - 1 else 0.001 * 2**number
        buckets.append((bound, float(total)))
    return tuple(buckets)


def select(selector: str, text: str = TEXT) -> object:
    parsed = Selector.parse(selector)
    return parsed.select(parse(text, [parsed.name]))


@pytest.mark.parametrize(
    ("selector", "expected"),
    [
        (KEYS, 8482.0),
        (FSYNC, ((0.001, 90.0), (0.002, 99.0), (math.inf, 100.0))),
        (f"{FSYNC}_bucket", 289.0),
        (f'{FSYNC}_bucket{{le="0.001"}}', 90.0),
        (f'{FSYNC}_bucket{{le=~"0.*", le!="0.001"}}', 99.0),
        (f'{FSYNC}_bucket{{le="0"}}', 0.0),
        ("etcd_network_peer_sent_bytes_total by (To)", {"a54": 7554356.0}),
        ("missing", None),
    ],
)
def test_a_selector_adds_up_the_samples_that_match(selector: str, expected: object) -> None:
    assert select(selector) == expected


@pytest.mark.parametrize("number", ["many", ""])
def test_a_sample_without_a_number_is_skipped(number: str) -> None:
    assert select(KEYS, f"{KEYS} {number}\n") is None


def test_a_histogram_with_absurdly_many_buckets_is_ignored() -> None:
    text = "".join(f'h_bucket{{le="{bound}"}} 1\n' for bound in [*range(5_000), "+Inf"])

    assert select("h", text) is None


@pytest.mark.parametrize(
    "text",
    [
        f'{FSYNC}_bucket{{le="0.1"}} 1\n',
        f'{FSYNC}_bucket{{le="0.1"}} 5\n{FSYNC}_bucket{{le="+Inf"}} 4\n',
        f'{FSYNC}_bucket{{le="x"}} 5\n',
        f"{FSYNC}_bucket 5\n",
    ],
)
def test_incomplete_or_inconsistent_histogram_is_dropped(text: str) -> None:
    assert select(FSYNC, text) is None


@given(st.text())
def test_arbitrary_text_does_not_raise(text: str) -> None:
    select(FSYNC, text)
    select(KEYS, f"{KEYS}{{{text}")


@given(
    st.text(st.characters(exclude_characters='"\\\n\r', exclude_categories=("Cs",)), max_size=100)
)
def test_a_label_may_contain_anything(label: str) -> None:
    assert select(f"{KEYS} by (to)", f'{KEYS}{{to="{label}"}} 5\n') == {label: 5.0}


@given(COUNTS, st.floats(0, 1))
def test_quantile_lies_in_the_bucket_that_holds_its_rank(
    observed: list[int], fraction: float
) -> None:
    buckets = histogram(observed)
    estimate = quantile(fraction, buckets)
    if not sum(observed):
        assert estimate is None
        return
    assert estimate is not None
    rank = fraction * sum(observed)
    below = sum(
        count for bound, count in zip(_bounds(buckets), observed, strict=True) if bound < estimate
    )
    assert below <= rank + 1e-6 * sum(observed) or math.isclose(estimate, _bounds(buckets)[-2])
    assert 0 <= estimate <= max((b for b in _bounds(buckets) if b != math.inf), default=0.0)


def _bounds(buckets: Buckets) -> list[float]:
    return [bound for bound, _ in buckets]


def test_quantile_is_interpolated_within_its_bucket() -> None:
    assert quantile(0.5, histogram([0, 100, 0])) == pytest.approx(0.0015)


def test_quantile_in_the_unbounded_bucket_is_its_lower_bound() -> None:
    assert quantile(0.99, histogram([0, 0, 5])) == pytest.approx(0.002)


@given(st.lists(st.tuples(st.integers(0, 999), st.integers(0, 999)), min_size=1, max_size=9))
def test_increase_is_the_difference_of_two_scrapes(pairs: list[tuple[int, int]]) -> None:
    before = histogram([initial for initial, _ in pairs])
    after = histogram([initial + added for initial, added in pairs])
    assert increase(before, after) == histogram([added for _, added in pairs])


@pytest.mark.parametrize("before", [[5, 5, 5], [5, 5]], ids=["lower counts", "other bounds"])
def test_increase_after_a_restart_is_the_whole_histogram(before: list[int]) -> None:
    after = histogram([1, 2, 3])
    assert increase(histogram(before), after) == after


def test_recent_quantile_covers_only_its_window() -> None:
    recent = RecentQuantile(0.5, window_seconds=10)
    slow, fast = histogram([0, 0, 100, 0]), histogram([100, 0, 100, 0])
    assert recent.update(0, histogram([0, 0, 0, 0])) is None
    assert recent.update(1, slow) == pytest.approx(0.003)
    assert recent.update(12, fast) == pytest.approx(0.0005)
    assert recent.update(30, fast) is None  # nothing was observed in the last ten seconds


def test_the_total_tells_the_slowest_observation_better_than_its_bucket() -> None:
    buckets = (0.002, 50), (0.512, 50), (1.024, 51), (math.inf, 51)

    assert least_maximum(buckets, total=0.9) == pytest.approx(0.8)


@given(st.lists(st.floats(0, 20), min_size=1))
def test_the_slowest_observation_is_never_overstated(seconds: list[float]) -> None:
    bounds = 0.001, 0.1, 1.0, 8.0, math.inf
    buckets = tuple((bound, sum(value <= bound for value in seconds)) for bound in bounds)

    assert (least_maximum(buckets, sum(seconds)) or 0.0) <= max(seconds) + 1e-9


def test_a_counter_that_is_still_zero_is_known_without_being_parsed() -> None:
    page = parse('calls_total{method="Put"} 0', ["calls_total"])
    assert page == {"calls_total": []}
    assert Selector.parse("calls_total").select(page) == 0
