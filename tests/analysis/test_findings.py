"""What is said of programs whose figures are known, and that healthy ones are left alone."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.analysis.findings.finding import Finding, Findings
from kvtop.analysis.findings.judge import Judge, settled
from kvtop.analysis.wall_time.breakdown import Accountant, entries
from kvtop.analysis.wall_time.wait_state import State
from kvtop.events import (
    TASKS,
    WALL_CLOCK,
    CollectorStatus,
    Doing,
    Event,
    FunctionPlace,
    FunctionSource,
    Health,
    InlinedPath,
    MachineActivity,
    Marker,
    MarkerKind,
    NodeState,
    NodeStatus,
    ProcessActivity,
    ProcessUsage,
    Role,
    SampleBatch,
    SourceExcerpt,
    SpiedBatch,
    StackSample,
    StressStats,
    Target,
    TargetsChanged,
    ThreadActivity,
    WaitBatch,
    WaitState,
)
from kvtop.formats.svg.write import SvgMeta, write_svg
from kvtop.profile.frames import Frame, Kind, make_frame
from kvtop.profile.ring import EVERYTHING, SampleRing
from kvtop.profile.scope import Scope, TimeRange
from kvtop.profile.stacks import StackTable
from kvtop.state.run_state import RunInfo, Store
from tests.machine import make_process, on_machine

PID = 7
SECONDS = 30
LIB = "/usr/lib/python3.13"
LOOP = (
    Frame("<module>", "shop.py", Kind.PYTHON, "/srv/shop.py", 40),
    Frame("run", "runners.py", Kind.PYTHON, f"{LIB}/asyncio/runners.py", 10),
    Frame(
        "BaseEventLoop._run_once", "base_events.py", Kind.PYTHON, f"{LIB}/asyncio/base_events.py"
    ),
)
REST = Frame("EpollSelector.select", "selectors.py", Kind.PYTHON, f"{LIB}/selectors.py", 451)


def own(name: str, line: int = 1) -> Frame:
    return Frame(name, "shop.py", Kind.PYTHON, "/srv/shop.py", line)


class Run:
    """A program that does the same for half a minute, on a machine with two CPUs."""

    def __init__(self, machine_busy: float = 0.2, other: tuple[str, float] = ("", 0.0)) -> None:
        info = RunInfo("shop", "lab", "6.1", "6.1", "on", 0.0, 0.0, has_cluster=False)
        self.store = Store(info, SampleRing(StackTable()))
        self._tasks: list[StackSample] = []
        self._apply(TargetsChanged(0.0, (Target("shop", PID, Role.OTHER),)))
        for second in range(1, SECONDS + 1):
            self._apply(MachineActivity(float(second), 1.0, 2 * machine_busy, 2, *other))

    def _apply(self, event: Event) -> None:
        self.store.apply(event)

    def did(
        self,
        *threads: dict[Doing, int],
        ran: float = 0.0,
        queued: float = 0.0,
        runs: int = 0,
        system: float = 0.0,
        since: int = 0,
        until: int = SECONDS,
        label: str = "shop",
        pid: int = PID,
        others: tuple[ThreadActivity, ...] = (),
        **more: Any,
    ) -> Run:
        """Each second the same; ``ran`` is each thread's. ``more`` are fields that differ."""
        for second in range(since + 1, until + 1):
            fields: dict[str, Any] = {
                "rss": 10 << 20,
                "thread_count": len(threads),
                "files": 4,
                "io_calls": 0,
                "io_bytes": 0,
                "children": 0,
                "children_cpu": 0,
                "queue_looks": 0,
                "queue_full": 0,
                "peer": "10.0.0.5:5432",
            }
            for name, value in more.items():
                grows = name.endswith("_more")
                name = name.removesuffix("_more")
                fields[name] = fields[name] + value * second if grows else value
            told = tuple(
                ThreadActivity(pid + n, "shop", ran, queued, runs, tuple(doing.items()))
                for n, doing in enumerate(threads)
            )
            user = ran * len(threads) - system
            self._apply(
                ProcessActivity(
                    *(float(second), 1.0, label, pid, user, system), threads=told + others, **fields
                )
            )
        return self

    def sampled(
        self,
        count: int,
        *frames: Frame | str,
        wall: bool = False,
        blocked: bool = False,
        tid: int = PID,
        pid: int = PID,
        name: str = "shop",
    ) -> Run:
        """So many samples of a stack, root first, spread over the time."""
        made = [make_frame(*f.rsplit(" ", 1)) if isinstance(f, str) else f for f in frames]
        table = self.store.table
        stack = table.stack_id([table.intern(frame) for frame in made])
        event = WALL_CLOCK if wall else WaitState.BLOCKED if blocked else "cpu-clock"
        samples = tuple(
            StackSample(SECONDS * n / count, pid, tid, name, event, 1, stack)
            for n in range(1, count + 1)
        )
        batch = SpiedBatch if wall else WaitBatch if blocked else SampleBatch
        self._apply(batch(samples))
        return self

    def tasks(self, number: float, *frames: Frame | str) -> Run:
        """So many tasks are in a stack, on average over a look each second."""
        made = [make_frame(f, "shop") if isinstance(f, str) else f for f in frames]
        stack = self.store.table.stack_id([self.store.table.intern(frame) for frame in made])
        times = sorted(1.0 + n % SECONDS for n in range(round(number * SECONDS)))
        self._tasks += [StackSample(time, PID, PID, "task", TASKS, 1, stack) for time in times]
        return self

    @property
    def findings(self) -> Findings:
        self._apply(SpiedBatch(tuple(sorted(self._tasks))))
        self._tasks.clear()
        return Judge(self.store).findings(Scope(60.0))

    @property
    def first(self) -> Finding:
        return self.findings.found[0]


def test_a_function_that_computes_is_named_with_its_line_and_share() -> None:
    run = Run().did({Doing.RUNNING: 20}, ran=0.9)
    run.sampled(600, own("main"), own("build_csv", 11)).sampled(400, own("main"), own("load", 5))
    assert run.first.text == "build_csv (shop.py:11) takes 60 % of the CPU time"
    who = run.first.function
    assert run.first.kind == "cpu" and who and (who.file, who.line) == ("/srv/shop.py", 11)
    assert run.findings.found[1].text == "load (shop.py:5) takes 40 % of the CPU time"


def test_a_program_that_hardly_runs_is_not_accused_of_computing() -> None:
    run = Run().did({**EVENTS, Doing.RUNNING: 1}, ran=0.02).sampled(600, own("build_csv", 11))
    assert run.findings == Findings((), "")


def test_a_limit_of_the_container_is_no_full_machine() -> None:
    for limited, kinds in (0.8, ["cpu-limit", "cpu"]), (0.0, ["cpu"]):
        run = Run(machine_busy=1.0).did(BUSY, ran=0.2, queued=0.8, limited=limited, cpu_limit=0.2)
        run.sampled(600, own("main"), own("build_csv", 11))
        assert [one.kind for one in run.findings.found] == kinds
        if limited:
            text = "the program is throttled 80 % of the time: its CPU limit of 0.2 CPUs is used up"
            assert run.first.text == text
        assert ("the machine is full" in run.first.text) is not bool(limited)


def test_a_container_whose_memory_is_full_reads_from_the_disk() -> None:
    for full, expected in (104_857_600, ["memory-limit"]), (0, []):
        run = Run().did(ASLEEP, disk_faults=6400, full_memory=full)
        assert [one.kind for one in run.findings.found] == expected
        if expected:
            text = "may use 100 MiB of memory, and that is full: it reads 6,400 pages a second"
            assert run.first.text == f"the program {text} from the disk"


def test_a_program_that_may_open_no_more_files() -> None:
    for most, found in (100, 1), (1000, 0), (-1, 0), (None, 0):
        run = Run().did(ASLEEP, files=100, most_files=most)
        assert len(run.findings.found) == found
    text = "the program has reached its limit of 100 open files and can open no more"
    assert Run().did(ASLEEP, files=100, most_files=100).first.text == text


def test_work_that_is_spread_over_many_functions_is_no_finding() -> None:
    for callers in (own("main"),), (own("main"), own("run")):
        run = Run().did(BUSY, ran=0.9)
        for n in range(10):
            run.sampled(100, *callers, own(f"step_{n}"))
        assert not run.findings.found


def test_a_function_without_source_is_told_with_the_command_that_it_is_part_of() -> None:
    run = Run().did(BUSY, ran=0.9)
    for name, count in ("nextEntry", 600), ("isEqual", 290), ("reply", 10):
        run.sampled(count, "main store", "lremCommand store", f"{name} store")
    assert run.first.text == "nextEntry (in lremCommand) takes 67 % of the CPU time"
    run = Run().did(BUSY, ran=0.9).sampled(150, "main store", "keysCommand store")
    run.sampled(850, "main store", "keysCommand store", "dictNext store")
    assert run.first.text == "dictNext (in keysCommand) takes 85 % of the CPU time"


def test_a_few_questions_are_no_reason_for_much_computing() -> None:
    for questions, is_told in (30, False), (3000, True):
        run = Run().did(BUSY, ran=0.9, **LATE, **ASKS, requests=2, questions=questions)
        assert ("one after the other" in run.sampled(900, own("draw")).first.text) is is_told


