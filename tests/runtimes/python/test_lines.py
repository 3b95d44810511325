"""The source view of Python functions, with samples per line."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.perf.annotate import runtime_lines
from kvtop.collectors.perf.annotate.perf_data import AnnotateError, SampleRange
from kvtop.collectors.perf.annotate.runtime_lines import LineSamples, function_source, line_samples
from kvtop.collectors.runtime_sampler.collector import RuntimeDriver
from kvtop.model.events import ON_CPU, WALL_CLOCK, Event, Role, RuntimeSampleBatch, StackSample
from kvtop.model.profile.frames import Frame, make_frame, managed_frame
from kvtop.model.profile.listing import Listing
from kvtop.model.profile.ring import ALL_SAMPLES, SampleRing
from kvtop.model.profile.stacks import StackTable
from kvtop.model.state.run_state import RunInfo, RunState
from kvtop.util.async_tasks import cancel
from tests.collectors.helpers import processes, read_line

FILE = "/srv/app.py"
Calls = Sequence[tuple[str, int]]
"""The functions and lines of a stack, the root first."""


class Run:
    """A ring of runtime samples, and the sampler that fills it."""

    def __init__(self) -> None:
        info = RunInfo("app", "lab", "6.1", "6.1", 0.0, 0.0, False)
        self.state = RunState(info, SampleRing(StackTable()))
        self.ring = self.state.runtime_samples
        self.tasks: list[asyncio.Task[None]] = []

    def add(
        self, count: int, calls: Calls, file: str = FILE, at: float = 1.0, period: int = 1
    ) -> None:
        """Add on-CPU samples of this process."""
        table, pid = self.ring.table, os.getpid()
        stack = table.stack_id([table.intern(managed_frame(name, file, n)) for name, n in calls])
        for event in (ON_CPU, WALL_CLOCK):
            self._emit(
                RuntimeSampleBatch(
                    (StackSample(at, pid, pid, "app", event, period, stack),) * count
                )
            )

    async def listing(self, frame: Frame, span: SampleRange) -> Listing:
        source = await function_source(frame, [os.getpid()])
        return runtime_lines.with_samples_of(self.state, frame, span, source)

    async def live_listing(self, frame: Frame, pid: int) -> Listing:
        return await self.listing(frame, SampleRange(0.0, time.monotonic(), frozenset([pid])))

    def start_sampler(self, pid: int) -> None:
        self.tasks.append(
            asyncio.create_task(RuntimeDriver(self.ring.table, [pid]).run(self._emit))
        )

    def _emit(self, event: Event) -> None:
        if isinstance(event, RuntimeSampleBatch):
            for sample in event.samples:
                self.ring.append(sample, "app", Role.OTHER)


@pytest.fixture
async def run() -> AsyncIterator[Run]:
    run = Run()
    yield run
    await cancel(*run.tasks)


CALLS = st.lists(st.tuples(st.sampled_from("abc"), st.integers(0, 4)), min_size=1, max_size=6)


@given(st.lists(CALLS, max_size=20))
def test_each_sample_counts_once_for_each_line(stacks: list[Calls]) -> None:
    run = Run()
    for calls in stacks:
        run.add(1, calls)

    samples = line_samples(run.state, managed_frame("a", FILE), ALL_SAMPLES)

    lines_of_stacks = [{line for name, line in calls if name == "a"} for calls in stacks]
    assert samples.own == Counter(calls[-1][1] for calls in stacks if calls[-1][0] == "a")
    assert samples.totals == Counter(line for seen in lines_of_stacks for line in seen if line)
    assert samples.total == len([seen for seen in lines_of_stacks if seen])


def test_lines_are_weighted_by_the_time_that_their_samples_stand_for() -> None:
    run = Run()
    run.add(50, [("a", 1)], period=2)
    run.add(10, [("a", 2)], period=10)

    assert line_samples(run.state, managed_frame("a", FILE), ALL_SAMPLES).own == {1: 30, 2: 30}


def test_the_lines_in_perfs_own_samples_are_preferred() -> None:
    run = Run()
    run.add(5, [("a", 1)])
    table = run.state.table
    frames = managed_frame("a", FILE, 2), make_frame("deflate", "libz.so.1")
    stack = table.stack_id(list(map(table.intern, frames)))
    run.state.ring.append(StackSample(1.0, 1, 1, "app", "cpu-clock", 1, stack), "app", Role.OTHER)

    samples = line_samples(run.state, managed_frame("a", FILE), ALL_SAMPLES)

    assert (samples.own, samples.totals, samples.is_from_perf) == ({2: 1}, {2: 1}, True)


def test_the_same_name_in_another_file_is_another_function() -> None:
    run = Run()
    run.add(5, [("a", 3)])

    assert line_samples(run.state, managed_frame("a", "/other.py"), ALL_SAMPLES) == LineSamples()


@pytest.fixture
def service(tmp_path: Path) -> Path:
    file = tmp_path / "service.py"
    file.write_text("import os\n\nclass Raft:\n    def step(self):\n        return os\n")
    return file


async def source_of(function: str, file: Path) -> Listing:
    return await function_source(managed_frame(function, str(file)), [os.getpid()], "No lines.")


@pytest.mark.live
async def test_the_source_begins_at_the_function(service: Path) -> None:
    listing = await source_of("Raft.step", service)

    (source,) = listing.files
    assert (listing.remark, source.first, source.samples) == ("No lines.", 4, {})
    assert source.lines[3] == "    def step(self):"


@pytest.mark.live
async def test_a_removed_function_is_reported(service: Path) -> None:
    listing = await source_of("Raft.gone", service)

    assert listing.remark == "Raft.gone is not in the file as it is now. No lines."


@pytest.mark.live
async def test_an_edited_file_is_read_again(service: Path) -> None:
    await source_of("Raft.step", service)
    await asyncio.to_thread(service.write_text, "\n\n\nclass Raft:\n    def step(self): pass\n")

    assert (await source_of("Raft.step", service)).files[0].first == 5


@pytest.mark.live
async def test_a_javascript_function_begins_at_its_frames_line(service: Path) -> None:
    listing = await function_source(make_frame(f"JS:*step {service}:3:1", ""), [os.getpid()])

    assert listing.files[0].first == 3


@pytest.mark.live
async def test_a_missing_file_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(AnnotateError, match="cannot be read: No such file"):
        await source_of("f", tmp_path / "missing.py")


def past_span(seconds_ago: float, pid: int) -> SampleRange:
    middle = time.monotonic() - seconds_ago
    return SampleRange(middle - 5, middle + 5, frozenset([pid]))


@pytest.mark.live
async def test_a_past_range_with_samples_expects_no_more(run: Run, service: Path) -> None:
    at = time.monotonic() - 100
    run.add(7, [("Raft.step", 4), ("other", 9)], str(service), at)
    run.add(3, [("Raft.step", 5)], str(service), at + 2)

    frame = managed_frame("Raft.step", str(service))
    listing = await run.listing(frame, past_span(100, os.getpid()))

    assert (listing.total, listing.samples, listing.seconds) == (10, 3, pytest.approx(2.0))
    assert (listing.sampler, listing.more, listing.remark) == (runtime_lines.SAMPLER, False, "")
    assert (listing.files[0].totals, listing.files[0].samples) == ({4: 7, 5: 3}, {5: 3})


@pytest.mark.live
async def test_a_past_range_without_samples_shows_later_ones(run: Run, service: Path) -> None:
    run.add(3, [("Raft.step", 5)], str(service), time.monotonic())

    frame = managed_frame("Raft.step", str(service))
    listing = await run.listing(frame, past_span(100, os.getpid()))

    assert (listing.total, listing.remark) == (3, runtime_lines.LATER_SAMPLES)


@pytest.mark.live
async def test_an_exited_process_does_not_get_anothers_samples(run: Run, service: Path) -> None:
    run.add(3, [("Raft.step", 5)], str(service), time.monotonic() - 100)
    with processes(["true"]) as (exited,):
        pass

    frame = managed_frame("Raft.step", str(service))
    listing = await run.listing(frame, past_span(100, exited.pid))

    assert (listing.total, listing.more, listing.remark) == (0, False, runtime_lines.NO_PROCESS)


# It measures its own CPU time, so that a busy machine does not change the shares.
PROGRAM = """
from time import thread_time

