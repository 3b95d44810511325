"""Machine-wide load, and the search for the program that causes it."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtop.collectors.proc.machine import MachineMonitor, TopProgram, TopProgramFinder
from kvtop.linux.procfs import all_pids, ancestors, read_stat
from kvtop.model.events import MachineActivity
from tests.collectors.helpers import SPIN, processes
from tests.machine import on_machine

pytestmark = pytest.mark.live

NETWORK_PID = 7


@pytest.fixture
def busy_pid() -> Iterator[int]:
    with processes(SPIN) as (busy,):
        yield busy.pid


def all_except(pid: int) -> frozenset[int]:
    """Return targets that leave one process, so that other load cannot affect the test."""
    return frozenset(all_pids()) - {pid, *ancestors(pid)}


def wait_until_it_has_used_cpu(pid: int) -> None:
    while (stat := read_stat(pid)) is not None and stat.cpu < 0.2:
        time.sleep(0.05)


def test_the_top_program_is_unknown_after_the_first_scan(busy_pid: int) -> None:
    assert TopProgramFinder().find(100.0, all_except(busy_pid)) == TopProgram()


def test_the_top_program_is_found_by_the_second_scan(busy_pid: int) -> None:
    finder = TopProgramFinder()
    finder.find(100.0, all_except(busy_pid))
    wait_until_it_has_used_cpu(busy_pid)

    top = finder.find(110.0, all_except(busy_pid))

    assert top.name.endswith(f"({busy_pid})")
    assert top.cores > 0


def test_a_child_of_a_target_is_not_the_top_program(busy_pid: int) -> None:
    finder = TopProgramFinder()
    finder.find(100.0, all_except(busy_pid))
    wait_until_it_has_used_cpu(busy_pid)

    top = finder.find(110.0, frozenset((os.getpid(),)))

    assert not top.name.endswith(f"({busy_pid})")


def test_a_stale_scan_is_not_compared_with(busy_pid: int) -> None:
    finder = TopProgramFinder()
    finder.find(100.0, all_except(busy_pid))

    assert finder.find(200.0, all_except(busy_pid)) == TopProgram()


def write_proc_files(proc: Path, step: int, needless: int = 0) -> None:
    """Write the counters of a machine with CPU steal, swapping and TCP retransmits."""
    (proc / "swaps").write_text("Filename Type\n/dev/sda2 partition\n")
    (proc / "stat").write_text(f"cpu  {50 * step} 0 0 {20 * step} 0 0 0 {30 * step} 0 0\n")
    (proc / "vmstat").write_text(f"pswpin {1000 * step}\npswpout 7\n")
    snmp = proc / str(NETWORK_PID) / "net" / "snmp"
    snmp.parent.mkdir(parents=True, exist_ok=True)
    snmp.write_text(f"Ip: 1\nTcp: OutSegs RetransSegs\nTcp: {50 * step} {3 * step}\nUdp: 1\n")
    snmp.with_name("netstat").write_text(f"TcpExt: TCPDSACKRecvSegs\nTcpExt: {needless * step}\n")


def second_interval(proc: Path, process_exits: bool = False, needless: int = 0) -> MachineActivity:
    """Return the activity in the second interval of two seconds on a fake /proc."""

    def measure() -> MachineActivity | None:
        write_proc_files(proc, 1, needless)
        monitor = MachineMonitor()
        write_proc_files(proc, 2, needless)
        monitor.read(2.0, 2.0, frozenset(), NETWORK_PID)
        write_proc_files(proc, 3, needless)
        if process_exits:
            (proc / str(NETWORK_PID) / "net" / "snmp").unlink()
        return monitor.read(4.0, 2.0, frozenset(), NETWORK_PID)

    activity = on_machine({"/proc": proc}, measure)
    assert activity is not None
    return activity


def test_steal_swapping_and_retransmits_are_reported_as_rates(tmp_path: Path) -> None:
    activity = second_interval(tmp_path)

    assert activity.busy_cores / activity.cpus == pytest.approx(0.8)
    assert activity.steal_cores / activity.cpus == pytest.approx(0.3)
    assert activity.swap_in_rate == 500
    assert (activity.segment_rate, activity.retransmit_rate) == (25, 1.5)


def test_a_segment_that_had_arrived_after_all_is_no_loss(tmp_path: Path) -> None:
    assert second_interval(tmp_path, needless=2).retransmit_rate == 0.5


def test_tcp_rates_are_zero_once_the_process_has_exited(tmp_path: Path) -> None:
    activity = second_interval(tmp_path, process_exits=True)

    assert (activity.segment_rate, activity.retransmit_rate) == (0, 0)
