"""Tests that downsampling preserves sample totals and shares."""

from __future__ import annotations

import time
from collections import Counter

import pytest

from kvtop.collectors.perf.downsampling import Downsampler
from kvtop.collectors.perf.record import PerfRecord
from kvtop.model.events import PipelineStats, StackSample
from tests.collectors.helpers import SPIN, CollectedEvents, of_kind, processes, running, until
from tests.environment import needs_perf


def sample(time_ns: int) -> StackSample:
    """Return a sample of one of two alternating stacks, like two CPUs in perf's stream."""
    return StackSample(time_ns / 1e9, 1, 1, "", "cpu-clock", 1, time_ns % 2)


def test_weighted_samples_preserve_totals_and_shares() -> None:
    downsampler = Downsampler()
    forwarded = []
    for time_ns in range(30_000):
        if time_ns % 10_000 == 0:
            downsampler.set((1, 3, 1)[time_ns // 10_000], (time_ns - 1) / 1e9)
        if downsampler.passes():
            forwarded.append(sample(time_ns))
    assert 23_000 < len(forwarded) < 24_000, "a third of the second part"
    weighted = downsampler.weigh(forwarded)
    assert len(weighted) == len(forwarded), "a skipped sample does not count as taken"
    assert abs(sum(item.period for item in weighted) - 30_000) < 10
    middle = Counter[int]()
    for item in weighted:
        if 10_000 <= item.time * 1e9 < 20_000:
            middle[item.stack] += item.period
    assert abs(middle[0] - middle[1]) < 600, "four standard deviations"


def steps_for(*rates: int) -> list[int]:
    """Return the step after each four seconds, in which samples come at the given rates."""
    downsampler, steps = Downsampler(), []
    for number, rate in enumerate(rates, 1):
        downsampler.seen += 4 * rate
        downsampler.set(downsampler.sufficient_step(4.0 * number), 4.0 * number)
        steps.append(downsampler.every)
    return steps


def test_every_sample_is_used_during_the_start() -> None:
    assert steps_for(99, 99) == [1, 3]


def test_every_sample_is_used_again_after_a_change() -> None:
    downsampler, steps = Downsampler(), []
    for second in range(1, 25):
        if second == 12:
            downsampler.hurry()
        downsampler.seen += 99
        downsampler.set(downsampler.sufficient_step(second), second)
        steps.append(downsampler.every)

    assert steps == [1] * 7 + [3] * 4 + [1] * 9 + [3] * 4


def test_every_sample_of_a_quiet_program_is_used() -> None:
    assert steps_for(40, 40, 40) == [1, 1, 1]


def test_a_load_near_a_limit_does_not_change_the_rate_back_and_forth() -> None:
    assert steps_for(52, 52, 48, 52, 48) == [1, 2, 2, 2, 2]


def test_the_rate_rises_again_when_the_load_falls() -> None:
    assert steps_for(99, 99, 10) == [1, 3, 1]


@pytest.mark.live
@needs_perf
async def test_downsampled_samples_add_up_to_the_cpu_time() -> None:
    rate, output = 1999, CollectedEvents()
    with processes(SPIN) as (program,):
        clock = ~program.pid << 3 | 2  # clock_getcpuclockid(3)
        record = PerfRecord(output.table, [program.pid], rate, call_graph="fp", may_downsample=True)
        async with running(record, output.events.append):
            await until(
                lambda: any(
                    stats.unwind_every > 1 for stats in of_kind(output.events, PipelineStats)
                )
            )
            began, cpu_seconds = time.monotonic(), time.clock_gettime(clock)
            await until(lambda: len(samples_after(output, began)) > 500)
            ended, cpu_seconds = time.monotonic(), time.clock_gettime(clock) - cpu_seconds
            await until(lambda: samples_after(output, ended))
    first, *_, last = of_kind(output.events, PipelineStats)
    assert first.unwind_every == 1
    assert last.frequency == rate // last.unwind_every
    taken = [each for each in samples_after(output, began) if each.time <= ended]
    assert len(taken) / last.frequency == pytest.approx(cpu_seconds, rel=0.2)
    if "clock" in last.event:
        assert sum(each.period for each in taken) / 1e9 == pytest.approx(cpu_seconds, rel=0.2)


def samples_after(output: CollectedEvents, since: float) -> list[StackSample]:
    return [s for s in output.samples if s.time > since]
