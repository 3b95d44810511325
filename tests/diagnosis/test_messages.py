"""The wording of all findings. It is checked only here, so that other tests survive a rewording."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.client_load import LoadSummary
from kvtop.analysis.cluster_health import (
    ClusterCondition,
    ClusterHealth,
    Lag,
    LagTrend,
    NodeProblem,
    ProblemKind,
)
from kvtop.analysis.function_tables import CpuFunctions
from kvtop.analysis.native_work import SORTING_ROWS, TABLE_SCAN, TEMPORARY_FILES, NativeWork
from kvtop.analysis.node_functions import NodeFunction
from kvtop.analysis.outline.model import Outline
from kvtop.analysis.requests.evidence import (
    Affected,
    CommonStall,
)
from kvtop.analysis.requests.outline import route_outline
from kvtop.analysis.requests.slow_route import RouteLatency, SlowRoute, Statistic
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import Reason, RouteTable, Row, Times
from kvtop.analysis.run_metrics import client_totals
from kvtop.analysis.runtime_threads import own_thread_frames
from kvtop.analysis.spinning import CpuUse
from kvtop.collectors.symbols.runtimes import JIT_RUNTIMES
from kvtop.diagnosis import units
from kvtop.diagnosis.calls import CallCount
from kvtop.diagnosis.context import Blocker, Context, Relation, Wait
from kvtop.diagnosis.detection import Detection, SlowClients
from kvtop.diagnosis.machine_snapshot import ServiceName
from kvtop.diagnosis.messages.base import MAX_HEADLINE_LENGTH
from kvtop.diagnosis.model import Kind, Severity, View
from kvtop.diagnosis.render import Tables, render
from kvtop.diagnosis.rules import ALL_RULES, BOTTLENECK_RULES, machine, services
from kvtop.diagnosis.rules.base import (
    Rule,
)
from kvtop.diagnosis.rules.busy_loop import BusyPolling
from kvtop.diagnosis.rules.cluster import (
    ClusterHealthy,
    NewLeader,
    NodeRestarted,
    NodeRule,
    NoLeader,
    NoQuorum,
)
from kvtop.diagnosis.rules.cluster_load import ClusterHotspot, Overloaded, SlowRequests
from kvtop.diagnosis.rules.cpu import (
    CpuHotspot,
    FlatProfile,
    KnownWork,
    MemoryCopying,
    SlowImport,
    UnoptimizedBuild,
)
from kvtop.diagnosis.rules.disk import DiskReads, DiskWait, FsyncWait, OutputBlocked
from kvtop.diagnosis.rules.event_loop import (
    EventLoopBlocked,
    SleepWait,
    SlowClientBlocksServer,
    TaskWait,
    WorkersBusy,
)
from kvtop.diagnosis.rules.gc import GarbageCollection, HeapFull
from kvtop.diagnosis.rules.hangs import Stuck, Waiters
from kvtop.diagnosis.rules.host import CpuSteal, HostCpuSaturated, PacketLoss, Swapping
from kvtop.diagnosis.rules.locks import (
    FileLockWait,
    GilContention,
    GilWait,
    LockContention,
    PoolExhausted,
    QueueFull,
    SqliteBusy,
    ThreadWait,
)
from kvtop.diagnosis.rules.memory import MemoryGrowth
from kvtop.diagnosis.rules.network import (
    ConnectionChurn,
    FixedConcurrency,
    LargeResult,
    NagleOnRequests,
    NPlusOneQueries,
    SequentialCalls,
    SlowDns,
    UpstreamTimeout,
    UpstreamWait,
)
from kvtop.diagnosis.rules.postgres import (
    ExpensiveQuery,
    QueryBlocked,
    SlowQuery,
    TransactionLockWait,
)
from kvtop.diagnosis.rules.requests import FailingEndpoint, SlowEndpoint
from kvtop.diagnosis.rules.resources import (
    CpuThrottled,
    FileLeak,
    FileLimitReached,
    ListenBacklogFull,
    MemoryLimitReached,
    NagleOnResponses,
    ProcessStopped,
    ThreadLeak,
)
from kvtop.diagnosis.rules.runtimes import (
    InterpretedCode,
    JitSymbolsMissing,
    JvmOverhead,
    PhpRecompiling,
    SymbolsMissing,
)
from kvtop.diagnosis.rules.subprocess import (
    ChildWait,
    ProcessChurn,
    ProcessCrashed,
    SlowChild,
    ThreadChurn,
)
from kvtop.diagnosis.rules.summary import (
    BriefChildren,
    Busy,
    CommandTime,
    EventHotspot,
    Idle,
    RequestsUnknown,
    ServesRequests,
    Sleeping,
    Summary,
    Unobserved,
)
from kvtop.diagnosis.rules.syscalls import SmallIo, SmallRequests, SyscallOverhead
from kvtop.diagnosis.waiters import GONE
from kvtop.model.events import (
    ContainerGrowth,
    Hop,
    MemoryLimit,
    ObjectGrowth,
    ThreadState,
)
from kvtop.model.profile.frames import Frame, FrameKind, make_frame
from kvtop.model.profile.interpreters import interpreters_in
from kvtop.model.profile.model import Profile
from kvtop.model.profile.stacks import StackTable
from kvtop.model.state.leadership import Election
from kvtop.report.blocks import Tree
from kvtop.util.formatting import rounded_number, size_text
from tests.diagnosis.scenario import (
    PEER,
    cpu_bound,
)
from tests.diagnosis.stacks import (
    app,
    package,
)
from tests.factories.cluster import FakeCluster
from tests.widgets import golden

GOLDEN = Path(__file__).with_name("messages.txt")
SELL = AppFunction(app("sell", 0), "/srv/shop.py", 4, self_share=0.57, total_share=0.57)
REFRESH = AppFunction(app("refresh", 0), "/srv/shop.py", 8)
NATIVE = AppFunction(make_frame("dictNext", "store"), "", 0, 0.4, 0.85)
QUERY = "select * from orders where email = ?"
ELECTION = Election(8.0, "node2", 2, "node0", leaderless_seconds=0.48, is_exact=True)
ON_CPU, FOR_SERVER = Wait(ThreadState.ON_CPU), Wait(ThreadState.UPSTREAM, PEER)


def cluster_examples() -> list[Rule]:
    healthy = ClusterHealth(9.0, ClusterCondition.HEALTHY, 3, 3, "node2", 2, 1000)
    degraded = replace(healthy, condition=ClusterCondition.DEGRADED, available=2)
    lost = NodeProblem("node0", ProblemKind.DOWN), NodeProblem("node1", ProblemKind.PAUSED, pid=42)
    no_quorum = replace(healthy, condition=ClusterCondition.NO_QUORUM, available=1, problems=lost)
    details: dict[ProblemKind, dict[str, Any]] = {
        ProblemKind.PAUSED: {"pid": 42},
        ProblemKind.SLOW_DISK: {"fdatasync_seconds": 0.05},
        ProblemKind.LAGGING: {"lag": Lag(1300, 12.0, LagTrend.STUCK)},
    }
    node_problems = [
        rule(
            degraded, NodeProblem("node1", rule.problem_kind, **details.get(rule.problem_kind, {}))
        )
        for rule in NodeRule.__subclasses__()
    ]
    stall = CommonStall(ThreadState.DISK, ("node2",), Affected(12, 71, "write", 0.203, 0.205))
    totals = client_totals(FakeCluster().state)
    return [
        NoQuorum(no_quorum),
        NoLeader(healthy),
        *node_problems,
        NewLeader(healthy, ELECTION),
        NodeRestarted(healthy, "node0", ELECTION),
        Overloaded(healthy, LoadSummary(10_000, is_overloaded=True)),
        ClusterHealthy(healthy, None, is_settling=True),
        SlowRequests(ThreadState.DISK, stall, 0.9),
        ClusterHealthy(healthy, LoadSummary(1000, is_overloaded=False), totals=totals),
    ]


def waiters(name: str, state: ThreadState, *tids: int, counterpart: str = "") -> Waiters:
    function = AppFunction(app(name, 4), "shop.py", 4)
    return Waiters(
        function, Wait(state, counterpart), len(tids), tuple(map(str, tids)), ("shop(7)",)
    )


def stuck(*ends: Waiters, is_deadlock: bool = False, outside_pid: int = 0) -> Stuck:
    behind = waiters("audit", ThreadState.LOCK, 20, 21, 22, 23, 24)
    return Stuck(ends, (behind,), is_deadlock, 12.0, True, outside_pid=outside_pid)


SESSIONS = ObjectGrowth(
    9.0, 1, 6e6, (), (ContainerGrowth("SESSIONS", False, "dict", 9000, None, 15e3, "Session", 7e6),)
)
EXAMPLES: list[Rule] = [
    stuck(waiters("transfer", ThreadState.LOCK, 8, 9), is_deadlock=True),
    stuck(waiters("transfer", ThreadState.LOCK, 8), is_deadlock=True),
    stuck(
        waiters("export", ThreadState.CHILD, 7, counterpart="8"),
        waiters("ask", ThreadState.INPUT, 8, counterpart="shop(7)"),
        is_deadlock=True,
    ),
    stuck(waiters("fetch", ThreadState.UPSTREAM, 7, counterpart="10.0.0.5:80")),
    stuck(waiters("save", ThreadState.FILE_LOCK, 7, counterpart="backup(90)"), outside_pid=90),
    stuck(waiters("log", ThreadState.LOCK, 7, counterpart=GONE)),
    stuck(waiters("refresh", ThreadState.SLEEP, 8)),
    CpuHotspot(),
    ProcessStopped("shop(7)", 7, is_whole_program=True),
    SmallIo(530_000, 1.0),
    SmallRequests(104_000),
    SyscallOverhead(0.62, ("openat", "stat")),
    BusyPolling(CpuUse.POLL, 1.9, "shop(7)", frozenset([7, 8])),
    BusyPolling(CpuUse.SLEEP, 0.98, "shop(7)", frozenset([7]), SELL),
    UnoptimizedBuild(),
    UnoptimizedBuild(is_rust=True),
    ProcessCrashed("shop(8)", "SIGABRT", 12.0),
    ProcessCrashed("shop(8)", "SIGKILL", 12.0, crashes=3),
    MemoryCopying(0.55),
    KnownWork(NativeWork("compressing data", 0.7, "use a lower compression level")),
    GarbageCollection(0.8),
    HeapFull(7, 0.99, 134_000_000, 0.93, 11),
    LockContention(),
    PoolExhausted(),
    FileLockWait(),
    QueueFull(),
    ThreadWait(),
    GilWait(),
    GilContention(3),
    SqliteBusy(),
    ExpensiveQuery(QUERY, SORTING_ROWS),
    ExpensiveQuery(QUERY, TEMPORARY_FILES),
    ExpensiveQuery(QUERY, TABLE_SCAN),
    ExpensiveQuery(QUERY),
    TransactionLockWait("PID 9", QUERY),
    TransactionLockWait("", ""),
    QueryBlocked("PID 9 (a deadlock)", QUERY, is_deadlocked=True),
    SlowQuery(QUERY),
    UpstreamWait(),
    NagleOnRequests(),
    SlowDns("10.0.0.2:53"),
    UpstreamTimeout(PEER, cannot_connect=False),
    UpstreamTimeout(PEER, cannot_connect=True),
    NPlusOneQueries(CallCount("postgres (PID 880)", 405)),
    NPlusOneQueries(CallCount(PEER, 300, are_sequential=False)),
    SequentialCalls(CallCount(PEER, 8)),
    LargeResult(PEER, 2.4e6),
    ConnectionChurn(),
    FixedConcurrency(1),
    FixedConcurrency(4),
    DiskWait(),
    OutputBlocked(),
    FsyncWait(),
    DiskReads(8.2e6),
    ChildWait(),
    SlowChild(("gzip",), None, 0.0),
    SlowChild(("python",), REFRESH, 1.0),
    ProcessChurn(280, ("cut", "tr")),
    ThreadChurn(4000),
    SleepWait(),
    TaskWait(),
    SlowClientBlocksServer(),
    EventLoopBlocked(),
    WorkersBusy(1, 0),
    WorkersBusy(3, 11),
    PhpRecompiling(0.85),
    CpuThrottled(0.8, 0.2),
    NagleOnResponses(),
    ListenBacklogFull(30),
    MemoryLimitReached(100_000_000, 6400),
    FileLimitReached(1024),
    ThreadLeak(433, 18, clients_wait=False),
    FileLeak(590, 24, clients_wait=False),
    MemoryGrowth(390_000_000, 15e6),
    MemoryGrowth(390_000_000, 15e6, language="go", heap_share=0.0),
    MemoryGrowth(390_000_000, 7e6, 430, language="python", objects=SESSIONS),
    MemoryGrowth(390_000_000, 45e6, language="python", heap_share=0.9, objects=SESSIONS),
    MemoryGrowth(390_000_000, 15e6, 42, MemoryLimit.CGROUP),
    MemoryGrowth(390_000_000, 1.2e6, 9000, MemoryLimit.ADDRESS_SPACE),
    HostCpuSaturated(0.83, "mysqld", 0.45),
    CpuSteal(0.4),
    Swapping(2836),
    PacketLoss(12, 0.13),
    *cluster_examples(),
    Sleeping(0.95, SELL),
    EventHotspot("page-faults", SELL, 0.66),
    EventHotspot("page-faults", SELL, 0.66, unnamed_share=0.2),
    EventHotspot("page-faults", SELL, 0.66, unnamed_share=1.0),
    BriefChildren(("gzip",), 0.9, SELL),
    Idle(),
    Unobserved(0.9),
    Busy(0.5, is_mostly_runnable=True),
]
"""At least one for each rule. `DETECTIONS` has those that need a particular context."""


def about(evidence: Rule, context: Context | None, **fields: Any) -> Detection:
    function = context.function if context else None
    kind = Kind.SUMMARY if isinstance(evidence, Summary) else Kind.CPU
    return Detection(evidence, kind, View.FLAMEGRAPH, 0.5, function, context, **fields)


def in_usual_context(evidence: Rule) -> Detection:
    """Put a bottleneck rule's evidence into ``sell``, in a state that the rule explains."""
    states = [state for state, rules in BOTTLENECK_RULES.items() if type(evidence) in rules]
    if not states:
        return about(evidence, None)
    state = ThreadState.UPSTREAM if ThreadState.UPSTREAM in states else states[0]
    return about(
        evidence, Context(FOR_SERVER if state is ThreadState.UPSTREAM else Wait(state), SELL)
    )


