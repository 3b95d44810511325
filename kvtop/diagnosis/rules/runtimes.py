"""Rules for the CPU time of a runtime itself, and of code whose functions have no names."""

from __future__ import annotations

from typing import Self

from msgspec.structs import replace

from kvtop.analysis.native_work import COMPILING_PHP, NativeWork, recognize, share_of
from kvtop.analysis.runtime_threads import OWN_THREADS
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.analysis.wall_time.slices import total_seconds
from kvtop.collectors.symbols.runtimes import JitRuntime
from kvtop.diagnosis.bottleneck import Bottleneck
from kvtop.diagnosis.messages.base import Message
from kvtop.diagnosis.metrics import command_name
from kvtop.diagnosis.model import Kind, View
from kvtop.diagnosis.rules.base import BottleneckRule, ProcessRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import AtLeast, Evaluation, ratio
from kvtop.diagnosis.units import Unit, percent
from kvtop.diagnosis.unnamed_code import busiest_own_threads, identify_unnamed_code
from kvtop.model.events import ThreadState
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.interpreters import KnownInterpreter


class JvmOverhead(BottleneckRule, frozen=True):
    """The JVM's own threads, such as its compilers, use more CPU time than Java code does."""

    id = "jvm-overhead"
    kind = Kind.CPU
    has_own_headline = False

    busiest: Frame
    """The frame that stands for the busiest kind of these threads."""

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Check whether the time outside of the application is that of the JVM's threads."""
        if not checks.holds("the time has no function names", bottleneck.is_outside_application):
            return None
        busiest = busiest_own_threads(snapshot, bottleneck.slices)
        if not checks.exists(busiest, "most of it is in the JVM's own threads"):
            return None
        return cls(busiest)

    def message(self) -> Message:
        return Message(recommendation=OWN_THREADS[self.busiest].advice)


class JitSymbolsMissing(BottleneckRule, frozen=True):
    """The hot code was compiled by a JIT that wrote no perf map, so it has no function names."""

    id = "jit-symbols-missing"
    kind = Kind.CPU
    has_own_headline = False

    runtime: JitRuntime
    pid: str
    """Not a number, because hysteresis lets numbers differ a little."""

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Check whether the unnamed code belongs to a known runtime."""
        if not checks.holds("the time has no function names", bottleneck.is_outside_application):
            return None
        code = identify_unnamed_code(snapshot)
        if not checks.exists(code.runtime, "the code is JIT-compiled"):
            return None
        return cls(code.runtime, str(code.pid))

    def message(self) -> Message:
        return Message(
            detail="The JIT-compiled functions have no symbols.",
            recommendation=self.runtime.enable_map_hint.format(pid=self.pid),
        )


class InterpretedCode(BottleneckRule, frozen=True):
    """The hot code is Perl, R, or a version of PHP or Ruby whose functions kvtop cannot name."""

    id = "interpreted-code"
    kind = Kind.CPU
    has_own_headline = False

    interpreter: KnownInterpreter
    work: NativeWork | None
    """The interpreter's activity, if its own functions reveal it."""

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Check whether the samples are in a known interpreter."""
        if not checks.holds("no function stands out", bottleneck.function is None):
            return None
        code = identify_unnamed_code(snapshot)
        if not checks.exists(code.interpreter, "the code is an interpreter"):
            return None
        if not checks.holds("its functions have no names", not code.has_named_functions):
            return None
        return cls(code.interpreter, recognize(snapshot.profile))

    def message(self) -> Message:
        interpreter, work = self.interpreter, self.work
        limitation = f"kvtop cannot name {interpreter.language} functions."
        if work is None:
            return Message(
                detail=limitation, recommendation=f"profile it with {interpreter.profiler}"
            )
        share = percent(work.share)
        return Message(
            detail=f"{share} of CPU time is spent {work.description}. {limitation}",
            recommendation=work.recommendation,
        )

    def message_beside_route(self) -> Message:
        """Leave out the detail: the route says the same, of its own time."""
        return replace(self.message(), detail="")


class SymbolsMissing(BottleneckRule, frozen=True):
    """The hot code is in a stripped executable or library."""

    id = "symbols-missing"
    kind = Kind.CPU
    has_own_headline = False

    is_shared_library: bool

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Check whether the unnamed code is in a file without symbols."""
        if not checks.holds("the time has no function names", bottleneck.is_outside_application):
            return None
        code = identify_unnamed_code(snapshot)
        if not checks.holds("the hottest file has no symbols", code.is_stripped):
            return None
        return cls(".so" in code.name)

    def message(self) -> Message:
        # Users can rebuild their own program, but libraries mostly come from the distribution.
        fix = "install its debug symbols"
        if not self.is_shared_library:
            fix = f"build it without strip if it is yours; otherwise {fix}"
        return Message(recommendation=f"{fix}, or set DEBUGINFOD_URLS")


class PhpRecompiling(ProcessRule, frozen=True):
    """PHP compiles its source files again and again, because OPcache is off or full.

    Every request pays for this, so it is reported even if the server has capacity left.
    """

    id = "php-recompiling"
    kind = Kind.CPU
    view = View.FLAMEGRAPH
    slows_every_request = True
    incidental = ("work_share",)

    cpu_share: float
    work_share: float = 1.0
    """The share of the workers' active time, which includes their waits for a database."""

    MIN_CORES = AtLeast(
        0.05, Unit.CORES, "A server that hardly runs may be compiling each file for the first time."
    )
    MIN_CPU_SHARE = AtLeast(0.3, Unit.SHARE, "With a warm OPcache, PHP compiles next to nothing.")

    @classmethod
    def detect(cls, snapshot: Snapshot, process: ProcessTotals, checks: Evaluation) -> Self | None:
        """Measure the samples of all workers in PHP's compiler, and match only their parent."""
        is_first = process is cls._first_process_of_busiest_command(snapshot)
        if not checks.holds("the process stands for all workers", is_first):
            return None
        if not checks.passes(cls.MIN_CORES, snapshot.program.cpu_cores):
            return None
        share = share_of(snapshot.profile, COMPILING_PHP)
        if not checks.passes(cls.MIN_CPU_SHARE, share):
            return None
        # The parent's wait for its workers is the same time once more.
        work = [piece for piece in snapshot.work if piece.state is not ThreadState.CHILD]
        on_cpu = (piece for piece in work if piece.state is ThreadState.ON_CPU)
        return cls(share, share * ratio(total_seconds(on_cpu), total_seconds(work)))

    @staticmethod
    def _first_process_of_busiest_command(snapshot: Snapshot) -> ProcessTotals:
        processes = snapshot.program.processes
        command = command_name(max(processes, key=lambda process: process.cpu_cores).label)
        family = (process for process in processes if command_name(process.label) == command)
        return min(family, key=lambda process: process.pid)

    def message(self) -> Message:
        return Message(
            f"Compiling PHP files uses {percent(self.cpu_share)} of CPU time",
            recommendation=COMPILING_PHP.recommendation,
        )

    @property
    def cost(self) -> float:
        """From a third of the time on, it outranks the finding that the interpreter is busy."""
        return 3 * self.work_share
