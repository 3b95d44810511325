"""Rules that explain time on the CPU."""

from __future__ import annotations

import re
from typing import Self

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.native_work import NativeWork, recognize
from kvtop.analysis.outline.model import Part
from kvtop.analysis.outline.paths import is_call
from kvtop.diagnosis.bottleneck import Bottleneck
from kvtop.diagnosis.messages.advice import is_editable
from kvtop.diagnosis.messages.base import Message, first_that_fits
from kvtop.diagnosis.model import Kind
from kvtop.diagnosis.rules.base import BottleneckRule, FallbackRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import AtLeast, Evaluation
from kvtop.diagnosis.units import Unit, percent
from kvtop.model.profile.code_origin import is_in_extension_module, is_in_runtime
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.hotspots import leaves_of, share_with
from kvtop.model.profile.languages import language_of
from kvtop.model.profile.modules import module_name

_COPYING_BY_FILE_SUFFIX = {
    (".c", ".h"): "reuse buffers, and pass pointers instead of copying the data",
    (".cc", ".cpp", ".cxx", ".hpp"): (
        "pass references instead of copies, call reserve(), and reuse buffers"
    ),
    (".rs",): "borrow instead of cloning, use with_capacity(), and reuse buffers",
}
"""The frames of these languages do not say which one they are in."""


class CpuHotspot(FallbackRule, frozen=True):
    """A function uses a large share of the CPU time."""

    id = "cpu-hotspot"
    kind = Kind.CPU

    def message(self) -> Message:
        return Message()


class SlowImport(BottleneckRule, frozen=True):
    """Most of a part of the outline is spent while one module is being imported."""

    id = "slow-import"
    kind = Kind.CPU
    needs_counters = False

    module: str
    is_in_function: bool = False
    """Whether a function that the module's body calls takes most of that time."""

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Look for the body of a module above the part."""
        evidence = None if bottleneck.part is None else cls.of(bottleneck.part)
        checks.holds("a module is being imported", evidence is not None)
        return evidence

    @classmethod
    def of(cls, part: Part) -> Self | None:
        """Return the evidence for the innermost import of a part, if it has one."""
        if part.imported is None:
            return None
        owner = part.function if part.is_in_function else None
        return cls(module_name(part.imported), owner is not None and owner.frame != part.imported)

    def message(self) -> Message:
        return Message(
            first_that_fits(f"Slow import of {self.module}"),
            recommendation="import it only where it is needed, or do that work on first use",
        )

    @property
    def blames_hottest_function(self) -> bool:
        return self.is_in_function


class FlatProfile(BottleneckRule, frozen=True):
    """The CPU time is spread over many functions, none of which stands out."""

    id = "flat-profile"
    kind = Kind.CPU
    has_own_headline = False
    only_says_where = True
    needs_counters = False

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Check that the outline has no cause."""
        is_flat = bottleneck.part is None and bottleneck.function is None
        return cls() if checks.holds("no part stands out", is_flat) else None

    def message(self) -> Message:
        return Message()


def rule_for(part: Part | None) -> BottleneckRule:
    """Return what a part's stacks show without any other measurement. None stands for no part."""
    return FlatProfile() if part is None else SlowImport.of(part) or CpuHotspot()


class KnownWork(BottleneckRule, frozen=True):
    """Most of the CPU time goes to work that library functions reveal, such as compression."""

    id = "known-work"
    kind = Kind.CPU

    work: NativeWork

    MIN_CPU_SHARE = AtLeast(0.5, Unit.SHARE, "It then costs more than all other work together.")

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Measure the largest of the activities that kvtop recognizes."""
        work = recognize(snapshot.profile)
        if not checks.exists(work, "the stacks show a known activity"):
            return None
        return cls(work) if checks.passes(cls.MIN_CPU_SHARE, work.share) else None

    def message(self) -> Message:
        headline = f"{percent(self.work.share)} of CPU time is spent {self.work.description}"
        return Message(first_that_fits(headline), recommendation=self.work.recommendation)

    def message_beside_route(self) -> Message:
        """Leave out the share: the route's outline has that of its own time."""
        return Message(self.work.description, recommendation=self.work.recommendation)


class UnoptimizedBuild(BottleneckRule, frozen=True):
    """A C++ or Rust program or extension module was compiled without optimization."""

    id = "unoptimized-build"
    kind = Kind.CPU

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
        return cls(any(name.startswith(("core::", "alloc::")) for name in names))

    def message(self) -> Message:
        return Message(
            "Debug build: compiled without optimization",
            recommendation="build with cargo build --release" if self.is_rust else "build with -O2",
        )


class MemoryCopying(BottleneckRule, frozen=True):
    """Copying and allocating memory use most of the CPU time."""

    id = "memory-copying"
    kind = Kind.CPU

    cpu_share: float

    FUNCTIONS = (
        r"_*(GI_|libc_|int_|[jtm][eci]_)*([mc]alloc|realloc|free|mem(cpy|move))\w*"
        r"|operator (new|delete).*|runtime\.(mallocgc|memmove|growslice)"
        r"|asm_exc_page_fault|el0_da"
    )
    MIN_CPU_SHARE = AtLeast(0.5, Unit.SHARE, "It then costs more than all other work together.")

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Measure the samples in the allocator, in copies and in page faults."""
        share = share_with(snapshot.profile, cls.FUNCTIONS)
        if not checks.passes(cls.MIN_CPU_SHARE, share):
            return None
        is_own = bottleneck.part is None or not cls._is_library_at_work(bottleneck.part.end)
        return cls(share) if checks.holds("no library call makes the copies", is_own) else None

    @classmethod
    def _is_library_at_work(cls, call: Frame | None) -> bool:
        """Return False for C++ and Rust, whose containers copy because their caller does."""
        if call is None or not call.language or not is_call(call):
            return False
        return re.fullmatch(cls.FUNCTIONS, call.symbol) is None

    def message(self) -> Message:
        return Message(f"Copying and allocating take {percent(self.cpu_share)} of CPU time")

    def advice_in(self, function: AppFunction) -> str:
        """Name the means of the function's language."""
        if not is_editable(function):
            return ""
        return _copying_advice_for_file(function.file) or language_of(function.frame).advice.copying


def _copying_advice_for_file(file: str) -> str:
    choices = _COPYING_BY_FILE_SUFFIX.items()
    return next((advice for suffixes, advice in choices if file.endswith(suffixes)), "")
