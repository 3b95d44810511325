"""Rules for CPU time that goes to system calls."""

from __future__ import annotations

from typing import Self

from kvtop.diagnosis.bottleneck import Bottleneck
from kvtop.diagnosis.messages.base import Message
from kvtop.diagnosis.model import Kind
from kvtop.diagnosis.rules.base import BottleneckRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import AtLeast, AtMost, Evaluation
from kvtop.diagnosis.units import Unit, percent
from kvtop.model.profile.hotspots import share_with, system_calls
from kvtop.util.formatting import listing, rounded_number


class SmallIo(BottleneckRule, frozen=True):
    """Unbuffered I/O: the kernel's cost per call dwarfs the data that is moved.

    Typical cause: read(1) or an unbuffered write per record, inside a loop.
    """

    id = "small-io"
    kind = Kind.SYSCALLS

    calls_per_second: float
    mean_bytes_per_call: float

    MIN_CALLS_PER_CPU_SECOND = AtLeast(
        100_000, Unit.PER_SECOND, "This leaves at most 10 µs of CPU time between two calls."
    )
    MAX_MEAN_BYTES = AtMost(512, Unit.BYTES, "Library buffers hold 4 KiB or more.")
    MIN_KERNEL_SHARE = AtLeast(0.3, Unit.SHARE, "Below this, a buffer would save too little.")

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Compare the rate and the size of read and write calls."""
        program = bottleneck.program
        calls = program.io_calls_per_second
        if not checks.holds("the program uses CPU time", program.cpu_cores > 0):
            return None
        # No buffer helps against many small requests, and only their number would rule that out.
        has_clients = any(process.receives_requests for process in program.processes)
        is_known = not has_clients or snapshot.request_rate > 0
        if not checks.holds("it has no clients, or their requests are traced", is_known):
            return None
        if not checks.passes(cls.MIN_CALLS_PER_CPU_SECOND, calls / program.cpu_cores):
            return None
        mean_bytes = program.io_bytes_per_second / calls
        if not checks.passes(cls.MAX_MEAN_BYTES, mean_bytes):
            return None
        if not checks.passes(cls.MIN_KERNEL_SHARE, program.kernel_cores / program.cpu_cores):
            return None
        return cls(calls, mean_bytes)

    def message(self) -> Message:
        return Message(
            f"Unbuffered I/O: {rounded_number(self.calls_per_second)} system calls per second",
            recommendation="read and write through a buffer",
        )


class SmallRequests(BottleneckRule, frozen=True):
    """A server makes many small reads and writes because its clients send many small requests.

    The thresholds of `small-io` apply too. A buffer cannot help, because each response must be sent
    before its client sends the next request.
    """

    id = "small-requests"
    kind = Kind.SYSCALLS

    calls_per_second: float

    MAX_CALLS_PER_REQUEST = AtMost(
        4, Unit.COUNT, "A request needs a read and a write, and twice that in a proxy."
    )
    MAX_BYTES_PER_REQUEST = AtMost(
        1024, Unit.BYTES, "Larger requests, such as bulk uploads, gain little from batching."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Compare the number of small reads and writes with the number of requests."""
        requests_per_second = snapshot.request_rate
        if not checks.holds("the program serves traced requests", requests_per_second > 0):
            return None
        io = SmallIo.detect(snapshot, bottleneck, checks)
        if io is None:
            return None
        calls_per_request = io.calls_per_second / requests_per_second
        if not checks.passes(cls.MAX_CALLS_PER_REQUEST, calls_per_request):
            return None
        if not checks.passes(cls.MAX_BYTES_PER_REQUEST, calls_per_request * io.mean_bytes_per_call):
            return None
        return cls(io.calls_per_second)

    def message(self) -> Message:
        return Message(
            f"Many small requests: {rounded_number(self.calls_per_second)} system calls per second",
            recommendation="pipeline or batch requests in the clients, or add server processes",
        )


class SyscallOverhead(BottleneckRule, frozen=True):
    """System calls use most of the CPU time."""

    id = "syscall-overhead"
    kind = Kind.SYSCALLS

    cpu_share: float
    syscalls: tuple[str, ...]

    SYSCALL_ENTRY = "do_syscall_64|el0_svc"  # x86-64 and arm64
    MIN_CPU_SHARE = AtLeast(0.5, Unit.SHARE, "The kernel then costs more than the application.")

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Measure the samples below the kernel's system call entry."""
        share = share_with(snapshot.profile, cls.SYSCALL_ENTRY)
        if not checks.passes(cls.MIN_CPU_SHARE, share):
            return None
        syscalls = tuple(system_calls(snapshot.profile))
        if not checks.holds("the system calls have names", bool(syscalls)):
            return None
        return cls(share, syscalls)

    def message(self) -> Message:
        return Message(
            f"System calls use {percent(self.cpu_share)} of CPU time",
            f"The kernel is busy with {listing(self.syscalls)}.",
            "make fewer system calls: batch them, or cache their results",
        )