def spin(seconds):
    end = thread_time() + seconds
    while thread_time() < end:
        pass

def serve():
    while True:
        spin(0.0077)
        spin(0.0033)

print(1, flush=True)
serve()
"""
LINE_WITH_70_PERCENT, LINE_WITH_30_PERCENT = 11, 12


@pytest.fixture
def program(tmp_path: Path) -> Iterator[tuple[Frame, int]]:
    """Provide the function ``serve``, and the PID of a process that runs it."""
    file = tmp_path / "known split.py"
    file.write_text(PROGRAM)
    with processes([sys.executable, str(file)]) as (process,):
        assert read_line(process)
        yield managed_frame("serve", str(file)), process.pid


@pytest.mark.slow
@pytest.mark.live
async def test_lines_get_their_shares_once_the_sampler_runs(
    run: Run, program: tuple[Frame, int]
) -> None:
    first = listing = await run.live_listing(*program)
    run.start_sampler(program[1])
    async with asyncio.timeout(60):
        while listing.total < 600:
            await asyncio.sleep(0.2)
            listing = await run.live_listing(*program)

    assert (first.more, first.total, first.remark) == (True, 0, runtime_lines.COLLECTING)
    assert (listing.sampler, listing.remark) == (runtime_lines.SAMPLER, "")
    (source,) = listing.files
    assert source.first == 9
    assert source.totals[LINE_WITH_70_PERCENT] / listing.total == pytest.approx(0.7, abs=0.09)
    assert source.totals[LINE_WITH_30_PERCENT] / listing.total == pytest.approx(0.3, abs=0.09)
    assert listing.samples < 0.1 * listing.total  # `spin` is the innermost frame.
