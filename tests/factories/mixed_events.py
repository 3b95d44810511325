"""Events of many kinds, for tests of a whole recording."""

from __future__ import annotations

from kvtop.model.events import (
    ClientRequest,
    CounterReading,
    Event,
    KernelState,
    LeaderBatch,
    Marker,
    MarkerKind,
    NodeState,
    NodeStatus,
    Precision,
    ProcessUsage,
    RequestTrace,
    Role,
    StackSample,
    Stall,
    StressStats,
    Target,
    TargetsChanged,
    ThreadInterval,
    ThreadObservations,
    ThreadState,
    WaitBatch,
)
from kvtop.model.profile.stacks import StackTable
from tests.factories.observed import InState, observed
from tests.factories.recordings import STARTED
from tests.factories.stacks import stack

PID = 4211


def mixed_events(table: StackTable) -> list[Event]:
    waiting = stack(table, "main", "take_lock", "k:futex_wait")

    def wait(end: float, seconds: float) -> StackSample:
        return StackSample(
            STARTED + end, PID, 4212, "worker", "blocked", round(seconds * 1e9), waiting
        )

    now = STARTED + 2.0
    requests = (
        ClientRequest(STARTED + 1.0, STARTED + 1.5, True, 9, 1, STARTED + 1.2, "no leader"),
        ClientRequest(STARTED + 1.1, STARTED + 1.6, False, 9, 2, STARTED + 1.1),
    )
    batch = LeaderBatch(STARTED + 1.3, STARTED + 1.4, STARTED + 1.45, "node1", True, ((9, 1, 3),))
    stall = Stall(ThreadState.DISK, STARTED + 1.3, STARTED + 1.35, False)
    asleep = ThreadInterval(
        PID, 4212, STARTED + 0.5, STARTED + 1, 0.5, KernelState.SLEEP, Precision.TRACED
    )
    return [
        TargetsChanged(STARTED, (Target("node0", PID, Role.OTHER),)),
        WaitBatch((wait(1.0, 0.25), wait(1.5, 0.6))),
        ThreadObservations(asleep.end, (asleep,)),
        observed("GET /", [InState(KernelState.RUNNING, 0.25)], STARTED + 0.25),
        RequestTrace(now, "node0", requests, (batch,), (stall,)),
        Marker(now, MarkerKind.ELECTION, "node1 leads", "node1"),
        StressStats(now, 1.0, 500, 1, 400, 100, 0.001, 0.01, None, 8, 500, 1),
        ProcessUsage(now, "node0", PID, 50.0, 1 << 20, 3, "S"),
        NodeStatus(now, "node0", PID + 9, NodeState.UP),
        CounterReading(now, 0.5, "node0", "page-faults", 10.0, ""),
        CounterReading(now, 0.5, "node0", "cycles", None, ""),
    ]