def test_the_library_that_a_function_is_mostly_in_says_what_it_does() -> None:
    own_stack = "main nginx", "send_body nginx"
    zlib = "deflate libz.so.1.2.13", "[unknown 0x15ae0] libz.so.1.2.13"
    run = Run().did(BUSY, ran=0.9).sampled(600, *own_stack, *zlib)
    run.sampled(300, *own_stack, "__memmove_avx_unaligned_erms libc.so.6")
    assert run.first.text == "send_body takes 100 % of the CPU time in deflate"
    run.sampled(400, *own_stack)
    assert run.first.text == "send_body takes 100 % of the CPU time"
    run.sampled(500, *own_stack, "open64 libc.so.6")
    assert run.first.text == "send_body takes 100 % of the CPU time in deflate and open64"


def test_a_regular_expression_is_told_with_the_function_that_uses_it() -> None:
    run = Run().did(BUSY, ran=0.9)
    check = make_frame("JS:*checkMail /srv/shop.js:3:1", "/tmp/perf-7.map")
    regex = make_frame("RegExp:^(\\w+)*@$", "/tmp/perf-7.map")
    run.sampled(700, check, "Builtins_RegExpPrototypeTest node", regex).sampled(300, check)
    text = "checkMail (shop.js:3) takes 100 % of the CPU time in RegExpPrototypeTest … "
    assert [one.text for one in run.findings.found] == [text + "RegExp:^(\\w+)*@$"]


def test_code_outside_of_functions_is_named_by_its_line() -> None:
    run = Run().did(BUSY, ran=0.9).sampled(900, own("<module>", 17))
    assert run.first.text == "the code at shop.py:17 takes 100 % of the CPU time"


def test_of_code_without_names_it_is_told_what_it_has_the_runtime_do() -> None:
    stack = (
        "[unknown] /tmp/perf-7.map",
        "Builtins_CEntry_Return1 node",
        "v8::internal::Builtin_JsonParse node",
    )
    run = Run().did(BUSY, ran=0.9).sampled(900, *stack, "v8::internal::JsonParser::Scan node")
    text = Judge(run.store).findings(Scope(60.0)).found[0].text
    assert text.startswith("Node.js takes 100 % of the CPU time in JsonParse; to see the function")
    stack = *stack[:-1], "v8::internal::Builtin_HandleApiCall node", "node::crypto::Job::Run node"
    run = Run().did(BUSY, ran=0.9).sampled(900, *stack, "PKCS5_PBKDF2_HMAC node", "sha256 node")
    assert "takes 100 % of the CPU time in PKCS5_PBKDF2_HMAC; to see" in run.first.text
    stack = stack[0], "Builtins_RegExpPrototypeTest node", stack[0]
    run = Run().did(BUSY, ran=0.9).sampled(900, *stack)
    assert "takes 100 % of the CPU time in RegExpPrototypeTest; to see" in run.first.text


def test_what_a_runtime_computes_itself_needs_no_names_of_the_program() -> None:
    run = Run().did(BUSY, ran=0.9).sampled(900, "worker node", "sha512_block_data_order_avx2 node")
    assert run.first.text == "sha512_block_data_order takes 100 % of the CPU time"
    run = Run().did(BUSY, ran=0.9)
    run.sampled(900, "worker node", "node::DoWork() node", "BrotliEncode node", "UpdateNodes node")
    assert run.first.text == "UpdateNodes takes 100 % of the CPU time in BrotliEncode"
    inner = "v8::internal::Builtin_NumberPrototypeToLocaleString node", "icu::format node"
    statement = make_frame("JS:*statement /srv/shop.js:16:1", "/tmp/perf-7.map")
    run = Run().did(BUSY, ran=0.9).sampled(900, statement, *inner)
    assert run.first.text.endswith("CPU time in NumberPrototypeToLocaleString … icu::format")


def test_the_scheduler_of_go_waits_for_no_lock() -> None:
    stack = "main.find shop", "regexp.MustCompile shop", "runtime.futex.abi0 shop"
    run = Run().did({Doing.FUTEX: 12, Doing.RUNNING: 8}, ran=0.1, **LATE)
    run.sampled(300, *stack, "futex_wait [kernel.kallsyms]").sampled(500, *stack[:2])
    assert "main.find takes 100 % of the CPU time in regexp.MustCompile" in run.first.text


def of_asyncio(name: str) -> Frame:
    return Frame(name, "locks.py", Kind.PYTHON, f"{LIB}/asyncio/locks.py", 9)


def serving(**more: Any) -> Run:
    """A server whose clients wait, with a task that sleeps beside them as most servers have."""
    run = Run().did(EVENTS, requests=5, **LATE, **more)
    return run.tasks(1, own("tidy", 2), of_asyncio("sleep"))


def test_an_idle_loop_waits_for_what_its_tasks_wait_for() -> None:
    server, asks = library("handle", "aiohttp/web.py"), library("Redis.get", "redis/asyncio/a.py")
    pool = "greenlet_spawn", "wait_for"
    for calls, text in (
        ([of_asyncio("Lock.acquire")], "a lock"),
        ([of_asyncio("Semaphore.acquire")], "a lock in asyncio.Semaphore.acquire"),
        ([library(one, "sqlalchemy/util.py") for one in pool], "a free connection of its pool"),
    ):
        run = serving(**ASKS).tasks(9, server, own("rate", 4), *calls)
        run.tasks(1, server, own("rate", 5), asks).tasks(50, server, own("chat"), LISTENS)
        assert (
            f"rate (shop.py:4): 9 tasks wait 90 % of the active time for {text}" in run.first.text
        )
        assert run.first.text.endswith("waits for an answer from 10.0.0.5:5432 in redis.Redis.get")
        account = run.findings.account
        assert sum(one.seconds for one in account.slices) == pytest.approx(account.seconds)
    run = serving().tasks(14, server, own("pause", 3), of_asyncio("sleep"))
    assert "pause (shop.py:3): 14 tasks sleep 100 % of the active time" in run.first.text
    run = serving().tasks(14, server, own("join", 3))
    assert (
        "join (shop.py:3): 14 tasks wait 100 % of the active time for a timer or" in run.first.text
    )
    assert "tidy" not in serving().first.text


def test_the_task_that_has_a_lock_is_told_also_where_its_loop_computes_much() -> None:
    server, asks = library("handle", "aiohttp/web.py"), library("Redis.get", "redis/asyncio/a.py")
    run = (
        serving(ran=0.3, **ASKS).sampled(90, own("rate", 3)).tasks(1, server, own("rate", 5), asks)
    )
    run.tasks(30, server, own("rate", 4), of_asyncio("Lock.acquire"))
    assert "held by one that waits for an answer" in run.first.text


def test_goroutines_at_a_full_channel_learn_what_its_reader_does() -> None:
    request = "runtime.goexit", "net/http.HandlerFunc.ServeHTTP"
    run = serving(**ASKS).tasks(12, *request, "main.take", "runtime.chansend1", "runtime.gopark")
    run.tasks(1, request[0], "main.pass", "net/http.(*Client).Do", "runtime.gopark")
    assert run.first.text.endswith(
        "main.take: 12 goroutines wait 92 % of the active time for room in a full queue in "
        "runtime.chansend1, while main.pass waits for an answer from 10.0.0.5:5432"
    )


def test_tasks_that_mostly_pause_are_idle_although_one_of_them_always_asks() -> None:
    for pausing, is_slow in (29, False), (0, True):
        run = Run().did(EVENTS, ran=0.02, **ASKS).tasks(1, own("main")).tasks(1, own("watch"), POST)
        run.tasks(pausing, own("watch", 8), of_asyncio("sleep"))
        assert bool(run.findings.found) is is_slow
        assert is_slow or run.findings.neutral.startswith("watch (shop.py:8) sleeps 9")


def test_tasks_that_only_stand_by_are_accused_of_nothing(tmp_path: Path) -> None:
    (source := tmp_path / "jobs.py").write_text("job = await redis.blpop('jobs')\n")
    pops = Frame("take", "jobs.py", Kind.PYTHON, str(source), 1)
    for more, number, *frames in (
        ({}, 1, own("make_ids"), of_asyncio("Queue.put")),
        ({}, 4, own("work"), of_asyncio("Semaphore.acquire")),
        ({}, 1, own("supervise"), of_asyncio("Process.wait")),
        ({"fetched": 90, "ran": 0.02}, 5, own("follow"), of_asyncio("StreamReader.readline")),
        (ASKS, 4, pops, library("Redis.execute_command", "redis/asyncio/client.py")),
    ):
        assert not Run().did(EVENTS, **more).tasks(number, *frames).findings.found  # type: ignore[arg-type]
    run = serving().tasks(5, own("heartbeat"), of_asyncio("sleep"))
    assert "join" in run.tasks(3, library("handle", "aiohttp/web.py"), own("join")).first.text


def test_what_requests_wait_for_is_a_fact_also_where_no_client_is_seen_to_wait() -> None:
    server = library("handle", "aiohttp/web.py")
    found = Run().did(EVENTS, queue_looks=5).tasks(1, server, own("rate"), POST).findings
    assert not found.found and found.neutral.startswith("rate (shop.py:1) waits 100 % of the time")


