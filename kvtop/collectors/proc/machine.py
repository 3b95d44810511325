"""Measures the load on the whole machine from /proc: CPUs, swap and TCP retransmits."""

from __future__ import annotations

import os
from operator import sub
from typing import NamedTuple

from msgspec import Struct

from kvtop.collectors.proc.process_table import ProcessTable
from kvtop.linux.procfs import network_counters, proc_bytes
from kvtop.model.events import MachineActivity
from kvtop.util.process_names import safe_name

_SATURATED_SHARE = 0.9
"""The CPU utilization above which other programs can slow the targets down."""
_SCAN_INTERVAL = 8.0
"""Seconds between two scans of all processes, which are expensive."""
_MAX_SCAN_AGE = 3 * _SCAN_INTERVAL
"""The oldest usable previous scan, in seconds. An older one would give a long-term average instead
of the current load."""
_CPU_COLUMNS = ("user", "nice", "system", "idle", "iowait", "irq", "softirq", "steal")
"""The columns of the first line of /proc/stat (proc_stat(5))."""


class TopProgram(Struct, frozen=True):
    """The program that uses the most CPU. The name is "" if that is not known."""

    name: str = ""
    cores: float = 0.0


class TopProgramFinder:
    """Finds the busiest program other than the targets, by comparing scans of all processes."""

    def __init__(self) -> None:
        self._table = ProcessTable(cpu_only=True)
        self._scanned_at = 0.0
        self._top = TopProgram()

    def find(self, now: float, target_pids: frozenset[int]) -> TopProgram:
        """Return the busiest program between the two latest scans, and scan again if it is due."""
        elapsed = now - self._scanned_at
        if elapsed < _SCAN_INTERVAL:
            return self._top
        self._scanned_at = now
        usage = self._scan(target_pids)
        is_current = usage and elapsed < _MAX_SCAN_AGE
        self._top = _top_program(usage, elapsed) if is_current else TopProgram()
        return self._top

    def _scan(self, target_pids: frozenset[int]) -> dict[str, dict[int, float]]:
        work, excluded = self._table.scan(), set(target_pids)
        usage: dict[str, dict[int, float]] = {}
        for pid, process in self._table.processes.items():
            if process.stat.parent in excluded:  # A target's workers are part of the target.
                excluded.add(pid)
            elif pid in work and pid not in excluded:
                usage.setdefault(safe_name(process.stat.comm), {})[pid] = work[pid].cpu_seconds
        return usage


def _top_program(usage: dict[str, dict[int, float]], elapsed: float) -> TopProgram:
    name, seconds_by_pid = max(usage.items(), key=lambda item: sum(item[1].values()))
    total = sum(seconds_by_pid.values())
    pid = max(seconds_by_pid, key=seconds_by_pid.__getitem__)
    # Name a PID only if it dominates, because one of many short-lived workers may have exited by
    # now.
    if seconds_by_pid[pid] > total / 2:
        name = f"{name}({pid})"
    return TopProgram(name, total / elapsed)


class CpuTicks(NamedTuple):
    """The CPU times of all CPUs in clock ticks, and the counts of forks and context switches."""

    total: int = 0
    busy: int = 0
    steal: int = 0
    system: int = 0
    iowait: int = 0
    forks: int = 0
    context_switches: int = 0


class _TcpSegments(Struct, frozen=True):
    retransmitted: int = 0
    sent: int = 0


class MachineMonitor:
    """Turns successive readings of the machine's cumulative counters into `MachineActivity`."""

    def __init__(self) -> None:
        self._has_swap = proc_bytes("swaps").count(b"\n") > 1  # The first line is a header.
        self._ticks = read_cpu_ticks()
        self._swap_ins = self._read_swap_ins()
        self._segments = _TcpSegments()
        self._network_pid = 0
        self._top_program_finder = TopProgramFinder()

    def read(
        self,
        now: float,
        interval: float,
        target_pids: frozenset[int] | None = None,
        network_pid: int = 0,
    ) -> MachineActivity | None:
        """Return the activity since the previous reading, or None if no clock tick has passed.

        TCP segments are counted in the network namespace of the process ``network_pid``. If
        ``target_pids`` is given and the CPUs are saturated, the result also names the busiest
        program other than the targets and kvtop.
        """
        previous_ticks, self._ticks = self._ticks, read_cpu_ticks()
        previous_swap_ins, self._swap_ins = self._swap_ins, self._read_swap_ins()
        added = CpuTicks(*map(sub, self._ticks, previous_ticks, strict=False))
        if added.total <= 0:
            return None
        cpus = os.cpu_count() or 1
        busy_cores = added.busy / added.total * cpus
        top_program = TopProgram()
        if target_pids is not None and busy_cores > _SATURATED_SHARE * cpus:
            top_program = self._top_program_finder.find(now, target_pids | {os.getpid()})
        segments = self._read_new_segments(network_pid)
        return MachineActivity(
            time=now,
            interval=interval,
            busy_cores=busy_cores,
            cpus=cpus,
            top_program=top_program.name,
            top_program_cores=top_program.cores,
            steal_cores=added.steal / added.total * cpus,
            swap_in_rate=(self._swap_ins - previous_swap_ins) / interval,
            retransmit_rate=segments.retransmitted / interval,
            segment_rate=segments.sent / interval,
            system_cores=added.system / added.total * cpus,
            iowait_cores=max(0, added.iowait) / added.total * cpus,
            fork_rate=added.forks / interval,
            context_switch_rate=added.context_switches / interval,
        )

    def _read_swap_ins(self) -> int:
        return _counter(proc_bytes("vmstat"), b"pswpin") if self._has_swap else 0

    def _read_new_segments(self, pid: int) -> _TcpSegments:
        """Return the TCP segments since the last reading, or zeros if ``pid`` changed or exited."""
        counters = network_counters(pid, "snmp", b"Tcp")
        # Discount spurious retransmits. A receiver that is short of CPU acknowledges late, and then
        # reports the duplicate with a DSACK (RFC 2883).
        needless = network_counters(pid, "netstat", b"TcpExt").get(b"TCPDSACKRecvSegs", 0)
        retransmitted = counters.get(b"RetransSegs", 0) - needless
        current = _TcpSegments(retransmitted, counters.get(b"OutSegs", 0))
        previous, self._segments = self._segments, current
        previous_pid, self._network_pid = self._network_pid, pid
        if not counters or pid != previous_pid:
            return _TcpSegments()
        return _TcpSegments(
            max(0, current.retransmitted - previous.retransmitted), current.sent - previous.sent
        )


def read_cpu_ticks() -> CpuTicks:
    """Return the machine's totals since it booted."""
    stat = proc_bytes("stat")
    values = stat.partition(b"\n")[0].split()[1:]
    if len(values) < len(_CPU_COLUMNS):
        return CpuTicks()
    ticks = dict(zip(_CPU_COLUMNS, map(int, values), strict=False))
    total = sum(ticks.values())
    return CpuTicks(
        total,
        busy=total - ticks["idle"] - ticks["iowait"],
        steal=ticks["steal"],
        system=ticks["system"] + ticks["irq"] + ticks["softirq"],
        iowait=ticks["iowait"],
        forks=_counter(stat, b"processes"),
        context_switches=_counter(stat, b"ctxt"),
    )


def _counter(file: bytes, name: bytes) -> int:
    return int((b"\n" + file).partition(b"\n" + name + b" ")[2].partition(b"\n")[0] or 0)
