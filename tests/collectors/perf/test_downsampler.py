"""Samples that are left out are counted through those that are not."""

from __future__ import annotations

import time
from collections import Counter

import pytest

from kvtop.collectors.perf.record import PerfRecord
from kvtop.collectors.perf.rewriter import Downsampler
from kvtop.events import PipelineStats, StackSample
from tests.collectors.helpers import SPIN, Heard, needs_perf, of_kind, processes, running, until


def sample(at: int) -> StackSample:
    """Of two functions that take turns, as two CPUs do in perf's stream."""
    return StackSample(at / 1e9, 1, 1, "", "cpu-clock", 1, at % 2)


def test_shares_and_sums_stay_whatever_is_left_out() -> None:
    downsampler = Downsampler()
    passed = []
    for at in range(30_000):
        if at % 10_000 == 0:
            downsampler.set((1, 3, 1)[at // 10_000], (at - 1) / 1e9)
        if downsampler.passes():
            passed.append(sample(at))
    assert 23_000 < len(passed) < 24_000, "a third of the second part"
    weighed = downsampler.weigh(passed)
    assert abs(len(weighed) - 30_000) < 10
    middle = Counter(one.stack for one in weighed if 10_000 <= one.time * 1e9 < 20_000)
    assert abs(middle[0] - middle[1]) < 600, "four standard deviations"


@pytest.mark.e2e
@needs_perf
async def test_half_of_the_samples_stand_for_all_cpu_time() -> None:
    rate, heard = 1999, Heard()
    with processes(SPIN) as (program,):
        clock = ~program.pid << 3 | 2  # clock_getcpuclockid(3)
        record = PerfRecord(
            heard.table, [program.pid], rate, call_graph="fp", may_downsample=lambda: True
        )
        async with running(record, heard.events.append):
            await until(
                lambda: any(
                    stats.unwind_every > 1 for stats in of_kind(heard.events, PipelineStats)
                )
            )
            began, ran = time.monotonic(), time.clock_gettime(clock)
            await until(lambda: len(samples_after(heard, began)) > 500)
            ended, ran = time.monotonic(), time.clock_gettime(clock) - ran
            await until(lambda: samples_after(heard, ended))
    first, *_, last = of_kind(heard.events, PipelineStats)
    assert first.unwind_every == 1
    taken = len(samples_after(heard, began)) - len(samples_after(heard, ended))
    assert taken / rate == pytest.approx(ran, rel=0.2)
    assert last.samples < len(heard.samples)


def samples_after(heard: Heard, since: float) -> list[StackSample]:
    return [s for s in heard.samples if s.time > since]