def test_a_task_that_cannot_send_is_told_although_no_client_has_asked() -> None:
    run = Run().did(EVENTS, queue_looks=5).tasks(1, own("tell"), of_asyncio("StreamWriter.drain"))
    assert run.first.text.startswith(
        "tell (shop.py:1) waits 100 % of the active time until its output"
    )


def test_functions_that_the_compiler_put_into_others_are_named() -> None:
    run = Run().did(BUSY, ran=0.9).sampled(900, "main shop", "Shop::price_of(int) shop")
    asked = list[Frame]()

    def first() -> str:
        return Judge(run.store, asked.append).findings(Scope(60.0)).found[0].text

    assert first() == "Shop::price_of takes 100 % of the CPU time"
    place = asked[-1].symbol, asked[-1].object, "/srv/shop.cpp"
    run.store.apply(FunctionPlace(1.0, *place, 30))
    assert first() == "Shop::price_of (shop.cpp:30) takes 100 % of the CPU time"
    paths = InlinedPath("", ("tax_of",), 9), InlinedPath("", (), 1)
    run.store.apply(FunctionPlace(2.0, *place, 30, inlined=paths))
    run.store.apply(FunctionPlace(2.0, "tax_of", "shop", "/srv/tax.cpp", 8, within=place[0]))
    asked.clear()
    assert first() == "tax_of (tax.cpp:8) takes 90 % of the CPU time"
    assert {one.symbol for one in asked} == {place[0]}
    run.did({Doing.MUTEX: 20}).sampled(9, "main shop", f"{place[0]} shop", blocked=True)
    assert first().startswith("tax_of (tax.cpp:8) waits"), "waits are in them as well"


def test_a_cluster_without_a_quorum_outranks_a_hot_function() -> None:
    run = Run().did(BUSY, ran=0.9).sampled(900, own("main"), own("build_csv", 11))

    for name, state in (("a", NodeState.DOWN), ("b", NodeState.DOWN), ("c", NodeState.UP)):
        run.store.apply(NodeStatus(1.0, name, 1, state))

    assert [finding.kind for finding in run.findings.found] == ["no-quorum", "cpu"]


def test_an_undone_fault_takes_the_cached_findings_of_its_time_with_it() -> None:
    run = Run().did(BUSY, ran=0.9).sampled(900, own("main"), own("build_csv", 11))
    run.store.apply(NodeStatus(1.0, "a", 1, NodeState.UP, Role.LEADER, term=1))
    judge = Judge(run.store)
    assert judge.latest(Scope(SECONDS)).found

    run.store.apply(Marker(SECONDS, MarkerKind.DISK_RESTORED, "a disk restored", "a"))

    assert not judge.latest(Scope(SECONDS)).found


@pytest.mark.parametrize(("rate", "kinds"), [(1000, []), (500, ["overloaded", "cpu"])])
def test_a_hot_function_is_a_problem_only_if_stress_clients_suffer(
    rate: int, kinds: list[str]
) -> None:
    run = Run().did(BUSY, ran=0.9).sampled(900, own("main"), own("build_csv", 11))
    run.store.apply(NodeStatus(1.0, "a", 1, NodeState.UP, Role.LEADER, term=1))

    for second in range(1, SECONDS + 1):
        latencies = 0.001, 0.002, 0.003
        run.store.apply(StressStats(second, 1.0, rate, 0, 0, rate, *latencies, 8, 0, 0, 1000))

    assert [finding.kind for finding in run.findings.found] == kinds


@pytest.mark.parametrize(
    ("file", "remedy"),
    [("liblzma.so.5", "install its debug symbols"), ("orders", "build it without strip")],
)
def test_a_busy_file_without_symbols_is_named_with_the_remedy(file: str, remedy: str) -> None:
    run = Run().did(BUSY, ran=0.9).sampled(900, f"[unknown 0x15ae0] /opt/{file}")
    text = f"{file} takes 100 % of the CPU time; its functions have no names here: {remedy}"
    assert run.first.text.startswith(text)


def test_a_query_that_reads_a_whole_table_is_told_also_where_a_foreign_key_does() -> None:
    for above, below, why in (
        ("PortalRun", "ExecSeqScan", "it reads the whole table (no index) for "),
        ("ExecSubPlan", "ExecSeqScan", "it reads the whole table (no index) for "),
        (
            "RI_FKey_cascade_del",
            "SeqNext",
            "it reads the whole table (no index) for a foreign key of ",
        ),
        ("ExecSubPlan", "ExecMaterial", "it runs the inner query again for each row of "),
    ):
        run = Run().did(BUSY, ran=0.9, peer="", query="delete from cart")
        run.sampled(900, f"{above} postgres", f"{below} postgres")
        assert f"{why}delete from cart" in run.first.text


def test_a_program_has_the_name_by_which_it_was_started() -> None:
    """As Debian's redis-server, which is a link to redis-check-rdb."""
    run = Run().did(BUSY, ran=0.9).sampled(900, "[unknown 0x15ae0] /usr/bin/redis-check-rdb")
    names = {"executable": "redis-check-rdb", "started_as": "redis-server"}
    run.store.apply(TargetsChanged(0.0, (Target("shop", PID, Role.OTHER, **names),)))
    assert run.first.text.startswith("redis-server takes 100 % of the CPU time; its functions")
    table = run.store.table
    meta = SvgMeta(*["x"] * 8)
    drawn = write_svg({"": run.store.ring.fold()}, table, meta)
    assert "redis-server" in drawn and "redis-check-rdb" not in drawn
    assert table.frame(0).object == "redis-check-rdb", "what is recorded and compared"


def test_where_functions_have_no_names_the_sentence_says_how_to_get_them() -> None:
    run = Run().did(BUSY, ran=0.9).sampled(900, "main node", "Builtins_CreateDataProperty node")
    remedy = "restart it with node --perf-basic-prof"
    text = f"Node.js takes 100 % of the CPU time; to see the function, {remedy}"
    assert run.first.text == text
    run = Run().did(BUSY, ran=0.9)
    for name in ("price_of", "sum_up", "tax_of", "ship_to"):
        run.sampled(225, "main node", f"{name} perf-77.map")
    assert run.first.text == "price_of takes 25 % of the CPU time"


def test_a_runtime_whose_stacks_are_cut_off_is_known_by_its_process(tmp_path: Path) -> None:
    make_process(tmp_path, PID, 1, "java")
    (tmp_path / f"{PID}" / "maps").write_text("/usr/lib/jvm/lib/server/libjvm.so\n")
    run = Run().did(BUSY, ran=0.9).sampled(900, f"[unknown] perf-{PID}.map")
    text = on_machine({"/proc": tmp_path}, lambda: run.first.text)
    assert f"Java takes 100 % of the CPU time; to see the function, run jcmd {PID}" in text


def test_a_full_machine_is_told_where_others_have_the_cpus() -> None:
    run = Run(machine_busy=1.0).did({Doing.RUNNING: 20}, ran=0.3, queued=0.7)
    assert run.first.text == "the machine is full: your program waits 70 % of the time for a CPU"
    run = Run(1.0, other=("mysqld", 0.9)).did({Doing.RUNNING: 20}, ran=0.3, queued=0.7)
    assert "full, 45 % by mysqld: your program waits 70 %" in run.first.text
    first = MachineActivity(0.5, 15.0, 2.0, 2)
    run.store.activity.machine.appendleft(first)
    assert "45 % by mysqld" in run.findings.found[0].text, "nobody was looked at in the beginning"
    assert not Run(machine_busy=0.8).did({Doing.RUNNING: 20}, ran=0.3, queued=0.7).findings.found
    run = Run(1.0).did({Doing.RUNNING: 20}, ran=0.3, queued=0.7, children_cpu=1.6)
    assert not run.findings.found, "its own short-lived workers are no strangers"


@pytest.mark.parametrize(
    ("busy", "field", "value", "text"),
    [
        (
            1.0,
            "stolen",
            0.8,
            "this virtual machine gets no CPU 40 % of the time that it asks for one",
        ),
        (0.1, "stolen", 0.04, ""),  # which it hardly asks for
        (
            1.0,
            "swapped",
            2836.0,
            "the memory is full: 2,836 pages a second are read back from swap",
        ),
        (1.0, "resent", 12.0, "the network loses data: 12 packets a second are sent again"),
    ],
)
def test_a_machine_that_lacks_something(busy: float, field: str, value: float, text: str) -> None:
    for ran, expected in (0.9, [text] if text else []), (0.02, []):
        run = Run(machine_busy=busy).did({Doing.RUNNING: 1, Doing.SLEEP: 19}, ran=ran, questions=9)
        machine = run.store.activity.machine
        told = [replace(one, packets=90.0, **{field: value}) for one in machine]
        machine.clear()
        machine.extend(told)
        found = [one.text for one in run.findings.found if one.kind != "cpu"]
        assert found == expected, "nobody waits for a program that hardly runs"


def test_what_the_machine_lacks_is_not_told_of_a_program_that_does_not_need_it() -> None:
    run = waits(Doing.SYNC)
    machine = run.store.activity.machine
    told = [replace(one, packets=90.0, resent=12.0, stolen=0.3) for one in machine]
    machine.clear()
    machine.extend(told)
    assert [one.kind for one in run.findings.found] == ["disk"]


