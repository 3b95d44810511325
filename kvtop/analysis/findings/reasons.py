"""Why a function takes its time, where the kernel's counts tell it."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from statistics import median, mode
from typing import NamedTuple

from kvtop.analysis.findings.finding import percent
from kvtop.analysis.wall_time.process_totals import Activity, ThreadSums, commonest
from kvtop.analysis.wall_time.slices import Slice, seconds_of, threads_at_a_time
from kvtop.analysis.wall_time.wait_state import MIN_BUSY, MIN_PROCESSES_A_SECOND, State
from kvtop.events import Doing, ProcessActivity, pid_on_host
from kvtop.linux.sock_diag import NAME_SERVER
from kvtop.profile.frames import Kind
from kvtop.profile.hotspots import Sampled
from kvtop.profile.owners import library_name
from kvtop.symbols.runtimes import RUNTIMES, runtime_of
from kvtop.util.formatting import plural
from kvtop.util.immutable import immutable


class Reason(NamedTuple):
    """``text`` follows what the function does: ``...: it makes 500,000 system calls``."""

    kind: str
    text: str
    remedy: str
    """Like ``kind``, it is '' where the state's own fits."""


@immutable
class Processes:
    """Those of one program; figures are of all together: ``ran`` in CPUs, a `rate` a second."""

    each: tuple[Activity, ...]
    sampled: Sampled
    started: str = ""
    """The names of the programs that they start again and again."""
    children: Sampled | None = None
    """What these compute."""

    def rate(self, value: Callable[[ProcessActivity], float | None]) -> float:
        return sum(one.rate(value) for one in self.each)

    def total(self, value: Callable[[ProcessActivity], float | None]) -> float:
        return sum(one.total(value) for one in self.each)

    def part_of_threads(self, slices: Collection[Slice]) -> float:
        """The part (0..1) that these slices are of all the time of their threads."""
        clock = threads_at_a_time(slices) * self.seconds
        return seconds_of(slices) / clock if clock else 0.0

    @property
    def seconds(self) -> float:
        return max(one.seconds for one in self.each)

    @property
    def intervals(self) -> list[ProcessActivity]:
        return [told for one in self.each for told in one.intervals]

    @property
    def threads(self) -> list[ThreadSums]:
        return [thread for one in self.each for thread in one.threads.values()]

    @property
    def asking(self) -> list[ProcessActivity]:
        """The intervals in which it asks a server, while its own clients wait if it has any."""
        found = [i for i in self.intervals if i.upstream and (i.clients or not i.queue_looks)]
        return found if len(found) >= 5 else []  # One look may find fewer connections at a time.

    @property
    def ran(self) -> float:
        return sum(one.ran for one in self.each)


def reason_for(processes: Processes, state: State) -> Reason | None:
    """The first of the state's reasons that is true: they stand in the order of what they say."""
    reasons = _REASONS.get(state)
    return None if reasons is None else next(reasons(processes), None)


_COLLECTOR = (
    r"(gc_\w|visit_(decref|reachable|move)|deduce_unreachable|\w+_traverse).*"
    r"|(v8::internal::)?(Scaveng|MarkCompact|MarkingVisitor|Sweeper).*|runtime\.(gcBgMark|scanobj).*"
)
_COLLECTING_THREADS = re.compile(r"GC |G1 |VM Thread|ZGC|ZWorker|Shenandoah|\.NET GC")
_COPIES = (
    r"_*(GI_|libc_|int_|[jtm][eci]_)*([mc]alloc|realloc|free|mem(cpy|move))\w*"
    r"|operator (new|delete).*|runtime\.(mallocgc|memmove|growslice)|asm_exc_page_fault"
)
_KINDS_OF_WORK = (
    (r"tracemalloc_.*|traceback_new|\w*trace_trampoline", "tracing (as by tracemalloc)", "end it"),
    (r"v8::.*RegExp.*|sre_ucs.*|pcre2?_.*", "a regular expression", "see whether it backtracks"),
    (_COPIES, "copying data and getting memory for it", "pass references, and use memory again"),
)
# The smallest functions of a language's own library.
_INLINED_IF_OPTIMISED = re.compile(
    r"<?(std|core|alloc|__gnu_cxx)::.*::"
    r"(operator\W+|begin|end|size|deref|index|next|add|sqrt|precondition_check)"
)
_SCANS_TABLES = r"(ExecSeqScan|heap_getnextslot|heapgettup(_pagemode)?|SeqNext)(@.*)?"
_POLLS = r"_*(epoll_p?wait|p?poll|p?select|sched_yield)"
_TRANSFERS = r"(\w*sys_|_*(libc_)?)(recv(from|m?msg)?|send(to|m?msg)?|readv?|writev?|accept4?)"
_IMPORTS = "_find_and_load|PyImport_ImportModuleLevelObject"
_SEE_PLAN = "see its plan: EXPLAIN ANALYZE"
NAGLE = "sends small pieces, which the kernel holds back up to 40ms (Nagle's algorithm)"
NO_DELAY = "set TCP_NODELAY, or write a whole request or answer at once"
RECONNECTS = Reason("", "it opens new connections all the time", "keep them open, as a pool does")


