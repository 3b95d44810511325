"""Rules for programs that start threads and child processes."""

from __future__ import annotations

from typing import Self

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.wall_time.thread_state import MIN_SPAWNS_PER_SECOND
from kvtop.diagnosis.bottleneck import Bottleneck
from kvtop.diagnosis.messages.base import Message, first_that_fits
from kvtop.diagnosis.messages.phrases import optional, places
from kvtop.diagnosis.metrics import ProgramMetrics, command_name
from kvtop.diagnosis.model import Kind, Severity
from kvtop.diagnosis.rules.base import BottleneckRule, FallbackRule, StandaloneRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import AtLeast, Evaluation, ratio
from kvtop.diagnosis.units import Unit
from kvtop.model.events import KernelState
from kvtop.model.profile.hotspots import share_with
from kvtop.util.formatting import duration_text, listing, rounded_number


class ChildWait(FallbackRule, frozen=True):
    """A function waits for a child process that could not be identified."""

    id = "child-wait"
    kind = Kind.CHILD

    def message(self) -> Message:
        return Message()


class SlowChild(BottleneckRule, frozen=True):
    """A function waits for a known child process."""

    id = "slow-child"
    kind = Kind.CHILD
    only_says_where = True

    commands: tuple[str, ...]
    function: AppFunction | None
    """Where the child spends its time."""
    starts_per_second: float
    """0 unless the child is started again and again."""

    MIN_RESTART_RATE = AtLeast(
        0.5, Unit.PER_SECOND, "At a lower rate, start-up time is not the likely cost."
    )
    MIN_STARTS = AtLeast(3, Unit.COUNT, "One or two starts in a short run are not a rate.")

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Name the short-lived children, or else the busiest process that waits for no child."""
        program, children = bottleneck.program, snapshot.children
        commands = children.commands or _busiest_leaf_command(program)
        if not checks.holds("the child process is known", bool(commands)):
            return None
        rate = program.processes_started_per_second
        starts = program.total(lambda interval: interval.child_processes.started)
        restarts = checks.passes(cls.MIN_RESTART_RATE, rate) and checks.passes(
            cls.MIN_STARTS, starts
        )
        return cls(commands, children.function, rate if restarts else 0.0)

    def message(self) -> Message:
        child = f"Slow child process: {', '.join(self.commands)}"
        runs = [f"{child} runs {place}" for place in places(self.function)] if self.function else []
        per_minute = rounded_number(60 * self.starts_per_second) if self.starts_per_second else ""
        restarts = optional("A new one is started ", per_minute, " times per minute.")
        return Message(first_that_fits(*runs, child), restarts)

    @property
    def blames_hottest_function(self) -> bool:
        """The function that waits is of less interest than the child's."""
        return self.function is None


def _busiest_leaf_command(program: ProgramMetrics) -> tuple[str, ...]:
    leaves = [
        process
        for process in program.processes
        if not any(
            KernelState.CHILD in thread.blocked_seconds for thread in process.threads.values()
        )
    ]
    if not leaves:
        return ()
    return (command_name(max(leaves, key=lambda process: process.cpu_cores).label),)


class ProcessChurn(BottleneckRule, frozen=True):
    """The program starts a process for each small task."""

    id = "process-churn"
    kind = Kind.PROCESSES

    starts_per_second: float
    commands: tuple[str, ...]

    CPU_SECONDS_PER_START = 0.002  # fork and exec of a small program
    MIN_STARTS_PER_SECOND = AtLeast(
        MIN_SPAWNS_PER_SECOND, Unit.PER_SECOND, "Fewer children are slow by themselves."
    )
    MIN_ESTIMATED_CPU_SHARE = AtLeast(
        0.1, Unit.SHARE, "At 2 ms per start, they must explain part of the CPU time."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Estimate what starting the processes costs."""
        program = bottleneck.program
        rate = program.processes_started_per_second
        if not checks.passes(cls.MIN_STARTS_PER_SECOND, rate):
            return None
        estimated_share = ratio(rate * cls.CPU_SECONDS_PER_START, program.cpu_cores)
        if not checks.passes(cls.MIN_ESTIMATED_CPU_SHARE, estimated_share):
            return None
        has_no_hot_function = snapshot.children.function is None
        if not checks.holds("no application function dominates the children", has_no_hot_function):
            return None
        return cls(rate, snapshot.children.most_started)

    def message(self) -> Message:
        return Message(
            f"At least {rounded_number(self.starts_per_second)} processes are started per second",
            optional("The program often starts ", listing(self.commands), "."),
            "do the work in-process, or give each child many tasks",
        )


class ThreadChurn(BottleneckRule, frozen=True):
    """The program starts a thread for each small task."""

    id = "thread-churn"
    kind = Kind.THREAD_CHURN

    starts_per_second: float

    CPU_SECONDS_PER_START = 0.0001  # pthread_create and exit
    NODEJS_WORKER_START = "node::(NewIsolate|CreateEnvironment)"
    MIN_STARTS_PER_SECOND = AtLeast(
        30, Unit.PER_SECOND, "Thread pools that grow and shrink start fewer."
    )
    MIN_ESTIMATED_CPU_SHARE = AtLeast(
        0.1, Unit.SHARE, "At 0.1 ms per start, they must explain part of the CPU time."
    )
    MIN_WORKERS_PER_SECOND = AtLeast(
        1, Unit.PER_SECOND, "A Node.js worker takes tens of milliseconds to start."
    )
    MIN_WORKER_START_SHARE = AtLeast(
        0.1, Unit.SHARE, "Starting Node.js workers must explain part of the CPU time."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Estimate what starting the threads costs; for Node.js workers, measure it."""
        program = bottleneck.program
        rate = program.threads_started_per_second
        if checks.passes(cls.MIN_WORKERS_PER_SECOND, rate):
            worker_share = share_with(snapshot.profile, cls.NODEJS_WORKER_START)
            if checks.passes(cls.MIN_WORKER_START_SHARE, worker_share):
                return cls(rate)
        if not checks.passes(cls.MIN_STARTS_PER_SECOND, rate):
            return None
        estimated_share = ratio(rate * cls.CPU_SECONDS_PER_START, program.cpu_cores)
        if not checks.passes(cls.MIN_ESTIMATED_CPU_SHARE, estimated_share):
            return None
        return cls(rate)

    def message(self) -> Message:
        return Message(
            f"{rounded_number(self.starts_per_second)} threads are started per second",
            recommendation="reuse threads from a pool",
        )


class ProcessCrashed(StandaloneRule, frozen=True):
    """A child process was ended by a signal that is no request to stop, such as SIGSEGV."""

    id = "process-crashed"
    kind = Kind.CRASH

    label: str
    signal: str
    seconds_into_run: float
    crashes: int = 1

    @property
    def severity(self) -> Severity:
        """Its work is lost."""
        return Severity.CRITICAL

    @property
    def cost(self) -> float:
        """It outranks any slowness."""
        return 4.0

    def message(self) -> Message:
        detail = f"That was seen {duration_text(self.seconds_into_run)} into the run."
        if self.crashes > 1:
            detail += f" There were {self.crashes:,} such exits in all."
        if self.signal == "SIGKILL":
            advice = "check dmesg for the OOM killer, and the parent's log for a timeout"
            return Message(f"{self.label} was killed by SIGKILL", detail, advice)
        advice = "read its error output, or open its core dump (ulimit -c, coredumpctl)"
        return Message(f"{self.label} crashed with {self.signal}", detail, advice)
