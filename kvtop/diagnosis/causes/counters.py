"""Rates and shares of a whole program that may explain a cause: CPU, I/O, threads and children.

The stacks of a `Cause` may show only that ``write`` is hot. The kernel's counters add that there
are 400,000 calls per CPU second with 12 bytes each, which lets a rule in `label_rules` say
"unbuffered I/O". All values cover the diagnosed time range.
"""

from __future__ import annotations

from functools import cached_property

from msgspec import Struct

from kvtop.analysis.functions.native_work import GARBAGE_COLLECTION, share_of
from kvtop.analysis.outline.model import InChildren
from kvtop.analysis.wall_time.slices import Slice, waiter_count
from kvtop.diagnosis.decision_table import ratio
from kvtop.diagnosis.metrics import ProgramMetrics
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.model.events import KernelState, ThreadState
from kvtop.model.profile.runtime_frames import COLLECTOR_THREADS

_MAX_SECONDS_OF_SMALL_TASK = 0.1
"""Maximum mean lifetime of child processes that count as short-lived. Above it, their start-up cost
of a few milliseconds does not matter.
"""


class CauseCounters(Struct, frozen=True, dict=True):
    """Process counters, such as CPU use and I/O rates, that may explain a slowdown."""

    snapshot: Snapshot
    program: ProgramMetrics
    child_commands: InChildren | None
    """The child processes that the profiled command waited for. None unless the command has ended
    and that wait is the cause.
    """

    @cached_property
    def cores(self) -> float:
        """The mean number of cores that the program uses."""
        return self.program.cpu_cores

    @cached_property
    def share_of_collector_threads(self) -> float:
        """The share of the program's CPU time in the garbage collector, in any thread."""
        threads = self.program.cpu_share_of_threads(COLLECTOR_THREADS)
        return max(threads, share_of(self.snapshot.profile, GARBAGE_COLLECTION))

    @cached_property
    def kernel_share(self) -> float:
        """The share of the program's CPU time that is spent in the kernel."""
        return ratio(self.program.kernel_cores, self.cores)

    @cached_property
    def io_calls_per_cpu_second(self) -> float:
        """The number of read and write system calls per second of CPU time."""
        return ratio(self.program.io_calls_per_second, self.cores) if self.cores else 0.0

    @cached_property
    def bytes_per_io_call(self) -> float:
        """The mean number of bytes per read or write system call."""
        return ratio(self.program.io_bytes_per_second, self.program.io_calls_per_second)

    @cached_property
    def io_calls_per_request(self) -> float:
        """The reads and writes per served request; infinite if the request rate is unknown."""
        return ratio(self.program.io_calls_per_second, self.snapshot.request_rate)

    @cached_property
    def io_bytes_per_request(self) -> float:
        """The bytes read and written per request; infinite if the request rate is unknown."""
        return ratio(self.program.io_bytes_per_second, self.snapshot.request_rate)

    @cached_property
    def is_pipelined(self) -> bool:
        """Whether clients already send several commands at a time."""
        requests = self.snapshot.traffic.requests if self.snapshot.traffic else ()
        has_batches = sum(request.messages > 1 for request in requests) > len(requests) / 2
        return has_batches or self.io_calls_per_request < 1

    @cached_property
    def has_untraced_clients(self) -> bool:
        """Whether the program receives requests, but their rate is unknown."""
        has_clients = any(process.receives_requests for process in self.program.processes)
        return has_clients and not self.snapshot.request_rate

    @cached_property
    def threads_started(self) -> float:
        """How many threads the program has started in the diagnosed time range."""
        return self.program.total(lambda interval: interval.threads_started)

    @cached_property
    def threads_per_second(self) -> float:
        """How many threads the program starts per second of wall time."""
        return self.program.threads_started_per_second

    @cached_property
    def threads_per_cpu_second(self) -> float:
        """How many threads the program starts per second of its CPU time."""
        return ratio(self.threads_per_second, self.cores)

    @cached_property
    def processes_started(self) -> float:
        """How many processes the program has started in the diagnosed time range."""
        return self.program.total(lambda interval: interval.child_processes.started)

    @cached_property
    def processes_per_second(self) -> float:
        """How many processes the program starts per second of wall time."""
        return self.program.processes_started_per_second

    @cached_property
    def processes_per_cpu_second(self) -> float:
        """How many processes the program starts per second of its CPU time."""
        return ratio(self.processes_per_second, self.cores)

    @cached_property
    def has_slow_children(self) -> bool:
        """Whether child processes seem to spend their time on work rather than on start-up."""
        commands = self.child_commands
        return self.snapshot.children.function is not None or (
            commands is not None
            and commands.lifetime_seconds > _MAX_SECONDS_OF_SMALL_TASK * len(commands.spans)
        )

    @cached_property
    def _gil_waits(self) -> list[Slice]:
        return [piece for piece in self.snapshot.work if piece.state is ThreadState.GIL]

    @cached_property
    def gil_waiters(self) -> int:
        """The number of threads that wait for the global interpreter lock."""
        return waiter_count(self._gil_waits) if self._gil_waits else 0

    @cached_property
    def share_of_gil_waits(self) -> float:
        """The share of wall time that the threads contending for the GIL spend waiting for it."""
        return self.snapshot.program.share_of_thread_time(self._gil_waits)

    @cached_property
    def share_of_flushes(self) -> float:
        """The share of the program's disk wait time that is in flushes, such as fsync."""
        flushes, others = map(self.program.seconds_in, (KernelState.SYNC, KernelState.DISK))
        return ratio(flushes, flushes + others)

    @cached_property
    def disk_read_rate(self) -> float:
        """The bytes per second that the program reads from block devices."""
        return self.program.disk_read_bytes_per_second
