"""Tests the parser of perf stat's output, and the collector on real processes."""

from __future__ import annotations

import asyncio
import sys
import threading
from functools import partial
from pathlib import Path

import psutil
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.collectors.perf.stat import PerfAccess, PerfStat, with_sampled
from kvtop.collectors.perf.stat_output import StatParser
from kvtop.model.events import CollectorStatus, CounterReading, Event, Health, Role, Target
from tests.collectors.helpers import (
    FIXTURES,
    SPIN,
    collect,
    of_kind,
    processes,
    read_line,
    running,
    send_line,
    until,
)
from tests.environment import needs_perf
from tests.faults.helpers import put_before_perf


def parse(text: bytes, size: int, is_system_wide: bool = False) -> list[CounterReading]:
    parser = StatParser("node0", is_system_wide)
    readings = []
    for offset in range(0, len(text), size):
        readings += parser.feed(text[offset : offset + size], 10.0)
    return readings + parser.end_interval()


def test_hardware_counters_are_parsed_with_scaling_and_missing_values() -> None:
    text = (FIXTURES / "perf_stat_hardware.constructed.csv").read_bytes()
    readings = parse(text, len(text))
    first = {r.event: r for r in readings if r.time < 10.0}
    assert first["task-clock"].value == 475.5 and first["task-clock"].unit == "msec"
    assert first["cycles:u"].value == 1.5e9 and first["cycles:u"].running == 0.625
    assert first["instructions:u"].value == 3e9
    assert first["cache-misses:u"].value is None and first["cache-misses:u"].supported
    assert first["branch-misses:u"].value is None and not first["branch-misses:u"].supported
    assert first["cycles:u"].interval == pytest.approx(0.500605363)
    assert first["cycles:u"].time == pytest.approx(10.0 - 0.500605363)
    second = {r.event: r for r in readings if r.time == 10.0}
    assert second["cycles"].value == pytest.approx(650) and second["cycles"].running == 1
    assert second["instructions"].value is None and second["instructions"].supported
    assert second["cycles"].interval == pytest.approx(0.500605363)


def cycles_on_two_kinds(first: str, second: str, time: float = 0.5) -> bytes:
    """Return perf's lines for an interval, given "COUNT;RUNNING_NS;PERCENT" of each kind."""
    lines = []
    for pmu, fields in ("armv8_cortex_a55", first), ("armv8_cortex_a76", second):
        count, _, running = fields.partition(";")
        lines.append(f"{time};{count};;{pmu}/cycles/u;{running};;\n")
    return "".join(lines).encode()


@pytest.mark.parametrize("size", [1, 1000])
@pytest.mark.parametrize(
    ("first", "second", "cycles"),
    [
        pytest.param("1000;250;25.00", "2000;750;75.00", 1750, id="on both"),
        pytest.param("1000;249;24.00", "2000;751;75.00", 1751, id="shares rounded down"),
        pytest.param("<not counted>;0;0.00", "2000;1000;100.00", 2000, id="on one"),
        pytest.param("1000;500;100.00", "2000;500;100.00", 3000, id="not scaled by perf"),
    ],
)
def test_a_process_that_changes_the_kind_of_core_is_counted_exactly(
    first: str, second: str, cycles: int, size: int
) -> None:
    (reading,) = parse(cycles_on_two_kinds(first, second), size)
    assert (reading.event, reading.value) == ("cycles:u", pytest.approx(cycles))
    assert reading.running == pytest.approx(1)


def test_multiplexing_on_two_kinds_of_core_gives_an_estimate_for_the_whole_time() -> None:
    (reading,) = parse(cycles_on_two_kinds("1000;125;12.50", "2000;375;37.50"), 1000)
    assert reading.value == pytest.approx(1750, rel=0.01)
    assert reading.running == pytest.approx(0.5, abs=0.03)


def test_the_kinds_of_core_of_a_whole_machine_are_added_as_perf_scaled_them() -> None:
    text = cycles_on_two_kinds("1000;500;50.00", "2000;1000;100.00")
    (reading,) = parse(text, 1000, is_system_wide=True)
    assert (reading.value, reading.running) == (3000, 0.5)


def test_a_reading_is_returned_as_soon_as_all_kinds_of_core_are_known_to_be_there() -> None:
    parser, half = StatParser("node0"), "1000;500;50.00"
    assert parser.feed(cycles_on_two_kinds(half, half, time=1.0), 101) == []
    readings = parser.feed(cycles_on_two_kinds(half, half, time=2.0), 102)
    assert [reading.time for reading in readings] == [101, 102]


