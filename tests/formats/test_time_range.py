"""A time range selects the same samples, in whatever order a file has them."""

from collections.abc import Callable
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from kvtop.formats.model import ReadOptions
from kvtop.formats.perf.samples import PerfSamples
from kvtop.formats.read import open_profile
from kvtop.model.events import ON_CPU, Batch, RuntimeSampleBatch, SampleBatch, StackSample
from kvtop.model.profile.stacks import StackTable
from tests.factories.recordings import STARTED, write

Case = tuple[list[int], ReadOptions]
"""The second of each sample, in file order, and a range with at least one of them."""


@st.composite
def cases(draw: st.DrawFn) -> Case:
    seconds = draw(st.lists(st.integers(1, 30), min_size=1, unique=True))
    inside = draw(st.sampled_from(seconds)) - min(seconds)
    start, end = draw(st.integers(0, inside)), draw(st.integers(inside + 1, 31) | st.just(inf))
    return seconds, ReadOptions(start=start, end=end)


def selected(seconds: list[int], options: ReadOptions) -> set[int]:
    return {second for second in seconds if options.start <= second - min(seconds) < options.end}


def perf_script(path: Path, seconds: list[int]) -> Path:
    sample = "app 1/1 {0}.000000: 5 cycles: \n\t1000 at{0} (/bin/app)\n\n"
    path.write_text("".join(map(sample.format, seconds)))
    return path


def recording(
    path: Path, seconds: list[int], batch: type[Batch] = SampleBatch, event: str = "cycles"
) -> Path:
    table, batches = StackTable(), []
    for second in seconds:
        stack = table.stack_id([table.frame_id(f"at{second}", "/bin/app")])
        batches.append(batch((StackSample(STARTED + second, 1, 1, "app", event, 10**6, stack),)))
    return write(path, batches, table)


def runtime_recording(path: Path, seconds: list[int]) -> Path:
    return recording(path, seconds, RuntimeSampleBatch, ON_CPU)


@pytest.mark.parametrize("make_file", [perf_script, recording, runtime_recording])
@given(case=cases())
@example(case=([5, 1, 3], ReadOptions(start=0, end=10)))
def test_a_range_counts_from_the_earliest_sample(
    make_file: Callable[[Path, list[int]], Path], case: Case
) -> None:
    seconds, options = case
    with TemporaryDirectory() as directory:
        profile = open_profile(str(make_file(Path(directory, "input"), seconds)), options)

    leaves = (profile.table.frame(profile.table.frames(stack)[-1]) for stack in profile.counts)
    assert {leaf.symbol for leaf in leaves} == {f"at{second}" for second in selected(*case)}


@given(cases())
def test_the_earliest_sample_of_perf_can_be_in_any_chunk(case: Case) -> None:
    seconds, options = case
    received: list[StackSample] = []
    samples = PerfSamples(options, received.extend)

    for second in seconds:
        samples.add([StackSample(second, 1, 1, "app", "cycles", 1, 0)])
    samples.finish()

    assert sorted(sample.time for sample in received) == sorted(selected(*case))