def _computes(of: Processes) -> Iterator[Reason]:
    if query := commonest(one.query for one in of.intervals if not (one.lock_holder or one.peer)):
        yield _own_query(query, of.sampled)
    yield from _much_data(of)
    yield from _collects_garbage(of)
    calls = of.rate(lambda one: one.io_calls)
    size = of.rate(lambda one: one.io_bytes) / calls if calls else 0.0
    if calls >= 1e5 * of.ran > 0 and size <= 512 and of.rate(lambda i: i.system) >= 0.3 * of.ran:
        text = f"it makes {calls:,.0f} system calls a second, of {plural(round(size), 'byte')} each"
        yield Reason("syscalls", text, "read and write larger pieces through a buffer")
    yield from _brief_threads(of)
    yield from _brief_processes(of)
    if sum(bool(_INLINED_IF_OPTIMISED.fullmatch(one.symbol)) for one in of.sampled.leaves()) >= 3:
        remedy = "build it with -O2, or with cargo build --release"
        yield Reason("cpu", "it was built without optimisation", remedy)
    # Each takes 3 ms of CPU time at most: else the program computes something else.
    if of.rate(lambda one: one.questions) >= of.ran / 3e-3:
        yield from _many_questions(of)
    polls = of.sampled.share(_POLLS) >= 0.1 and of.sampled.share(_TRANSFERS) < 0.005
    if polls and of.ran + sum(one.queued for one in of.each) >= MIN_BUSY:
        remedy = "let it block or use a timer, not setImmediate, sleep(0) or a time-out of 0"
        yield Reason("cpu", "it spins: it polls again and again without waiting", remedy)
    if of.sampled.share("__sys_connect") >= 0.03:  # Some hundred a second.
        refused = ", which are refused" if of.sampled.share("tcp_reset") >= 0.003 else ""
        remedy = "see whether the server runs, and pause" if refused else RECONNECTS.remedy
        yield Reason("cpu", RECONNECTS.text + refused, remedy)
    for functions, work, remedy in _KINDS_OF_WORK:
        if (share := of.sampled.share(functions)) >= 0.5:
            yield Reason("cpu", f"{work} takes {percent(share)}", remedy)
    share = of.sampled.share("do_syscall_64|el0_svc")
    if share >= 0.5 and (names := ", ".join(of.sampled.system_calls())):
        yield Reason("syscalls", f"system calls take {percent(share)}: {names}", "")


def _collects_garbage(of: Processes) -> Iterator[Reason]:
    collects = sum(one.ran for one in of.threads if _COLLECTING_THREADS.match(one.name))
    ran = sum(one.ran for one in of.threads)
    if (share := max(collects / ran if ran else 0.0, of.sampled.share(_COLLECTOR))) >= 0.3:
        remedy = "keep fewer objects, make fewer new ones, or collect less often"
        yield Reason("gc", f"garbage collection takes {percent(share)} of the CPU time", remedy)


def _own_query(query: str, sampled: Sampled) -> Reason:
    subquery, scans = sampled.share("ExecSubPlan"), sampled.share(_SCANS_TABLES)
    # Whose result fits into memory is run once, and looked up there.
    if subquery > max(0.5, 2 * scans) and sampled.share("(Find|Lookup)TupleHashEntry") < 0.1:
        text = f"it runs the inner query again for each row of {query}"
        return Reason("cpu", text, "write it as a join or with (not) exists, or raise work_mem")
    if sampled.share(r"tuplesort_\w+") > 0.5:
        return Reason("cpu", f"it sorts rows for {query}", "index that order, or raise work_mem")
    if sampled.share(r"BufFile\w+") >= 0.1:
        return Reason("cpu", f"it keeps rows in temporary files for {query}", "raise work_mem")
    if scans < 0.1:  # To find the next row takes less time than to look at it.
        return Reason("cpu", f"for {query}", _SEE_PLAN)
    remedy = "create an index on what it looks for, and see EXPLAIN ANALYZE"
    key = "a foreign key of " if sampled.share(".*RI_FKey_.*") > 0.5 else ""
    return Reason("cpu", f"it reads the whole table (no index) for {key}{query}", remedy)