BUSY = {Doing.RUNNING: 20}
IDLE = {Doing.FUTEX: 20}
ASLEEP = {Doing.SLEEP: 20}
EVENTS = {Doing.EVENTS: 20}
LATE = {"client_waits": 0.52, "clients": 14, "queue_looks": 5}
QUEUES = {"clients": 1, "queue_full": 5, "requests": 12}
ASKS = {"upstream": "10.0.0.5:80", "asked": 14}


def library(name: str, file: str) -> Frame:
    return Frame(name, file.rpartition("/")[2], Kind.PYTHON, f"{LIB}/site-packages/{file}", 9)


READS = 900, "main shop", "read libc.so.6"
CONSUMES = library("Consumer.start", "celery/worker/consumer.py")
LISTENS = library("WebSocket.receive", "aiohttp/web_ws.py")
GEVENT = library("_handle_and_close_when_done", "gevent/baseserver.py")
POST = library("Session.post.<locals>.send", "requests/sessions.py")
DISPATCHES = library("Flask.dispatch", "flask/app.py")
DIALS = library("Connection.connect", "psycopg/connection.py")
READ = Frame("SocketIO.readinto", "socket.py", Kind.PYTHON, f"{LIB}/socket.py", 719)
ENCODES = Frame("JSONEncoder.encode", "encoder.py", Kind.PYTHON, f"{LIB}/json/encoder.py")
IN_KERNEL = "do_syscall_64 [kernel.kallsyms]", "ksys_read [kernel.kallsyms]"
JDBC = "PgStatement.execute", "PGStream.receiveChar", "Net.poll"
CURL = "send shop", "curl_easy_perform libcurl.so.4", "do_sys_poll [kernel.kallsyms]"


def java(name: str) -> Frame:
    return Frame(name, "Java", Kind.PYTHON, f"java/java.base@17/{name.partition('.')[0]}.java", 9)


COMMUNICATE = Frame("Popen._communicate", "subprocess.py", Kind.PYTHON, f"{LIB}/subprocess.py", 9)
PARK = (
    java("LockSupport.park"),
    Frame("Unsafe.park", "Java", Kind.PYTHON, "java/java.base@17/Native Method"),
)
WAIT = Frame("Condition.wait", "threading.py", Kind.PYTHON, f"{LIB}/threading.py", 9)
BEGINS = Frame("BaseProcess.run", "", Kind.PYTHON, f"{LIB}/multiprocessing/process.py")
RECEIVES = Frame("_ConnectionBase.recv", "", Kind.PYTHON, f"{LIB}/multiprocessing/connection.py")
NEXT = Frame("IMapIterator.next", "pool.py", Kind.PYTHON, f"{LIB}/multiprocessing/pool.py", 9)


def waits(doing: Doing, *frames: Frame, ran: float = 0.05, threads: int = 1, **more: Any) -> Run:
    """Threads that are nearly always in one wait, and in one stack."""
    run = Run().did(*[{doing: 19, Doing.RUNNING: 1}] * threads, ran=ran, runs=50, **more)
    for tid in range(PID, PID + threads):
        run.sampled(900, own("<module>"), own("sell", 4), *frames, wall=True, tid=tid)
    return run


def stalls(doing: dict[Doing, int], ran: float = 0.0) -> Run:
    """A server that answers nobody for three seconds in ten."""
    run = Run()
    for at in range(0, SECONDS, 10):
        run.did(doing, ran=ran, queue_looks=5, since=at, until=at + 3)
        run.did(EVENTS, queue_looks=5, client_waits=3.0, since=at + 3, until=at + 4)
        run.did(EVENTS, queue_looks=5, since=at + 4, until=at + 10)
    return run


def stopped_by_collection() -> Run:
    """Java's threads stand in their own functions while others collect garbage."""
    collects = ThreadActivity(99, "GC Thread#0", 0.9, 0.0, 9, ((Doing.RUNNING, 20),))
    visit = Frame("Sessions.visit", "Sessions.java", Kind.PYTHON, "Sessions.java", 11)
    run = Run().did({Doing.FUTEX: 20}, others=(collects,))
    run.sampled(900, "[unknown] libjvm.so", tid=99)
    run.sampled(900, java("Thread.run"), visit, wall=True)
    return run.sampled(900, visit, java("Unsafe.allocateUninitializedArray"), wall=True)


def idle_during_collection() -> Run:
    """A dump of Java's threads is never from the time in which they are stopped."""
    collects = ThreadActivity(99, "VM Thread", 0.9, 0.0, 9, ((Doing.RUNNING, 20),))
    run = Run().did(*[{Doing.MUTEX: 20}] * 3, ran=0.2, others=(collects,), **LATE)
    for tid in range(PID, PID + 3):
        run.sampled(900, java("LinkedBlockingQueue.take"), *PARK, wall=True, tid=tid)
    return run


