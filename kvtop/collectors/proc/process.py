"""What one process did between two readings of /proc: a `Process` holds the last one.

Most figures are differences of sums that the kernel keeps: CPU time, page faults, packets. Others
are counted by looks in between, as that requests wait at a server.
"""

from __future__ import annotations

import os
import random
import resource
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from heapq import nlargest
from operator import sub
from pathlib import Path
from statistics import fmean

from kvtop.collectors.proc.postgres import query_of, runs_query, transaction_holder
from kvtop.collectors.proc.sockets import NO_UPSTREAM, PacketCounts, SlowClient, Sockets, Upstream
from kvtop.collectors.thread_names import ThreadNames
from kvtop.events import (
    ChildActivity,
    CpuActivity,
    InboundActivity,
    IoActivity,
    MemoryActivity,
    OutboundActivity,
    ProcessActivity,
    ThreadActivity,
    WaitChannel,
)
from kvtop.linux import procfs
from kvtop.linux.cgroups import full_memory, most_limited_cpu_cgroup, read_cpu_limit
from kvtop.linux.procfs import ProcStat, ThreadTimes, private_memory, proc_bytes
from kvtop.linux.sock_diag import Connection
from kvtop.util.sanitize import safe_text

Started = Callable[[int, bool], int | None]
"""Counts the threads that a process has started so far, or with True its child processes, the
short-lived ones too; None if that is unknown."""


@dataclass(slots=True)
class _Seen:
    """What was counted of a process since its last ProcessActivity, whose fields say more."""

    doing: dict[int, Counter[WaitChannel]] = field(default_factory=dict)
    """By thread: how often it was found in what."""
    thread_counts: list[int] = field(default_factory=list)
    """How many threads there were at each look."""
    servers: Counter[str] = field(default_factory=Counter)
    """How often a thread waited for the answer of each server."""
    new_children: int = 0
    had_children: list[bool] = field(default_factory=list)
    queue_looks: int = 0
    queue_full: int = 0
    held_back: int = 0
    requests: int = 0
    questions: int = 0
    connected: int = 0
    dropped: int = 0
    fetched: Counter[str] = field(default_factory=Counter)
    """Bytes that each server sent."""