def test_the_cycles_of_a_cache_are_not_added_to_those_of_the_cores() -> None:
    text = b"0.5;7;;armv8_pmuv3_0/cycles/;1;100.00;;\n0.5;9;;arm_dsu_0/cycles/;1;100.00;;\n"
    values = {reading.event: reading.value for reading in parse(text, 1000)}
    assert values == {"cycles": 7, "arm_dsu_0/cycles/": 9}


def test_a_line_without_running_times_counts_as_not_multiplexed() -> None:
    (reading,) = parse(b"0.5;7;;cycles\n", 1000)
    assert (reading.value, reading.running) == (7, 1)


def test_counters_that_ran_on_no_kind_of_core_add_up_to_zero() -> None:
    (reading,) = parse(cycles_on_two_kinds("0;0;0.00", "0;0;0.00"), 1000)
    assert (reading.value, reading.running) == (0, 0)


def test_an_interval_without_a_duration_gives_no_reading() -> None:
    assert parse(b"0.0;7;;cycles;1;100.00;;\n", 1000) == []


def test_unsupported_counters_have_no_value() -> None:
    text = (FIXTURES / "perf_stat_virtual.recorded.csv").read_bytes()
    readings = {r.event: r for r in parse(text, len(text))}
    assert readings["context-switches"].value == 48
    assert not readings["cycles"].supported and readings["cycles"].value is None


@given(st.integers(1, 200))
def test_any_chunking_gives_the_same_readings(size: int) -> None:
    text = (FIXTURES / "perf_stat_virtual.recorded.csv").read_bytes()
    pieces = parse(text, size)
    assert [(r.event, r.value, r.interval) for r in pieces] == [
        (r.event, r.value, r.interval) for r in parse(text, len(text))
    ]


LINE = st.sampled_from(
    [
        "1.5;",
        "2.5;7;;cycles;1;50.00;;\n",
        "1.5;9;;x\n",
        ";",
        "\n",
        "1e5;nan;;a\n",
        "\x1b[2J",
        "9" * 30,
    ]
)


@given(st.lists(LINE | st.text(max_size=10), max_size=20))
def test_garbage_gives_no_impossible_readings(pieces: list[str]) -> None:
    for reading in parse("".join(pieces).encode(errors="replace"), 5):
        assert reading.interval > 0
        assert reading.value is None or reading.value >= 0
        assert 0 <= reading.running <= 1
        assert reading.event.isprintable() and reading.unit.isprintable()


@pytest.mark.live
@needs_perf
async def test_counts_real_processes_and_follows_a_new_pid() -> None:
    with processes(SPIN, SPIN) as (first, second):
        stat = PerfStat([Target("node0", first.pid, Role.OTHER)], interval=0.2)
        children: tuple[int, ...] = ()

        def done(events: list[Event]) -> bool:
            nonlocal children
            labels = {e.label for e in task_clocks(events)}
            if labels == {"node0"}:
                stat.retarget([Target("node1", second.pid, Role.OTHER)])
            children = stat.child_pids
            return labels == {"node0", "node1"}

        events = await collect(stat, done)
    for reading in task_clocks(events):
        assert reading.value is not None
        # The milliseconds of CPU time cannot exceed the length of the interval.
        assert 0 < reading.value <= reading.interval * 1000 * 1.1
    assert len(children) == 1 and not psutil.pid_exists(children[0])
    assert [e.health for e in events if isinstance(e, CollectorStatus)] == [Health.OK]


def task_clocks(events: list[Event]) -> list[CounterReading]:
    readings = [e for e in events if isinstance(e, CounterReading)]
    return [r for r in readings if r.event == "task-clock" and r.value]


def test_kernel_only_events_are_unsupported_for_an_ordinary_user() -> None:
    """perf 6.1 reports 0 context-switches:u to a user who may not profile the kernel."""
    (reading,) = parse(b"     0.5;0;;context-switches:u;1403539;100.00;;\n", 100)
    assert reading.value is None and not reading.supported
    (faults,) = parse(b"     0.5;45;;page-faults:u;1246208;100.00;;\n", 100)
    assert faults.value == 45


def test_an_idle_interval_counts_as_zero() -> None:
    (reading,) = parse(b"1.0;<not counted>;msec;task-clock;0;100.00;;\n", 100)

    assert reading.value == 0