def _waits_for_answer(of: Processes) -> Iterator[Reason]:
    if any(one.is_held_back for one in of.each):
        yield Reason("pieces", f"it {NAGLE}", NO_DELAY)
    if (peer := commonest(one.peer for one in of.intervals)).endswith(NAME_SERVER):
        yield Reason("network", f"the name server {peer} answers late", "see /etc/resolv.conf")
    if peer and sum(one.unanswered == peer for one in of.intervals) >= 2:
        remedy = "see why that server does not answer, or stop asking it for a while"
        text = "no answer comes, so it waits until its time-out"
        if any(one.cannot_connect for one in of.intervals):
            text = "that server does not accept the connection: it is down, or its backlog is full"
        yield Reason("network", text, remedy)
    locked = [bool(one.lock_holder) for one in of.intervals if one.query]
    if 2 * sum(locked) > len(locked):
        for lock in _waits_for_transaction(of):
            yield lock._replace(text=f"its query waits for a lock {lock.text}")
    yield from _many_questions(of)
    yield from _much_data(of)
    if query := commonest(one.query for one in of.intervals):
        yield Reason("network", f"the query is {query}", _SEE_PLAN)
    shares = [one.peer_ran / one.interval for one in of.intervals if one.peer]
    if shares and median(shares) >= 0.7:
        text = f"that server is busy: it computes {percent(median(shares))} of the time"
        yield Reason("network", text, "see what it computes, also for its other clients")


def few_connections(of: Processes, state: State) -> Reason | None:
    """How many questions it has on their way, if always as many, or far fewer than requests."""
    if state is not State.ANSWER or not (asking := of.asking):
        return None
    clients, usual = median(one.clients for one in asking), mode(one.asked for one in asking)
    text = f"it asks over only {usual} connections" if usual > 1 else "it asks one thing"
    if clients >= max(3, 2 * usual):
        remedy = "use more connections at a time: a larger pool, no lock around the call"
        return Reason("network", f"{text} at a time, while {clients:.0f} requests wait", remedy)
    if clients:
        return next(_many_questions(of, least=4), None) if usual <= clients else None
    is_fixed = sum(one.asked == usual for one in asking) > 0.75 * len(asking)
    return Reason("network", f"{text} at a time", "") if is_fixed else None


def _waits_for_lock(of: Processes) -> Iterator[Reason]:
    yield from _brief_threads(of)
    if of.ran >= MIN_BUSY:
        yield from _collects_garbage(of)


def _waits_for_transaction(of: Processes) -> Iterator[Reason]:
    holder = commonest(one.lock_holder for one in of.intervals)
    query = commonest(one.query for one in of.intervals if one.lock_holder or not holder)
    remedy = "commit earlier: hold no transaction while others wait"
    remedy = "change rows in the same order everywhere" if "deadlock" in holder else remedy
    if text := ", ".join(filter(None, (holder and f"held by {holder}", query and f"for {query}"))):
        yield Reason("transaction", text, remedy)


def _waits_for_disk(of: Processes) -> Iterator[Reason]:
    if sum(one.doing[Doing.SYNC] - one.doing[Doing.DISK] for one in of.threads) > 0:
        remedy = "commit or flush less often: write many things, then flush once"
        yield Reason("disk", "it flushes what it writes (fsync), as each commit does", remedy)
    if (read := of.rate(lambda one: one.disk_read)) >= 1e5:
        remedy = "keep in memory what is read often, or see what limits the disk (container, cloud)"
        yield Reason("disk", f"it reads {read / 1e6:.1f} MB a second", remedy)


def _waits_for_child(of: Processes) -> Iterator[Reason]:
    # The busiest process that does not wait for another one itself.
    works = [p for p in of.each if all(Doing.CHILD not in t.doing for t in p.threads.values())]
    busiest = max(works, key=lambda one: one.ran).label.partition("(")[0] if works else ""
    started = of.rate(lambda one: one.children)
    anew = f", started anew {60 * started:.0f} times a minute" if started >= 0.5 else ""
    if (share := max(one.share(_IMPORTS) for one in (of.sampled, of.children) if one)) >= 0.3:
        text = f"{percent(share)} of the CPU time is for imports of Python"
        remedy = "import less when it starts, or do many things in one process"
        yield Reason("cpu", text + (of.started and f": {of.started}{anew}"), remedy)
    yield from _brief_processes(of)
    if of.started or busiest:
        yield Reason("child", f"that process is {of.started or busiest}{anew}", "")


def _waits_for_timer(of: Processes) -> Iterator[Reason]:
    if of.each[0].label.startswith("nginx"):
        text = "it holds requests back, as for limit_req, limit_rate or proxy_cache_lock"
        yield Reason("", text, "see these in its configuration: limit_req waits without nodelay")


def _brief_threads(of: Processes) -> Iterator[Reason]:
    started = of.rate(lambda one: one.threads_started)
    # Each takes 0.1 ms of CPU time, a worker of Node.js tens: they must add up to a tenth of all.
    are_workers = started >= 1 and of.sampled.share("node::(NewIsolate|CreateEnvironment)") >= 0.1
    if are_workers or started >= max(30, 0.1 * of.ran / 1e-4):
        remedy = "keep a pool of threads that take one task after the other"
        yield Reason("brief-threads", f"it starts {started:.0f} threads a second", remedy)


