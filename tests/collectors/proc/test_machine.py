"""Who fills a machine, and what it lacks."""

from __future__ import annotations

import os
import time
from pathlib import Path

import pytest

from kvtop.collectors.proc.machine import Machine, _OtherPrograms
from kvtop.events import MachineActivity
from kvtop.linux.procfs import all_pids, ancestors, read_stat
from tests.collectors.helpers import SPIN, processes
from tests.machine import on_machine


def test_on_a_full_machine_the_program_that_fills_it_is_known() -> None:
    others = _OtherPrograms()
    with processes(SPIN) as (busy,):

        def most(now: float) -> tuple[str, float]:
            family = {busy.pid, *ancestors(busy.pid)}
            return others.busiest(now, frozenset(all_pids()) - family)

        assert most(100.0) == ("", 0.0), "before a second look nothing is of now"
        while (stat := read_stat(busy.pid)) is not None and stat.cpu < 0.2:
            time.sleep(0.05)
        name, cpus = most(110.0)
        assert name.endswith(f"({busy.pid})") and cpus > 0
        name, _ = others.busiest(120.0, frozenset((os.getpid(),)))
        assert not name.endswith(f"({busy.pid})"), "a target's children are the target"
        assert most(200.0) == ("", 0.0)


def test_what_a_machine_lacks(tmp_path: Path) -> None:
    """Most of those that run tests have all their CPUs, no swap and a network without faults."""

    def write(look: int) -> None:
        files = {
            "swaps": "Filename Type\n/dev/sda2 partition\n",
            "stat": f"cpu  {50 * look} 0 0 {20 * look} 0 0 0 {30 * look} 0 0\n",
            "vmstat": f"pswpin {1000 * look}\npswpout 7\n",
            "7/net/snmp": f"Ip: 1\nTcp: OutSegs RetransSegs\nTcp: {50 * look} {3 * look}\nUdp: 1\n",
        }
        for name, text in files.items():
            (tmp_path / name).write_text("" if (name, look) == ("7/net/snmp", 4) else text)

    def look() -> list[MachineActivity | None]:
        write(1)
        watched, told = Machine(), []
        for number in (2, 3, 4):
            write(number)
            told.append(watched.read(2.0 * number, 2.0, frozenset(), pid=7))
        return told

    (tmp_path / "7" / "net").mkdir(parents=True)
    _, told, ended = on_machine({"/proc": tmp_path}, look)
    assert told and ended and (ended.segment_rate, ended.retransmit_rate) == (0, 0), (
        "process 7 has ended"
    )
    assert (told.busy_cores / told.cpus, told.steal_cores / told.cpus) == pytest.approx((0.8, 0.3))
    assert (told.swap_in_rate, told.segment_rate, told.retransmit_rate) == (500, 25, 1.5)