def test_a_counter_that_never_got_its_turn_is_unknown() -> None:
    (reading,) = parse(b"1.0;<not counted>;;cycles;0;0.00;;\n", 100)

    assert reading.value is None


@pytest.mark.parametrize("amount", [b"201.5;msec", b"201500000;", b"201500000;ns"])
def test_a_clock_is_read_in_the_unit_that_perf_prints(amount: bytes) -> None:
    (reading,) = parse(b"1.0;" + amount + b";task-clock;201500000;100.00;;\n", 100)

    assert (reading.value, reading.unit) == (pytest.approx(201.5), "msec")


@pytest.mark.live
@needs_perf
async def test_a_started_target_can_have_its_context_switches_from_proc() -> None:
    """perf does not count them for an ordinary user."""
    with processes(SPIN) as (program,):
        stat = PerfStat(
            [Target("node0", program.pid, Role.OTHER)], 0.1, access=PerfAccess.USER_SPACE
        )
        events: list[Event] = []
        async with running(stat, events.append):
            wanted = {"task-clock", "context-switches"}
            await until(lambda: wanted <= {each.event for each in of_kind(events, CounterReading)})
            (perf,) = stat.child_pids

            assert "context-switches" not in " ".join(psutil.Process(perf).cmdline())


@pytest.mark.live
async def test_an_ordinary_user_keeps_the_context_switches_of_a_program_with_children() -> None:
    """Root would get them from perf by then."""
    with processes((sys.executable, "-c", FAMILY)) as (program,):
        read_line(program)
        stat = PerfStat(
            interval=0.1, is_attached=True, access=PerfAccess.USER_SPACE, has_hardware=False
        )
        stat.retarget(
            [Target("node0", program.pid, Role.OTHER)],
            [Target("child", 0, Role.OTHER, parent=program.pid)],
        )
        events: list[Event] = []

        def switches() -> float:
            readings = of_kind(events, CounterReading)
            return sum(each.value or 0 for each in readings if each.event == "context-switches")

        async with running(stat, events.append):
            await until(lambda: events)
            send_line(program, b"child\nturn")
            await until(lambda: switches() >= 500)

            assert not stat.child_pids


def test_timestamps_do_not_drift_when_output_is_read_late() -> None:
    parser = StatParser("node0")
    line = "     {}.0;7;;page-faults;1;100.00;;\n"
    late = [0.0, 0.4, 0.0, 0.3]
    readings = []
    for number, delay in enumerate(late, 1):
        readings += parser.feed(line.format(number).encode(), 100 + number + delay)
    assert [r.time for r in readings] == [101, 102, 103, 104]


def test_sampled_events_are_also_counted_but_only_once() -> None:
    assert with_sampled(
        ("page-faults", "cycles"), ["{faults,sched:sched_switch}:S", "cycles:P", "cycles:u"]
    ) == (*("page-faults", "cycles"), "sched:sched_switch", "cycles:u")


@pytest.mark.parametrize(
    ("printed", "name"),
    [
        ("faults:u", "page-faults:u"),
        ("cpu/cycles/k", "cycles:k"),
        ("cycles:Gu", "cycles:uG"),
        ("cycles:ukp", "cycles"),
        ("task-clock:u", "task-clock"),
    ],
)
def test_a_counter_keeps_the_modifiers_that_restrict_it(printed: str, name: str) -> None:
    parser = StatParser("app")

    (reading,) = *parser.feed(f"0.5;45;;{printed};1;100.00\n".encode(), 1), *parser.end_interval()

    assert reading.event == name


def test_an_event_is_counted_on_each_chosen_kind_of_core_unless_it_is_on_all() -> None:
    loads = "cpu_core/mem-loads/", "cpu_atom/mem-loads/"
    assert with_sampled(["cycles"], ["cpu_core/cpu-cycles/P", *loads]) == ("cycles", *loads)


FAMILY = """
import subprocess, sys, threading, time
def turn(length):
    for _ in range(length):
        time.sleep(0.0001)
print(flush=True)
for line in sys.stdin:
    if line == "turn\\n":
        turn(500)
    elif line == "threads\\n":
        threads = [threading.Thread(target=time.sleep, args=(0.3,)) for _ in range(20)]
        for thread in threads: thread.start()
        for thread in threads: thread.join()
    elif line == "sleep\\n":
        threading.Thread(target=subprocess.run, args=[("sleep", "60")]).start()
    elif line == "child\\n":
        subprocess.run((sys.executable, "-c", "pass"))
    print(flush=True)
"""


