"""Tests measuring context switch rates, and planning which switches get a stack."""

from __future__ import annotations

import sys

from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.off_cpu.collector import SampledThreads, count_switches, plan, switch_rates
from tests.collectors.helpers import SPIN, processes

NAPS = (sys.executable, "-c", "import time\nwhile True: time.sleep(0.01)")


def test_few_switches_are_all_recorded() -> None:
    assert plan({11: 100.0, 12: 0.0, 10: 150.0}) == [SampledThreads((10, 11, 12), 1)]
    assert plan({}) == []


def test_busy_threads_are_sampled_to_stay_within_the_budget() -> None:
    busy, quiet = plan({1: 5000.0, 2: 3000.0, 3: 10.0, 4: 0.0})
    assert busy.tids == (1, 2) and quiet == SampledThreads((3, 4), 1)
    assert 8000 / 240 <= busy.every < 8000 / 240 + 6


def test_the_sampling_interval_is_prime() -> None:
    (busy,) = plan({1: 4000.0})
    # The budget asks for 1 in 16, which would always hit the same switch of a loop of two or four.
    assert busy.every == 17


@given(st.dictionaries(st.integers(1, 3000), st.floats(0, 5000), min_size=1, max_size=400))
def test_every_thread_is_in_one_group_and_the_budget_is_kept(rates: dict[int, float]) -> None:
    groups = plan(rates)
    tids = [tid for group in groups for tid in group.tids]
    assert sorted(tids) == sorted(rates)
    assert sum(sum(rates[t] for t in group.tids) / group.every for group in groups) <= 251


async def test_the_switch_rate_of_a_sleeping_thread_is_measured() -> None:
    with processes(NAPS, SPIN) as (naps, spins):
        rates = await switch_rates((naps.pid, spins.pid), 1.0)
    assert set(rates) == {naps.pid, spins.pid}
    assert 20 < rates[naps.pid] < 200


def test_a_process_that_is_gone_has_no_threads() -> None:
    assert count_switches([4194304]) == {}
