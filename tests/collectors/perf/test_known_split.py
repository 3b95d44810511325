"""Tests the live collector against a program whose split of CPU time is known."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.collectors.perf.command import Sampling
from kvtop.collectors.perf.record import PerfRecord
from kvtop.model.events import Event, PipelineStats, Role, SampleBatch
from kvtop.model.profile.hotspots import hotspots
from kvtop.model.profile.ring import SampleRing
from kvtop.model.profile.stacks import StackTable
from tests.collectors.helpers import collect, compiled, processes
from tests.environment import needs_perf

pytestmark = [pytest.mark.live, needs_perf]
SPLIT = {"work::heavy": 70, "work::medium": 20, "work::light": 10}
SAMPLES = 2000


def samples_in(events: list[Event]) -> int:
    return sum(len(e.samples) for e in events if isinstance(e, SampleBatch))


@pytest.mark.slow
@pytest.mark.parametrize("graph", ["fp", "dwarf,8192"])
async def test_shares_are_within_two_points_at_two_thousand_samples(
    tmp_path: Path, graph: str
) -> None:
    pointers = "-fno-omit-frame-pointer" if graph == "fp" else "-fomit-frame-pointer"
    program = compiled(tmp_path, "known_split.cc", "-O1", pointers)
    table = StackTable()
    ring = SampleRing(table)
    with processes([str(program)]) as (process,):
        record = PerfRecord(table, Sampling((process.pid,), 997, graph))
        events = await collect(
            record, lambda e: samples_in(e) >= SAMPLES and isinstance(e[-1], PipelineStats)
        )
    for event in events:
        if isinstance(event, SampleBatch):
            for sample in event.samples:
                ring.append(sample, "program", Role.OTHER)
    counts = ring.stack_counts()
    taken = sum(counts.values())
    assert taken >= SAMPLES
    # perf 6.2 and newer print the parameters as well.
    spots = hotspots(table, counts)
    total = {spot.frame.symbol.partition("(")[0]: spot.total for spot in spots}
    for symbol, share in SPLIT.items():
        assert 100 * total[symbol] / taken == pytest.approx(share, abs=2), symbol
    stats = next(e for e in reversed(events) if isinstance(e, PipelineStats))
    assert stats.samples == samples_in(events[: events.index(stats)])
    assert stats.lost == 0 and stats.unsymbolized <= 0.01 * taken
