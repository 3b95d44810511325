"""Tests that perf's sampling frequency adapts to the number of busy cores."""

import asyncio
from math import inf

import pytest

from kvtop.collectors.perf.command import Sampling
from kvtop.collectors.perf.control import Control
from kvtop.collectors.perf.record import PerfRecord
from kvtop.collectors.perf.sampling.frequency import MAX_SAMPLES_PER_SECOND, FrequencyChoice
from kvtop.model.events import PipelineStats, SampleBatch
from tests.collectors.helpers import SPIN, CollectedEvents, of_kind, processes, running, until
from tests.environment import needs_perf


def chosen(current: int, busy_cores: list[float]) -> set[int]:
    """Return the choices after each second of some load."""
    choice = FrequencyChoice(99, current)
    seconds = range(1, len(busy_cores) + 1)
    return {choice.update(second, current * sum(busy_cores[:second])) for second in seconds}


def test_a_few_busy_cores_keep_the_usual_frequency() -> None:
    assert chosen(99, [8] * 30) == {99}


@pytest.mark.parametrize("cores", [9, 64, 256])
def test_many_busy_cores_get_a_frequency_that_they_then_keep(cores: int) -> None:
    (frequency,) = chosen(99, [cores])
    assert MAX_SAMPLES_PER_SECOND / 2 < frequency * cores <= MAX_SAMPLES_PER_SECOND
    assert chosen(frequency, [cores] * 30) == {frequency}


def test_the_usual_frequency_returns_after_the_load() -> None:
    assert chosen(7, [64] + [0] * 10) == {7, 99}


def test_a_load_in_bursts_does_not_restart_perf() -> None:
    assert chosen(7, [64, 1, 1, 1, 1] * 6) == {7}


@pytest.mark.live
@needs_perf
async def test_a_perf_that_is_too_busy_to_answer_goes_on_at_a_lower_frequency(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Control, "run", lambda control: asyncio.Event().wait())
    as_if_64_cores, output = 64 * 99, CollectedEvents()
    with processes(SPIN) as (program,):
        record = PerfRecord(
            output.table,
            Sampling((program.pid,), as_if_64_cores, "dwarf", may_lower_frequency=True),
        )

        def has_slower_samples() -> bool:
            samples = (s for batch in of_kind(output.events, SampleBatch) for s in batch.samples)
            stats = of_kind(output.events, PipelineStats)
            since = min((s.time for s in stats if s.frequency < as_if_64_cores), default=inf)
            return any(sample.time > since for sample in samples)

        async with running(record, output.events.append):
            await until(has_slower_samples)
