"""What targets use and what kvtop itself takes, told once a second."""

from __future__ import annotations

from collections.abc import Callable

from kvtop.collectors.proc.collector import ActivityCollector
from kvtop.collectors.proc.overhead import OverheadMeter
from kvtop.events import Event, Overhead, ProcessUsage, Role, Target
from kvtop.linux.procfs import read_stat
from tests.collectors.helpers import SPIN, collect, processes


def readings(enough: int) -> Callable[[list[Event]], bool]:
    return lambda events: sum(isinstance(e, Overhead) for e in events) >= enough


async def test_a_busy_process_and_an_idle_one() -> None:
    with processes(SPIN, ["sleep", "60"]) as (busy, idle):
        targets = [Target("busy", busy.pid, Role.OTHER), Target("idle", idle.pid, Role.OTHER)]
        collector = ActivityCollector(
            targets, overhead_meter=OverheadMeter(lambda: (busy.pid,)), interval=0.2
        )
        events = await collect(collector, readings(4))
    usages = [e for e in events if isinstance(e, ProcessUsage)]
    by_label = {label: [u for u in usages if u.label == label] for label in ("busy", "idle")}
    assert by_label["busy"][0].cpu_percent is None
    busy_percent, idle_percent = by_label["busy"][-1].cpu_percent, by_label["idle"][-1].cpu_percent
    assert busy_percent is not None and idle_percent is not None
    assert busy_percent > 5 * idle_percent and idle_percent < 5
    assert by_label["idle"][-1].threads == 1 and by_label["idle"][-1].rss > 100_000
    own = [e for e in events if isinstance(e, Overhead)][-1]
    # What was named as perf's process is part of the whole.
    assert own.perf_cpu_percent > 0 and own.cpu_percent >= own.perf_cpu_percent


async def test_the_python_samplers_part_is_not_counted_as_perfs() -> None:
    with processes(SPIN) as (busy,):

        def cpu() -> float:
            stat = read_stat(busy.pid)
            return stat.cpu

        events = await collect(
            ActivityCollector(overhead_meter=OverheadMeter(lambda: (busy.pid,), cpu), interval=0.2),
            readings(2),
        )
    own = [e for e in events if isinstance(e, Overhead)][-1]
    assert own.spy_cpu_percent > 5 * own.perf_cpu_percent
    assert own.cpu_percent >= own.spy_cpu_percent


async def test_a_command_that_ended_is_not_our_own_cpu() -> None:
    with processes(SPIN) as (busy,):

        def ended(events: list[Event]) -> bool:
            if (stat := read_stat(busy.pid)) is not None and stat.cpu > 1:
                busy.kill()
                busy.wait()
                events.clear()
            return busy.poll() is not None and readings(3)(events)

        collector = ActivityCollector([Target("busy", busy.pid, Role.OTHER)], interval=0.2)
        events = await collect(collector, ended)
    # Its second of CPU within a tenth of one would be 1000 %.
    assert all(e.cpu_percent < 500 for e in events if isinstance(e, Overhead))
