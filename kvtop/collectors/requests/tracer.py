"""Loads ``requests.bpf.o``, switches it on and off, and reads what it has recorded."""

from __future__ import annotations

import os
import platform
import re
import struct
import time
from dataclasses import dataclass, field
from pathlib import Path

from kvtop.collectors.requests import records
from kvtop.collectors.requests.labels import labeler_within
from kvtop.collectors.requests.records import NS, Exchange, OpenExchange
from kvtop.events import UNIX_SOCKET
from kvtop.linux.libbpf import BpfObject, load_library
from kvtop.linux.permissions import may_load_bpf, read_permissions
from kvtop.linux.procfs import INITIAL_PID_NAMESPACE

OBJECT_PATH = Path(__file__).with_name("requests.bpf.o")
KERNEL_TYPES_PATH = Path("/sys/kernel/btf/vmlinux")
MIN_KERNEL = (5, 15)
"""It added bpf_task_pt_regs."""
MIN_KERNEL_FOR_SOCKET_HOOKS = (6, 3)
SOCKET_HOOKS = ("data_ready", "received", "sent")
SYSCALL_HOOKS = ("tcp_segment", "syscall_exit")
_COMMON_HOOKS = ("state_changed", "switched", "waking")
_PERMANENT_HOOKS = ("forked", "exited")
MAX_EXCHANGES_PER_READING = 4000
MAX_SLICES_PER_READING = 20_000
"""Both are several times what `pacing` aims for. They bound kvtop's CPU and memory in a burst."""
_MAX_RECORDS_PER_READING = 100_000  # more than the ring buffer holds
_MAX_OPEN_EXCHANGES = 2048
_MAX_CPU_SECONDS_TO_LABEL = 0.1  # per reading; enough for a thousand ordinary queries
_ROUNDING_SECONDS = 1e-6  # of a time that went to the kernel and back
_U32, _U64 = struct.Struct("=I"), struct.Struct("=Q")
_ONLY_KEY = _U32.pack(0)


def kernel_version() -> tuple[int, ...]:
    """Return the major and minor version of the running kernel."""
    return tuple(map(int, re.findall(r"\d+", platform.release())[:2]))


def why_unavailable() -> tuple[str, str] | None:
    """Return why requests cannot be measured here and how to fix it, or None if they can.

    The fix is an imperative in lower case, and is empty if there is none.
    """
    if platform.machine() != "x86_64":
        return "measuring works only on x86-64", ""
    if kernel_version() < MIN_KERNEL or not KERNEL_TYPES_PATH.exists():
        return "measuring needs Linux 5.15 or newer, built with BTF", ""
    if not may_load_bpf():
        if may_load_bpf(read_permissions().root_capabilities):
            return "measuring needs root", "run kvtop with sudo"
        fix = "run kvtop on the host, or add --cap-add BPF --cap-add PERFMON to the container"
        return "measuring needs CAP_BPF and CAP_PERFMON", fix
    if load_library() is None:
        return "libbpf is not installed", "run sudo apt install libbpf1 (Fedora, Arch: libbpf)"
    return None


@dataclass
class Settings:
    """How much the kernel reports. Durations are in seconds."""

    keep_requests: float = 0.0
    """A request of the user's targets that takes this long is always reported."""
    keep_others: float = 0.0
    """The same for calls, and for the requests of the servers that they reach."""
    min_slice: float = 0.001
    """A thread reports its waits at most this often."""
    max_hops: int = 0


@dataclass
class Reading:
    """Everything that the kernel has recorded since the previous reading."""

    exchanges: list[Exchange] = field(default_factory=list)
    slices: list[bytes] = field(default_factory=list)
    responses: int = 0
    """The exact number that the user's targets have sent."""
    lost_records: int = 0
    hook_calls: int = 0
    """On the CPU that had the most."""


