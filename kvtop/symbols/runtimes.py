"""Run-time compilers (Java, Node.js, ...): which process has one, and how perf gets its names."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from kvtop.linux.procfs import proc_text


@dataclass(frozen=True, slots=True)
class Runtime:
    """A run-time compiler and its remedies, in which ``{pid}`` stands for the process."""

    name: str
    enable_map_hint: str
    """What makes it write the names of its functions to ``/tmp/perf-PID.map``."""
    refresh_map_hint: str = ""
    """The same if the map does not grow by itself; '' if it does."""
    frame_pointer_hint: str = ""
    """What makes compiled code keep frame pointers; '' if it always does."""


# The key is the file that only such processes map. Sources: jcmd(1) and java(1) of JDK 17, node
# --v8-options, .NET's "Runtime configuration options for debugging and profiling", erts' "BeamAsm".
RUNTIMES = {
    "libjvm.so": Runtime(
        "Java",
        "run jcmd {pid} Compiler.perfmap (JDK 17 and newer)",
        "run jcmd {pid} Compiler.perfmap again",
        "use java -XX:+PreserveFramePointer",
    ),
    "node": Runtime("Node.js", "restart it with node --perf-basic-prof"),
    "libcoreclr.so": Runtime(".NET", "restart it with DOTNET_PerfMapEnabled=1"),
    "beam.smp": Runtime("Erlang", "restart it with erl +JPperf true"),
}
_MAPPED = re.compile(rf"/({'|'.join(map(re.escape, RUNTIMES))})(?: \(deleted\))?$", re.MULTILINE)

_seen: dict[int, Runtime] = {}
"""By process: why a stack was cut is also explained when the process has ended."""


def is_runtime(program: Path) -> bool:
    return program.resolve().name in {"beam.smp", "dotnet", "java", "node"}


def runtime_of(pid: int) -> Runtime | None:
    maps = proc_text(f"{pid}/maps")
    if not maps:
        return _seen.get(pid)
    mapped = _MAPPED.search(maps)
    if mapped is None:
        _seen.pop(pid, None)
        return None
    if len(_seen) >= 1000:
        _seen.clear()
    runtime = _seen[pid] = RUNTIMES[mapped[1]]
    return runtime