def in_package(name: str, file: str) -> AppFunction:
    frame = package(name, file).function
    return AppFunction(frame, frame.file, 9, self_share=0.45, total_share=0.45)


IN_PACKAGE = [
    in_package(name, "schema/rules.py")
    for name in (
        "find",
        "Rules.sort.<locals>.<lambda>",
        "create_validator.<locals>.Validator.errors",
    )
]


def computing(evidence: Rule, function: AppFunction) -> Detection:
    return about(evidence, Context(ON_CPU, function))


def lock_wait(blocker: Blocker) -> Detection:
    return about(LockContention(), Context(Wait(ThreadState.LOCK), SELL, blocker=blocker))


STACKS = StackTable()
IN_SELL = {STACKS.stack_id([STACKS.intern(app("sell", 4))]): 1}
MOST, REST = Times(0.225, 0.225), Times(0.025, 0.025)


def row(
    phase: Phase, state: ThreadState, work: Mapping[str, Any] | None = None, **fields: Any
) -> Row:
    """Return a row with most of a route's time, and one reason whose fields are in ``work``."""
    reason = dataclasses.replace(Reason(state, "shop", MOST), **work or {})
    reason = dataclasses.replace(reason, places=IN_SELL if reason.function else {})
    if phase is Phase.WORKING:
        fields = {"state": state, "function": reason.function, **fields}
    fields["places"] = IN_SELL if fields.get("function") else {}
    return Row(phase, MOST, reasons=(reason,), **fields)


