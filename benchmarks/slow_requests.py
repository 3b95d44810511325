"""Check that kvtop names planted causes of slow requests, or measure the cost of tracing.

    python -m benchmarks.slow_requests [--runs 100] [CAUSE ...]
    python -m benchmarks.slow_requests --cost 2

The first form plants one cause after another, for 3 s each, in a cluster whose data is in memory.
If other programs saturate the CPUs, kvtop rightly blames that instead. Such runs are counted
separately.

The second form runs two clusters at full load on one core for 100 s per round. They take turns at
tracing requests.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import os
import random
import signal
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple

from benchmarks.cpu_clock import cpu_seconds
from benchmarks.tables import show
from kvtop.analysis.requests.cluster_stalls import Explanation, explain
from kvtop.cli.main import build_parser
from kvtop.config.settings import load
from kvtop.diagnosis.messages.requests import describe_explanation
from kvtop.events import (
    Event,
    RequestTrace,
    StallCause,
    StallKind,
    StressStats,
    ThreadState,
)
from kvtop.session.supervisor import SupervisorProcess
from kvtop.workload.supervisor.protocol import Start, Stress
from kvtop.workload.supervisor.temporary_cluster import TemporaryCluster
from kvtop.workload.tracing import REPORT_SECONDS

HOOKS = Path(__file__).resolve().parent / "hooks"
WINDOW_SECONDS = 3.0
SLICE_SECONDS = round(REPORT_SECONDS)
"""Tracing is switched at this interval, at which traces are reported."""
SATURATED_SHARE = 0.3
"""Above this CPU pressure, "waited for a CPU" is true whatever was planted."""
MIN_CORRECT_SHARE = 0.95

# The signals of hooks/planted_stalls and of hooks/tracing_switch
DISK, BLOCK, COMPUTE, COLLECT, APPLY, CUT, GIL, LARGE = range(signal.SIGRTMIN, signal.SIGRTMIN + 8)
TRACING_OFF, TRACING_ON = signal.SIGRTMIN, signal.SIGRTMIN + 1

LEADER, FOLLOWER, OTHER_FOLLOWER, CLIENT = range(4)
FOLLOWERS = (FOLLOWER, OTHER_FOLLOWER)


class Cause(NamedTuple):
    """A stall to plant, and what kvtop should report."""

    stall_signal: int | None
    targets: tuple[int, ...]
    expected: StallKind | None
    """None if the stall must not be blamed, because it does not delay any request."""
    paused: tuple[int, ...] = ()

    def is_explained_by(self, explanation: Explanation, target_names: list[str]) -> bool:
        if not self.targets:
            return explanation.kind is None
        if self.expected is None:
            return explanation.process not in target_names
        # A client's large value stalls every node, so any of them may be named.
        names_a_target = explanation.process in target_names or CLIENT in self.targets
        return explanation.kind is self.expected and names_a_target


CAUSES = {
    "the only follower's disk": Cause(
        DISK, (FOLLOWER,), ThreadState.DISK, paused=(OTHER_FOLLOWER,)
    ),
    "both followers' disks": Cause(DISK, FOLLOWERS, ThreadState.DISK),
    "blocking call": Cause(BLOCK, (LEADER,), StallCause.BLOCKED),
    "other code": Cause(COMPUTE, (LEADER,), StallCause.CODE),
    "garbage collection": Cause(COLLECT, (LEADER,), StallCause.GC),
    "apply": Cause(APPLY, (LEADER,), StallCause.APPLY),
    "network of both followers": Cause(CUT, FOLLOWERS, StallCause.NETWORK),
    "GIL": Cause(GIL, (LEADER,), ThreadState.GIL),
    "large value": Cause(LARGE, (CLIENT,), StallCause.LARGE),
    "one of two followers' disks": Cause(DISK, (FOLLOWER,), None),
    "nothing": Cause(None, (), None),
}


class TracedCluster:
    """A cluster under a steady load, and the request traces that it has reported."""

    def __init__(self, rate: int) -> None:
        self.traces: list[RequestTrace] = []
        self.stress: list[StressStats] = []
        self._is_serving = asyncio.Event()
        self._supervisor = SupervisorProcess(
            self._on_event, lambda member: None, python_frames=False
        )
        self._config = load(build_parser().parse_args(["--rate", str(rate)]))

    async def __aenter__(self) -> TracedCluster:
        await self._supervisor.spawn()
        self._supervisor.start(self._config)
        await asyncio.wait_for(self._is_serving.wait(), 60)
        await asyncio.sleep(5)
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._supervisor.stop()

    def _on_event(self, event: Event) -> None:
        if isinstance(event, RequestTrace):
            self.traces.append(event)
            if event.batches:
                self._is_serving.set()
        elif isinstance(event, StressStats):
            self.stress.append(event)

    @property
    def leader(self) -> str:
        return next(trace.label for trace in reversed(self.traces) if trace.batches)

    async def plant(self, cause: Cause) -> tuple[Explanation, list[str]]:
        """Plant a cause repeatedly. Return kvtop's explanation and the affected processes."""
        members = self._supervisor.members
        followers = [name for name in members if name.startswith("node") and name != self.leader]
        random.shuffle(followers)
        names = [self.leader, *followers, "client0"]
        for node in cause.paused:
            os.kill(members[names[node]].pid, signal.SIGSTOP)
        await asyncio.sleep(0.2)
        del self.traces[:-20]
        start = time.monotonic()
        median_latency = statistics.median(interval.p50 or 0.0 for interval in self.stress)
        while time.monotonic() < start + WINDOW_SECONDS:
            if cause.stall_signal is not None:
                for node in cause.targets:
                    os.kill(members[names[node]].pid, cause.stall_signal)
            await asyncio.sleep(random.uniform(0.15, 0.3))
        end = time.monotonic()
        await asyncio.sleep(REPORT_SECONDS)
        for node in cause.paused:
            os.kill(members[names[node]].pid, signal.SIGCONT)
        await asyncio.sleep(0.5)
        return explain(self.traces, start, end, median_latency), [
            names[node] for node in cause.targets
        ]


