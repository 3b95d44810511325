"""Rules that explain time on the CPU."""

from __future__ import annotations

import re
from typing import Self

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.hot_path import HotPath
from kvtop.diagnosis.bottleneck import Bottleneck
from kvtop.diagnosis.messages.advice import is_editable
from kvtop.diagnosis.messages.base import Message, first_that_fits
from kvtop.diagnosis.messages.phrases import function_location
from kvtop.diagnosis.model import Kind
from kvtop.diagnosis.rules.base import BottleneckRule, FallbackRule
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import AtLeast, Evaluation
from kvtop.diagnosis.units import Unit, percent
from kvtop.model.profile.code_origin import is_in_extension_module, is_in_runtime
from kvtop.model.profile.hotspots import leaves_of, share_with
from kvtop.model.profile.languages import language_of
from kvtop.model.profile.modules import installed_package, module_name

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

    def advice_in(self, function: AppFunction, path: HotPath | None) -> str:
        """Point to the caller or the release of a package, if the function is in one."""
        return "" if is_editable(function) else _package_advice(function, path)


class SlowImport(BottleneckRule, frozen=True):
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

    def message(self) -> Message:
        subject, share = f"Slow import of {self.module}", percent(self.cpu_share)
        return Message(
            first_that_fits(f"{subject}: {share} of CPU time", f"{subject}: {share}"),
            recommendation="import it only where it is needed, or do that work on first use",
        )

    @property
    def blames_hottest_function(self) -> bool:
        return self.has_hot_function


class FlatProfile(BottleneckRule, frozen=True):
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

    def message(self) -> Message:
        return Message(
            "Flat profile",
            "No function has more self time.",
            "compare it with a faster run (kvtop diff)",
        )


class UnoptimizedBuild(BottleneckRule, frozen=True):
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

    def message(self) -> Message:
        return Message(
            "Debug build: compiled without optimization",
            f"{self.trivial_functions} trivial standard library functions were not inlined.",
            "build with cargo build --release" if self.is_rust else "build with -O2",
        )


class MemoryCopying(BottleneckRule, frozen=True):
    """Copying and allocating memory use most of the CPU time."""

    id = "memory-copying"
    kind = Kind.CPU
    has_own_headline = False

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
        return cls(share)

    def message(self) -> Message:
        share = percent(self.cpu_share)
        return Message(
            detail=f"{share} of all samples are in copying and allocating memory (memcpy, malloc).",
        )

    def advice_in(self, function: AppFunction, path: HotPath | None) -> str:
        """Name the means of the function's language."""
        if not is_editable(function):
            return _package_advice(function, path)
        return _copying_advice_for_file(function.file) or language_of(function.frame).advice.copying


def _copying_advice_for_file(file: str) -> str:
    choices = _COPYING_BY_FILE_SUFFIX.items()
    return next((advice for suffixes, advice in choices if file.endswith(suffixes)), "")


def _package_advice(function: AppFunction, path: HotPath | None) -> str:
    """Users do not edit a package, but they choose its release and what they ask of it."""
    package = installed_package(function.frame)
    if not package:
        return ""
    upgrade = f"compare with another release of {package} (kvtop diff)"
    caller = path.application_caller if path else None
    if caller is None:
        return upgrade
    return f"check what {function_location(caller)} passes to it, or {upgrade}"