class Process:
    def __init__(
        self, label: str, pid: int, stat: ProcStat, sockets: Sockets, started: Started
    ) -> None:
        self.label = label
        self.pid = pid
        self.sockets = sockets
        self.seen = _Seen()
        self._names = ThreadNames()
        self._started = started

        # Sums at the last reading.
        self._stat = stat
        self._io = _read_io(pid)
        self.thread_times = procfs.schedstat(pid)
        self._threads_started: int | None = None
        self._forks: int | None = None
        self._cpu_of_children: dict[int, float] = {}
        """CPU seconds of each child; -1 until they are read."""
        self._seconds_limited: float | None = None
        """For how long its group had used up its CPU quota."""
        self._refaults: int | None = None
        """Of its group, if that has all the memory it may."""
        self._packets: dict[int, PacketCounts] | None = None
        """By the inode of the connection."""
        self._server = "", 0.0
        """Whom it waited for, and the CPU seconds of that."""
        self._asking: list[Connection] = []
        self._ignored: list[Connection] = []

        # Files and limits change seldom, and are read less often.
        self.ports: frozenset[int] = frozenset()
        """On which it listens."""
        self._open_files: int | None = None
        self._socket_inodes: frozenset[int] = frozenset()
        self._files_due_at = 0.0
        self._max_files: int | None = None
        self._limited_group: Path | None = None
        self._limits_read_at = 0.0

        # Clients that wait for an answer. How long they waited is known once it has come.
        self.slow_clients: list[SlowClient] = []
        self._upstream = NO_UPSTREAM
        """Whom the process waits for while ``slow_clients`` wait."""
        self._earlier_clients: tuple[list[SlowClient], list[float], Upstream] = [], [], NO_UPSTREAM
        """Who waited at the look before the last one, the average seconds that those waited
        who had an answer since, and whom the process itself waited for meanwhile."""
        self._clients_read_at = 0.0
        self._sockets_read_at = 0.0

    @property
    def is_postgres(self) -> bool:
        return self.label.startswith("postgres")

    def compare(self, stat: ProcStat, now: float, interval: float) -> ProcessActivity:
        """Return what the process did since its last reading, which the present one replaces."""
        pid = self.pid
        before, self._stat = self._stat, stat
        io_before, self._io = self._io, _read_io(pid)
        io_calls, io_bytes, disk_read = map(_increase, io_before, self._io)
        threads = self._compare_threads(stat.cpu - before.cpu)
        self._read_files(now)
        cpu_limit, seconds_limited = self._compare_cpu_limit()
        clients, waits, upstream = self._earlier_clients
        if not self.ports:  # it has no clients, but may wait for a server itself
            upstream = self.sockets.upstream(pid, self._socket_inodes)
        self._count_packets()
        seen, self.seen = self.seen, _Seen()
        servers = *seen.servers.most_common(1), (upstream.address, 0), *seen.fetched.most_common(1)
        server = next((address for address, _ in servers if address), "")
        server_before, self._server = self._server, (server, self.sockets.cpu_of(server))
        same_server = server_before[1] and server_before[0] == server
        children_cpu = self._compare_children() + max(0.0, stat.children - before.children)
        threads_before, self._threads_started = self._threads_started, self._started(pid, False)
        forks_before, self._forks = self._forks, self._started(pid, True)
        disk_faults, refaults_before = stat.disk_faults - before.disk_faults, self._refaults
        memory_limit, self._refaults = full_memory(pid) if disk_faults else (0, None)
        found_in = {doing for thread in threads for doing, _ in thread.wait_channels}
        is_busy = stat.cpu - before.cpu > 0.1 * interval or WaitChannel.TRANSACTION in found_in
        query, holder = self.sockets.query(pid, self._socket_inodes, server)
        unanswered = self._without_answer()
        return ProcessActivity(
            time=now,
            interval=interval,
            label=self.label,
            pid=pid,
            threads=threads,
            thread_count=stat.threads,
            threads_started=_increase(threads_before, self._threads_started),
            cpu=CpuActivity(
                stat.user - before.user, stat.system - before.system, cpu_limit, seconds_limited
            ),
            memory=MemoryActivity(
                private_memory(pid),
                min(disk_faults, _increase(refaults_before, self._refaults) or 0),
                memory_limit,
            ),
            io=IoActivity(io_calls, io_bytes, disk_read or 0, self._open_files, self._max_files),
            child_processes=ChildActivity(
                max(seen.new_children, _increase(forks_before, self._forks) or 0),
                children_cpu,
                interval * fmean(seen.had_children or [0]),
            ),
            inbound=InboundActivity(
                polls=seen.queue_looks,
                polls_with_backlog=seen.queue_full,
                slow_clients=len(clients),
                slow_clients_served=len(waits),
                slow_latency=fmean(waits) if waits else 0.0,
                back_to_back_clients=sum(client.asked_at_once for client in clients),
                packets_received=seen.requests,
                dropped_connections=seen.dropped,
            ),
            outbound=OutboundActivity(
                peer=self.sockets.with_program(pid, server),
                peer_cpu_seconds=max(0.0, self._server[1] - server_before[1])
                if same_server
                else 0.0,
                upstream=self.sockets.with_program(pid, upstream.address),
                pending_calls=upstream.connections,
                packets_sent=seen.questions,
                bytes_received=seen.fetched.total(),
                new_connections=seen.connected,
                unresponsive_server=self.sockets.with_program(
                    pid, unanswered.peer if unanswered else ""
                ),
                cannot_connect=unanswered is not None and unanswered.cannot_connect,
            ),
            nagle_delays=seen.held_back,
            query=query_of(pid) if is_busy and self.is_postgres else query,
            lock_holder=holder or _lock_holder(pid, found_in),
        )

    def _compare_threads(self, cpu: float) -> tuple[ThreadActivity, ...]:
        """Return the busiest of the threads that lived all the time, and all others as one.

        Of the ``cpu`` seconds of the process, the others have what the busiest leave.
        """
        before, self.thread_times = self.thread_times, procfs.schedstat(self.pid)
        increases = {
            tid: ThreadTimes(*map(sub, times, before.get(tid, ThreadTimes())))
            for tid, times in self.thread_times.items()
        }

        def busyness(tid: int) -> tuple[int, int]:
            """Who ran or wanted to comes first, then who woke up."""
            times = increases[tid]
            return times.ran_ns + times.queued_ns, times.runs

        lived = [tid for tid in increases if tid in before]
        doing = self.seen.doing
        threads = []
        for tid in nlargest(24, lived, key=busyness):
            ran_ns, queued_ns, runs = increases.pop(tid)
            name = self._names.name(self.pid, tid)
            looks = tuple(doing.pop(tid, Counter()).items())
            threads.append(ThreadActivity(tid, name, ran_ns / 1e9, queued_ns / 1e9, runs, looks))
        # The others are what is left in ``increases`` and ``doing``.
        alive = fmean(self.seen.thread_counts or [len(self.thread_times)]) - len(threads)
        if alive > 0:
            ran = max(0.0, cpu - sum(thread.cpu_seconds for thread in threads))
            queued = sum(times.queued_ns for times in increases.values()) / 1e9
            runs = sum(times.runs for times in increases.values())
            looks = tuple(sum(doing.values(), Counter[WaitChannel]()).items())
            threads.append(ThreadActivity(0, "others", ran, queued, runs, looks, alive))
        return tuple(threads)

    def _without_answer(self) -> Connection | None:
        """One that its server does not take, or whose question it has ignored at two readings.

        A server that has answered closes its end at once when its client does.
        """
        still_ignored = self.sockets.ignored(self.pid, self._ignored)
        self._ignored = self.sockets.ignored(self.pid, self._asking)
        self._asking = self.sockets.long_asking(self.pid, self._socket_inodes)
        shut_out = [one for one in self._asking if one.cannot_connect]
        found = shut_out if 2 * len(shut_out) > len(self._asking) else still_ignored
        return next(iter(found), None)

    def _compare_children(self) -> float:
        """CPU seconds since the last reading of the children that live."""
        increase = 0.0
        for pid, before in list(self._cpu_of_children.items()):
            parts = proc_bytes(f"{pid}/schedstat").split()
            if not parts:
                del self._cpu_of_children[pid]
                continue
            cpu = int(parts[0]) / 1e9
            self._cpu_of_children[pid] = cpu
            increase += cpu - before if before >= 0 else 0.0
        return increase

    def _compare_cpu_limit(self) -> tuple[float, float]:
        """Return how many CPUs its group may use, and for how many seconds since the last call
        these were used up; 0 and 0 without a limit."""
        limit = read_cpu_limit(self._limited_group) if self._limited_group is not None else None
        before, self._seconds_limited = self._seconds_limited, None
        if limit is None:
            return 0.0, 0.0
        self._seconds_limited = limit.reached
        return limit.cpus, max(0.0, limit.reached - before) if before is not None else 0.0

    def _read_files(self, now: float) -> None:
        """List the open files, many of them less often; every few seconds read limits and ports."""
        if now >= self._files_due_at:
            began = time.thread_time()
            self._open_files, self._socket_inodes = _open_files(self.pid)
            self._files_due_at = now + (time.thread_time() - began) / self.sockets.budget
        is_due = now - self._limits_read_at >= 5.0
        if is_due or not self.ports:  # a server that has just begun does not listen yet
            self.ports = self.sockets.ports_of(self.pid, self._socket_inodes)
        if is_due:
            self._limits_read_at = now
            self._limited_group = most_limited_cpu_cgroup(self.pid)
            with suppress(OSError):
                self._max_files = resource.prlimit(self.pid, resource.RLIMIT_NOFILE)[0]

    def look_for_children(self, tid: int) -> bool:
        """Count the new children; return whether the thread has any."""
        children = [*map(int, proc_bytes(f"{self.pid}/task/{tid}/children").split())]
        for child in children:
            if child not in self._cpu_of_children:
                self._cpu_of_children[child] = -1.0
                self.seen.new_children += 1
        self.seen.had_children.append(bool(children))
        return bool(children)

    def server_waited_for(self, inode: int, writes: bool) -> str | None:
        """Return the server that a call on a socket waits for, as `Sockets.peer` does."""
        server = self.sockets.peer(self.pid, inode, self.ports, writes)
        if server:
            self.seen.servers[server] += 1
            self.seen.held_back += self.sockets.is_delayed_by_nagle(self.pid, self.ports, inode)
        return server

    def look_at_sockets(self, now: float) -> None:
        """See whether clients of a server wait, if there is a new reading of the sockets."""
        read_at = self.sockets.read(self.pid, now)
        if not read_at or read_at == self._sockets_read_at:
            return
        self._sockets_read_at = read_at
        self.seen.queue_looks += 1
        self.seen.queue_full += self.sockets.has_backlog(self.pid, self._socket_inodes, self.ports)
        self.seen.held_back += self.sockets.is_delayed_by_nagle(self.pid, self.ports)
        # Short-lived connections are only counted if sockets and files are read together.
        self._read_files(now)
        self._count_packets()
        self.sockets.follow_clients(self.pid, self._socket_inodes, self.ports)
        # Never in step with clients that ask once a second.
        if now >= self._clients_read_at + random.uniform(0.4, 1.0):
            self._look_at_clients(now)

    def _look_at_clients(self, now: float) -> None:
        sockets, pid, inodes = self.sockets, self.pid, self._socket_inodes
        waits = sockets.waits(pid, self.slow_clients, now - self._clients_read_at)
        self._earlier_clients = self.slow_clients, waits, self._upstream
        self._clients_read_at = now
        has_query = self.is_postgres and runs_query(pid)
        slow = self.slow_clients = sockets.slow_clients(pid, inodes, self.ports, has_query)
        self._upstream = sockets.upstream(pid, inodes, slow) if slow else NO_UPSTREAM

    def _count_packets(self) -> None:
        """Count the packets from clients and to other servers since the last call."""
        before = self._packets
        self._packets = self.sockets.count_packets(self.pid, self._socket_inodes, self.ports)
        if before is None:  # what went through the connections by then is not of now
            return
        for inode, packets in self._packets.items():
            old = before.get(inode, PacketCounts())
            self.seen.requests += max(0, packets.from_clients - old.from_clients)
            self.seen.questions += max(0, packets.to_servers - old.to_servers)
            self.seen.connected += bool(packets.server) and inode not in before
            self.seen.dropped += max(0, packets.dropped - before.get(inode, packets).dropped)
            self.seen.fetched[packets.server] += max(0, packets.received - old.received)