class Tracer:
    """The BPF program. It starts paused. It is not thread-safe, and its methods raise OSError."""

    def __init__(self, use_socket_hooks: bool | None = None) -> None:
        """Load the program. By default it uses the cheapest hooks that the kernel has."""
        if use_socket_hooks is None:
            use_socket_hooks = kernel_version() >= MIN_KERNEL_FOR_SOCKET_HOOKS
        used, unused = (
            (SOCKET_HOOKS, SYSCALL_HOOKS) if use_socket_hooks else (SYSCALL_HOOKS, SOCKET_HOOKS)
        )
        self.settings = Settings()
        self.since = 0.0
        """When tracing last resumed."""
        self.is_paused = True
        self._hooks = (*used, *_COMMON_HOOKS)
        namespace = Path("/proc/self/ns/pid").stat().st_ino
        self._pid_namespace = 0 if namespace == INITIAL_PID_NAMESPACE else namespace
        self._previous_counters: list[tuple[int, ...]] = []

        self._object = bpf = BpfObject(OBJECT_PATH, without=unused)
        self._settings = bpf.map("settings", _U32.size, records.SETTINGS.size)
        self._counters = bpf.map("counters", _U32.size, records.COUNTERS.size * bpf.possible_cpus)
        self._watched = bpf.map("watched", _U32.size, _U32.size)
        self._pending = bpf.map("pending", _U64.size, records.EXCHANGE_SIZE)
        self._threads = bpf.map("threads", _U32.size, records.SLICE_SIZE)
        try:
            bpf.open_ring("records")
            self.apply_settings()
            for hook in _PERMANENT_HOOKS:
                bpf.attach(hook)
        except OSError:
            bpf.close()
            raise

    def close(self) -> None:
        """Remove the program from the kernel."""
        self._object.close()

    def watch(self, pid: int) -> None:
        """Trace a process, and the children that it starts from now on."""
        self._watched.set(_U32.pack(pid), _U32.pack(0))

    def apply_settings(self) -> None:
        """Pass `settings` on to the kernel."""
        settings = self.settings
        times = self.since, settings.keep_requests, settings.keep_others, settings.min_slice
        nanoseconds = (round(seconds / NS) for seconds in times)
        value = records.SETTINGS.pack(*nanoseconds, self._pid_namespace, settings.max_hops)
        self._settings.set(_ONLY_KEY, value)

    def resume(self) -> None:
        """Start tracing. Exchanges that are in progress now are never reported."""
        if not self.is_paused:
            return
        # Until every hook is attached, a time in the future makes the program distrust its state.
        self.since = time.monotonic() + 1.0
        self.apply_settings()
        for hook in self._hooks:
            self._object.attach(hook)
        self.since, self.is_paused = time.monotonic(), False
        self.apply_settings()

    def pause(self) -> None:
        """Detach from the hooks that are called often, so that tracing costs nothing."""
        self.is_paused = True
        for hook in self._hooks:
            self._object.detach(hook)

    def read(self) -> Reading:
        """Return the new records, and the increase of the counters."""
        counters = list(records.COUNTERS.iter_unpack(self._counters.get(_ONLY_KEY) or b""))
        received = self._object.consume_ring(_MAX_RECORDS_PER_READING)
        exchanges = [data for data in received if data[0] != records.RECORD_SLICE]
        slices = [data for data in received if data[0] == records.RECORD_SLICE]
        labeler = labeler_within(_MAX_CPU_SECONDS_TO_LABEL)
        reading = Reading(
            records.decode_exchanges(exchanges, MAX_EXCHANGES_PER_READING, labeler),
            slices[-MAX_SLICES_PER_READING:],
        )
        before = self._previous_counters or [(0, 0, 0)] * len(counters)
        for new, old in zip(counters, before, strict=True):
            hook_calls, responses, lost = (a - b for a, b in zip(new, old, strict=True))
            reading.hook_calls = max(reading.hook_calls, hook_calls)
            reading.responses += responses
            reading.lost_records += lost
        self._previous_counters = counters
        return reading

    def open_exchanges(self, now: float, min_age_to_verify: float) -> list[Exchange]:
        """Return the exchanges that have no response yet.

        No hook sees a Unix socket being closed, so the descriptors of old exchanges are checked.
        """
        exchanges = []
        labeler = labeler_within(_MAX_CPU_SECONDS_TO_LABEL)
        for key in self._pending.keys(_MAX_OPEN_EXCHANGES):
            data = self._pending.get(key)
            if data is None:
                continue
            opened = records.decode_open_exchange(data, now, labeler)
            exchange = opened.exchange
            if not exchange.is_unanswered or exchange.seconds <= 0:
                continue
            is_stale = exchange.began < self.since
            if not is_stale and exchange.seconds >= min_age_to_verify:
                try:
                    is_stale = _is_closed(opened)
                except PermissionError:
                    # It stays, so that its response counts. A hook removes closed TCP sockets.
                    if exchange.endpoint == UNIX_SOCKET:
                        continue
            if is_stale:
                self._pending.delete(key)
            else:
                exchanges.append(exchange)
        return exchanges

    def slice_in_progress(self, thread: int) -> bytes | None:
        """Return a thread's unfinished ``struct slice``, by its kernel TID."""
        data = self._threads.get(_U32.pack(thread))
        if data is None or records.decode_slice(data).began < self.since - _ROUNDING_SECONDS:
            return None  # The thread may have done anything while tracing was paused.
        return data


def _is_closed(opened: OpenExchange) -> bool:
    """Return whether an exchange's socket is gone. Raises PermissionError if that is unknown."""
    try:
        link = os.readlink(f"/proc/{opened.exchange.pid}/fd/{opened.fd}")  # noqa: PTH115 (faster)
    except PermissionError:
        raise
    except OSError:
        return True
    return link != f"socket:[{opened.inode}]"
