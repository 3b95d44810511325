"""Rules that explain time on the CPU."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import ClassVar, Self

from kvtop.analysis.hot_path import HotPath
from kvtop.analysis.native_work import (
    COMPILING_PHP,
    REGEX_MATCHING,
    NativeWork,
    recognize,
    share_of,
)
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.analysis.wall_time.slices import seconds_by, total_seconds
from kvtop.diagnosis.bottleneck import Bottleneck
from kvtop.diagnosis.metrics import command_name
from kvtop.diagnosis.model import Kind, View
from kvtop.diagnosis.rules.base import BottleneckRule, FallbackRule, ProcessRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import AtLeast, AtMost, Evaluation, ratio
from kvtop.diagnosis.units import Unit
from kvtop.diagnosis.unnamed_code import busiest_own_threads, identify_unnamed_code
from kvtop.events import ThreadState
from kvtop.profile.code_origin import is_in_extension_module, is_in_runtime
from kvtop.profile.frames import Frame
from kvtop.profile.hotspots import leaves_of, share_with, system_calls
from kvtop.profile.interpreters import Interpreter
from kvtop.profile.model import Profile
from kvtop.profile.modules import module_name
from kvtop.symbols.runtimes import JitRuntime


@dataclass(frozen=True)
class CpuHotspot(FallbackRule):
    """A function uses a large share of the CPU time."""

    id = "cpu-hotspot"
    kind = Kind.CPU


@dataclass(frozen=True)
class SlowImport(BottleneckRule):
    """The hot path runs while a module is being imported."""

    id = "slow-import"
    kind = Kind.CPU
    needs_counters = False

    module: str
    cpu_share: float
    has_hot_function: bool = False
    """Whether a function that the module's body calls takes most of the import's time."""

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Look for the body of a module on the hot path."""
        evidence = None if bottleneck.hot_path is None else cls.on_path(bottleneck.hot_path)
        checks.holds("the hot path leads through an import", evidence is not None)
        return evidence

    @classmethod
    def on_path(cls, path: HotPath) -> Self | None:
        """Return the evidence for the innermost import on a hot path, if there is one."""
        imported, end = path.imported, path.end
        if imported is None or path.is_flat:
            return None
        is_callee = end.frame != imported.frame
        has_hot_function = is_callee and end.total_share > imported.total_share / 2
        return cls(module_name(imported.frame), imported.total_share, has_hot_function)


@dataclass(frozen=True)
class FlatProfile(BottleneckRule):
    """The CPU time is spread over many functions, none of which stands out."""

    id = "flat-profile"
    kind = Kind.CPU
    has_own_headline = False
    needs_counters = False

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Check whether the hot path ends in a function with a small share."""
        is_flat = bottleneck.hot_path is not None and bottleneck.hot_path.is_flat
        return cls() if checks.holds("no function stands out", is_flat) else None


@dataclass(frozen=True)
class SmallIo(BottleneckRule):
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
        if not checks.passes(cls.MIN_CALLS_PER_CPU_SECOND, calls / program.cpu_cores):
            return None
        mean_bytes = program.io_bytes_per_second / calls
        if not checks.passes(cls.MAX_MEAN_BYTES, mean_bytes):
            return None
        if not checks.passes(cls.MIN_KERNEL_SHARE, program.kernel_cores / program.cpu_cores):
            return None
        return cls(calls, mean_bytes)


@dataclass(frozen=True)
class SmallRequests(BottleneckRule):
    """A server makes many small reads and writes because its clients send many small requests.

    The thresholds of `small-io` apply too. A buffer cannot help, because each response must be sent
    before its client sends the next request.
    """

    id = "small-requests"
    kind = Kind.SYSCALLS

    calls_per_second: float
    mean_bytes_per_call: float
    calls_per_request: float

    MAX_CALLS_PER_REQUEST = AtMost(
        4, Unit.COUNT, "A request needs a read and a write, and twice that in a proxy."
    )
    MAX_BYTES_PER_REQUEST = AtMost(
        1024, Unit.BYTES, "Larger requests, such as bulk uploads, gain little from batching."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Compare the number of small reads and writes with the number of requests."""
        program = bottleneck.program
        requests_per_second = snapshot.requests_to(program).rate
        if not checks.holds("the program serves requests", requests_per_second > 0):
            return None
        io = SmallIo.detect(snapshot, bottleneck, checks)
        if io is None:
            return None
        calls_per_request = io.calls_per_second / requests_per_second
        if not checks.passes(cls.MAX_CALLS_PER_REQUEST, calls_per_request):
            return None
        if not checks.passes(cls.MAX_BYTES_PER_REQUEST, calls_per_request * io.mean_bytes_per_call):
            return None
        return cls(io.calls_per_second, io.mean_bytes_per_call, calls_per_request)


@dataclass(frozen=True)
class SyscallOverhead(BottleneckRule):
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