def slow_route(statistic: Statistic, largest: Row, **fields: Any) -> SlowRoute:
    latency = RouteLatency(statistic, 0.25)
    table = RouteTable((largest, Row(Phase.UNKNOWN, REST)), Times(0.25, 0.25))
    return SlowRoute("GET /orders", latency, table, largest, 0.9, 0.002, **fields)


def slow_endpoint(statistic: Statistic, largest: Row, **fields: Any) -> Detection:
    route = slow_route(statistic, largest, **fields)
    return about_route(SlowEndpoint(route), None, route)


def about_route(evidence: Rule, context: Context | None, route: SlowRoute) -> Detection:
    return about(evidence, context, route=route, outline=route_outline(STACKS, route))


TO_DATABASE = Hop("php-fpm", 41, "GET /orders"), Hop("mariadbd", 88, "SELECT * FROM t ORDER BY x")
SORTING = NativeWork("sorting rows", 0.9, "create an index in that order")
STRIPPED = Context(ON_CPU, code="liblzma, which has no symbols,", code_cpu_share=0.9)
[JIT_COMPILER] = own_thread_frames("C2 CompilerThre")
[RUBY] = interpreters_in("ruby")
IN_RUBY = Context(ON_CPU, code="Ruby", code_cpu_share=1.0)
TO_POSTGRES = (Hop("postgres", 880, QUERY),)
IN_WORKER = {"function": SELL, "thread_name": "worker"}
ONE_QUERY = row(Phase.CALLING, ThreadState.UPSTREAM, hops=TO_POSTGRES, calls=1, function=SELL)
REPEATED_QUERY = dataclasses.replace(ONE_QUERY, calls=150)
ROWS_OF_ALL_REQUESTS = [
    row(Phase.CALLING, ThreadState.ON_CPU, {"native": SORTING}, hops=TO_DATABASE, calls=1),
    row(Phase.CALLING, ThreadState.UPSTREAM, hops=(Hop("10.0.0.5:5432", 0),)),
    row(Phase.CALLING, ThreadState.IDLE, hops=TO_DATABASE),
    row(Phase.CALLING, ThreadState.IDLE, {"times": Times(0.1125, 0.1125)}, hops=TO_DATABASE),
    dataclasses.replace(
        row(Phase.BLOCKED, ThreadState.IDLE, {"thread_name": "mariadbd"}, hops=TO_DATABASE),
        state=ThreadState.LOCK,
    ),
    REPEATED_QUERY,
    row(Phase.CONNECTING, ThreadState.UPSTREAM, hops=(Hop("postgres", 880),)),
    row(Phase.AWAITING_TURN, ThreadState.UPSTREAM, {"process": "nginx"}),
    row(Phase.WORKING, ThreadState.IDLE),
    row(Phase.BLOCKED, ThreadState.IDLE, IN_WORKER),
    dataclasses.replace(
        row(Phase.BLOCKED, ThreadState.UPSTREAM, {"hops": (Hop(PEER, 0, "GET /v1/tax"),)}),
        state=ThreadState.CONNECTION,
        function=SELL,
        behind="GET /checkout",
    ),
    row(Phase.SENDING, ThreadState.SLEEP, {"function": SELL}, writes=984),
    Row(Phase.UNKNOWN, MOST),
]
ROWS_OF_TAILS = [
    row(Phase.QUEUED, ThreadState.ON_CPU, {"function": SELL}, behind="GET /x"),
    row(Phase.BLOCKED, ThreadState.ON_CPU, {"is_garbage_collection": True}),
    row(Phase.WORKING, ThreadState.ON_CPU, {"unnamed_runtime": "Ruby"}),
]
EXPORT = ServiceName("python3 export.py", 4211)
MACHINE_EXAMPLES = [
    services.ServiceCpuBound(EXPORT, SELL, 1.0, 8, False, 0.98),
    services.ServiceCpuBound(EXPORT, None, 1.7, 2, True, 0.9),
    services.ServiceThrottled(EXPORT._replace(container="reports"), SELL, 0.8, 0.2),
    services.ProcessStorm(EXPORT, None, 0.9, 2, 432, True, ("basename",)),
    services.ProcessStorm(EXPORT, None, 0.9, 2, 432, False),
    services.ServiceMemoryGrowth(EXPORT, None, 700_000_000, 47e6, 540),
    machine.DiskBusy(EXPORT, SELL, "vda", 0.82, 0, 450e6),
    machine.DiskBusy(None, None, "vda", 0.82, 90e6, 0),
    machine.MemoryFull(EXPORT, None, 7_800_000_000, 8_000_000_000, 6_000_000_000, 300),
    machine.MemoryFull(EXPORT, None, 2_000_000_000, 8_000_000_000, 900_000_000, 300),
    machine.LinkSaturated(EXPORT, None, 0.95, 125e6, 110e6),
    machine.CpusSaturated(None, None, 0.98, 0.4, 1.2, EXPORT, 0.3),
    machine.MachineLoad(0.1, 0.3, 0.02, EXPORT, 0.08),
]

