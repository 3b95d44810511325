"""Sampling options reach perf and are validated before the start."""

from __future__ import annotations

import asyncio
import os
from argparse import ArgumentParser

import pytest

from kvtop.collectors.perf.command import Sampling
from kvtop.collectors.perf.events import EVENTS
from kvtop.config import settings
from kvtop.model.events import Health, PipelineStats
from kvtop.session.jobs import counted_events
from tests.collectors.helpers import SPIN, kvtop, processes, sampled_name, until
from tests.environment import needs_perf
from tests.faults.helpers import attached


def test_perf_record_samples_by_frequency_by_default() -> None:
    command = Sampling((1,), 99).command()

    assert command[command.index("-F") + 1] == "99"
    assert "-c" not in command
    assert "-D" not in command


def test_perf_record_runs_without_the_thread_that_delays_its_exit() -> None:
    assert "--no-bpf-event" in Sampling((1,), 99).command()


def test_perf_record_identifies_files_by_inode() -> None:
    assert "--no-buildid-mmap" in Sampling((1,), 99).command()


@pytest.mark.parametrize(
    ("option", "value"), [("-c", "1000"), ("-D", "-1"), ("-e", "{a,b}"), ("--call-graph", "lbr")]
)
def test_explicit_options_are_passed_to_perf_record(option: str, value: str) -> None:
    command = Sampling((1,), 99, "lbr", "{a,b}", period=1000).command(start_disabled=True)

    assert command[command.index(option) + 1] == value
    assert "-F" not in command


def test_sampled_events_are_also_counted() -> None:
    assert set(EVENTS) <= set(counted_events(None))
    assert counted_events("sched:sched_switch,page-faults")[-1] == "sched:sched_switch"


@pytest.mark.parametrize(
    ("frequency", "period", "text"), [(99, 0, "99 Hz"), (0, 1_000_000, "every 1,000,000")]
)
def test_the_sampling_rate_is_a_frequency_or_a_period(
    frequency: int, period: int, text: str
) -> None:
    stats = PipelineStats(0, 0, 0, 0, 0, None, "cpu-clock", frequency, "fp", period=period)

    assert stats.rate_text == text


@pytest.mark.live
@pytest.mark.parametrize("options", [("-e", "nosuch"), ("--call-graph", "lbr", "-e", "cpu-clock")])
def test_a_bad_event_prints_one_error_and_exits_with_2(options: tuple[str, ...]) -> None:
    result = kvtop("--attach", str(os.getpid()), "--once", *options)
    assert result.returncode == 2 and not result.stdout
    assert result.stderr.startswith("kvtop: ") and result.stderr.count("\n") == 1


@pytest.mark.slow
@pytest.mark.live
@needs_perf
async def test_several_events_are_sampled_and_counted() -> None:
    requested = "task-clock", "cpu-clock"
    events = set(map(sampled_name, requested))
    with processes(SPIN) as (process,):
        async with attached(
            process.pid, options=("-e", ",".join(requested), "-D", "100")
        ) as session:
            state = session.state
            await until(lambda: events <= {origin.event for origin in state.ring.origins})
            await until(lambda: state.pipeline is not None and set(state.pipeline.events) == events)
            await until(lambda: "cpu-clock" in state.counters.events)
            assert state.health("perf_record").health is Health.OK
            await asyncio.wait_for(session.stop(), 20)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ((), False),
        (("--batch",), False),
        (("-F", "99"), True),
        (("--once",), True),
        (("--record", "run.kvtop"), True),
    ],
)
def test_rates_stay_if_the_user_chose_them_or_wants_a_report_or_a_file(
    options: tuple[str, ...], expected: bool
) -> None:
    parser = ArgumentParser()
    settings.add_options(parser)

    assert settings.load(parser.parse_args(options), {}).keeps_rates is expected
