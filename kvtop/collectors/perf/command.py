"""The command lines of ``perf record``; its standard input is a socket for `Control`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from kvtop.linux.permissions import buffer_options, call_graph_options
from kvtop.linux.procfs import EVERY_PID

DWARF = "dwarf,40960"
"""libuv's uv__io_poll alone keeps 12 KiB on the stack: with 16 KiB a quarter of an uvloop program's
stacks is cut off, with 24 KiB one in ten. Main threads of the cluster's nodes need 32 to 40."""
_ALL_CPUS = "-e", "cpu-clock:I", "-m", "16M"
"""``:I`` leaves out idle CPUs. A busy one fills 4 MiB with stacks in a second."""


def record_command(
    events: Sequence[str], pids: Sequence[int], call_graph: str = "", start_disabled: bool = False
) -> list[str]:
    """``events`` are options that say what to record; ``(EVERY_PID,)`` means all processes.

    If ``start_disabled``, perf waits for a command to begin.
    """
    args = ["perf", "record", "--control", "fd:0,0", "--no-buildid", "-k", "CLOCK_MONOTONIC"]
    args += buffer_options()
    args += call_graph_options(DWARF if call_graph == "dwarf" else call_graph) if call_graph else []
    args += ["-D", "-1"] if start_disabled else []
    target = ["-a"] if EVERY_PID in pids else ["-p", ",".join(map(str, pids))]
    return [*args, *events, "-o", "-", *target]


@dataclass(frozen=True, slots=True)
class Sampling:
    """What to sample of which processes.

    ``call_graph`` is fp, dwarf, ``dwarf,BYTES`` or lbr. ``event`` None lets perf choose: cycles
    where the machine has them, cpu-clock otherwise. A ``period`` counts instead of the frequency.
    """

    pids: tuple[int, ...]
    frequency: int
    call_graph: str = "fp"
    event: str | None = None
    period: int = 0

    def command(self, start_disabled: bool = False, all_cpus: bool = False) -> list[str]:
        """``all_cpus``: perf samples the CPUs, and the caller takes what ``pids`` used of them."""
        events = ["-c", str(self.period)] if self.period else ["-F", str(self.frequency)]
        if all_cpus:
            events += _ALL_CPUS
            return record_command(events, (EVERY_PID,), self.call_graph, start_disabled)
        events += ["-e", self.event] if self.event is not None else []
        return record_command(events, self.pids, self.call_graph, start_disabled)


def switches_command(
    pids: Sequence[int], tids: Sequence[int], call_graph: str, every: int
) -> list[str]:
    """Records context switches, with the stacks of one in ``every``.

    Without ``tids`` it records all threads of ``pids`` that live when perf attaches.
    """
    events = ["--no-bpf-event", "--inherit", "--switch-events"]
    events += ["-e", "context-switches", "-c", str(every)]
    if every > 1 and call_graph.startswith("dwarf"):
        # The last option is for the second event: the first one has the user's stack as a copy.
        events += ["-e", "context-switches/period=1,call-graph=fp/", "--kernel-callchains"]
    command = record_command(events, tids or pids, call_graph)
    if tids:
        command[-2] = "-t"  # in place of -p
    return command


def tracepoints_command(
    events: Sequence[str], pids: Sequence[int], filters: Mapping[str, str] | None = None
) -> list[str]:
    """``filters`` has conditions by event name: only what meets them is recorded."""
    options: list[str] = []
    for event in events:
        options += ["-e", event]
        if condition := (filters or {}).get(event):
            options += ["--filter", condition]
    return record_command(options, pids, start_disabled=True)