@pytest.mark.live
@pytest.mark.parametrize("short_lived", [b"child", b"threads"])
@needs_perf
async def test_perf_stat_starts_only_when_proc_is_no_longer_accurate(short_lived: bytes) -> None:
    """An attached perf event slows down every context switch of the target."""
    with processes((sys.executable, "-c", FAMILY)) as (program,):
        read_line(program)
        stat = PerfStat(
            [Target("node0", program.pid, Role.OTHER)],
            interval=0.1,
            is_attached=True,
            has_hardware=False,
        )
        events: list[Event] = []
        readings = partial(of_kind, events, CounterReading)

        def count(event: str) -> float:
            return sum(reading.value or 0 for reading in readings() if reading.event == event)

        async with running(stat, events.append):
            await until(readings)
            send_line(program, b"turn")
            await until(lambda: count("context-switches") >= 500)
            assert not stat.child_pids
            assert 0 < count("task-clock") < 1000 * sum(reading.interval for reading in readings())
            assert {"cycles", "instructions"} <= {r.event for r in readings() if not r.supported}
            send_line(program, short_lived)
            await until(lambda: stat.child_pids)
            # Starting an interpreter causes about a thousand page faults. Nothing else here does.
            before = count("page-faults")
            while short_lived == b"child" and count("page-faults") < before + 500:
                send_line(program, b"child")
                await asyncio.sleep(0.1)


@pytest.mark.live
@needs_perf
async def test_a_child_that_has_just_exited_does_not_stop_the_counting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """perf fails if any of the listed processes is gone."""
    put_before_perf(tmp_path, LATE_PERF, monkeypatch)
    with processes((sys.executable, "-c", FAMILY)) as (program,):
        read_line(program)
        stat = PerfStat(
            [Target("node0", program.pid, Role.OTHER)],
            interval=0.1,
            is_attached=True,
            has_hardware=False,
        )
        events: list[Event] = []
        async with running(stat, events.append):
            await until(lambda: events)
            send_line(program, b"sleep\nchild")
            await until((tmp_path / "ended").exists)
            await until(lambda: stat.child_pids)
            before = len(events)
            await until(lambda: len(events) > before)
    statuses = [event for event in events if isinstance(event, CollectorStatus)]
    assert [status.health for status in statuses] == [Health.OK]


@pytest.mark.live
async def test_children_are_listed_beside_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    threads: list[threading.Thread] = []

    def list_children(*_: object) -> tuple[int, ...]:
        threads.append(threading.current_thread())
        return ()

    monkeypatch.setattr("kvtop.collectors.perf.stat.started_since", list_children)
    with processes(("sleep", "60")) as (program,):
        stat = PerfStat(interval=0.1, is_attached=True, has_hardware=False)
        stat.retarget(
            [Target("node0", program.pid, Role.OTHER)],
            [Target("child", 0, Role.OTHER, parent=program.pid)],
        )
        async with running(stat, lambda event: None):
            await until(lambda: threads)
    assert threading.current_thread() not in threads


@pytest.mark.live
@pytest.mark.parametrize(("chosen", "uses_perf"), [((), False), (("minor-faults",), True)])
@needs_perf
async def test_perf_counts_very_many_threads_only_for_a_chosen_event(
    chosen: tuple[str, ...], uses_perf: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvtop.collectors.perf.stat._MAX_THREADS_FOR_PERF", 0)
    with processes((sys.executable, "-c", "while True: pass")) as (program,):
        counted = "task-clock", "context-switches", *chosen
        stat = PerfStat([Target("node0", program.pid, Role.OTHER)], 0.1, counted)
        events: list[Event] = []
        async with running(stat, events.append):
            await until(lambda: any(reading.value for reading in of_kind(events, CounterReading)))

            assert bool(stat.child_pids) is uses_perf
    known = {
        reading.event for reading in of_kind(events, CounterReading) if reading.value is not None
    }
    assert uses_perf or known == {"task-clock"}


LATE_PERF = """
import os, pathlib, sys, time
pids = sys.argv[sys.argv.index("-p") + 1].split(",") if "-p" in sys.argv else []
for pid in pids[1:]:
    os.kill(int(pid), 9)
    while os.path.exists(f"/proc/{pid}"): time.sleep(0.01)
    pathlib.Path(__file__).with_name("ended").touch()
os.execv(REAL, ["perf", *sys.argv[1:]])
"""
"""A perf wrapper that kills the target's children just before it attaches to them."""