def _brief_processes(of: Processes) -> Iterator[Reason]:
    started = of.rate(lambda one: one.children)
    if started >= max(MIN_PROCESSES_A_SECOND, 0.1 * of.ran / 2e-3):  # Each takes 2 ms of CPU time.
        text = f"it starts over {started:.0f} processes a second{of.started and f': {of.started}'}"
        remedy = "do it in the process itself, or give one process many things"
        yield Reason("processes", text, remedy)


def _many_questions(of: Processes, least: int = 10) -> Iterator[Reason]:
    if not of.asking:
        return
    whom, query = commonest(i.upstream for i in of.asking), commonest(i.query for i in of.asking)
    questions, requests = of.total(lambda one: one.questions), of.total(lambda one: one.requests)
    many = questions / (requests or sum(one.interval for one in of.asking))
    if many >= least * (1 if requests else 10):
        who, often = ("each request asks", "") if requests else ("it asks", " a second")
        # An event loop may ask for all at once, and have too few connections for that.
        usual = mode(one.asked for one in of.asking)
        is_few = sum(one.clients > one.asked == usual > 1 for one in of.asking) > len(of.asking) / 2
        is_few &= all(Doing.PEER not in one.doing for one in of.threads)
        how = f"over only {usual} connections" if is_few else "one after the other"
        if 2 * of.total(lambda one: one.connected) > questions:  # The count misses many of these.
            often, how = f"{often} or more", f"{how}, each over a new connection"
        text = f"{who} {whom} {many:,.0f} things{often}, {how}"
        remedy = "ask for all of them at once: a join, a list of keys, a pipeline"
        yield Reason("network", text + (query and f", such as {query}"), remedy)


def _much_data(of: Processes) -> Iterator[Reason]:
    requests = of.total(lambda one: one.requests)
    if requests and (size := of.total(lambda one: one.fetched) / requests) >= 1e6:
        whom = commonest(one.peer for one in of.intervals)
        query = commonest(one.query for one in of.intervals)
        text = f"each request gets {size / 1e6:.1f} MB from {whom}{query and f' for {query}'}"
        yield Reason("network", text, "ask only for what the answer needs: filter and count there")


def busy_database(calls: str) -> Reason | None:
    """SQLite sleeps in its call until the lock of another connection is gone."""
    if not re.search(r"\.(execute\w*|commit)\b", calls):
        return None
    text = "as SQLite does while another connection has its lock (database is locked)"
    return Reason("lock", text, "commit earlier: hold no transaction while something else is done")


_REASONS: Mapping[State, Callable[[Processes], Iterator[Reason]]] = {
    State.COMPUTES: _computes,
    State.LOCK: _waits_for_lock,
    State.DISK: _waits_for_disk,
    State.ANSWER: _waits_for_answer,
    State.CHILD: _waits_for_child,
    State.OUTPUT: lambda _: iter([Reason("output", "the pipe, socket or terminal is full", "")]),
    State.TASK: _waits_for_timer,
    State.TRANSACTION: _waits_for_transaction,
}
_RUNS_PROGRAM = r"\[unknown.*|Builtins_.*|v8::internal::.*|Interpreter"
"""What is on the stack while a runtime runs the program, and not its own libraries."""


def nameless(processes: Processes) -> tuple[str, str]:
    """Whose code uses the CPU where its functions have no names, and how to get them."""
    pid = pid_on_host(max(processes.each, key=lambda one: one.ran).pid)
    objects, leaves = processes.sampled.objects, processes.sampled.leaves()
    runtime = next((RUNTIMES[name] for name in RUNTIMES.keys() & objects), None)
    if f"perf-{pid}.map" in objects:  # Stacks that are cut off do not reach the runtime's own code.
        runtime = runtime or runtime_of(pid)
    if runtime and processes.sampled.share(_RUNS_PROGRAM) >= 0.5:
        return runtime.name, f"to see the function, {runtime.write_map.format(pid=pid)}"
    busiest = max(leaves, key=leaves.__getitem__, default=None)
    if busiest is not None and busiest.kind is not Kind.UNKNOWN:
        return library_name(busiest) if 2 * leaves[busiest] > leaves.total() else "", ""
    files = Counter[str]()
    for frame, n in leaves.items():
        files[frame.object.rpartition("/")[2].strip("[]")] += n
    place = max(files, key=files.__getitem__, default="the program")
    # Who built a program can do so again; libraries are mostly the distribution's.
    remedy = "install its debug symbols or" if ".so" in place else "build it without strip, or"
    return place, f"its functions have no names here: {remedy} set DEBUGINFOD_URLS"
