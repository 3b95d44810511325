"""Detects JIT runtimes such as Java and Node.js, and knows how to make them visible to perf."""

from __future__ import annotations

import re
from pathlib import Path

from msgspec import Struct

from kvtop.linux.procfs import live_task, proc_text
from kvtop.util.bounded_dict import BoundedDict


class JitRuntime(Struct, frozen=True):
    """A JIT runtime, with hints for the user. ``{pid}`` in a hint stands for the process."""

    name: str
    enable_map_hint: str
    """How to make it write its symbols to ``/tmp/perf-PID.map``."""
    refresh_map_hint: str = ""
    """How to update the map; '' if the runtime keeps it up to date."""
    frame_pointer_hint: str = ""
    """How to make generated code keep frame pointers; '' if it always does."""


# By the name of a file that only this runtime maps. Sources: jcmd(1) and java(1) of JDK 17, node
# --v8-options, .NET's "Runtime configuration options for debugging and profiling", erts' "BeamAsm".
JIT_RUNTIMES = {
    "libjvm.so": JitRuntime(
        "Java",
        enable_map_hint="run jcmd {pid} Compiler.perfmap (JDK 17 and newer)",
        refresh_map_hint="run jcmd {pid} Compiler.perfmap again",
        frame_pointer_hint="use java -XX:+PreserveFramePointer",
    ),
    "node": JitRuntime("Node.js", "restart it with node --perf-basic-prof"),
    "libcoreclr.so": JitRuntime(".NET", "restart it with DOTNET_PerfMapEnabled=1"),
    "beam.smp": JitRuntime("Erlang", "restart it with erl +JPperf true"),
}
_EXECUTABLES = frozenset(("beam.smp", "dotnet", "java", "node"))
_RUNTIME_MAPPING = re.compile(
    rf"/({'|'.join(map(re.escape, JIT_RUNTIMES))})(?: \(deleted\))?$", re.MULTILINE
)
_MAX_REMEMBERED_PROCESSES = 1000

_last_seen = BoundedDict[int, JitRuntime](_MAX_REMEMBERED_PROCESSES)
"""By PID. A hint is often needed only after the process has exited."""


def is_runtime(program: Path) -> bool:
    """Return whether an executable is a known JIT runtime."""
    return program.resolve().name in _EXECUTABLES


def runtime_of(pid: int) -> JitRuntime | None:
    """Return the JIT runtime that a process uses, or used before it exited."""
    maps = proc_text(f"{live_task(pid)}/maps")
    if not maps:
        return _last_seen.get(pid)
    mapping = _RUNTIME_MAPPING.search(maps)
    if mapping is None:
        _last_seen.pop(pid, None)
        return None
    runtime = _last_seen[pid] = JIT_RUNTIMES[mapping[1]]
    return runtime
