"""The rules about exhausted resources, such as a CPU quota, a Java heap or file descriptors.

`rule_runner` checks these rules for each process, for the host, and for each route. A matching rule
produces a finding, but all processes together get at most one finding per resource. For example, a
process that is throttled in 40% of its cgroup's periods, with 0.3 threads runnable on average,
meets both conditions of "cpu-throttled", and gets "CPU throttled at a limit of 0.5 cores".

The arguments of a `Rule` are its ID, description, conditions, headline, advice, detail and kind.
The last argument of a numeric condition is the reason for its threshold. The measurements are
defined in `resources`. Rules with the same ID are alternatives, and the first match wins.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from kvtop.analysis.command.time_breakdown import RunAccount
from kvtop.analysis.functions.native_work import COMPILING_PHP
from kvtop.analysis.requests.slow_route import SlowRoute
from kvtop.analysis.wall_time.thread_state import MIN_BUSY_SHARE
from kvtop.diagnosis.decision_table import Row, RuleLog, at_least, holds, lacks, ratio
from kvtop.diagnosis.model import Finding, Kind, Severity, View
from kvtop.diagnosis.resources import Host, HostOfProgram, Process, Responses
from kvtop.diagnosis.rule import Rule, check_rules
from kvtop.diagnosis.searches.busy_loops import find_busy_loops
from kvtop.diagnosis.searches.memory import find_leaks
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.units import percent
from kvtop.diagnosis.wording.advice import RAISE_CPU_LIMIT, SET_NODELAY
from kvtop.diagnosis.wording.phrases import NAGLE_DETAIL, optional, quota_text
from kvtop.util.formatting import rounded_number, size_text

RAISE_MEMORY_LIMIT = "raise the limit (docker --memory, MemoryMax=)"
MIN_THROTTLED = 0.1, "Short bursts are throttled now and then in any container."
"""Minimum fraction of throttled cgroup periods that is reported, and the reason for this
threshold."""
MIN_SWAP_INS = 100, "Idle programs that wake up read back a few pages."
"""Minimum swap-in rate that is reported, in pages per second, and the reason for this threshold."""
MIN_SHARE_OF_NEIGHBOR = 0.2
"""Fraction of the host's CPUs that another program must exceed to be named as a noisy neighbor.
Stopping a smaller program would not help much."""

_COME_FIRST = frozenset(
    {
        "file-limit",
        "heap-full",
        "garbage-collection",
        "memory-limit",
        "swapping",
        "cpu-throttled",
        "cpu-confined",
        "host-cpu-saturated",
        "php-recompiling",
        "connection-per-message",
    }
)
"""IDs of the rules whose findings are listed before the finding about where the time goes. These
problems affect every function, so a hot function may be only a symptom. `rule_runner` makes
exceptions, such as for a finished command."""


def _full_collections(process: Process) -> str:
    rate = rounded_number(ratio(process.full_collections, process.seconds_with_heap))
    return (
        f"The old generation ({size_text(process.heaps[-1].max_old_bytes)}) stays that full "
        f"despite {rate} full collections per second."
    )


def _cost_of_quota(process: Process) -> str:
    """Return the sentence that explains how CPU throttling delays a process.

    The sentence omits the size of the delay if a time breakdown already shows it, as for a slow
    route, the route's upstream server, or a finished command.
    """
    used_up = "The cgroup uses up its CPU quota"
    snapshot = process.snapshot
    is_in_outline = snapshot.slow_route or snapshot.is_followed or snapshot.ran_to_exit
    if is_in_outline:
        return f"{used_up}, and its threads then wait for a CPU."
    share = percent(process.run_queue_share)
    return f"{used_up}, and a thread waits for a CPU {share} of the time."


def _neighbor_sentence(host: HostOfProgram) -> str:
    name, share = host.metrics.busiest_neighbor()
    if not name or share <= MIN_SHARE_OF_NEIGHBOR:
        return ""
    return f"Another program, {name}, uses {percent(share)} of the machine's CPUs."


_OLD_GENERATION_IS_FULL = (
    at_least(Process.full_collections, 2, "Any old generation is full before a collection."),
    holds(Process.collects_for_lack_of_space),
    at_least(Process.used_share_of_old_generation, 0.8, "The rest must take young survivors."),
)
_HEAP_FULL: Rule[Process] = Rule(
    "heap-full",
    "The old generation of a JVM (G1, Serial or Parallel) stays nearly full, although full "
    "collections keep running.",
    (
        *_OLD_GENERATION_IS_FULL,
        at_least(Process.share_of_pauses, 0.3, "A heap may be tight and yet work well."),
    ),
    lambda process: (
        f"The Java heap is full ({percent(process.used_share_of_old_generation)} in use), "
        f"and GC pauses take {percent(process.share_of_pauses)} of the time"
    ),
    lambda process: (
        f"raise -Xmx, or see what keeps the objects: jcmd {process.pid} GC.heap_dump FILE"
    ),
    _full_collections,
    Kind.GC,
)

_CONFINED_THREADS_WAIT = at_least(
    Process.confined_threads_in_run_queue, 0.5, "Any thread is preempted now and then."
)
_CPU_CONFINED: Rule[Process] = Rule(
    "cpu-confined",
    "The CPU affinity or cpuset of a process makes it wait for a CPU: other CPUs are idle, or its "
    "own threads use most of the allowed ones.",
    (
        _CONFINED_THREADS_WAIT,
        at_least(Process.idle_cores_of_host, 0.5, "On a busy host, more CPUs would not help."),
    ),
    lambda process: (
        f"Confined to {process.allowed_cpus} of {process.snapshot.host.cores} CPUs "
        "by its CPU affinity or cpuset"
    ),
    "allow it more CPUs (taskset, docker --cpuset-cpus, CPUAffinity=, AllowedCPUs=)",
    lambda process: "Its threads wait for a CPU, and may not move to the others.",
    Kind.CPU_LIMIT,
    view=View.RUN_QUEUE,
)

_PROCESS_LIMITS: tuple[Rule[Process], ...] = (
    Rule(
        "file-limit",
        "A process has as many open files as RLIMIT_NOFILE allows.",
        (at_least(Process.used_share_of_file_limit, 0.99, "It keeps closing and opening a few."),),
        lambda process: f"Limit of {process.latest.io.max_open_files:,} open files reached",
        "close unused files, or raise the limit (ulimit -n, LimitNOFILE=)",
        lambda process: "The process can neither open a file nor accept a connection.",
        Kind.FILES,
        Severity.CRITICAL,
    ),
    _HEAP_FULL,
    replace(
        _HEAP_FULL,
        about="The old generation of a JVM stays nearly full, and its collections delay requests.",
        when=(*_OLD_GENERATION_IS_FULL, holds(Process.requests_wait_for_collector)),
    ),
    Rule(
        "memory-limit",
        "The cgroup of a process is at its memory limit, so evicted pages are read from disk.",
        (
            at_least(
                Process.major_faults_per_second_at_limit,
                200,
                "The page cache fills any cgroup; only rereading it costs time.",
            ),
        ),
        lambda process: f"Memory limit of {size_text(process.memory_limit)} reached",
        "raise the limit (docker --memory, MemoryMax=, MemoryHigh=)",
        lambda process: (
            f"The process rereads {rounded_number(process.major_faults_per_second_at_limit)} "
            "evicted pages per second from disk (major faults)."
        ),
        Kind.MEMORY_LIMIT,
        view=View.MEMORY,
    ),
    Rule(
        "memory-limit",
        "The cgroup of a process is at its memory limit, so evicted pages are read from disk, or "
        "it is above memory.high, so the kernel delays its allocations.",
        (at_least(Process.share_of_time_above_memory_high, 0.3, "A burst is reclaimed at once."),),
        lambda process: f"Memory limit of {size_text(process.memory_limit)} exceeded",
        "keep less in memory, or raise memory.high (MemoryHigh=)",
        lambda process: "The kernel delays each thread that allocates more memory.",
        Kind.MEMORY_LIMIT,
        view=View.MEMORY,
    ),
    Rule(
        "cpu-throttled",
        "The cgroup of a process has used up its CPU quota, and the process waits for a CPU.",
        (
            at_least(Process.share_of_throttled_periods, *MIN_THROTTLED),
            at_least(Process.runnable_threads, 0.01, "An idle process has only a busy neighbor."),
        ),
        lambda process: f"CPU throttled at a limit of {quota_text(process.quota_cores)}",
        RAISE_CPU_LIMIT,
        _cost_of_quota,
        Kind.CPU_LIMIT,
        view=View.RUN_QUEUE,
    ),
    _CPU_CONFINED,
    replace(
        _CPU_CONFINED,
        when=(
            _CONFINED_THREADS_WAIT,
            at_least(Process.used_share_of_allowed_cpus, 0.5, "Otherwise others use most of them."),
        ),
    ),
    Rule(
        "php-recompiling",
        "PHP compiles its source files again for every request, because OPcache is off or full.",
        (
            holds(Process.stands_for_all_workers),
            at_least(Process.cores_of_program, 0.05, "Less may be each file's first compilation."),
            at_least(Process.share_of_php_compiler, 0.3, "A warm OPcache leaves next to nothing."),
        ),
        lambda process: (
            f"Compiling PHP files uses {percent(process.share_of_php_compiler)} of CPU time"
        ),
        COMPILING_PHP.recommendation,
        kind=Kind.CPU,
        view=View.FLAMEGRAPH,
    ),
    Rule(
        "nagle-responses",
        "Nagle's algorithm delays the responses that a server sends in several small writes.",
        (holds(Process.is_server), holds(Process.is_delayed_by_nagle)),
        lambda process: "Nagle's algorithm delays responses by up to 40 ms",
        SET_NODELAY,
        lambda process: NAGLE_DETAIL,
        Kind.NAGLE,
        view=View.OFF_CPU,
    ),
    Rule(
        "listen-backlog-full",
        "A server's accept queue overflows, so the kernel drops new connections.",
        (at_least(Process.dropped_connections_per_second, 1, "A single burst drops fewer."),),
        lambda process: (
            f"Listen backlog full: {rounded_number(process.dropped_connections_per_second)} "
            "connections dropped per second"
        ),
        "raise the backlog of listen(), or accept connections sooner",
        lambda process: "A client retries a dropped connection after 1 s.",
        Kind.BACKLOG,
    ),
)

_GROWTH_LIMITS: tuple[Rule[Process], ...] = (
    Rule(
        "thread-leak",
        "The number of threads grows steadily.",
        (at_least(Process.more_threads_per_second, 2, "Pools that warm up grow more slowly."),),
        lambda process: (
            f"Thread leak: {rounded_number(process.more_threads_per_second)} "
            "more threads every second"
        ),
        "let finished threads exit, or use a thread pool",
        lambda process: f"The process has {process.latest.thread_count:,.0f} threads now.",
        Kind.THREADS,
    ),
    Rule(
        "file-leak",
        "The number of open files grows steadily.",
        (
            at_least(Process.more_files_per_second, 2, "Pools that warm up grow more slowly."),
            at_least(Process.seconds, 15.5, "A garbage collector may still close forgotten files."),
        ),
        lambda process: (
            f"File descriptor leak: {rounded_number(process.more_files_per_second)} "
            "more open files every second"
        ),
        "list the open files with lsof -p, and close the kind that piles up",
        lambda process: f"The process has {process.latest.io.open_files or 0:,.0f} open files now.",
        Kind.FILES,
    ),
)
"""The rules that detect thread and file descriptor leaks. Leaks take long to show, so these rules
also see the readings from before a load change reset the time window."""

_COLLECTOR_OF_SERVER: Rule[Process] = Rule(
    "garbage-collection",
    "Requests wait for the CPU time of another server, much of which is garbage collection.",
    (
        at_least(
            Process.share_of_collector,
            0.3,
            "Healthy programs that allocate a lot spend up to a quarter on it.",
        ),
    ),
    lambda process: f"Garbage collection uses {percent(process.share_of_collector)} of CPU time",
    kind=Kind.GC,
)

PACKET_LOSS: Rule[Host] = Rule(
    "packet-loss",
    "The network loses packets, so TCP retransmits them.",
    (
        at_least(Host.retransmits_per_second, 3, "One dead connection retransmits less often."),
        at_least(Host.retransmitted_share, 0.02, "Healthy networks lose well under 1%."),
    ),
    lambda host: (
        f"Packet loss: TCP retransmits {percent(host.retransmitted_share)} of all segments"
    ),
    "check the interfaces for errors (ip -s link) and for saturated links",
    lambda host: (
        f"{rounded_number(host.retransmits_per_second)} segments per second are sent again."
    ),
    Kind.PACKETS,
)
CPU_STEAL: Rule[Host] = Rule(
    "cpu-steal",
    "The hypervisor withholds CPU time from this virtual machine.",
    (
        at_least(Host.stolen_share, 0.1, "A few percent are normal in any cloud."),
        at_least(Host.stolen_cores, 0.1, "On an idle host, the share is noise."),
    ),
    lambda host: f"CPU steal time is {percent(host.stolen_share)}",
    "check whether its CPU credits are used up, or choose a larger instance",
    lambda host: "The hypervisor withholds that share of the CPU time that this machine asks for.",
    Kind.STEAL,
)
"""The rule that reports CPU steal time on a machine. `_HOST_LIMITS` has a stricter version for a
single program."""

_MIN_RUN_QUEUE_SHARE = 0.3, "Shorter delays are normal on a shared host."
_PROGRAM_COMPUTES = at_least(
    HostOfProgram.cores_of_program, MIN_BUSY_SHARE, "A program that hardly computes loses little."
)
_HOST_LIMITS: tuple[Rule[HostOfProgram], ...] = (
    Rule(
        "swapping",
        "The host reads pages back from swap, after a shortage or because of a cgroup's limit.",
        (at_least(Host.swap_ins_per_second, *MIN_SWAP_INS),),
        lambda host: "The host reads from swap",
        "give the host or the container more memory; kvtop -a lists who uses it",
        lambda host: (
            f"{rounded_number(host.swap_ins_per_second)} pages per second are read back from swap."
        ),
        Kind.SWAP,
        view=View.MEMORY,
    ),
    Rule(
        "host-cpu-saturated",
        "Other programs keep the CPUs busy, so the program's threads wait in the run queue.",
        (
            at_least(Host.utilization, 0.95, "With idle CPUs, run-queue delay has another cause."),
            at_least(
                HostOfProgram.share_used_by_others,
                0.5,
                "Otherwise the program mostly competes with itself, or with kvtop.",
            ),
            at_least(HostOfProgram.run_queue_share_of_worst_thread, *_MIN_RUN_QUEUE_SHARE),
            at_least(HostOfProgram.run_queue_share, *_MIN_RUN_QUEUE_SHARE),
            lacks(HostOfProgram.has_hidden_quota),
        ),
        lambda host: (
            "Host CPUs are saturated: "
            f"the program waits for a CPU {percent(host.run_queue_share)} of the time"
        ),
        "stop or move the other workloads, or give the host more CPUs",
        _neighbor_sentence,
        Kind.CPU_WAIT,
        view=View.RUN_QUEUE,
    ),
    Rule(
        CPU_STEAL.id,
        CPU_STEAL.about,
        (*CPU_STEAL.when, _PROGRAM_COMPUTES),
        CPU_STEAL.says,
        CPU_STEAL.advice,
        CPU_STEAL.detail,
        CPU_STEAL.kind,
        view=View.RUN_QUEUE,
    ),
    Rule(
        PACKET_LOSS.id,
        PACKET_LOSS.about,
        (*PACKET_LOSS.when, holds(HostOfProgram.program_uses_network)),
        PACKET_LOSS.says,
        PACKET_LOSS.advice,
        PACKET_LOSS.detail,
        PACKET_LOSS.kind,
        view=View.OFF_CPU,
    ),
)

_FAILURES = "requests get an error or no response"
_FAILING_ROUTE: Rule[Responses] = Rule(
    "failing-endpoint",
    "At least 5% of a route's requests get no response, HTTP's 5xx or a server error of gRPC.",
    (
        at_least(Responses.share_of_errors, 0.05, "As in kvtop diff, that outweighs speed."),
        at_least(Responses.errors, 5, "Fewer may be one client's bad request, and its retries."),
        lacks(Responses.are_errors_of_database),
    ),
    lambda route: (
        f"fails: {percent(route.share_of_errors)} of its {route.measured.count:,} "
        f"{_FAILURES if route.measured.abandoned else 'responses are errors'}"
        f"{optional(' (', route.error_status, ')')}"
    ),
    "look for the error in the server's log",
    lambda route: "The route's latency includes these responses.",
    Kind.ERRORS,
    view=View.SLOW_REQUESTS,
)

LIMITS: tuple[Row[Any], ...] = (
    *_PROCESS_LIMITS,
    *_GROWTH_LIMITS,
    _COLLECTOR_OF_SERVER,
    *_HOST_LIMITS,
    _FAILING_ROUTE,
)
"""All resource rules for a program, for the rule catalog. Findings about processes are sorted in
this order."""


def comes_first(finding: Finding) -> bool:
    """Return whether a resource finding is listed before the finding about where the time goes."""
    return finding.rule_id in _COME_FIRST


def process_limits(snapshot: Snapshot, rule_log: RuleLog) -> list[Finding]:
    """Return findings about the resource limits that processes have reached or are nearing.

    The findings are in the order of `LIMITS`, with at most one of each `Kind`. If several processes
    share a limit, such as their cgroup's, the busiest process is named.
    """
    findings_by_kind: dict[Kind, Finding] = {}
    for totals in sorted(
        snapshot.program.processes, key=lambda process: process.cpu_cores, reverse=True
    ):
        if totals.pid in snapshot.pids_out_of_memory:
            continue  # Its last seconds went to reclaiming memory.
        findings = check_rules(
            (*_PROCESS_LIMITS, *_GROWTH_LIMITS), Process(snapshot, totals), rule_log
        )
        if longer := snapshot.across_changes.get(totals.pid):
            findings += check_rules(_GROWTH_LIMITS, Process(snapshot, longer), rule_log)
        for finding in findings:
            findings_by_kind.setdefault(finding.kind, finding)
    order = [limit.id for limit in LIMITS]
    return sorted(findings_by_kind.values(), key=lambda finding: order.index(finding.rule_id))


def host_limits(
    snapshot: Snapshot, rule_log: RuleLog, run: RunAccount | None = None
) -> list[Finding]:
    """Return a finding for each exhausted resource of the host.

    Call this only if a client or a job is waiting for the program, because an exhausted resource is
    otherwise not a problem. ``run`` is the time breakdown of a finished command.
    """
    return check_rules(_HOST_LIMITS, HostOfProgram(snapshot, run), rule_log)


def failing_routes(snapshot: Snapshot, rule_log: RuleLog) -> list[Finding]:
    """Return a finding for each route that often fails, the worst first."""
    if snapshot.traffic is None:
        return []
    routes = (
        route
        for route in snapshot.traffic.routes
        if route.outcomes.failed and not route.is_long_poll
    )
    return [
        finding
        for route in sorted(routes, key=lambda route: -route.estimated_outcomes.failed_share)
        for finding in check_rules(
            [_FAILING_ROUTE], Responses(route, snapshot.traffic.requests), rule_log
        )
    ]


def followed_server_limits(
    snapshot: Snapshot, route: SlowRoute, rule_log: RuleLog
) -> list[Finding]:
    """Return findings about the local upstream server that a slow route mostly waits for."""
    server = snapshot.followed_server(route)
    if server is None:
        return []
    findings = process_limits(server, rule_log)
    # Skip this rule if a full heap already explains why the garbage collector is busy.
    if route.waits_for_computation and not any(finding.kind is Kind.GC for finding in findings):
        process = Process(server, server.program.processes[0])
        findings += check_rules([_COLLECTOR_OF_SERVER], process, rule_log)
    findings += [loop.finding for loop in find_busy_loops(server)]
    findings += find_leaks(server)
    # No other view shows the upstream server.
    return [replace(finding, view=View.SLOW_REQUESTS) for finding in findings]