DETECTIONS = [
    *map(in_usual_context, EXAMPLES),
    *(about(evidence, None) for evidence in MACHINE_EXAMPLES),
    about(FailingEndpoint("GET /orders", 0.96, 1200), None),
    about(
        ClusterHotspot(
            ClusterHealth(9.0, ClusterCondition.HEALTHY, 3, 3, "node2", 2, 1000),
            NodeFunction("node2", SELL._replace(self_share=0.62)),
        ),
        None,
    ),
    about(MemoryCopying(0.55), Context(ON_CPU, REFRESH._replace(file="/srv/shop.cpp"))),
    about(
        JitSymbolsMissing(JIT_RUNTIMES["libjvm.so"], "7"),
        Context(ON_CPU, code="Java", code_cpu_share=1.0),
    ),
    about(JvmOverhead(JIT_COMPILER), Context(ON_CPU, code="The JVM itself", code_cpu_share=0.6)),
    about(InterpretedCode(RUBY, None), IN_RUBY),
    about(InterpretedCode(RUBY, NativeWork("parsing YAML", 0.6, "parse the file once")), IN_RUBY),
    about(SymbolsMissing(is_shared_library=True), STRIPPED),
    about(
        SymbolsMissing(is_shared_library=False),
        dataclasses.replace(STRIPPED, code="orders, which has no symbols,"),
    ),
    computing(CpuHotspot(), NATIVE),
    *(computing(CpuHotspot(), function) for function in IN_PACKAGE),
    computing(SlowImport("schema.zones", is_in_function=True), IN_PACKAGE[0]),
    computing(SlowImport("schema.zones"), in_package("<module>", "schema/zones.py")),
    about(FlatProfile(), Context(ON_CPU)),
    about(CommandTime(), None, headline="make took 6.1 s: 6.1 s in cc a.c"),
    about(CpuHotspot(), Context(ON_CPU), slow_clients=SlowClients(None)),
    about(CpuHotspot(), Context(ON_CPU, SELL), companion=about(HostCpuSaturated(0.6, "", 0), None)),
    about(
        UpstreamWait(),
        Context(FOR_SERVER, SELL),
        slow_clients=SlowClients(0.5234),
    ),
    about(
        FileLockWait(), Context(Wait(ThreadState.FILE_LOCK, "rsync (PID 12, user backup)"), SELL)
    ),
    about(OutputBlocked(), Context(Wait(ThreadState.OUTPUT), process="sort")),
    about(EventLoopBlocked(), Context(Wait(ThreadState.DISK), SELL), cause=FsyncWait()),
    about(ThreadLeak(433, 18, clients_wait=False), None, process="worker(4211)"),
    lock_wait(Blocker(FOR_SERVER, None, "logging.HTTPHandler.emit", relation=Relation.HOLDER)),
    lock_wait(
        Blocker(ON_CPU, REFRESH),
    ),
    *(slow_endpoint(Statistic.P50, each) for each in ROWS_OF_ALL_REQUESTS),
    *(slow_endpoint(Statistic.P99, each) for each in ROWS_OF_TAILS),
    slow_endpoint(
        Statistic.UNANSWERED,
        row(Phase.QUEUED, ThreadState.DISK, {"hops": TO_DATABASE[1:]}, hops=TO_DATABASE[:1]),
    ),
    slow_endpoint(Statistic.MAX, row(Phase.BLOCKED, ThreadState.SLEEP, IN_WORKER)),
    slow_endpoint(
        Statistic.P50, row(Phase.WORKING, ThreadState.SLEEP, {"function": SELL}), delays_others=True
    ),
    about_route(
        NPlusOneQueries(CallCount("postgres", 150)),
        Context(FOR_SERVER, SELL),
        slow_route(Statistic.P50, REPEATED_QUERY),
    ),
    about_route(
        WorkersBusy(3, 11), Context(FOR_SERVER, SELL), slow_route(Statistic.P50, ONE_QUERY)
    ),
    about(ServesRequests(428, 0.002, 0.0084), Context(ON_CPU, SELL)),
    about_route(ServesRequests(3, 0.25, 0.3), None, slow_route(Statistic.P50, ONE_QUERY)),
    about(ServesRequests(3, 0.25, 0.3, is_spread_out=True), None),
    about(Busy(0.9), Context(ON_CPU)),
    about(
        RequestsUnknown(0, "Requests are not measured: it needs root.", "run it with sudo"), None
    ),
    about(RequestsUnknown(0.05, multiplexed=("port 8080 (HTTP/2)",)), None),
    about(Busy(0.67), Context(ON_CPU, SELL)),
    about(Busy(0.1), Context(Wait(ThreadState.DISK), SELL)),
]


