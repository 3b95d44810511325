"""Options of sampling are checked with perf before anything starts."""

from __future__ import annotations

import asyncio
import os
import time

import pytest

from kvtop.collectors.perf.command import Sampling
from kvtop.collectors.perf.stat import EVENTS
from kvtop.events import (
    Event,
    Health,
    MachineActivity,
    PipelineStats,
    ThreadActivity,
)
from kvtop.session.collectors import LocalCollectors
from kvtop.session.jobs import counted_events
from tests.collectors.helpers import SPIN, kvtop, processes, sampled_name, until
from tests.factories.activity import process_activity
from tests.factories.run import make_state
from tests.factories.session import config
from tests.faults.helpers import attached


def test_options_of_perf_record() -> None:
    by_rate = Sampling((1,), 99).command()
    assert by_rate[by_rate.index("-F") + 1] == "99" and "-c" not in by_rate and "-D" not in by_rate
    command = Sampling((1,), 99, "lbr", "{a,b}", period=1000).command(start_disabled=True)
    assert "-F" not in command
    for option, value in (("-c", "1000"), ("-D", "-1"), ("-e", "{a,b}"), ("--call-graph", "lbr")):
        assert command[command.index(option) + 1] == value


def test_what_is_sampled_is_counted_too() -> None:
    assert set(EVENTS) <= set(counted_events(None))
    assert counted_events("sched:sched_switch,page-faults")[-1] == "sched:sched_switch"


def test_the_rate_in_words() -> None:
    stats = PipelineStats(0, 0, 0, 0, 0, None, "cpu-clock", 99, "fp")
    assert stats.rate_text == "99 Hz"
    stats = PipelineStats(0, 0, 0, 0, 0, None, "cpu-clock", 0, "fp", period=1_000_000)
    assert stats.rate_text == "every 1,000,000"


@pytest.mark.e2e
@pytest.mark.parametrize("options", [("-e", "nosuch"), ("--call-graph", "lbr", "-e", "cpu-clock")])
def test_a_bad_event_is_one_sentence_and_exit_code_2(options: tuple[str, ...]) -> None:
    done = kvtop("--attach", str(os.getpid()), "--once", *options)
    assert done.returncode == 2 and not done.stdout
    assert done.stderr.startswith("kvtop: ") and done.stderr.count("\n") == 1


@pytest.mark.e2e
async def test_several_events_are_sampled_and_counted() -> None:
    chosen = "task-clock", "cpu-clock"
    events = set(map(sampled_name, chosen))
    with processes(SPIN) as (process,):
        async with attached(process.pid, options=("-e", ",".join(chosen), "-D", "100")) as session:
            state = session.state
            await until(lambda: events <= {origin.event for origin in state.ring.origins})
            await until(lambda: state.pipeline is not None and set(state.pipeline.events) == events)
            await until(lambda: "cpu-clock" in state.counters.events)
            assert state.health("perf_record").health is Health.OK
            await asyncio.wait_for(session.stop(), 20)


@pytest.mark.parametrize(
    ("ran", "queued", "short"),
    [
        (0.9, 0.05, False),
        (0.6, 0.3, True),
        # Who wants hardly any CPU time does not lack what kvtop takes.
        (0.05, 0.1, False),
    ],
)
def test_cpu_time_is_short_where_targets_that_need_it_wait(
    ran: float, queued: float, short: bool
) -> None:
    state, events = make_state(), list[Event]()
    collectors = LocalCollectors(config(), state, events.append)
    assert not collectors.is_cpu_contended
    now, threads = time.monotonic(), (ThreadActivity(7, "main", ran, queued, 100, ()),)
    for at in range(-9, 1):
        state.apply(MachineActivity(now + at, 1.0, 1.5, 2))
        state.apply(process_activity(now + at, 1.0, "node0", 7, user_seconds=ran, threads=threads))
    assert collectors.is_cpu_contended == short
