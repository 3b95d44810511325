"""The wording of every rule: one template that turns its evidence into a message.

A headline has no final period and should leave room for a function's name within 72 columns. The
detail is full sentences. The recommendation is an imperative in lower case. `render` adds the
function, its source line and its share, so templates do not repeat them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from kvtop.analysis.native_work import COMPILING_PHP
from kvtop.analysis.runtime_threads import OWN_THREADS
from kvtop.analysis.spinning import CpuUse
from kvtop.diagnosis.messages import cluster as cluster_messages
from kvtop.diagnosis.messages import endpoints
from kvtop.diagnosis.messages import machine as machine_messages
from kvtop.diagnosis.messages import requests as request_messages
from kvtop.diagnosis.messages.base import Message, first_that_fits
from kvtop.diagnosis.messages.command import cores_sentence, run_headline
from kvtop.diagnosis.messages.phrases import function_location, function_name, rough_span
from kvtop.diagnosis.rules import (
    busy_loop,
    cluster,
    cpu,
    disk,
    event_loop,
    gc,
    host,
    locks,
    machine,
    memory,
    network,
    postgres,
    requests,
    resources,
    subprocess,
    summary,
)
from kvtop.diagnosis.rules.base import Rule
from kvtop.diagnosis.units import percent
from kvtop.events import MemoryLimit
from kvtop.profile.languages import LANGUAGES, NO_LANGUAGE
from kvtop.util.formatting import (
    duration_text,
    listing,
    percent_text,
    plural,
    rounded_number,
    significant,
    size_text,
)
from kvtop.util.sanitize import safe_text

Template = Callable[[Any], Message]
AnyTemplate = TypeVar("AnyTemplate", bound=Template)
TEMPLATES: dict[type[Rule], Template] = {}


def message_for(evidence: Rule) -> Message:
    """Fill in the template of a rule."""
    return TEMPLATES[type(evidence)](evidence)


def template(rule: type[Rule]) -> Callable[[AnyTemplate], AnyTemplate]:
    """Register a function as the template of a rule."""

    def register(function: AnyTemplate) -> AnyTemplate:
        TEMPLATES[rule] = function
        return function

    return register


def fixed(rule: type[Rule], message: Message) -> None:
    """Register the message of a rule that has no values to fill in."""
    TEMPLATES[rule] = lambda evidence: message


def _optional(prefix: str, value: str, suffix: str = "") -> str:
    """Return a value between two texts, or nothing if the value is unknown."""
    return f"{prefix}{value}{suffix}" if value else ""


def _query_sentence(query: str) -> str:
    return _optional('The query is "', query, '".')


_ADD_CPUS = "stop or move the other workloads, or give the host more CPUs"
_AVOID_GIL = "move CPU-bound work from threads to processes"
_EXPLAIN_QUERY = "check its plan with EXPLAIN ANALYZE"
_REUSE_CONNECTIONS = "keep connections open, for example in a pool"
_USE_ASYNC = "move the call to a thread or process, or use its asynchronous version"
_COMMIT_SOONER = "commit sooner: do not keep a transaction open during other work"
_RAISE_CGROUP_LIMIT = "raise the limit of its container or service (cgroup)"
_NAGLE_DETAIL = "The kernel holds back each small segment until a delayed ACK arrives."
_SET_NODELAY = "set TCP_NODELAY, or send each message with a single write"

# CPU

fixed(cpu.CpuHotspot, Message())

fixed(
    cpu.FlatProfile,
    Message(
        "Flat profile",
        "No function has more self time.",
        "compare it with a faster run (kvtop diff)",
    ),
)


@template(cpu.SlowImport)
def _slow_import(evidence: cpu.SlowImport) -> Message:
    subject, share = f"Slow import of {evidence.module}", percent(evidence.cpu_share)
    return Message(
        first_that_fits(f"{subject}: {share} of CPU time", f"{subject}: {share}"),
        recommendation="import it only where it is needed, or do that work on first use",
    )


@template(cpu.SmallIo)
def _small_io(evidence: cpu.SmallIo) -> Message:
    return Message(
        f"Unbuffered I/O: {rounded_number(evidence.calls_per_second)} system calls per second",
        f"Each small read or write moves {plural(round(evidence.mean_bytes_per_call), 'byte')}.",
        "read and write through a buffer",
    )


@template(cpu.SmallRequests)
def _small_requests(evidence: cpu.SmallRequests) -> Message:
    size = plural(round(evidence.mean_bytes_per_call), "byte")
    return Message(
        f"Many small requests: {rounded_number(evidence.calls_per_second)} system calls per second",
        f"Each request takes {evidence.calls_per_request:.1f} reads and writes of {size} each.",
        "pipeline or batch requests in the clients, or spread them over more server processes",
    )


@template(cpu.SyscallOverhead)
def _syscall_overhead(evidence: cpu.SyscallOverhead) -> Message:
    return Message(
        f"System calls use {percent(evidence.cpu_share)} of CPU time",
        f"The kernel is busy with {listing(evidence.syscalls)}.",
        "make fewer system calls: batch them, or cache their results",
    )


_FUTILE_CALLS = {
    CpuUse.SLEEP: (
        "The sleeps return at once",
        "check the sleep's unit and rounding, or wait for the event itself",
    ),
    CpuUse.POLL: (
        "The polls return at once, and next to no data is moved",
        "poll with a timeout, and stop watching descriptors that are always ready",
    ),
    CpuUse.YIELD: (
        "The CPU is yielded again and again",
        "block until the event happens instead of yielding",
    ),
    CpuUse.CLOCK: ("Most of the time goes to reading the clock", "sleep until that time"),
}
"""The evidence and the recommendation."""


@template(busy_loop.BusyPolling)
def _busy_polling(evidence: busy_loop.BusyPolling) -> Message:
    cost = f"{percent_text(evidence.cores, 0)} of a core"
    place = f" in {function_location(evidence.function)}" if evidence.function else ""
    spin = "spins" if len(evidence.tids) == 1 else "spin"
    threads = f"{plural(len(evidence.tids), 'thread')} of {evidence.process} {spin}"
    observation, advice = _FUTILE_CALLS[evidence.call]
    return Message(
        first_that_fits(f"Busy loop{place}: {cost}", f"Busy loop{place}"),
        f"{threads} without blocking, on {cost}. {observation}.",
        advice,
    )


@template(cpu.UnoptimizedBuild)
def _unoptimized_build(evidence: cpu.UnoptimizedBuild) -> Message:
    return Message(
        "Debug build: compiled without optimization",
        f"{evidence.trivial_functions} trivial standard library functions were not inlined.",
        "build with cargo build --release" if evidence.is_rust else "build with -O2",
    )


@template(cpu.TracingOverhead)
def _tracing_overhead(evidence: cpu.TracingOverhead) -> Message:
    share = percent(evidence.cpu_share)
    return Message(
        detail=f"{share} of all samples are in tracing hooks (tracemalloc, sys.settrace).",
        recommendation="turn tracing off",
    )


@template(cpu.RegexMatching)
def _regex(evidence: cpu.RegexMatching) -> Message:
    share = percent(evidence.cpu_share)
    return Message(
        detail=f"{share} of all samples are in a regular expression (regex) engine.",
        recommendation="check the pattern for catastrophic backtracking",
    )


@template(cpu.MemoryCopying)
def _memory_copying(evidence: cpu.MemoryCopying) -> Message:
    share = percent(evidence.cpu_share)
    return Message(
        detail=f"{share} of all samples are in copying and allocating memory (memcpy, malloc).",
    )


@template(cpu.UnevenLoad)
def _uneven_load(evidence: cpu.UnevenLoad) -> Message:
    share = percent(evidence.busiest_share)
    return Message(
        f"Uneven load: one of {evidence.processes} processes does {share} of the work",
        recommendation="hand each task to a free worker instead of partitioning by key",
    )


@template(cpu.JvmOverhead)
def _jvm_overhead(evidence: cpu.JvmOverhead) -> Message:
    fix = OWN_THREADS[evidence.busiest].advice
    return Message(detail=f"The largest part is {evidence.busiest.symbol}.", recommendation=fix)


@template(cpu.JitSymbolsMissing)
def _jit_symbols_missing(evidence: cpu.JitSymbolsMissing) -> Message:
    return Message(
        detail="Its JIT-compiled functions have no symbols, so the hot function is unknown.",
        recommendation=evidence.runtime.enable_map_hint.format(pid=evidence.pid),
    )


@template(cpu.InterpretedCode)
def _interpreted_code(evidence: cpu.InterpretedCode) -> Message:
    interpreter, work = evidence.interpreter, evidence.work
    limitation = f"kvtop cannot name {interpreter.language} functions."
    if work is None:
        return Message(detail=limitation, recommendation=f"profile it with {interpreter.profiler}")
    return Message(
        detail=f"It is {work.description} in {percent(work.share)} of all samples. {limitation}",
        recommendation=work.recommendation,
    )


@template(cpu.SymbolsMissing)
def _symbols_missing(evidence: cpu.SymbolsMissing) -> Message:
    # Users can rebuild their own program, but libraries mostly come from the distribution.
    fix = "install its debug symbols"
    if not evidence.is_shared_library:
        fix = f"build it without strip if it is yours; otherwise {fix}"
    return Message(
        detail="The file has no symbols, so the hot function is unknown.",
        recommendation=f"{fix}, or set DEBUGINFOD_URLS",
    )


@template(cpu.PhpRecompiling)
def _php_recompiling(evidence: cpu.PhpRecompiling) -> Message:
    return Message(
        f"Compiling PHP files uses {percent(evidence.cpu_share)} of CPU time",
        "With OPcache, PHP compiles each file once instead of for every request.",
        COMPILING_PHP.recommendation,
    )


@template(gc.GarbageCollection)
def _garbage_collection(evidence: gc.GarbageCollection) -> Message:
    return Message(
        f"Garbage collection uses {percent(evidence.cpu_share)} of CPU time",
        recommendation="allocate or retain fewer objects, or collect less often",
    )


# Locks

fixed(
    locks.LockContention,
    Message(recommendation="hold the lock for less time, or give each thread its own data"),
)
fixed(
    locks.PoolExhausted,
    Message(recommendation="return connections before doing other work, or enlarge the pool"),
)
fixed(locks.FileLockWait, Message(recommendation="make the holder release the lock sooner"))
fixed(locks.ThreadWait, Message(recommendation="have that thread take up the work at once"))
fixed(locks.QueueFull, Message(recommendation="speed up the queue's consumer, or add consumers"))
fixed(locks.GilWait, Message(recommendation=_AVOID_GIL))
fixed(
    locks.SqliteBusy,
    Message(
        "A database call sleeps while it waits for a lock",
        "SQLite does this while another connection is writing (database is locked).",
        _COMMIT_SOONER,
    ),
)


@template(locks.GilContention)
def _gil_contention(evidence: locks.GilContention) -> Message:
    return Message(
        f"GIL contention: {evidence.threads} threads wait for the GIL",
        f"Each waiting thread loses {duration_text(evidence.wait_share)} per second.",
        _AVOID_GIL,
    )


# Databases


@template(postgres.CorrelatedSubquery)
def _correlated_subquery(evidence: postgres.CorrelatedSubquery) -> Message:
    return Message(
        "A subquery runs again for each row",
        _query_sentence(evidence.query),
        "rewrite it as a join or with (NOT) EXISTS, or raise work_mem",
    )


@template(postgres.QuerySort)
def _query_sort(evidence: postgres.QuerySort) -> Message:
    return Message(
        "A query spends its time sorting rows",
        _query_sentence(evidence.query),
        "create an index in that order, or raise work_mem",
    )


@template(postgres.QueryTempFiles)
def _query_temp_files(evidence: postgres.QueryTempFiles) -> Message:
    return Message(
        "A query spills rows to temporary files",
        _query_sentence(evidence.query),
        "raise work_mem",
    )


@template(postgres.SequentialScan)
def _sequential_scan(evidence: postgres.SequentialScan) -> Message:
    reader = "a foreign key check" if evidence.checks_foreign_key else "a query"
    columns = "referencing" if evidence.checks_foreign_key else "filtered"
    return Message(
        f"Sequential scan: {reader} reads the whole table",
        f'No index is used for "{evidence.query}".',
        f"create an index on the {columns} columns, and confirm with EXPLAIN ANALYZE",
    )


@template(postgres.ExpensiveQuery)
def _expensive_query(evidence: postgres.ExpensiveQuery) -> Message:
    return Message(
        "A query keeps the database busy", _query_sentence(evidence.query), _EXPLAIN_QUERY
    )


@template(postgres.SlowQuery)
def _slow_query(evidence: postgres.SlowQuery) -> Message:
    return Message("Slow database query", _query_sentence(evidence.query), _EXPLAIN_QUERY)


@template(postgres.TransactionLockWait)
def _transaction_lock(evidence: postgres.TransactionLockWait) -> Message:
    return _lock_wait_message("", evidence.holder, evidence.query)


@template(postgres.QueryBlocked)
def _query_blocked(evidence: postgres.QueryBlocked) -> Message:
    headline = "A query waits for another transaction's lock"
    return _lock_wait_message(headline, evidence.holder, evidence.query)


def _lock_wait_message(headline: str, holder: str, query: str) -> Message:
    sentences = _optional("The lock is held by ", holder, ". ")
    sentences += _optional('The blocked query is "', query, '".')
    # The collector marks a holder that in turn waits for the blocked transaction.
    is_deadlock = "deadlock" in holder
    fix = "lock rows in the same order everywhere" if is_deadlock else _COMMIT_SOONER
    return Message(headline, sentences.strip(), fix)


# Other servers

fixed(
    network.UpstreamWait,
    Message(recommendation="send several requests at once, or profile that server"),
)
fixed(
    network.NagleOnRequests,
    Message("Nagle's algorithm delays requests by up to 40 ms", _NAGLE_DETAIL, _SET_NODELAY),
)
fixed(
    network.ConnectionChurn,
    Message("New connections are opened all the time", recommendation=_REUSE_CONNECTIONS),
)


@template(network.SlowDns)
def _slow_dns(evidence: network.SlowDns) -> Message:
    return Message(
        f"Slow DNS: name server {evidence.server} responds late",
        recommendation="check /etc/resolv.conf, or cache lookups",
    )


@template(network.UpstreamTimeout)
def _upstream_timeout(evidence: network.UpstreamTimeout) -> Message:
    fix = "find out why that server does not respond, or back off from it"
    if evidence.cannot_connect:
        detail = "That server is down, or its listen backlog is full."
        return Message(f"{evidence.server} does not accept connections", detail, fix)
    detail = "No response arrives, so each call waits until its timeout."
    return Message(f"Calls to {evidence.server} time out", detail, fix)


@template(network.NPlusOneQueries)
def _n_plus_one(evidence: network.NPlusOneQueries) -> Message:
    return _chatty_calls_message("N+1 queries", evidence)


@template(network.SequentialCalls)
def _sequential_calls(evidence: network.SequentialCalls) -> Message:
    return _chatty_calls_message("Sequential calls", evidence)


def _chatty_calls_message(title: str, evidence: network.ChattyCallsRule) -> Message:
    count = evidence.count
    if not count.is_estimate:  # The route's own sentences have the server, the call and the count.
        headline = f"{title}, one after the other" if count.are_sequential else title
        return Message(headline, recommendation=_ADVICE_FOR_CALLS[type(evidence)])
    calls = f"{'at least' if count.reconnects else 'about'} {count.calls:,.0f}"
    period = "request" if count.is_per_request else "second"
    manner = "one after the other"
    if count.connection_limit:
        manner = f"over only {count.connection_limit} connections"
    if count.reconnects:
        manner += ", each over a new connection"
    example = _optional(', such as "', count.query, '"')
    return Message(
        f"{title}: {calls} round trips per {period}",
        f"The calls go to {count.server} {manner}{example}. "
        "Their number is an estimate from TCP packets.",
        _ADVICE_FOR_CALLS[type(evidence)],
    )


_ADVICE_FOR_CALLS: dict[type[network.ChattyCallsRule], str] = {
    network.NPlusOneQueries: "batch them: ask for all items in one query or call",
    network.SequentialCalls: "send those that do not depend on each other at once, or batch them",
}


@template(network.LargeResult)
def _large_result(evidence: network.LargeResult) -> Message:
    source = _optional("The data comes from ", evidence.server, ". ")
    return Message(
        f"Large results: each request fetches {size_text(evidence.bytes_per_request)}",
        (source + _query_sentence(evidence.query)).strip(),
        "fetch only what the response needs: filter and aggregate on the server",
    )


@template(network.BusyUpstream)
def _busy_upstream(evidence: network.BusyUpstream) -> Message:
    return Message(
        f"The server at {evidence.server} is busy",
        f"That server uses {percent(evidence.cpu_share)} of a CPU.",
        "profile that server; its other clients may cause the load",
    )


@template(network.ConnectStorm)
def _connect_storm(evidence: network.ConnectStorm) -> Message:
    if evidence.are_refused:
        return Message(
            "New connections are refused and retried in a tight loop",
            recommendation="check that the server is running, and back off between attempts",
        )
    return Message("New connections are opened all the time", recommendation=_REUSE_CONNECTIONS)


@template(network.TooFewConnections)
def _too_few_connections(evidence: network.TooFewConnections) -> Message:
    calls = plural(evidence.concurrency, "upstream call")
    return Message(
        f"Only {calls} at a time, while {evidence.waiting_clients:.0f} requests wait",
        f"The requests queue for {plural(evidence.concurrency, 'connection')}.",
        "allow more concurrent calls: enlarge the pool, or remove the lock around them",
    )


@template(network.FixedConcurrency)
def _fixed_concurrency(evidence: network.FixedConcurrency) -> Message:
    count = "one" if evidence.concurrency == 1 else f"only {evidence.concurrency}"
    return Message(
        f"Upstream calls are made {count} at a time",
        recommendation="send more requests concurrently, or batch them",
    )


# Disk and output

fixed(
    disk.DiskWait,
    Message(recommendation="batch writes, cache frequent reads, or use a faster disk"),
)
fixed(
    disk.OutputBlocked,
    Message(
        detail="The pipe, socket or terminal is full.",
        recommendation="speed up the reader, or write less",
    ),
)
fixed(
    disk.FsyncWait,
    Message(
        "Disk flushes (fsync) limit throughput",
        "It flushes what it writes, as every commit does.",
        "commit or flush less often: write a batch, then flush once",
    ),
)


@template(disk.DiskReads)
def _disk_reads(evidence: disk.DiskReads) -> Message:
    return Message(
        f"Uncached disk reads: {size_text(evidence.bytes_per_second)}/s",
        recommendation="keep hot data in memory, or check the disk's I/O limits (cgroup, cloud)",
    )


# Threads and child processes

_SPEED_UP_CHILD = "speed up that process, or do other work while it runs"
fixed(subprocess.ChildWait, Message(recommendation=_SPEED_UP_CHILD))


@template(subprocess.SlowChild)
def _slow_child(evidence: subprocess.SlowChild) -> Message:
    sentences = []
    if evidence.function is not None:
        sentences.append(f"The child spends its time in {function_location(evidence.function)}.")
    if evidence.starts_per_second:
        sentences.append(f"A new one is started {_per_minute(evidence.starts_per_second)}.")
    headline = f"Slow child process: {', '.join(evidence.commands)}"
    if evidence.function is not None:
        headline += f" runs {function_name(evidence.function)}"
    return Message(headline, " ".join(sentences), _SPEED_UP_CHILD)


@template(subprocess.SlowImports)
def _slow_imports(evidence: subprocess.SlowImports) -> Message:
    started = f" is started {_per_minute(evidence.starts_per_second)}."
    return Message(
        f"Python imports use {percent(evidence.cpu_share)} of CPU time",
        _optional("A new ", " or ".join(evidence.commands), f" process{started}"),
        "import less at start-up, or handle many tasks in one process",
    )


def _per_minute(per_second: float) -> str:
    return f"{rounded_number(60 * per_second)} times per minute"


@template(subprocess.ProcessChurn)
def _process_churn(evidence: subprocess.ProcessChurn) -> Message:
    return Message(
        f"At least {rounded_number(evidence.starts_per_second)} processes are started per second",
        _optional("The program often starts ", listing(evidence.commands), "."),
        "do the work in-process, or give each child many tasks",
    )


@template(subprocess.ThreadChurn)
def _thread_churn(evidence: subprocess.ThreadChurn) -> Message:
    return Message(
        f"{rounded_number(evidence.starts_per_second)} threads are started per second",
        recommendation="reuse threads from a pool",
    )


# Event loops and workers

fixed(
    event_loop.SleepWait, Message(recommendation="wait for the event itself, or shorten the delay")
)
fixed(
    event_loop.TaskWait,
    Message(recommendation="check what each request awaits: a delay, a lock or a slow task"),
)
fixed(
    event_loop.SlowClientBlocksServer,
    Message(recommendation="serve clients concurrently, or close idle connections"),
)


@template(event_loop.EventLoopBlocked)
def _event_loop_blocked(evidence: event_loop.EventLoopBlocked) -> Message:
    blocked = duration_text(min(1.0, evidence.blocked_share))
    return Message(
        "The event loop is blocked",
        f"This stalls all other tasks for {blocked} per second.",
        _USE_ASYNC,
    )


@template(event_loop.WorkersBusy)
def _workers_busy(evidence: event_loop.WorkersBusy) -> Message:
    headline = f"All {evidence.workers} workers of the pool are busy"
    if evidence.workers == 1:
        headline = "The only worker handles one task at a time"
    detail = ""
    if evidence.queued_requests:
        detail = f"{evidence.queued_requests:.0f} more requests wait for a free thread."
    return Message(headline, detail, "add workers, or speed up what they wait for")


# Limits and leaks of a process

fixed(
    resources.NagleOnResponses,
    Message("Nagle's algorithm delays responses by up to 40 ms", _NAGLE_DETAIL, _SET_NODELAY),
)


@template(subprocess.ProcessCrashed)
def _process_crashed(evidence: subprocess.ProcessCrashed) -> Message:
    detail = f"That was seen {duration_text(evidence.seconds_into_run)} into the run."
    if evidence.crashes > 1:
        detail += f" It is the latest of {evidence.crashes:,} such exits."
    if evidence.signal == "SIGKILL":
        advice = "check dmesg for the OOM killer, and the parent's log for a timeout"
        return Message(f"{evidence.label} was killed by SIGKILL", detail, advice)
    advice = "read its error output, or open its core dump (ulimit -c, coredumpctl)"
    return Message(f"{evidence.label} crashed with {evidence.signal}", detail, advice)


@template(resources.ProcessStopped)
def _process_stopped(evidence: resources.ProcessStopped) -> Message:
    return Message(
        f"{evidence.label} is stopped",
        "A signal such as SIGSTOP or Ctrl-Z has suspended it.",
        f"resume it with kill -CONT {evidence.pid}",
    )


@template(resources.CpuThrottled)
def _cpu_throttled(evidence: resources.CpuThrottled) -> Message:
    return Message(
        f"CPU throttled {percent(evidence.throttled_share)} of the time",
        f"Its cgroup has used up its CPU limit of {rounded_number(evidence.quota_cores)} cores.",
        f"{_RAISE_CGROUP_LIMIT}, or use less CPU",
    )


@template(resources.ListenBacklogFull)
def _listen_backlog_full(evidence: resources.ListenBacklogFull) -> Message:
    return Message(
        f"Listen backlog full: {rounded_number(evidence.drops_per_second)} "
        "connections dropped per second",
        "Each of these clients retries after 1 s.",
        "raise the backlog of listen(), or accept connections sooner",
    )


@template(resources.MemoryLimitReached)
def _memory_limit(evidence: resources.MemoryLimitReached) -> Message:
    pages = rounded_number(evidence.major_faults_per_second)
    return Message(
        f"Memory limit of {size_text(evidence.limit_bytes)} reached",
        f"Its cgroup is full, so it rereads {pages} pages per second from disk (major faults).",
        f"{_RAISE_CGROUP_LIMIT}, or use less memory",
    )


@template(resources.FileLimitReached)
def _file_limit(evidence: resources.FileLimitReached) -> Message:
    return Message(
        f"Limit of {evidence.limit:,} open files reached",
        "It has no file descriptors left for new files or connections.",
        "close unused files, or raise the limit (ulimit -n, LimitNOFILE=)",
    )


@template(resources.ThreadLeak)
def _thread_leak(evidence: resources.ThreadLeak) -> Message:
    return Message(
        f"Thread leak: {rounded_number(evidence.growth_per_second)} more threads every second",
        f"It has {evidence.current:,.0f} threads now.",
        "let finished threads exit, or use a thread pool",
    )


@template(resources.FileLeak)
def _file_leak(evidence: resources.FileLeak) -> Message:
    return Message(
        f"File descriptor leak: {rounded_number(evidence.growth_per_second)} "
        "more open files every second",
        f"It has {evidence.current:,.0f} open files now.",
        "close files and sockets after use",
    )


_MEMORY_LIMITS = {
    MemoryLimit.HOST: "the host's free memory",
    MemoryLimit.CGROUP: "its cgroup's limit",
    MemoryLimit.ADDRESS_SPACE: "its RLIMIT_AS",
}


@template(memory.MemoryGrowth)
def _memory_growth(evidence: memory.MemoryGrowth) -> Message:
    headline = f"Memory grows by {size_text(significant(evidence.growth_per_second, 2))}/s"
    if evidence.seconds_left is not None:
        time_left = rough_span(evidence.seconds_left)
        headline += f": {_MEMORY_LIMITS[evidence.limit]} lasts about {time_left}"
    detail = f"RSS has reached {size_text(evidence.rss)}. This may be a leak."
    advice = "release what is no longer needed, and bound caches and queues"
    allocators = evidence.allocators
    if allocators.functions:
        detail += f" {_allocator_sentences(allocators)}"
    if allocators.unmatched_share >= _MIN_UNNAMED_SHARE_TO_MENTION:
        detail += f" {_unmatched_faults_sentence(allocators)}"
        language = LANGUAGES.get(allocators.language, NO_LANGUAGE)
        advice += _optional("; ", language.advice.finding_allocations)
    elif not allocators.functions:
        advice += "; -e page-faults shows what touches new memory"
    return Message(headline, detail, advice)


def _unmatched_faults_sentence(allocators: memory.Allocators) -> str:
    reason = "the runtime's stack samples are too far apart"
    if not allocators.functions:
        return f"Which function touches new memory is unknown: {reason}."
    share = percent(allocators.unmatched_share)
    return f"The function is unknown for {share} of the samples: {reason}."


def _allocator_sentences(allocators: memory.Allocators) -> str:
    shares = [
        f"{function_location(function)} at {percent(function.self_share)}"
        for function in allocators.functions
    ]
    method = ""
    if allocators.is_matched_by_time:
        method = " matched to functions by time, which can miss a brief call nearby"
    return (
        f"New memory is touched in {listing(shares)}, by {allocators.samples:,} page-fault samples"
        f"{method}. That is allocation, not retention: it includes memory that is freed again."
    )


# The host


@template(host.HostCpuSaturated)
def _host_cpu_saturated(evidence: host.HostCpuSaturated) -> Message:
    delay = percent(evidence.run_queue_share)
    neighbor_share = f", uses {percent(evidence.neighbor_share)} of the machine's CPUs."
    return Message(
        f"Host CPUs are saturated: the program waits for a CPU {delay} of the time",
        _optional("Another program, ", evidence.neighbor, neighbor_share),
        _ADD_CPUS,
    )


@template(host.CpuSteal)
@template(machine.MachineSteal)
def _cpu_steal(evidence: host.CpuSteal | machine.MachineSteal) -> Message:
    return Message(
        f"CPU steal time is {percent(evidence.steal_share)}",
        "The hypervisor withholds CPU time from this virtual machine.",
        "check whether its CPU credits are used up, or choose a larger instance",
    )


@template(host.Swapping)
def _swapping(evidence: host.Swapping) -> Message:
    return Message(
        "The host is out of memory and swapping",
        f"It reads {rounded_number(evidence.pages_per_second)} pages per second back from swap.",
        "stop what is not needed, or give the host more memory",
    )


@template(host.PacketLoss)
def _packet_loss(evidence: host.PacketLoss) -> Message:
    return Message(
        f"Packet loss: TCP retransmits {percent(evidence.retransmit_share)} of all segments",
        f"The network loses {rounded_number(evidence.retransmits_per_second)} packets per second.",
        "check the interfaces for errors (ip -s link) and for saturated links",
    )


# The whole machine

template(machine.ServiceThrottled)(machine_messages.throttled)
template(machine.ProcessStorm)(machine_messages.process_storm)
template(machine.ServiceCpuBound)(machine_messages.cpu_bound)
template(machine.ServiceMemoryGrowth)(machine_messages.memory_growth)
template(machine.DiskBusy)(machine_messages.disk_busy)
template(machine.MemoryFull)(machine_messages.memory_full)
template(machine.LinkSaturated)(machine_messages.link_saturated)
template(machine.CpusSaturated)(machine_messages.cpus_saturated)
template(machine.MachineLoad)(machine_messages.load)

# Clusters and traced requests

fixed(cluster.NoLeader, cluster_messages.no_leader())


@template(cluster.NoQuorum)
def _no_quorum(evidence: cluster.NoQuorum) -> Message:
    return cluster_messages.no_quorum(evidence.health)


@template(cluster.NodeDown)
@template(cluster.NodePaused)
@template(cluster.NodePartitioned)
@template(cluster.NodeUnreachable)
@template(cluster.NodeFailed)
@template(cluster.NodeRestarting)
@template(cluster.NodeSlowDisk)
@template(cluster.NodeLagging)
def _node_problem(evidence: cluster.NodeRule) -> Message:
    return cluster_messages.node_problem(evidence.problem, evidence.health)


@template(cluster.NewLeader)
def _new_leader(evidence: cluster.NewLeader) -> Message:
    return cluster_messages.new_leader(evidence.election, evidence.health)


@template(cluster.NodeRestarted)
def _node_restarted(evidence: cluster.NodeRestarted) -> Message:
    return cluster_messages.node_restarted(evidence.node, evidence.health, evidence.election)


@template(cluster.Overloaded)
def _overloaded(evidence: cluster.Overloaded) -> Message:
    return cluster_messages.overloaded(evidence.load, evidence.hottest, evidence.is_host_saturated)


@template(cluster.ClusterHotspot)
def _cluster_hotspot(evidence: cluster.ClusterHotspot) -> Message:
    return cluster_messages.hotspot(evidence.hottest, evidence.is_harmless)


@template(cluster.SlowRequests)
def _slow_requests(evidence: cluster.SlowRequests) -> Message:
    return request_messages.describe(evidence.details)


@template(requests.SlowEndpoint)
def _slow_endpoint(evidence: requests.SlowEndpoint) -> Message:
    return endpoints.describe(evidence.route)


@template(requests.FailingEndpoint)
def _failing_endpoint(evidence: requests.FailingEndpoint) -> Message:
    return endpoints.describe_errors(
        evidence.route, evidence.error_share, evidence.responses, evidence.status
    )


# Summaries


@template(summary.Idle)
def _idle(evidence: summary.Idle) -> Message:
    if evidence.has_left_out_processes:
        return Message("Unknown: the watched processes are idle, but others are left out")
    return Message("Idle: all threads are waiting for work")


@template(summary.Unobserved)
def _unobserved(evidence: summary.Unobserved) -> Message:
    return Message(f"Unknown: {percent(evidence.share)} of a thread's time was not observed")


@template(summary.ClusterHealthy)
def _cluster_healthy(evidence: summary.ClusterHealthy) -> Message:
    if evidence.has_new_load:
        return cluster_messages.measuring(evidence.health)
    if evidence.was_below_target:
        return cluster_messages.catching_up(evidence.health)
    return cluster_messages.healthy(evidence.health, evidence.load)


@template(summary.Serving)
def _serving(evidence: summary.Serving) -> Message:
    latencies = f"p50 {duration_text(evidence.p50)}, p99 {duration_text(evidence.p99)}"
    headline = f"Serving {rounded_number(evidence.rate)} req/s: {latencies}"
    busiest = f"The busiest thread is busy {percent(evidence.busy_share)}."
    if evidence.main_route is None:
        return Message(headline, busiest)
    return Message(headline, f"{endpoints.largest_row_sentence(evidence.main_route)} {busiest}")


@template(summary.RequestsUnknown)
def _requests_unknown(evidence: summary.RequestsUnknown) -> Message:
    if evidence.multiplexed:
        return Message(
            f"Busy {percent(evidence.busy_share)}; request latency is not measurable",
            f"Requests on {listing(evidence.multiplexed)} are multiplexed.",
            "send the server's OpenTelemetry spans to kvtop --otlp",
        )
    reason, _, fix = evidence.reason.removesuffix(".").partition("; ")
    headline = f"Busy {percent(evidence.busy_share)}; requests are not measured"
    return Message(headline, f"{reason}.", fix)


@template(summary.LongPolling)
def _long_polling(evidence: summary.LongPolling) -> Message:
    detail = ""
    if evidence.function is not None:
        detail += f"They wait in {function_location(evidence.function)}. "
    if evidence.latency_seconds is not None:
        detail += f"Each request takes about {duration_text(evidence.latency_seconds)}."
    return Message("Clients wait for events (long polling) or for a timer", detail.strip())


@template(summary.CommandTime)
def _command_time(evidence: summary.CommandTime) -> Message:
    return Message(run_headline(evidence.account), cores_sentence(evidence.account))


@template(summary.Sleeping)
def _sleeping(evidence: summary.Sleeping) -> Message:
    location = function_location(evidence.function)
    return Message(f"Idle {percent(evidence.sleep_share)}: {location} sleeps")


@template(summary.BriefChildren)
def _brief_children(evidence: summary.BriefChildren) -> Message:
    headline = f"Short-lived child processes use {percent(evidence.cpu_share)} of CPU time"
    detail = f"They run {listing([safe_text(command) for command in evidence.commands])}."
    if evidence.function is not None:
        detail += f" The hottest function is {function_location(evidence.function)}."
    return Message(headline, detail)


@template(summary.Busy)
def _busy(evidence: summary.Busy) -> Message:
    headline = f"Busy {percent(evidence.busy_share)}"
    if evidence.is_mostly_waiting:
        headline += ", mostly in waits"
    if evidence.is_mostly_runnable:
        headline += ", mostly waiting for a CPU"
    if evidence.is_spread_out:
        headline += ". No single function stands out"
    return Message(headline)


_MIN_UNNAMED_SHARE_TO_MENTION = 0.05
"""Less is within the sampling error."""


@template(summary.EventHotspot)
def _event_hotspot(evidence: summary.EventHotspot) -> Message:
    location = function_location(evidence.function)
    share = f"{percent(evidence.share)} of {evidence.event}"
    if evidence.unnamed_share < _MIN_UNNAMED_SHARE_TO_MENTION:
        return Message(f"{location} causes {share}")
    if evidence.unnamed_share == 1:
        return Message(
            f"Which function of the program causes {evidence.event} is unknown",
            f"{location} has {percent(evidence.share)} of the samples.",
        )
    return Message(
        f"{location} causes at least {share}",
        f"No function of the program is known for {percent(evidence.unnamed_share)} of them.",
    )