@pytest.mark.parametrize(
    ("kind", "text", "run"),
    [
        ("disk", "sell (shop.py:4) waits 95 % of the time for the disk", waits(Doing.SYNC)),
        ("disk", "for the disk; it reads 8.2 MB a second", waits(Doing.DISK, disk_read=8_200_000)),
        (
            "lock",
            "sell (shop.py:4): 3 threads wait 95 % of the time for a lock",
            waits(Doing.MUTEX, threads=3),
        ),
        (
            "network",
            "sell (shop.py:4) waits 95 % of the time for an answer from 10.0.0.5:5432 "
            "in requests.Session.post",
            waits(Doing.PEER, POST),
        ),
        (
            "network",
            "waits 95 % of the time for an answer from 10.0.0.5:5432 "
            "in PgStatement.execute … Net.poll; the query is select 1",
            waits(Doing.PEER, *map(java, JDBC), query="select 1"),
        ),
        (
            "transaction",
            "; its query waits for a lock held by PID 9, for update rooms",
            waits(Doing.PEER, **ASKS, questions=300, query="update rooms", lock_holder="PID 9"),
        ),
        (
            "network",
            "sell (shop.py:4) waits 100 % of the time for an answer from 10.0.0.5:5432 "
            "in requests.Session.post; its only worker does one thing at a time",
            Run().did({Doing.PEER: 20}).sampled(90, CONSUMES, own("sell", 4), POST, wall=True),
        ),
        (
            "cpu",
            "100 % of the CPU time is for imports of Python",
            waits(Doing.CHILD, children_cpu=1).sampled(9, "PyImport_ImportModuleLevelObject sh"),
        ),
        (
            "network",
            "requests wait: sell (shop.py:4) waits 92 % of the time",
            waits(Doing.PEER, queue_looks=1, **ASKS).did(
                IDLE, since=29, client_waits=20.0, **ASKS, queue_looks=1
            ),
        ),
        (
            "network",
            "it asks 10.0.0.5:80 300 things a second, one after the other, such as select 1",
            waits(Doing.PEER, **ASKS, questions=300, query="select 1"),
        ),
        (
            "network",
            "each request gets 2.0 MB from 10.0.0.5:5432 for select 1",
            Run().did(BUSY, ran=1, requests=2, fetched=4_000_000, query="select 1").sampled(*READS),
        ),
        (
            "network",
            "send waits 99 % of the time for an answer from 10.0.0.5:5432 in curl_easy_perform",
            Run().did({Doing.POLL: 20}, ran=0.01).sampled(9, *CURL, blocked=True),
        ),
        (
            "sleep",
            "sell (shop.py:4) sleeps 95 % of the time "
            "in requests.Session.post … urllib3.Retry._sleep_backoff",
            waits(Doing.SLEEP, POST, library("Retry._sleep_backoff", "urllib3/util/retry.py")),
        ),
        (
            "processes",
            "sell (shop.py:4) waits 95 % of the time for a process; "
            "it starts over 20 processes a second: grep",
            waits(Doing.CHILD, children=20).sampled(9, "main grep", pid=99, name="grep"),
        ),
        (
            "child",
            "in subprocess.Popen._communicate; that process is xz",
            waits(Doing.CHILD, COMMUNICATE, REST, children_cpu=1).did(BUSY, pid=9, label="xz(9)"),
        ),
        (
            "child",
            "sell (shop.py:4) waits 95 % of the time for a process in subprocess.Popen",
            waits(Doing.CHILD, COMMUNICATE, REST, children=1),
        ),
        (
            "child",
            "; that process is python in address_of (shop.py:10)",
            Run()
            .did({Doing.CHILD: 20}, children=1)
            .sampled(90, library("Worker.wait_for_horse", "rq/worker/base.py"), wall=True)
            .sampled(9, "main python", pid=99, name="python")
            .sampled(90, own("address_of", 10), wall=True, pid=99, tid=99),
        ),
        (
            "network",
            "; that server is busy: it computes 90 % of the time",
            waits(Doing.PEER, peer_ran=0.9),
        ),
        (
            "lock",
            "sell (shop.py:4): 3 threads wait 95 % of the time for a lock in ReentrantLock.lock",
            waits(Doing.FUTEX, java("ReentrantLock.lock"), *PARK, threads=3),
        ),
        (
            "network",
            "waits 95 % of the time for an answer from 10.0.0.5:5432 in HttpClient.send",
            waits(Doing.FUTEX, java("LambdaForm$MH.run"), java("HttpClient.send"), *PARK, **ASKS),
        ),
        (
            "lock",
            "sell (shop.py:4) waits 95 % of the time for a free connection of its pool",
            waits(Doing.FUTEX, library("QueuePool._do_get", "sqlalchemy/pool.py"), WAIT),
        ),
        (
            "output",
            "sell (shop.py:4) waits 95 % of the time until its output is read",
            waits(Doing.PIPE),
        ),
        (
            "lock",
            "sell (shop.py:4) waits 95 % of the time for a file lock held by rsync (PID 12)",
            waits(Doing.FILE_LOCK, lock_holder="rsync (PID 12)"),
        ),
        ("pieces", "10.0.0.5:5432; it sends small pieces", waits(Doing.PEER, held_back=18)),
        ("pieces", "the program sends small pieces", Run().did(EVENTS, queue_looks=2, held_back=2)),
        (
            "network",
            "the name server 10.0.0.2:53 answers late",
            waits(Doing.PEER, peer="10.0.0.2:53"),
        ),
        (
            "output",
            "full queue in queue.Queue.put, while save (shop.py:9) waits for the disk",
            waits(
                Doing.FUTEX, Frame("Queue.put", "", Kind.PYTHON, f"{LIB}/queue.py"), WAIT, threads=3
            )
            .did({Doing.SYNC: 20}, pid=9)
            .sampled(90, own("save", 9), wall=True, pid=9, tid=9),
        ),
        (
            "cpu",
            "; it sorts rows for select 1",
            Run()
            .did(BUSY, ran=1, query="select 1", peer="")
            .sampled(9, "main db", "tuplesort_x db"),
        ),
        (
            "sleep",
            "slow requests take about 520ms: sell (shop.py:4) sleeps",
            waits(Doing.SLEEP, **LATE),
        ),
        (
            "network",
            "it asks over only 2 connections at a time, while 14 requests wait",
            Run().did(EVENTS, **LATE, **ASKS | {"asked": 2}),
        ),
        (
            "network",
            "each request asks 10.0.0.5:80 40 things, one after the other",
            Run().did(EVENTS, **LATE, **ASKS, requests=5, questions=200),
        ),
        (
            "network",
            "the program waits for an answer from 10.0.0.5:5432",
            Run().did({Doing.EVENTS: 19, Doing.RUNNING: 1}, ran=0.02, questions=9, **ASKS),
        ),
        (
            "sleep",
            "slow requests take about 520ms: the program waits for a timer or a task of its own",
            Run().did({**EVENTS, Doing.MUTEX: 1}, requests=5, **LATE).sampled(9),  # without stacks
        ),
        (
            "queue",
            "the program waits for one client while others queue 100 % of its active time",
            Run().did({Doing.OTHER: 20}, queue_looks=5, queue_full=3, requests=2),
        ),
        (
            "network",
            "; each request asks 10.0.0.5:80 8 things, one after the other",
            Run().did(EVENTS, **LATE, **ASKS, requests=5, questions=40),
        ),
        (
            "network",
            "5432 in requests.Session.post; its only worker does",  # Another one asks much.
            Run()
            .did({Doing.PEER: 20})
            .did(EVENTS, pid=9, questions=300, **ASKS)
            .sampled(90, CONSUMES, own("sell", 4), POST, wall=True)
            .sampled(90, CONSUMES, wall=True, pid=9, tid=9),
        ),
        (
            "sleep",
            "; it holds requests back, as for limit_req",
            Run().did(EVENTS, requests=5, **LATE, asked_at_once=14, label="nginx"),
        ),
        (
            "network",
            "each request asks 10.0.0.5:80 20 things, over only 9 connections",
            Run().did(EVENTS, **LATE, **ASKS | {"asked": 9}, requests=5, questions=100),
        ),
        (
            "cpu",
            "it opens new connections all the time, which are refused",
            Run().did(BUSY, ran=1).sampled(9, "main shop", "__sys_connect os", "tcp_reset os"),
        ),
        (
            "cpu",
            "a regular expression takes 100 %",
            Run().did(BUSY, ran=1).sampled(9, "main shop", "sre_ucs1_match python3"),
        ),
        (
            "cpu",
            "tracing (as by tracemalloc) takes 100 %",
            Run().did(BUSY, ran=1).sampled(9, "main shop", "tracemalloc_alloc python3"),
        ),
        (
            "processes",
            "the program waits for a process 99 % of its active time; it starts over 5",
            Run().did(EVENTS, ran=0.01, children=5, with_children=0.95),
        ),
        (
            "network",
            "for an answer from 10.0.0.5:5432 in celery.ResultSet.get",
            waits(Doing.PEER, *(library(n, "celery/a.py") for n in ("ResultSet.get", "listen"))),
        ),
        (
            "cpu",
            "store (shop.py:1) takes 100 % of the CPU time",  # in two threads of a server
            Run()
            .did(BUSY, BUSY, ran=0.5, queue_looks=5)
            .sampled(9, own("store"))
            .sampled(9, own("store"), tid=PID + 1),
        ),
        (
            "syscalls",
            "in read; system calls take 100 %: read",
            Run().did(BUSY, ran=1).sampled(*READS, *IN_KERNEL),
        ),
        (
            "cpu",
            "JSONEncoder.encode (encoder.py) takes 100 % of the CPU time, for the package celery",
            Run().did(BUSY, ran=1).sampled(9, CONSUMES, ENCODES),
        ),
        (
            "cpu",
            "requests wait: main.count takes 100 % of the CPU time",  # for 3 s in 10
            stalls(BUSY, ran=1).sampled(9, "main.count shop", "memeqbody shop"),
        ),
        ("disk", "requests wait: the program waits for the disk", stalls({Doing.SYNC: 20})),
        (
            "child",
            "that process is gunicorn, started anew 60 times a minute",
            Run()
            .did(EVENTS, children=1, children_cpu=1, queue_looks=5, queue_full=4)
            .sampled(9, "a b", pid=99, name="gunicorn"),
        ),
        (
            "network",
            "in requests.Session.post; no answer comes, so it waits until its time-out",
            waits(Doing.PEER, POST, ran=0, unanswered="10.0.0.5:5432", fetched=99),
        ),
        (
            "network",
            "asks 10.0.0.5:80 8 things or more, one after the other, each over a new connection",
            waits(Doing.PEER, ran=0.2, **LATE, **ASKS, requests=5, questions=40, connected=40),
        ),
        (
            "cpu",
            "the event loop takes 100 % of the CPU time; it spins",
            Run()
            .did(BUSY, ran=1)
            .sampled(30, "uv_run node", "epoll_pwait libc.so.6")
            .sampled(30, "uv_run node", "clock_gettime libc.so.6"),
        ),
        (
            "event-loop",
            "the event loop is blocked in save (shop.py:4): 100 % of the time it waits for a proc",
            Run().did({Doing.CHILD: 20}).sampled(9, *LOOP, own("save", 4), COMMUNICATE, wall=True),
        ),
        ("network", "its only worker does one thing at a time", waits(Doing.PEER, **LATE | QUEUES)),
        ("backlog", "drops 30 new connections a second", Run().did(EVENTS, dropped=30)),
        ("network", "; it asks one thing at a time", waits(Doing.PEER, **ASKS | {"asked": 1})),
        (
            "network",
            "all 3 workers of its pool are busy, while 11 more requests wait for a free thread",
            waits(Doing.PEER, threads=3, **LATE),
        ),
        (
            "event-loop",
            "the event loop is blocked in sell (shop.py:4)",
            Run().did({Doing.PEER: 20}, **LATE).sampled(9, GEVENT, own("sell", 4), wall=True),
        ),
        (
            "child",
            "that process is celery, started anew 60 times a minute",
            Run().did(EVENTS, children=1, children_cpu=1).sampled(9, "a b", pid=99, name="celery"),
        ),
        (
            "output",
            "sort waits until its output is read 100 % of its active time; the pipe, socket",
            Run()
            .did(EVENTS, ran=0.001)
            .did({Doing.PIPE: 20}, pid=8, label="sort(8)")
            .did({Doing.PIPE: 20}, pid=9, label="sort(9)"),
        ),
        ("transaction", "waits for another transaction's lock", Run().did({Doing.TRANSACTION: 20})),
        (
            "syscalls",
            "makes 500,000 system calls a second, of 1 byte each",
            Run().did(BUSY, ran=1, system=0.5, io_calls=500_000, io_bytes=500_000).sampled(*READS),
        ),
        (
            "cpu",
            "copying data and getting memory for it takes 100 %",
            Run().did(BUSY, ran=1).sampled(9, "main shop", "_int_malloc libc.so.6"),
        ),
        (
            "gc",
            "garbage collection takes 100 % of the CPU time",
            Run().did(BUSY, ran=1).sampled(900, "main app", "gc_collect_main libpython3.13"),
        ),
        ("gc", "garbage collection takes 100 % of the CPU time", stopped_by_collection()),
        (
            "network",
            "; that server does not accept the connection",
            waits(Doing.PEER, DIALS, unanswered="10.0.0.5:5432", cannot_connect=True),
        ),
        ("gc", "active time; garbage collection takes 60 %", idle_during_collection()),
        (
            "network",
            "; it opens new connections all the time",
            waits(Doing.PEER, DIALS, connected=1),
        ),
        (
            "brief-threads",
            "it starts 4000 threads a second",
            Run().did(BUSY, ran=1, threads_started=4000).sampled(*READS),
        ),
        (
            "brief-threads",
            "it starts 8 threads a second",
            Run().did(BUSY, ran=1, threads_started=8).sampled(9, "node::NewIsolate node"),
        ),
        ("threads", "threads are never ended", Run().did(ASLEEP, thread_count_more=9)),
        ("files", "files are never closed", Run().did(ASLEEP, files_more=9)),
        ("memory", "memory grows by 21 MB a second", Run().did(ASLEEP, rss_more=20 << 20)),
        (
            "sleep",
            "slow requests take about 520ms: sell (shop.py:4) sleeps",  # before memory that grows
            waits(Doing.SLEEP, **LATE, rss_more=20 << 20).did(BUSY, ran=0.5, pid=9),
        ),
    ],
)
def test_where_somebody_waits_the_reason_is_told(kind: str, text: str, run: Run) -> None:
    assert text in run.first.text and run.first.kind == kind


