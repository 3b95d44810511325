"""Tests what ``kvtop diff`` reads from a run: whether its requests count, and its memory."""

from __future__ import annotations

import pytest

from kvtop.commands.diff.model import MEMORY, Selection
from kvtop.commands.diff.time_blocks import BlockReader, measured_span, why_requests_are_ignored
from kvtop.model.events import (
    CommandExit,
    PipelineStats,
    ProcessUsage,
    SampleBatch,
    ServedRequests,
    StackSample,
)
from kvtop.model.profile.ring import SampleRing
from kvtop.model.profile.stacks import StackTable
from kvtop.model.state.run_state import RunInfo, RunState
from tests.diagnosis.served import light_server, route
from tests.factories.stacks import stack


@pytest.mark.parametrize(("responses", "is_compared"), [(50, True), (1, False)])
def test_seconds_in_which_clients_wait_count_as_load_if_there_are_enough_responses(
    responses: int, is_compared: bool
) -> None:
    scenario = light_server()
    for second in range(1, scenario.seconds + 1):
        count = responses if second == scenario.seconds else 0
        stats = route("GET /", 6.0, count, unanswered_seconds=(2.0,))
        scenario.event(ServedRequests(second, 1.0, 1.0, (stats,)))

    assert (not why_requests_are_ignored(scenario.state)) is is_compared


@pytest.mark.parametrize(("starts", "expected"), [((100, 105, 110), 40e6), ((100,) * 3, 120e6)])
def test_memory_adds_up_only_for_processes_that_exist_together(
    starts: tuple[int, ...], expected: float
) -> None:
    state = light_server().state
    for pid, start in enumerate(starts, 900):
        for second in range(start, start + 4):
            state.apply(ProcessUsage(second, f"sort({pid})", pid, 90.0, 40_000_000, 1, "running"))
        state.processes.add_exit(f"sort({pid})", start + 4)

    block = BlockReader(state, Selection(targets=("sort*",)), "cpu-clock").block(100, 115)

    assert block.gauge(MEMORY) == expected


def test_the_memory_of_a_command_is_the_peak_that_its_report_gives() -> None:
    state = light_server().state
    state.apply(ProcessUsage(1.0, "sh", 900, 1.0, 2_000_000, 1, "sleeping"))
    state.apply(CommandExit(2.0, 0.0, 0, 1.0, 0.1, cpus=2, peak_rss=45_000_000))

    assert BlockReader(state, Selection(), "cpu-clock").block(0, 2).gauge(MEMORY) == 45e6


def test_a_waiting_program_is_measured_before_its_first_sample() -> None:
    state = RunState(RunInfo("app", "", "", "", 100.0, 0.0), SampleRing(StackTable()))
    sample = StackSample(111.9, 7, 7, "app", "cpu-clock", 1, stack(state.table, "main"))
    state.apply(SampleBatch((sample,)))
    state.apply(PipelineStats(112.0, 1, 0, 0, 0, 0.1, "cpu-clock", 99, "fp", sampled_seconds=11.0))

    assert measured_span(state) == (101.0, 112.0)
