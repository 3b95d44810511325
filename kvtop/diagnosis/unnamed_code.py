"""Identifies the code that uses the CPU when no application function is on the stack."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

from kvtop.diagnosis.snapshot import Snapshot
from kvtop.events import pid_on_host
from kvtop.profile.code_origin import library_name
from kvtop.profile.frames import FrameKind
from kvtop.symbols.runtimes import RUNTIMES, Runtime

JIT_FRAMES = r"\[unknown.*|Builtins_.*|v8::internal::.*|Interpreter"
"""The frames of a runtime that executes application code, as opposed to its own libraries."""
MIN_JIT_SHARE = 0.5
"""Below this, the runtime's libraries take most of the time, and they have symbols."""


@dataclass(frozen=True)
class UnnamedCode:
    """The best available name for code outside of application functions."""

    name: str
    """A runtime, a file or a library function; empty if nothing stands out."""
    pid: int
    """The process that uses the most CPU time."""
    runtime: Runtime | None = None
    """Set if the code was compiled by a JIT that wrote no perf map."""
    is_stripped: bool = False
    """Whether `name` is a file without symbols."""


def identify_unnamed_code(snapshot: Snapshot) -> UnnamedCode:
    """Return whose code most CPU samples are in."""
    profile = snapshot.profile
    pid = pid_on_host(max(snapshot.program.processes, key=lambda process: process.cpu_cores).pid)
    runtime = _find_runtime(snapshot, pid)
    if runtime is not None and profile.share(JIT_FRAMES) >= MIN_JIT_SHARE:
        return UnnamedCode(runtime.name, pid, runtime=runtime)

    leaves = profile.leaves()
    if not leaves:
        return UnnamedCode("", pid)
    [(hottest, samples)] = leaves.most_common(1)
    if hottest.kind is not FrameKind.UNKNOWN:
        return UnnamedCode(library_name(hottest) if samples > leaves.total() / 2 else "", pid)

    samples_by_file = Counter[str]()
    for frame, count in leaves.items():
        samples_by_file[frame.object.rpartition("/")[2].strip("[]")] += count
    [(file, _)] = samples_by_file.most_common(1)
    return UnnamedCode(file, pid, is_stripped=True)


def _find_runtime(snapshot: Snapshot, pid: int) -> Runtime | None:
    objects = snapshot.profile.objects
    for file, runtime in RUNTIMES.items():
        if file in objects:
            return runtime
    # Truncated stacks never reach the runtime's own code, but the collector knows whose they are.
    perf_map = f"perf-{pid}.map"
    if perf_map not in objects:
        return None
    names = {issue.runtime for issue in snapshot.stack_issues if issue.object == perf_map}
    return next((runtime for runtime in RUNTIMES.values() if runtime.name in names), None)
