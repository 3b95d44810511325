"""Does kvtop name the planted cause of slow requests, and what do its records cost?

``python -m benchmarks.slow_requests [--runs 100] [CAUSE ...]`` plants one cause after the other in
a cluster whose files are in memory, for 3 s each. ``--cost 2`` measures instead: two clusters run
flat out on one core, and by turns one of them keeps records, for 100 s, twice.

Where other programs take the CPUs meanwhile, that is what requests wait for, and kvtop says so:
such runs are counted apart.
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
from pathlib import Path
from typing import NamedTuple

from benchmarks.tables import show
from kvtop.analysis.requests.tail_latency import Explanation, explain
from kvtop.cli.main import build_parser
from kvtop.config.settings import load
from kvtop.diagnosis.messages.requests import describe_explanation
from kvtop.events import Event, RequestTrace, StallCause, StressStats
from kvtop.session.supervisor import SupervisorProcess
from kvtop.workload.supervisor.protocol import Start, Stress
from kvtop.workload.supervisor.temporary_cluster import TemporaryCluster
from kvtop.workload.tracing import REPORT_SECONDS

WINDOW = 3.0
_SLICE = round(REPORT_SECONDS)
"""Seconds: records are told once in each."""
_FULL = 0.3
"""Of the time, from which on "waited for a CPU" is true whatever was planted."""
PLANT = """
import contextlib, ctypes, gc, os, signal, socket, stat, struct, sys, threading, time
if any("trace" in word for word in sys.orig_argv):
    SECONDS = 0.04
    fdatasync = os.fdatasync
    late = {"disk": False, "apply": False}
    def slow_fdatasync(file):
        fdatasync(file)
        if late["disk"]:
            late["disk"] = False
            time.sleep(SECONDS)
    os.fdatasync = slow_fdatasync
    garbage = []
    def collect(*_):
        if not garbage:
            garbage.extend([] for _ in range(400_000))
        gc.collect()
    def compute(*_):
        end = time.thread_time() + SECONDS
        while time.thread_time() < end: pass
    def slow_apply(*_):
        machine = sys.modules["kvtop.workload.node.state_machine"].StateMachine
        if not late["apply"]:
            apply = machine.apply_command
            def slowly(self, command):
                if late["apply"] == 1:
                    late["apply"] = 2
                    time.sleep(SECONDS)
                return apply(self, command)
            machine.apply_command = slowly
        late["apply"] = 1
    def slow_disk(*_):
        late["disk"] = True
    def block(*_):
        time.sleep(SECONDS)
    drop_all = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
    program = struct.pack("HL", 1, ctypes.addressof(drop_all))
    def cut(*_):
        def set(option, value):
            for name in os.listdir("/proc/self/fd"):
                with contextlib.suppress(OSError):
                    one = socket.socket(fileno=int(name))
                    with contextlib.suppress(OSError):
                        one.getpeername()
                        one.setsockopt(socket.SOL_SOCKET, option, value)
                    one.detach()
        set(26, program)  # SO_ATTACH_FILTER
        threading.Timer(SECONDS, set, (27, 0)).start()  # SO_DETACH_FILTER
    def hold_gil(*_):
        threading.Thread(target=lambda: sum(range(700_000))).start()
    def write_much(*_):
        clerk = sys.modules["kvtop.workload.clerk.clerk"].Clerk
        put = clerk.put
        def put_much(self, key, value):
            clerk.put = put
            return put(self, key, bytes(3 << 19))
        clerk.put = put_much
    plants = [slow_disk, block, compute, collect, slow_apply, cut, hold_gil, write_much]
    for number, what in enumerate(plants):
        signal.signal(signal.SIGRTMIN + number, what)
"""
DISK, BLOCK, COMPUTE, COLLECT, APPLY, CUT, GIL, LARGE = range(8)
RECORDS_OFF, RECORDS_ON = signal.SIGRTMIN + 5, signal.SIGRTMIN + 6
SWITCH = f"""
import asyncio, gc, os, signal, sys
if any("trace" in word for word in sys.orig_argv):
    with_records = []
    def find():
        found = {{type(one).__name__: one for one in gc.get_objects()
            if str(type(one).__module__).startswith("kvtop.workload")}}
        places = [("KvServer", "_turns"), ("Persister", "_tracer"), ("Load", "slowest")]
        for name, attribute in places:
            if name in found:
                with_records.append((found[name], attribute, getattr(found[name], attribute), None))
        tracer = found["Tracer"]
        with_records.append((tracer, "tick", tracer.tick, lambda *_: None))
        with_records.append((gc, "callbacks", gc.callbacks[:], []))
    def switch(on):
        for one, attribute, value, without in with_records:
            if one is gc:
                gc.callbacks[:] = value if on else without
            else:
                setattr(one, attribute, value if on else without)
    def switch_soon(number, frame):
        try:
            with_records or find()
        except BaseException:
            os._exit(1)  # rather than to measure nothing
        asyncio.get_running_loop().call_soon(switch, number == {RECORDS_ON})
    for number in {RECORDS_OFF}, {RECORDS_ON}:
        signal.signal(number, switch_soon)