async def check_causes(runs: int, chosen: list[str], rate: int) -> int:
    """Print the outcome of each run and a summary, and return the exit code."""
    correct: Counter[str] = Counter()
    saturated: Counter[str] = Counter()
    total: Counter[str] = Counter()
    async with TracedCluster(rate) as cluster:
        for name in islice(cycle(chosen), runs):
            pressure_before = _cpu_pressure_seconds()
            explanation, targets = await cluster.plant(CAUSES[name])
            pressure = (_cpu_pressure_seconds() - pressure_before) / WINDOW_SECONDS
            total[name] += 1
            if explanation.kind is ThreadState.RUNNABLE and pressure > SATURATED_SHARE:
                saturated[name] += 1
                outcome = "saturated"
            elif CAUSES[name].is_explained_by(explanation, targets):
                correct[name] += 1
                outcome = "correct"
            else:
                outcome = "WRONG"
            headline = describe_explanation(explanation).headline
            print(f"{outcome:9} {name} on {targets}: {headline}", flush=True)
    rows = (
        {"planted": name, "runs": count, "correct": correct[name], "saturated": saturated[name]}
        for name, count in total.items()
    )
    show("Causes named", rows, as_json=False)
    return 0 if correct.total() >= MIN_CORRECT_SHARE * (total.total() - saturated.total()) else 1


def _cpu_pressure_seconds() -> float:
    """Return the time since boot in which some task waited for a CPU (PSI)."""
    some = Path("/proc/pressure/cpu").read_text().splitlines()[0]
    return int(some.rpartition("=")[2]) / 1e6