def test_the_workers_of_a_server_are_not_all_busy_while_it_takes_each_request() -> None:
    run = Run().did({Doing.PEER: 20}, **LATE | {"clients": 1})
    assert "busy" not in run.sampled(90, CONSUMES, own("sell"), POST, wall=True).first.text


def test_threads_that_share_costly_requests_are_a_problem_and_those_with_quick_ones_not() -> None:
    for requests, is_problem in (40, True), (4000, False):
        run = Run().did(*[BUSY | EVENTS] * 3, ran=0.45, queue_looks=5, requests=requests)
        for tid in range(PID, PID + 3):
            run.sampled(300, "main.report shop", tid=tid)
        assert bool(run.findings.found) is is_problem


def test_a_worker_that_is_never_free_is_a_problem_although_no_request_takes_long() -> None:
    for ran, is_problem in (0.7, True), (0.01, False):
        run = Run().did({Doing.PEER: 20}, ran=ran, runs=90, queue_looks=5, requests=900)
        request = DISPATCHES, own("book"), POST
        run.sampled(900, *request).sampled(900, *request, READ, wall=True)
        assert bool(run.findings.found) is is_problem


def test_a_lock_at_which_requests_always_queue_is_a_problem_if_its_holder_computes() -> None:
    for computes, is_problem in ("sign", True), ("render", False):
        run = Run().did(*[{Doing.MUTEX: 8, Doing.OTHER: 12}] * 4, ran=0.1, queue_looks=5)
        for tid in range(PID, PID + 4):
            run.sampled(90, own(computes), tid=tid)
            run.sampled(90, DISPATCHES, own("sign"), wall=True, tid=tid)
        assert bool(run.findings.found) is is_problem


def test_waiting_clients_are_told_also_where_no_function_stands_out() -> None:
    run = Run().did(BUSY, ran=0.8, query="select 1", peer="", **LATE)
    for n in range(10):
        run.sampled(100, f"step_{n} shop", *["BufFileRead shop"][: n == 0])
    assert run.first.text.endswith("time; it keeps rows in temporary files for select 1")


def test_workers_that_replace_one_another_count_as_one() -> None:
    run = Run().did(EVENTS)
    for at in range(0, SECONDS, 5):
        run.did({Doing.SYNC: 20}, pid=90 + at, since=at, until=at + 5)
        run.sampled(90, own("sell"), wall=True, pid=90 + at, tid=90 + at)
    assert run.first.text.startswith("sell (shop.py:1) waits 100 % of the time")
    assert entries(run.findings.account.active)[0].threads == 1, "also in the table"


def test_the_line_of_a_package_tells_what_it_waits_for() -> None:
    for package, line in ("redis", "s.connect(address)"), ("psycopg", "waiting.wait(self)"):
        asks = library("Connection.ask", f"{package}/connection.py")
        run = waits(Doing.POLL, asks)
        run.store.apply(FunctionSource(1.0, asks.symbol, asks.file, 9, (line,)))
        text = f"for an answer from 10.0.0.5:5432 in {package}.Connection.ask"
        assert run.first.text.endswith(text)


def test_the_call_that_waits_is_told_also_where_another_one_was_seen_more_often() -> None:
    run = Run().did({Doing.SYNC: 10, Doing.RUNNING: 10}, ran=0.5)
    run.sampled(600, own("sell", 4), wall=True).sampled(300, own("sell", 5), wall=True)
    lines = "text = json.dumps(sale)", "os.fsync(file)"
    run.store.apply(FunctionSource(1.0, "sell", "/srv/shop.py", 4, lines))
    assert "for the disk in os.fsync; it flushes what it writes (fsync)" in run.first.text


@given(st.lists(st.integers(20, 80), min_size=SECONDS, max_size=SECONDS))
def test_what_goes_up_and_down_does_not_grow(open_files: list[int]) -> None:
    run, lowest = Run(), min(open_files)
    for second, files in enumerate(open_files):
        # As where each request opens some: none is open in some second of each third of the time.
        run.did(ASLEEP, files=files if second % 10 else lowest, since=second, until=second + 1)
    assert not run.findings.found


def test_files_that_the_garbage_collection_closes_are_no_leak() -> None:
    run = Run()
    for second in range(SECONDS):
        open_files = 10 + 50 * second if second < 3 else 12 + 4 * (second - 3)
        run.did(ASLEEP, files=open_files, since=second, until=second + 1)
    assert not run.findings.found


def test_python_is_judged_when_py_spy_has_looked_at_all_threads() -> None:
    run = Run().did(BUSY, ran=0.9, until=6).sampled(900, "_PyEval_EvalFrameDefault python3.13")
    run.store.apply(CollectorStatus(1.0, "py-spy", Health.STARTING))
    assert run.findings == Findings((), "looking: 6 of 10 s")
    run.sampled(30, own("build_csv", 11), wall=True)
    assert run.findings.found


def test_threads_of_a_moment_that_had_no_cpu_are_no_full_machine() -> None:
    brief = ThreadActivity(0, "others", 0.01, 0.09, 9, ((Doing.RUNNING, 2),), 0.1)
    run = Run(machine_busy=1.0).did(BUSY, ran=0.9, others=(brief,)).sampled(900, own("build_csv"))
    assert [one.kind for one in run.findings.found] == ["cpu"]


def test_threads_that_wait_now_and_then_hold_up_nobody() -> None:
    ten = ThreadActivity(0, "others", 0.05, 0.0, 9, ((Doing.PEER, 200),), 10.0)
    run = Run().did(ASLEEP, since=0, until=28).did(ASLEEP, others=(ten,), since=28)
    run.sampled(900, own("<module>"), own("measure", 4), wall=True, tid=0)
    assert not run.findings.found


def test_threads_that_live_for_a_request_are_one_after_the_other_and_told_together() -> None:
    """Six at a time; no two looks find the same one."""
    told = ThreadActivity(0, "others", 0.3, 0.0, 90, ((Doing.OTHER, 110), (Doing.RUNNING, 10)), 6.0)
    run = Run().did(others=(told,), thread_count=7, client_waits=0.3, queue_looks=5)
    asks = own("show_item", 22), own("fetch_price", 18), READ
    for request in range(200):
        run.sampled(1, *asks, wall=True, tid=PID + 1 + request)
    run.sampled(60, own("show_item", 23), own("sign", 9), tid=PID + 300)
    text = "fetch_price (shop.py:18): 6 threads wait 92 % of the time for an answer"
    assert text in run.first.text
    folds = Accountant(run.store).folds(EVERYTHING, None, waits_only=True, with_rest=False)
    stack = max(folds[""], key=folds[""].__getitem__)
    assert run.store.table.frame(run.store.table.frames(stack)[-2]).symbol == "fetch_price"


def test_a_thread_that_is_at_times_among_the_others_keeps_its_stack() -> None:
    """Of four others, three are idle; the fourth has had a number of its own for a second."""
    told = ThreadActivity(0, "others", 0.0, 0.0, 9, ((Doing.PEER, 20), (Doing.FUTEX, 60)), 4.0)
    run = Run().did({Doing.PEER: 20}, until=1, **LATE).did(others=(told,), since=1, **LATE)
    run.sampled(30, own("sell", 4), POST, READ, wall=True)
    run.sampled(90, Frame("Queue.get", "", Kind.PYTHON, f"{LIB}/queue.py"), wall=True, tid=99)
    assert "sell (shop.py:4) waits 100 % of the time for an answer" in run.first.text
    assert sum(one.seconds for one in run.findings.account.active) == pytest.approx(SECONDS)


def test_idle_threads_of_java_are_not_said_to_wait_for_the_locks_of_its_runtime() -> None:
    run = Run().did({Doing.EVENTS: 9, Doing.MUTEX: 9}).sampled(90, java("EPoll.wait"), wall=True)
    assert run.first.text.startswith("the program waits for a lock")


def test_the_rest_of_a_loop_is_no_wait_where_its_work_explains_the_waits_of_clients() -> None:
    run = Run().did(EVENTS, until=15, ran=0.3, queue_looks=5, requests=5)
    run.did(EVENTS, since=15, ran=0.3, requests=5, **LATE).sampled(900, own("hash", 2))
    assert {one.state for one in run.findings.account.active} == {State.COMPUTES}