"""


class Cause(NamedTuple):
    """``nodes``: 0 is the leader, 1 and 2 the followers, 3 a process of clients."""

    plant: int | None
    nodes: tuple[int, ...]
    kind: StallCause | None
    stopped: tuple[int, ...] = ()


CAUSES = {
    "the only follower's disk": Cause(DISK, (1,), StallCause.FDATASYNC, stopped=(2,)),
    "both followers' disks": Cause(DISK, (1, 2), StallCause.FDATASYNC),
    "blocking call": Cause(BLOCK, (0,), StallCause.BLOCKED),
    "other code": Cause(COMPUTE, (0,), StallCause.CODE),
    "garbage collection": Cause(COLLECT, (0,), StallCause.GC),
    "apply": Cause(APPLY, (0,), StallCause.APPLY),
    "network of both followers": Cause(CUT, (1, 2), StallCause.NETWORK),
    "GIL": Cause(GIL, (0,), StallCause.GIL),
    "large value": Cause(LARGE, (3,), StallCause.LARGE),
    "one of two followers' disks": Cause(DISK, (1,), None),
    "nothing": Cause(None, (), None),
}


class Cluster:
    def __init__(self, rate: int) -> None:
        self.traces: list[RequestTrace] = []
        self.stress: list[StressStats] = []
        self._answers = asyncio.Event()
        self._run = SupervisorProcess(self._take, lambda member: None, python_frames=False)
        self._config = load(build_parser().parse_args(["--rate", str(rate)]))

    async def __aenter__(self) -> Cluster:
        await self._run.spawn()
        self._run.start(self._config)
        await asyncio.wait_for(self._answers.wait(), 60)
        await asyncio.sleep(5)
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._run.stop()

    def _take(self, event: Event) -> None:
        if isinstance(event, RequestTrace):
            self.traces.append(event)
            if event.batches:
                self._answers.set()
        elif isinstance(event, StressStats):
            self.stress.append(event)

    @property
    def leader(self) -> str:
        return next(trace.label for trace in reversed(self.traces) if trace.batches)

    async def plant(self, cause: Cause) -> tuple[Explanation, list[str]]:
        """What is said of 3 s with this cause, and the nodes that had it."""
        members = self._run.members
        others = [name for name in members if name.startswith("node") and name != self.leader]
        random.shuffle(others)
        names = [self.leader, *others, "client0"]
        for node in cause.stopped:
            os.kill(members[names[node]].pid, signal.SIGSTOP)
        await asyncio.sleep(0.2)
        del self.traces[:-20]
        start = time.monotonic()
        usual = statistics.median(one.p50 or 0.0 for one in self.stress)
        while time.monotonic() < start + WINDOW:
            if cause.plant is not None:
                for node in cause.nodes:
                    os.kill(members[names[node]].pid, signal.SIGRTMIN + cause.plant)
            await asyncio.sleep(random.uniform(0.15, 0.3))
        end = time.monotonic()
        await asyncio.sleep(REPORT_SECONDS)
        for node in cause.stopped:
            os.kill(members[names[node]].pid, signal.SIGCONT)
        await asyncio.sleep(0.5)
        return explain(self.traces, start, end, usual), [names[node] for node in cause.nodes]


async def name_causes(runs: int, chosen: list[str], rate: int) -> int:
    right: Counter[str] = Counter()
    full: Counter[str] = Counter()
    done: Counter[str] = Counter()
    async with Cluster(rate) as cluster:
        for number in range(runs):
            name = chosen[number % len(chosen)]
            cause = CAUSES[name]
            before = _pressure()
            found, nodes = await cluster.plant(cause)
            done[name] += 1
            if found.kind is StallCause.NO_CPU and _pressure() - before > _FULL * WINDOW:
                full[name] += 1
                print(
                    "full ",
                    f"{name} on {nodes}: {describe_explanation(found).headline}",
                    flush=True,
                )
                continue
            if cause.kind is None:
                good = found.process not in nodes if nodes else found.kind is None
            else:
                # All nodes handle what a client writes.
                good = found.kind is cause.kind and (found.process in nodes or cause.nodes == (3,))
            right[name] += good
            print(
                "right" if good else "WRONG",
                f"{name} on {nodes}:",
                describe_explanation(found).headline,
                flush=True,
            )
    lines = (
        {"planted": name, "runs": runs, "right": right[name], "CPUs full": full[name]}
        for name, runs in done.items()
    )
    show("Causes named", lines, as_json=False)
    return 0 if right.total() >= 0.95 * (done.total() - full.total()) else 1


def _pressure() -> float:
    """Seconds for which something waited for a CPU, since the machine started."""
    some = Path("/proc/pressure/cpu").read_text().splitlines()[0]
    return int(some.rpartition("=")[2]) / 1e6


def cost(rounds: int, seconds: float) -> Iterator[dict[str, object]]:
    """What records add to the CPU time of an operation, and to operations a second.

    Whatever else is different between the clusters, or at that time, is the same for both ways.
    """
    cpus = os.sched_getaffinity(0)
    for _ in range(rounds):
        changes = []
        os.sched_setaffinity(0, {max(cpus)})
        with TemporaryCluster(Start(trace=True)) as one, TemporaryCluster(Start(trace=True)) as two:
            os.sched_setaffinity(0, cpus)
            for cluster in (one, two):
                cluster.wait_for(Stress)
            at = _SLICE * math.ceil(time.monotonic() / _SLICE + 2)
            for _ in range(round(seconds / _SLICE / 2)):
                both = []
                for traced, other in random.sample([(one, two), (two, one)], 2):
                    both.append(_compare(traced, other, at))
                    at += _SLICE
                changes.append([sum(column) / 2 for column in zip(*both, strict=True)])
        cpu, operations = zip(*changes, strict=True)
        error = len(changes) ** 0.5
        yield {
            "CPU an operation, %": statistics.mean(cpu),
            "+-": statistics.stdev(cpu) / error,
            "operations, %": statistics.mean(operations),
            "+-_": statistics.stdev(operations) / error,
        }


def _compare(traced: TemporaryCluster, other: TemporaryCluster, at: int) -> tuple[float, float]:
    """By how many percent the first, which keeps records from ``at`` on, exceeds the other."""
    time.sleep(max(0.0, at - time.monotonic()))
    for cluster, number in ((traced, RECORDS_ON), (other, RECORDS_OFF)):
        for process in cluster.started.values():
            os.kill(process.pid, number)
    before = [_cpu_seconds(cluster) for cluster in (traced, other)]
    time.sleep(max(0.0, at + _SLICE - time.monotonic()))
    after = [_cpu_seconds(cluster) for cluster in (traced, other)]
    more_cpu = math.log((after[0] - before[0]) / (after[1] - before[1]))
    more = math.log(_operations(traced, at) / _operations(other, at))
    return 100 * (more_cpu - more), 100 * more


def _cpu_seconds(cluster: TemporaryCluster) -> float:
    """Of nodes and clients, by the clock of each process: see clock_getcpuclockid(3)."""
    clocks = [(~process.pid << 3) | 2 for process in cluster.started.values()]
    return sum(map(time.clock_gettime, clocks))


def _operations(cluster: TemporaryCluster, since: int) -> int:
    """In the slice that began at ``since``: intervals of the clients end at such times."""
    done = 0
    while True:
        stress = cluster.wait_for(Stress)
        assert isinstance(stress, Stress)
        if stress.time - stress.interval / 2 > since:
            done += stress.operations
        if stress.time > since + _SLICE - 0.25:
            return done


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("causes", nargs="*", metavar="CAUSE", help=", ".join(CAUSES))
    parser.add_argument("--runs", type=int, default=100)
    parser.add_argument("--rate", type=int, default=300, help="operations a second")
    parser.add_argument("--cost", type=int, default=0, metavar="ROUNDS")
    parser.add_argument("--seconds", type=float, default=100)
    arguments = parser.parse_args()
    # In memory: a disk that stalls by itself is a cause that nobody planted.
    tempfile.tempdir = os.environ["TMPDIR"] = "/dev/shm"
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "sitecustomize.py").write_text(SWITCH if arguments.cost else PLANT)
        os.environ["PYTHONPATH"] = directory
        if arguments.cost:
            show("Cost of the records", cost(arguments.cost, arguments.seconds), as_json=False)
            return 0
        chosen = arguments.causes or list(CAUSES)
        return asyncio.run(name_causes(arguments.runs, chosen, arguments.rate))


if __name__ == "__main__":
    sys.exit(main())