def tables(*functions: AppFunction) -> Tables:
    profile = Profile.from_counts(StackTable(), {0: 1000})
    return Tables(cpu=lambda: CpuFunctions(functions, profile), cpu_outline=Outline)


def test_the_wording_matches_the_golden_file() -> None:
    entries = []
    for detection in DETECTIONS:
        finding = render(detection, tables(SELL, NATIVE, *IN_PACKAGE))
        recommendation = f"Try: {finding.recommendation}" if finding.recommendation else ""
        outline = Tree(finding.outline).lines()
        lines = filter(None, (finding.headline, *outline, finding.detail, recommendation))
        entries.append("\n    ".join((finding.rule_id, *lines)))
    golden.check(str(GOLDEN), "\n".join(entries))


def test_every_rule_has_an_example() -> None:
    assert {type(detection.evidence) for detection in DETECTIONS} == set(ALL_RULES)


def has_no_known_fix(detection: Detection) -> bool:
    """Return whether only the place of some time is known, so that advice would be a platitude."""
    match detection.evidence:
        case CpuHotspot() | ClusterHotspot() | FlatProfile():
            return True
        case UpstreamWait() | DiskWait() | TaskWait():
            return True
        case Stuck(ends=[Waiters(wait=Wait(state=ThreadState.SLEEP))]):
            return True
        case ChildWait() | SlowChild() | UpstreamTimeout(cannot_connect=False):
            return True
        case SlowEndpoint(SlowRoute(row=Row(phase=Phase.UNKNOWN))):
            return True
        case SlowEndpoint(SlowRoute(row=largest, reason=Reason(state=ThreadState.IDLE))):
            return largest.phase is not Phase.BLOCKED
        case SlowEndpoint(SlowRoute(reason=Reason(state=ThreadState.ON_CPU) as reason)):
            return reason.native is None and not reason.is_garbage_collection
    return False