def _read_io(pid: int) -> tuple[int | None, int | None, int | None]:
    """Return the calls of a process that read or wrote so far, their bytes, and those that it read
    from disks."""
    lines = (line.split() for line in proc_bytes(f"{pid}/io").splitlines())
    io = {parts[0]: int(parts[1]) for parts in lines if len(parts) == 2}
    if not io:
        return None, None, None
    return io[b"syscr:"] + io[b"syscw:"], io[b"rchar:"] + io[b"wchar:"], io[b"read_bytes:"]


def _increase(before: int | None, now: int | None) -> int | None:
    """The difference; None if a number is unknown, or counting began anew."""
    return None if before is None or now is None or now < before else now - before


def _open_files(pid: int) -> tuple[int | None, frozenset[int]]:
    """How many files a process has open, None if that is not to be read; its sockets' inodes."""
    folder = f"{pid}/fd"
    try:
        names = os.listdir(f"/proc/{folder}")  # noqa: PTH208
    except OSError:
        return None, frozenset()
    inodes = {socket_inode(procfs.proc_link(f"{folder}/{name}")) for name in names[:2000]}
    return len(names), frozenset(inodes - {0})


def socket_inode(target: str) -> int:
    """The inode of the socket that a file descriptor links to (socket:[12]); 0 for other files."""
    return int(target[8:-1]) if target.startswith("socket:[") else 0


def _lock_holder(pid: int, found_in: set[WaitChannel]) -> str:
    """Who has the transaction or file that a thread of the process waits for; '' if unknown."""
    if WaitChannel.TRANSACTION in found_in:
        return transaction_holder(pid)
    return _holder_of_file(pid) if WaitChannel.FILE_LOCK in found_in else ""


def _holder_of_file(pid: int) -> str:
    holder = b"0"
    for words in map(bytes.split, proc_bytes("locks").splitlines()):
        # Those who wait for a lock are listed below it, with an arrow.
        if words[1] != b"->":
            holder = words[4]
        elif int(words[5]) == pid:
            name = safe_text(procfs.proc_text(f"{int(holder)}/comm").strip(), 40)
            return f"{name} (PID {int(holder)})" if name else ""
    return ""
