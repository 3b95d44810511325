"""What the whole machine does and lacks, from /proc alone: CPUs, swap, lost packets."""

from __future__ import annotations

import os
from operator import sub
from typing import NamedTuple

from kvtop.events import MachineActivity
from kvtop.linux.procfs import all_pids, proc_bytes, read_stat
from kvtop.util.sanitize import safe_text

_SECONDS_BETWEEN_SEARCHES = 8.0


class _OtherPrograms:
    """Finds the program that uses most of the CPUs and is no target."""

    def __init__(self) -> None:
        self._used: dict[int, float] = {}
        """CPU seconds by process."""
        self._read_at = 0.0
        self._busiest = "", 0.0

    def busiest(self, now: float, targets: frozenset[int]) -> tuple[str, float]:
        """Return its name and how many CPUs it uses; ("", 0) if that is not known yet."""
        seconds = now - self._read_at
        if seconds < _SECONDS_BETWEEN_SEARCHES:
            return self._busiest
        before, self._used, self._read_at = self._used, {}, now
        cpu_by_program: dict[str, dict[int, float]] = {}
        own = set(targets)
        for pid in all_pids():
            stat = read_stat(pid) if pid not in own else None
            if stat is not None and stat.parent in own:
                own.add(pid)  # a database's workers are the database
            elif stat is not None:
                self._used[pid] = stat.cpu
                increase = max(0.0, stat.cpu - before.get(pid, 0.0))
                cpu_by_program.setdefault(safe_text(stat.comm), {})[pid] = increase
        self._busiest = "", 0.0
        # Without a recent look before this one, it would be the average of a long time.
        if before and seconds < 3 * _SECONDS_BETWEEN_SEARCHES:
            name, by_pid = max(cpu_by_program.items(), key=lambda item: sum(item[1].values()))
            cpu, pid = sum(by_pid.values()), max(by_pid, key=by_pid.__getitem__)
            # Without the PID if no single process used most: short-lived ones may have exited.
            self._busiest = f"{name}({pid})" if by_pid[pid] > cpu / 2 else name, cpu / seconds
        return self._busiest


class _CpuSums(NamedTuple):
    """Clock ticks of all CPUs since the machine's start, and pages read back from swap."""

    total: int
    used: int
    stolen: int
    """Kept by the host of a virtual machine."""
    swapped_pages: int


class _TcpSums(NamedTuple):
    resent: int = 0
    sent: int = 0


class Machine:
    """Compares each reading of the machine's sums with the one before."""

    def __init__(self) -> None:
        self._has_swap = proc_bytes("swaps").count(b"\n") > 1
        self._cpu = _read_cpu_sums(self._has_swap)
        self._tcp = _TcpSums()
        self._tcp_pid = 0
        self._others = _OtherPrograms()

    def read(
        self, now: float, interval: float, targets: frozenset[int], pid: int
    ) -> MachineActivity | None:
        """``pid`` is a process in whose network packets are counted. None: no time has passed."""
        before, self._cpu = self._cpu, _read_cpu_sums(self._has_swap)
        ticks = self._cpu.total - before.total
        if ticks <= 0:
            return None
        cpus = os.cpu_count() or 1
        busy = (self._cpu.used - before.used) / ticks * cpus
        other, other_busy = "", 0.0
        if busy > 0.9 * cpus:
            other, other_busy = self._others.busiest(now, targets)
        tcp = self._read_tcp(pid)
        return MachineActivity(
            time=now,
            interval=interval,
            busy_cores=busy,
            cpus=cpus,
            top_program=other,
            top_program_cores=other_busy,
            steal_cores=(self._cpu.stolen - before.stolen) / ticks * cpus,
            swap_in_rate=(self._cpu.swapped_pages - before.swapped_pages) / interval,
            retransmit_rate=tcp.resent / interval,
            segment_rate=tcp.sent / interval,
        )

    def _read_tcp(self, pid: int) -> _TcpSums:
        """Return what was added since the last reading; 0 if ``pid`` is another or has ended."""
        tables = proc_bytes(f"{pid}/net/snmp").partition(b"\nTcp: ")[2]
        names, _, counts = tables.partition(b"Tcp: ")
        sums = dict(zip(names.split(), map(int, counts.split()), strict=False))
        now = _TcpSums(sums.get(b"RetransSegs", 0), sums.get(b"OutSegs", 0))
        before, self._tcp = self._tcp, now
        pid_before, self._tcp_pid = self._tcp_pid, pid
        return _TcpSums(*map(sub, now, before)) if sums and pid == pid_before else _TcpSums()


def _read_cpu_sums(has_swap: bool) -> _CpuSums:
    # user, nice, system, idle, iowait, irq, softirq, steal
    ticks = [int(word) for word in proc_bytes("stat").split(b"\n", 1)[0].split()[1:9]]
    if len(ticks) < 8:
        return _CpuSums(0, 0, 0, 0)
    _, _, swapped = proc_bytes("vmstat").partition(b"pswpin ") if has_swap else (b"", b"", b"0")
    total, idle = sum(ticks), ticks[3] + ticks[4]
    return _CpuSums(total, total - idle, ticks[7], int(swapped.split(b"\n", 1)[0]))