@pytest.mark.parametrize("detection", DETECTIONS, ids=lambda detection: detection.evidence.id)
def test_a_headline_fits_and_every_problem_with_a_known_fix_has_a_recommendation(
    detection: Detection,
) -> None:
    finding = render(detection, tables(SELL, NATIVE, *IN_PACKAGE))
    assert 0 < len(finding.headline) <= MAX_HEADLINE_LENGTH
    assert "…" not in finding.headline
    is_over = isinstance(finding.evidence, NewLeader | NodeRestarted)
    is_problem = finding.severity is not Severity.INFO and not is_over
    is_problem = is_problem and not has_no_known_fix(detection)
    assert bool(finding.recommendation) is (is_problem or finding.rule_id == RequestsUnknown.id)


@given(name=st.text(min_size=1), file=st.text(max_size=200), peer=st.text(max_size=200))
def test_any_name_from_a_target_gives_printable_lines(name: str, file: str, peer: str) -> None:
    function = AppFunction(Frame(name, file, FrameKind.MANAGED, file), file, 4)
    finding = render(
        about(SlowDns(peer), Context(Wait(ThreadState.UPSTREAM, peer), function)), tables()
    )
    assert len(finding.headline) <= MAX_HEADLINE_LENGTH
    assert finding.text.isprintable()


def test_a_location_that_does_not_fit_the_headline_is_in_the_outline() -> None:
    file = "/srv/a_module_with_a_remarkably_long_and_descriptive_file_name.py"
    finding = cpu_bound().cpu_samples(900, replace(app("sell", 4), file=file)).first
    assert finding.headline == "sell uses 100% of CPU time"
    assert f"{Path(file).name}:4" in finding.outline[-1].text


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (units.percent(0.574), "57%"),
        (units.percent(1.2), "100%"),
        (size_text(34_200_000), "34 MB"),
        (size_text(0), "0 B"),
        (rounded_number(9.96), "10"),
        (rounded_number(530_000), "530,000"),
    ],
)
def test_numbers_have_one_format(text: str, expected: str) -> None:
    assert text == expected