@dataclass(frozen=True)
class UnoptimizedBuild(BottleneckRule):
    """A C++ or Rust program or extension module was compiled without optimization."""

    id = "unoptimized-build"
    kind = Kind.CPU

    trivial_functions: int
    is_rust: bool = False

    ALWAYS_INLINED = re.compile(
        r"<?(std|core|alloc|__gnu_cxx)::.*::"
        r"(operator\W+|begin|end|size|deref|index|next|add|sqrt|precondition_check)"
    )
    MIN_TRIVIAL_FUNCTIONS = AtLeast(
        3, Unit.COUNT, "An optimizer may leave one or two such functions out of line."
    )
    MIN_SHARE_OF_EXTENSION = AtLeast(
        0.2, Unit.SHARE, "Below this, rebuilding an extension module would save too little."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Count the sampled standard library functions that any optimizer would inline."""
        leaves = leaves_of(snapshot.profile)
        # A runtime such as V8 is so large that some of these are left even in a release build.
        has_runtime = bottleneck.function is not None and bool(bottleneck.function.frame.language)
        trivial = [
            frame
            for frame in leaves
            if cls.ALWAYS_INLINED.fullmatch(frame.symbol)
            and (is_in_extension_module(frame) if has_runtime else not is_in_runtime(frame))
        ]
        if not checks.passes(cls.MIN_TRIVIAL_FUNCTIONS, len(trivial)):
            return None
        if has_runtime:
            modules = {frame.object for frame in trivial}
            samples = sum(count for frame, count in leaves.items() if frame.object in modules)
            if not checks.passes(cls.MIN_SHARE_OF_EXTENSION, samples / leaves.total()):
                return None
        names = (frame.symbol.lstrip("<") for frame in trivial)
        return cls(len(trivial), any(name.startswith(("core::", "alloc::")) for name in names))


@dataclass(frozen=True)
class DominantWorkRule(BottleneckRule):
    """Base class: one kind of work, known by its native functions, uses most of the CPU time."""

    kind = Kind.CPU
    has_own_headline = False
    FUNCTIONS: ClassVar[str]

    cpu_share: float

    MIN_CPU_SHARE = AtLeast(0.5, Unit.SHARE, "It then costs more than all other work together.")

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Measure the samples in that kind of work."""
        share = cls._share(snapshot.profile)
        if not checks.passes(cls.MIN_CPU_SHARE, share):
            return None
        return cls(share)

    @classmethod
    def _share(cls, profile: Profile) -> float:
        return share_with(profile, cls.FUNCTIONS)


@dataclass(frozen=True)
class TracingOverhead(DominantWorkRule):
    """A Python tracing hook, such as tracemalloc or sys.settrace, uses most of the CPU time."""

    id = "tracing-overhead"
    FUNCTIONS = r"tracemalloc_.*|traceback_new|\w*trace_trampoline"


@dataclass(frozen=True)
class RegexMatching(DominantWorkRule):
    """A regular expression engine uses most of the CPU time."""

    id = "regex"

    @classmethod
    def _share(cls, profile: Profile) -> float:
        return share_of(profile, REGEX_MATCHING)


@dataclass(frozen=True)
class MemoryCopying(DominantWorkRule):
    """Copying and allocating memory use most of the CPU time."""

    id = "memory-copying"
    FUNCTIONS = (
        r"_*(GI_|libc_|int_|[jtm][eci]_)*([mc]alloc|realloc|free|mem(cpy|move))\w*"
        r"|operator (new|delete).*|runtime\.(mallocgc|memmove|growslice)"
        r"|asm_exc_page_fault|el0_da"
    )


@dataclass(frozen=True)
class UnevenLoad(BottleneckRule):
    """One of several worker processes does nearly all of the work."""

    id = "uneven-load"
    kind = Kind.CPU

    processes: int
    busiest_share: float

    MIN_PROCESSES = AtLeast(2, Unit.COUNT, "A single process has nobody to share work with.")
    MIN_BUSIEST_SHARE = AtLeast(
        0.8, Unit.SHARE, "One worker then does four times as much as all others together."
    )

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Compare the processes that run, or wait in, the functions on the hot path."""
        if not checks.exists(bottleneck.function, "a function stands out"):
            return None
        on_hot_path = snapshot.stacks.functions(bottleneck.inclusive_slices)
        frames = {function.frame for function in on_hot_path}
        workers = {
            piece.pid
            for piece in snapshot.breakdown.slices
            if piece.traits.function is not None and piece.traits.function.function in frames
        }
        if not checks.passes(cls.MIN_PROCESSES, len(workers)):
            return None
        seconds = seconds_by(bottleneck.inclusive_slices, lambda piece: piece.pid).values()
        busiest_share = max(seconds) / sum(seconds)
        if not checks.passes(cls.MIN_BUSIEST_SHARE, busiest_share):
            return None
        return cls(len(workers), busiest_share)


@dataclass(frozen=True)
class JvmOverhead(BottleneckRule):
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


@dataclass(frozen=True)
class JitSymbolsMissing(BottleneckRule):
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


@dataclass(frozen=True)
class InterpretedCode(BottleneckRule):
    """The hot code is Perl, R, or a version of PHP or Ruby whose functions kvtop cannot name."""

    id = "interpreted-code"
    kind = Kind.CPU
    has_own_headline = False

    interpreter: Interpreter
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


@dataclass(frozen=True)
class SymbolsMissing(BottleneckRule):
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


@dataclass(frozen=True)
class PhpRecompiling(ProcessRule):
    """PHP compiles its source files again and again, because OPcache is off or full.

    Every request pays for this, so it is reported even if the server has capacity left.
    """

    id = "php-recompiling"
    kind = Kind.CPU
    view = View.FLAMEGRAPH

    cpu_share: float
    work_share: float = field(default=1.0, compare=False)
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

    @property
    def cost(self) -> float:
        """From a third of the time on, it outranks the finding that the interpreter is busy."""
        return 3 * self.work_share