def test_a_stack_that_was_hardly_seen_does_not_say_how_tasks_wait() -> None:
    server, asks = library("handle", "aiohttp/web.py"), library("Redis.get", "redis/asyncio/a.py")
    run = Run().did({Doing.EVENTS: 99, Doing.PEER: 1}, requests=5, **LATE, **ASKS)
    run.sampled(99, *LOOP, REST, wall=True).sampled(1, *LOOP, own("rate", 4), READ, wall=True)
    text = run.tasks(9, server, own("rate", 5), asks).first.text
    assert "9 tasks wait" in text and text.endswith("in redis.Redis.get")


def test_work_that_one_of_several_processes_does_is_told() -> None:
    run = Run().did(BUSY, ran=0.9).sampled(900, own("work"), own("check", 4))
    for pid in PID + 1, PID + 2:
        run.did(IDLE, pid=pid).sampled(9, own("work"), NEXT, pid=pid, tid=pid, wall=True)
    assert run.first.text.endswith("of the CPU time; one of 3 processes does 100 % of it")


def test_a_program_that_was_built_without_optimisation_is_told_so() -> None:
    small = "<core::slice::iter::Iter<T> as Iterator>::next", "core::num::<impl u64>::add"
    run = Run().did(BUSY, ran=0.9)
    for name in (*small, "<shop::Price as core::ops::arith::Add>::add"):
        run.sampled(300, "shop::total shop", f"{name} shop")
    assert "optimisation" not in run.first.text
    run.sampled(300, "shop::total shop", "core::ops::range::Range<T>::next shop")
    assert "; it was built without optimisation" in run.first.text


def test_who_computes_with_the_interpreters_lock_keeps_others_waiting() -> None:
    sends = Frame("SocketIO.write", "socket.py", Kind.PYTHON, f"{LIB}/socket.py", 9)
    for wait, frames in (Doing.FUTEX_TIMED, ()), (Doing.MUTEX, (sends,)):
        run = Run().did({Doing.RUNNING: 20}, *[{wait: 20}] * 2, ran=0.35, runs=200)
        for tid in range(PID, PID + 3):
            run.sampled(900, own("<module>"), own("statistics", 4), *frames, wall=True, tid=tid)
        assert run.first.kind == "gil" and "Python's GIL" in run.first.text
        for tid in range(PID, PID + 3):  # Those that wait compute the same.
            run.sampled(900, own("statistics", 4), tid=tid)
        assert run.first.text.startswith("statistics (shop.py:4) takes 100 % of the CPU time")


def test_a_call_that_blocks_an_event_loop_is_told_also_where_nobody_waits_yet() -> None:
    for late in LATE, {"queue_looks": 5}:
        run = Run().did({Doing.PEER: 14, Doing.EVENTS: 6}, ran=0.05, runs=20, **late)
        run.sampled(700, *LOOP, own("handle", 8), own("charge_card", 4), wall=True)
        run.sampled(300, *LOOP, REST, wall=True)
        text = "the event loop is blocked in charge_card (shop.py:4): 66 % of the time it waits"
        assert len(run.findings.found) == 1 and text in run.first.text


def test_a_loop_that_computes_and_is_blocked_in_turn_can_take_no_more() -> None:
    run = Run().did({Doing.SYNC: 4, Doing.RUNNING: 16}, ran=0.8, queue_looks=5)
    run.sampled(900, *LOOP, own("keep", 12), wall=True).sampled(900, *LOOP, own("keep", 12))
    run.sampled(2000, *LOOP)  # What the loop computes itself is for the tasks that it calls.
    assert run.first.text == "keep (shop.py:12) takes 100 % of the CPU time"


def test_a_program_that_has_no_cpu_is_not_blocked_where_it_stands() -> None:
    run = Run(machine_busy=1.0).did(BUSY, ran=0.04, queued=0.96, **LATE)
    run.sampled(900, *LOOP, own("valid_token", 4), wall=True)
    assert run.findings.found[0].kind == "cpu-wait"


def test_on_a_full_machine_the_programs_own_cause_stands_beside_it() -> None:
    for ran, kind in (0.4, "cpu"), (0.1, "cpu-wait"):
        run = Run(machine_busy=1.0).did(BUSY, ran=ran, queued=1 - ran)
        (said,) = run.sampled(900, own("build_csv", 11)).findings.found
        assert said.kind == kind and said.function and said.function.line == 11
        assert "build_csv (shop.py:11) takes 100 % of the CPU" in said.text
        assert f"the machine is full: your program waits {100 - 100 * ran:.0f} % of" in said.text


def test_a_wait_that_was_hardly_seen_does_not_hide_the_usual_one() -> None:
    queries = Frame("Cursor.execute", "base.py", Kind.PYTHON, "/srv/site-packages/db/base.py", 9)
    run = waits(Doing.SLEEP, queries).sampled(20, own("sell", 4), POST, own("pause", 7), wall=True)
    assert "% of the time in db.Cursor.execute; as SQLite does" in run.first.text


def test_a_thread_that_often_waits_for_its_next_job_is_not_said_to_wait_where_it_computes() -> None:
    works = own("<module>"), own("sell", 4), library("PrettyPrinter.format", "python3.11/pprint.py")
    run = Run().did({Doing.FUTEX: 12, Doing.RUNNING: 8}, ran=0.4, **LATE)
    run.sampled(900, *works, wall=True).sampled(900, *works)
    assert "sell (shop.py:4) takes 100 % of the CPU time" in run.first.text


def test_who_has_the_lock_is_told() -> None:
    asks = "waits for an answer from 10.0.0.5:5432 in logs.HTTPHandler.emit"
    for doing, calls, text in (
        (Doing.PEER, library("HTTPHandler.emit", "logs/handlers.py"), asks),
        (Doing.SLEEP, Frame("hrtimer_nanosleep", "[kernel]", Kind.KERNEL), "sleeps in sell"),
    ):
        run = waits(Doing.MUTEX, threads=3).did({doing: 20}, runs=9, pid=PID + 9)
        who, stack = {"tid": PID + 9, "pid": PID + 9}, (own("<module>"), own("sell", 4), calls)
        assert f"held by one that {text}" in run.sampled(900, *stack, wall=True, **who).first.text
    # The holder has more of the time than the request that waits for it.
    request = Run().did({Doing.MUTEX: 15, Doing.EVENTS: 5}, **LATE)
    request.sampled(9, DISPATCHES, own("sell"), wall=True)
    for run in waits(Doing.MUTEX, threads=3), request:
        run.did({Doing.PEER: 20}, runs=9, pid=PID + 9)
        run.sampled(900, own("refresh", 8), POST, wall=True, tid=PID + 9, pid=PID + 9)
        assert "for a lock, while refresh (shop.py:8) waits for an answer from 10" in run.first.text
    run = waits(Doing.MUTEX, threads=3).did({Doing.PEER: 20}, runs=9, pid=PID + 9)
    run.sampled(900, own("sell", 5), own("ask", 8), POST, wall=True, tid=PID + 9, pid=PID + 9)
    assert run.first.text.endswith("an answer from 10.0.0.5:5432 in ask (shop.py:8)")


@pytest.mark.parametrize(
    "run",
    [
        Run().did(ASLEEP),
        Run().did(IDLE, IDLE, IDLE, runs=1),
        Run().did({Doing.CHILD: 20}),
        Run().did({Doing.EVENTS: 19, Doing.RUNNING: 1}, ran=0.03, runs=70, queue_looks=5),
        Run().did({Doing.EVENTS: 14, Doing.RUNNING: 6}, ran=0.3, queue_looks=5, queue_full=3),
        Run().did(EVENTS, runs=1, **ASKS),
        Run().did(EVENTS, until=28).did(EVENTS, since=28, questions=2, **ASKS),
        Run().did(ASLEEP, io_calls=900, io_bytes=900),
        Run().did(ASLEEP, threads_started=5),
        waits(Doing.SLEEP), waits(Doing.SLEEP, own("pause", 7), ran=0.1, queued=0.25),
        waits(Doing.PEER, library("StrictRedis.brpop", "redis/client.py")),
        waits(Doing.SLEEP, Frame("scheduler.run", "sched.py", Kind.PYTHON, f"{LIB}/sched.py", 9)),
        waits(Doing.FUTEX, Frame("Queue.get", "queue.py", Kind.PYTHON, f"{LIB}/queue.py", 9)),
        waits(Doing.FUTEX, java("LinkedBlockingQueue.take"), *PARK),
        waits(Doing.FUTEX, NEXT), waits(Doing.SLEEP, replace(PARK[1], symbol="Thread.sleep")),
        waits(Doing.FUTEX, Frame("SimpleQueue.get", "", Kind.PYTHON, f"{LIB}/queues.py"), WAIT),
        Run().did(EVENTS, questions=1, **ASKS).sampled(9, CONSUMES, wall=True),
        Run().did({Doing.PEER: 8, Doing.EVENTS: 12}).sampled(9, CONSUMES, REST, wall=True)
        .sampled(6, CONSUMES, own("sell"), POST, READ, wall=True),
        Run().did({Doing.PEER: 20}, ran=0.05).sampled(9, BEGINS, own("work"), RECEIVES, wall=True),
        Run().did({Doing.EVENTS: 13, Doing.RUNNING: 7}, ran=0.1, queued=0.25).sampled(9, own("a")),
        Run().did(EVENTS, ran=0.001, **ASKS), stalls(EVENTS),
        waits(Doing.PEER, POST, ran=0, unanswered="10.0.0.5:5432"),
    ],
    ids=[
        "asleep", "idle pool", "keeper", "server", "busy server", "worker in an event loop",
        "asks at times", "few calls", "few threads", "sleeps between rounds", "on a full machine",
        "worker of redis", "scheduler", "queue", "Java", "awaits workers", "Java sleeps", "pool",
        "celery", "mostly free worker", "fork", "little work on a full machine",
        "wrote a line of its log", "long polls", "asks for a job until its time-out",
    ],
)  # fmt: skip
def test_healthy_programs_are_left_alone(run: Run) -> None:
    assert run.findings == Findings((), "")


