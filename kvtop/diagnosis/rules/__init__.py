"""All rules, in their order of precedence. CONTRIBUTING.md explains how to add one."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain

from kvtop.diagnosis.rules import (
    busy_loop,
    cluster,
    cluster_load,
    cpu,
    disk,
    event_loop,
    gc,
    hangs,
    host,
    locks,
    machine,
    memory,
    network,
    postgres,
    requests,
    resources,
    runtimes,
    services,
    subprocess,
    summary,
    syscalls,
)
from kvtop.diagnosis.rules.base import BottleneckRule, HostRule, ProcessRule, Rule
from kvtop.model.events import ThreadState

BOTTLENECK_RULES: Mapping[ThreadState, tuple[type[BottleneckRule], ...]] = {
    ThreadState.ON_CPU: (
        postgres.ExpensiveQuery,
        network.LargeResult,
        gc.GarbageCollection,
        syscalls.SmallRequests,
        syscalls.SmallIo,
        subprocess.ThreadChurn,
        subprocess.ProcessChurn,
        cpu.UnoptimizedBuild,
        cpu.SlowImport,
        cpu.MemoryCopying,
        syscalls.SyscallOverhead,
        network.ConnectionChurn,
        locks.GilContention,
        runtimes.JvmOverhead,
        runtimes.JitSymbolsMissing,
        runtimes.InterpretedCode,
        cpu.KnownWork,
        runtimes.SymbolsMissing,
        cpu.FlatProfile,
        cpu.CpuHotspot,
    ),
    ThreadState.UPSTREAM: (
        event_loop.EventLoopBlocked,
        network.NagleOnRequests,
        network.SlowDns,
        network.UpstreamTimeout,
        postgres.QueryBlocked,
        network.NPlusOneQueries,
        network.LargeResult,
        postgres.SlowQuery,
        network.ConnectionChurn,
        event_loop.WorkersBusy,
        network.SequentialCalls,
        network.FixedConcurrency,
        network.UpstreamWait,
    ),
    ThreadState.DISK: (
        event_loop.EventLoopBlocked,
        disk.FsyncWait,
        disk.DiskReads,
        event_loop.WorkersBusy,
        disk.DiskWait,
    ),
    ThreadState.CHILD: (
        event_loop.EventLoopBlocked,
        subprocess.ProcessChurn,
        subprocess.SlowChild,
        event_loop.WorkersBusy,
        subprocess.ChildWait,
    ),
    ThreadState.SLEEP: (
        event_loop.EventLoopBlocked,
        locks.SqliteBusy,
        network.ConnectionChurn,
        event_loop.WorkersBusy,
        event_loop.SleepWait,
    ),
    ThreadState.LOCK: (
        subprocess.ThreadChurn,
        gc.GarbageCollection,
        network.ConnectionChurn,
        locks.LockContention,
    ),
    ThreadState.TASK: (network.ConnectionChurn, event_loop.TaskWait),
    ThreadState.OUTPUT: (event_loop.EventLoopBlocked, disk.OutputBlocked),
    ThreadState.GIL: (locks.GilWait,),
    ThreadState.CONNECTION: (locks.PoolExhausted,),
    ThreadState.FILE_LOCK: (locks.FileLockWait,),
    ThreadState.QUEUE: (locks.QueueFull,),
    ThreadState.THREAD: (locks.ThreadWait,),
    ThreadState.TRANSACTION: (postgres.TransactionLockWait,),
    ThreadState.CLIENT: (event_loop.SlowClientBlocksServer,),
    # Neither of these is ever a bottleneck.
    ThreadState.RUNNABLE: (),
    ThreadState.IDLE: (),
    ThreadState.STOPPED: (),
    ThreadState.UNOBSERVED: (),
}
"""The rules that explain each thread state. The first match wins, so specific rules come first.
The last one is the state's `FallbackRule`."""

PROCESS_RULES: tuple[type[ProcessRule], ...] = (
    busy_loop.BusyPolling,
    gc.HeapFull,
    runtimes.PhpRecompiling,
    resources.CpuThrottled,
    resources.NagleOnResponses,
    resources.ListenBacklogFull,
    resources.MemoryLimitReached,
    resources.FileLimitReached,
    resources.ThreadLeak,
    resources.FileLeak,
    memory.MemoryGrowth,
)

HOST_RULES: tuple[type[HostRule], ...] = (
    host.HostCpuSaturated,
    host.CpuSteal,
    host.Swapping,
    host.PacketLoss,
)

SERVICE_RULES: tuple[type[services.ServiceRule], ...] = (
    services.ServiceThrottled,
    services.ProcessStorm,
    services.ServiceCpuBound,
    services.ServiceMemoryGrowth,
)
"""Of those about a service's CPU time, the first match wins."""

MACHINE_RULES: tuple[type[machine.MachineRule | host.CpuSteal], ...] = (
    machine.MemoryFull,
    machine.DiskBusy,
    machine.LinkSaturated,
    host.CpuSteal,
    machine.CpusSaturated,
)

CLUSTER_RULES: tuple[type[cluster.ClusterRule], ...] = (
    cluster.NoQuorum,
    cluster.NoLeader,
    cluster.NodeDown,
    cluster.NodePaused,
    cluster.NodePartitioned,
    cluster.NodeUnreachable,
    cluster.NodeFailed,
    cluster.NodeRestarting,
    cluster.NodeSlowDisk,
    cluster_load.ClusterHotspot,
    cluster.NodeLagging,
    cluster.NewLeader,
    cluster.NodeRestarted,
    cluster_load.Overloaded,
)
"""All that match are reported, in this order and before any other finding."""

# Each of these is the only rule for its kind of input.
HANG_RULE = hangs.Stuck
SLOW_ROUTE_RULE = requests.SlowEndpoint
FAILING_ROUTE_RULE = requests.FailingEndpoint
CLUSTER_REQUESTS_RULE = cluster_load.SlowRequests

SUMMARIES: tuple[type[summary.Summary], ...] = (
    cluster.ClusterHealthy,
    machine.MachineLoad,
    summary.EventHotspot,
    summary.CommandTime,
    summary.ServesRequests,
    summary.RequestsUnknown,
    summary.Sleeping,
    summary.BriefChildren,
    summary.Idle,
    summary.Unobserved,
    summary.Busy,
)

ALL_RULES: tuple[type[Rule], ...] = (
    *dict.fromkeys(chain.from_iterable(BOTTLENECK_RULES.values())),
    subprocess.ProcessCrashed,
    resources.ProcessStopped,
    HANG_RULE,
    *PROCESS_RULES,
    *HOST_RULES,
    *SERVICE_RULES,
    *(rule for rule in MACHINE_RULES if rule not in HOST_RULES),
    SLOW_ROUTE_RULE,
    FAILING_ROUTE_RULE,
    CLUSTER_REQUESTS_RULE,
    *CLUSTER_RULES,
    *SUMMARIES,
)