def measure_cost(rounds: int, seconds: float) -> Iterator[dict[str, object]]:
    """Yield the effect of tracing on CPU time per operation and on throughput, for each round.

    Both clusters are traced equally often, so differences between them cancel out.
    """
    all_cpus = os.sched_getaffinity(0)
    for _ in range(rounds):
        cpu_changes, throughput_changes = [], []
        os.sched_setaffinity(0, {max(all_cpus)})  # inherited by both clusters
        options = Start(trace=True)
        with TemporaryCluster(options) as first, TemporaryCluster(options) as second:
            os.sched_setaffinity(0, all_cpus)
            for cluster in (first, second):
                cluster.wait_for(Stress)
            slice_start = SLICE_SECONDS * math.ceil(time.monotonic() / SLICE_SECONDS + 2)
            for _ in range(round(seconds / SLICE_SECONDS / 2)):
                pair = []
                for traced, untraced in random.sample([(first, second), (second, first)], 2):
                    pair.append(_measure_slice(traced, untraced, slice_start))
                    slice_start += SLICE_SECONDS
                cpu_changes.append(statistics.mean(cpu for cpu, _ in pair))
                throughput_changes.append(statistics.mean(throughput for _, throughput in pair))
        yield {
            "CPU per operation, %": statistics.mean(cpu_changes),
            "CPU ±": _standard_error(cpu_changes),
            "throughput, %": statistics.mean(throughput_changes),
            "throughput ±": _standard_error(throughput_changes),
        }


def _standard_error(values: list[float]) -> float:
    if len(values) < 2:
        return math.nan
    return statistics.stdev(values) / math.sqrt(len(values))


def _measure_slice(
    traced: TemporaryCluster, untraced: TemporaryCluster, start: int
) -> tuple[float, float]:
    """Return how much tracing changes CPU per operation and throughput, in log percent."""
    time.sleep(max(0.0, start - time.monotonic()))
    for cluster, signal_number in ((traced, TRACING_ON), (untraced, TRACING_OFF)):
        for process in cluster.started.values():
            os.kill(process.pid, signal_number)
    traced_before, untraced_before = _cluster_cpu(traced), _cluster_cpu(untraced)
    time.sleep(max(0.0, start + SLICE_SECONDS - time.monotonic()))
    cpu_ratio = (_cluster_cpu(traced) - traced_before) / (_cluster_cpu(untraced) - untraced_before)
    throughput_ratio = _operations(traced, start) / _operations(untraced, start)
    return 100 * math.log(cpu_ratio / throughput_ratio), 100 * math.log(throughput_ratio)


def _cluster_cpu(cluster: TemporaryCluster) -> float:
    return sum(cpu_seconds(process.pid) for process in cluster.started.values())


def _operations(cluster: TemporaryCluster, since: int) -> int:
    """Count the operations in the slice that began at ``since``. Intervals align with slices."""
    operations = 0
    while True:
        stress = cluster.wait_for(Stress)
        assert isinstance(stress, Stress)
        if stress.time - stress.interval / 2 > since:
            operations += stress.operations
        if stress.time > since + SLICE_SECONDS - 0.25:
            return operations


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("causes", nargs="*", metavar="CAUSE", help=", ".join(CAUSES))
    parser.add_argument("--runs", type=int, default=100)
    parser.add_argument("--rate", type=int, default=300, help="operations per second")
    parser.add_argument("--cost", type=int, default=0, metavar="ROUNDS")
    parser.add_argument("--seconds", type=float, default=100)
    arguments = parser.parse_args()
    # A real disk can stall by itself, which would be a cause that nobody planted.
    tempfile.tempdir = os.environ["TMPDIR"] = "/dev/shm"
    if arguments.cost:
        os.environ["PYTHONPATH"] = str(HOOKS / "tracing_switch")
        show("Cost of tracing", measure_cost(arguments.cost, arguments.seconds), as_json=False)
        return 0
    os.environ["PYTHONPATH"] = str(HOOKS / "planted_stalls")
    chosen = arguments.causes or list(CAUSES)
    return asyncio.run(check_causes(arguments.runs, chosen, arguments.rate))


if __name__ == "__main__":
    sys.exit(main())