def test_clients_that_wait_for_news_wait_for_no_late_answer() -> None:
    run = Run()
    for second in range(SECONDS):
        answered = 14 * (second % 2)
        run.did(EVENTS, requests=9, answered=answered, **LATE, since=second, until=second + 1)
    assert not run.findings.found
    each_alone = Run().did(EVENTS, requests=9, answered=3, **LATE, asked_at_once=14).findings
    assert not each_alone.found and each_alone.neutral.startswith("clients wait about 520ms for")


def test_the_first_line_also_says_where_the_time_of_a_healthy_program_goes() -> None:
    run = Run().did({Doing.EVENTS: 16, Doing.RUNNING: 4}, ran=0.2, queue_looks=5)
    run.sampled(200, own("main"), own("log", 3)).sampled(400, own("main"), own("build_csv", 11))
    assert run.findings.neutral == "at work 20 % of the time, above all in build_csv (shop.py:11)"
    run = Run().did({Doing.EVENTS: 9, Doing.DISK: 1}).sampled(9, *LOOP, own("save", 4), wall=True)
    assert run.findings.neutral.startswith("save (shop.py:4) waits 10 % of the time for the disk")


def test_workers_that_wait_for_the_next_connection_wait_for_no_answer() -> None:
    wait = library("SyncWorker.wait", "gunicorn/workers/sync.py")
    late = {"client_waits": 0.27, "clients": 1, "queue_looks": 5, "requests": 1}
    run, read = Run(), Frame("SocketIO.readinto", "socket.py", Kind.PYTHON, f"{LIB}/socket.py", 719)
    for pid in range(PID, PID + 4):
        run.did({Doing.EVENTS: 14, Doing.PEER: 6}, ran=0.01, pid=pid, **late, **ASKS)
        run.sampled(700, wait, wall=True, tid=pid, pid=pid)
        run.sampled(300, wait, own("fetch", 13), read, wall=True, tid=pid, pid=pid)
    assert "about 270ms: fetch (shop.py:13): 4 threads wait 30 % of the time" in run.first.text
    assert not any("SyncWorker" in one.text for one in run.findings.found)


def test_processes_that_stand_by_hide_neither_a_busy_one_nor_who_waits_for_a_lock() -> None:
    run = Run().did({Doing.TRANSACTION: 20}, label="postgres(8)", lock_holder="PID 9", query="q")
    for pid in range(PID + 1, PID + 20):
        run.did(ASLEEP, pid=pid, queue_looks=5)
    run.did({Doing.EVENTS: 16, Doing.RUNNING: 4}, ran=0.2, pid=PID + 20)
    text = (
        "postgres(8) waits for another transaction's lock 100 % of its active time; held by PID 9"
    )
    assert run.first.text == f"{text}, for q"
    run = Run().did(BUSY, ran=0.9).sampled(900, own("parse", 3)).did({Doing.PIPE: 20}, pid=99)
    assert "parse (shop.py:3) takes 100 %" in run.did({Doing.PIPE: 20}, pid=98).first.text
    run = Run().did({Doing.EVENTS: 10, Doing.RUNNING: 10}, ran=0.5, queue_looks=5)
    for pid in range(PID + 1, PID + 20):
        run.did(ASLEEP, pid=pid)
    assert run.findings.neutral.startswith("at work 50 % of the time")
    run = Run().did({Doing.EVENTS: 10, Doing.RUNNING: 10}, ran=0.1, queued=0.4, queue_looks=5)
    assert run.findings.neutral.startswith("it works or waits for a CPU 50 % of the time")


def test_nothing_is_said_before_there_is_enough() -> None:
    assert Run().findings.missing.startswith("looking")


def test_a_stopped_program_is_not_called_healthy() -> None:
    run = Run().did(ASLEEP, runs=5, queue_looks=5, queue_full=5)
    run.sampled(900, *LOOP, own("handle", 8), own("charge_card", 4), wall=True)
    run.store.apply(ProcessUsage(float(SECONDS), "shop", PID, 0.0, 10 << 20, 1, "stopped"))
    assert run.findings == Findings((), "shop is stopped: kill -CONT 7 lets it run")


def test_a_program_that_ended_soon_gets_its_answer_and_how_short_it_was() -> None:
    run = Run().did({Doing.RUNNING: 20}, ran=1.0, until=3).sampled(300, own("main"), own("parse"))
    run.store.apply(TargetsChanged(3.0, ()))
    (found,) = run.findings.found
    assert found.text.startswith("parse (shop.py:1) takes 100 % of the CPU time; measured for only")
    assert found.text.endswith("3.0 s (300 samples)")
    resting = Judge(Run().did(ASLEEP, until=2).store, over=True).findings(Scope(60.0))
    assert not resting.missing and resting.neutral.startswith("it waits for work")
    chosen = Scope(60.0, range=TimeRange(2.0, 4.0))
    assert not Judge(Run().did(ASLEEP).store).findings(chosen).missing


def test_the_order_changes_only_when_it_matters() -> None:
    def one(kind: str, share: float) -> Finding:
        return Finding(kind, kind, share, "flamegraph", "")

    shown = (one("a", 0.5), one("b", 0.45))
    close = settled(shown, (one("b", 0.5), one("a", 0.45)))
    assert [each.kind for each in close] == ["a", "b"]
    clear = settled(shown, (one("b", 0.8), one("a", 0.45), one("c", 0.9)))
    assert [each.kind for each in clear] == ["b", "c", "a"]
    four = (*shown, one("c", 0.2), one("d", 0.1))
    assert settled(four, (*four, one("new", 0.7)))[0].kind == "new", "however many are shown"


def test_a_sentence_changes_when_its_cause_does_and_not_with_each_figure() -> None:
    def one(text: str) -> Finding:
        return Finding("lock", text, 0.5, "flamegraph", "")

    shown = (one("requests take over 412ms: 8 threads wait 86 % of the time"),)
    for text, told in (
        ("requests take over 433ms: 8 threads wait 84 % of the time", "412ms: 8 threads wait 84"),
        (
            "requests take over 412ms: 8 threads wait 86 % of the time … dumps",
            "wait 86 % of the time",
        ),
        ("requests take over 912ms: 8 threads wait 84 % of the time", "912ms: 8 threads wait 84"),
        ("requests take over 412ms: 8 threads sleep 86 % of the time", "8 threads sleep 86"),
    ):
        new = settled(shown, (one(text),))[0].text
        assert told in new and "dumps" not in new


def test_how_long_requests_take_stays_in_the_sentence_while_few_waits_are_seen() -> None:
    full: dict[str, Any] = {"ran": 0.1, "queued": 0.9, "queue_looks": 5, "queue_full": 5}
    run = Run(machine_busy=1.0).did(BUSY, until=12, client_waits=0.5, **full)
    judge = Judge(run.did(BUSY, since=12, **full).sampled(900, own("scan", 3)).store)
    assert "; requests wait: scan" in Judge(run.store).findings(Scope(22.0)).found[0].text
    for seconds in 60.0, 22.0:
        assert "; slow requests take about 500ms" in judge.findings(Scope(seconds)).found[0].text


def test_a_program_that_sleeps_is_told_where() -> None:
    poll = Frame("poll", "mail.py", Kind.PYTHON, "/srv/mail.py", 1)
    source = SourceExcerpt(1.0, poll.file, ((1, "time.sleep(60)"),), ())
    run = Run().did(ASLEEP).sampled(900, poll, wall=True)
    run.store.apply(source)
    assert (
        run.findings.neutral.startswith("poll (mail.py:1) sleeps 100 % of the time")
        and not run.findings.found
    )
    run = Run().did(ASLEEP, ran=0.2).sampled(900, poll, wall=True).sampled(90, own("mix", 6))
    run.store.apply(source)
    assert run.findings.neutral.endswith(
        "80 % of the time; mix (shop.py:6) takes 100 % of the CPU time"
    )
    # It is no pause between two rounds if a server's library calls it.
    run = Run().did(ASLEEP, queue_looks=1).sampled(900, POST, poll, wall=True)
    run.store.apply(source)
    assert run.findings.neutral.startswith("poll (mail.py:1) sleeps 100 % of the time")


def test_a_defect_ends_the_judgement_and_nothing_else(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", "/proc/none")
    run = Run().did(BUSY, ran=0.9)
    run.store.info = None  # type: ignore[assignment]
    missing = run.findings.missing
    assert missing.startswith("a defect of kvtop: AttributeError") and "report it" in missing
