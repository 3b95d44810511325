"""The CPU and memory usage of targets, and of kvtop itself."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable

import pytest

from kvtop.collectors.proc.collector import ActivityCollector
from kvtop.collectors.proc.overhead import OverheadMeter
from kvtop.linux.procfs import read_stat
from kvtop.model.events import Event, Overhead, ProcessUsage, Role, Target
from tests.collectors.helpers import SPIN, collect, of_kind, processes

pytestmark = pytest.mark.live

INTERVAL = 0.2


def overheads(events: list[Event]) -> list[Overhead]:
    return [event for event in events if isinstance(event, Overhead)]


def has_overheads(count: int) -> Callable[[list[Event]], bool]:
    return lambda events: len(overheads(events)) >= count


def cpu_seconds(pid: int) -> float:
    stat = read_stat(pid)
    return 0.0 if stat is None else stat.cpu


async def test_usage_distinguishes_a_busy_process_from_an_idle_one() -> None:
    def has_just_run(events: list[Event]) -> bool:
        """On a busy machine, even a spinning process gets no CPU in some intervals."""
        busy = [usage for usage in of_kind(events, ProcessUsage) if usage.label == "busy"]
        return has_overheads(4)(events) and bool(busy[-1].cpu_percent)

    with processes(SPIN, ["sleep", "60"]) as (busy, idle):
        targets = [Target("busy", busy.pid, Role.OTHER), Target("idle", idle.pid, Role.OTHER)]
        events = await collect(ActivityCollector(targets, interval=INTERVAL), has_just_run)

    usages = [event for event in events if isinstance(event, ProcessUsage)]
    first_busy, *_, last_busy = (usage for usage in usages if usage.label == "busy")
    *_, last_idle = (usage for usage in usages if usage.label == "idle")
    assert first_busy.cpu_percent is None
    assert last_busy.cpu_percent is not None and last_idle.cpu_percent is not None
    assert last_busy.cpu_percent > 5 * last_idle.cpu_percent
    assert last_idle.cpu_percent < 5
    assert last_idle.threads == 1
    assert last_idle.rss > 100_000


async def test_the_overhead_includes_perf() -> None:
    with processes(SPIN) as (fake_perf,):
        meter = OverheadMeter(lambda: (fake_perf.pid,))
        collector = ActivityCollector(overhead_meter=meter, interval=INTERVAL)
        overhead = overheads(await collect(collector, has_overheads(4)))[-1]

    assert 0 < overhead.perf_cpu_percent <= overhead.cpu_percent


async def test_the_python_sampler_is_not_counted_as_perf() -> None:
    with processes(SPIN) as (fake_sampler,):
        # The meter reads it twice. A clock tick in between would be 5% of so short an interval.

        def stop_and_list() -> tuple[int]:
            fake_sampler.send_signal(signal.SIGSTOP)
            os.waitpid(fake_sampler.pid, os.WUNTRACED)
            return (fake_sampler.pid,)

        def read_and_resume() -> float:
            seconds = cpu_seconds(fake_sampler.pid)
            fake_sampler.send_signal(signal.SIGCONT)
            return seconds

        meter = OverheadMeter(stop_and_list, read_and_resume)
        collector = ActivityCollector(overhead_meter=meter, interval=INTERVAL)
        overhead = overheads(await collect(collector, has_overheads(2)))[-1]

    assert overhead.sampler_cpu_percent > 5 * overhead.perf_cpu_percent
    assert overhead.cpu_percent >= overhead.sampler_cpu_percent


async def test_a_launched_command_is_not_counted_as_overhead_when_it_exits() -> None:
    with processes(SPIN) as (command,):

        def kill_command_then_wait(events: list[Event]) -> bool:
            if cpu_seconds(command.pid) > 1:
                command.kill()
                command.wait()
                events.clear()
            return command.poll() is not None and len(overheads(events)) >= 3

        targets = [Target("command", command.pid, Role.OTHER)]
        collector = ActivityCollector(targets, interval=INTERVAL)
        events = await collect(collector, kill_command_then_wait)

    # One second of CPU time, charged to a single interval, would be at least 500%.
    assert all(overhead.cpu_percent < 500 for overhead in overheads(events))
