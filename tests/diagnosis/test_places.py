"""Tests how a finding describes where its cause is: library calls and lock holders."""

from __future__ import annotations

import pytest

from kvtop.diagnosis.model import Kind
from kvtop.formats.svg.write import write_svg
from kvtop.model.events import KernelState, Role, SourceExcerpt, Target, TargetsChanged
from kvtop.model.profile.frames import Frame, FrameKind, make_frame
from kvtop.model.profile.model import ProfileMeta
from tests.diagnosis.command_run import CommandRun
from tests.diagnosis.scenario import (
    CALLS_UPSTREAM,
    PID,
    UPSTREAM,
    Scenario,
    async_server,
    blocked,
    cpu_bound,
)
from tests.diagnosis.stacks import (
    AIOHTTP,
    CELERY_WORKER,
    HTTP_POST,
    JAVA_PARK,
    REDIS_GET,
    app,
    asyncio_call,
    java,
    package,
    stdlib,
)
from tests.factories.activity import PolledThread


@pytest.mark.parametrize(
    ("self_samples", "open_samples", "expected"),
    [(0, 0, ["deflate"]), (6000, 0, []), (400, 500, ["deflate", "open64"])],
    ids=["one large call", "none", "two"],
)
def test_library_calls_are_named_if_they_take_much_of_the_time(
    self_samples: int, open_samples: int, expected: list[str]
) -> None:
    stack = "main nginx", "send_body nginx"
    scenario = cpu_bound(0.9).cpu_samples(
        600, *stack, "deflate libz.so.1", "[unknown 0x15ae0] libz.so.1"
    )
    scenario.cpu_samples(300, *stack, "__memmove_avx_unaligned_erms libc.so.6")
    scenario.cpu_samples(self_samples, *stack).cpu_samples(open_samples, *stack, "open64 libc.so.6")
    assert [call for call in ("deflate", "open64") if call in scenario.text] == expected


def test_a_compiled_regex_is_a_call_of_the_function_that_uses_it() -> None:
    check = make_frame("JS:*checkMail /srv/shop.js:3:1", "/tmp/perf-7.map")
    regex = make_frame("RegExp:^(\\w+)*@$", "/tmp/perf-7.map")
    scenario = cpu_bound(0.9).cpu_samples(700, check, "Builtins_RegExpPrototypeTest node", regex)
    assert len(scenario.cpu_samples(300, check).rule_ids) == 1
    assert scenario.first.headline.startswith("checkMail")
    assert "RegExp:^(\\w+)*@$" in scenario.text


def test_a_runtimes_builtins_are_calls_of_the_javascript_function() -> None:
    statement = make_frame("JS:*statement /srv/shop.js:16:1", "/tmp/perf-7.map")
    builtin = "v8::internal::Builtin_NumberPrototypeToLocaleString node"
    scenario = cpu_bound(0.9).cpu_samples(900, statement, builtin, "icu::format node")
    assert scenario.first.headline.startswith("statement")
    assert "NumberPrototypeToLocaleString" in scenario.text


@pytest.mark.parametrize(
    ("callees", "call"),
    [
        (
            [
                "Builtins_CEntry_Return1",
                "v8::internal::Builtin_JsonParse",
                "v8::internal::JsonParser::Scan",
            ],
            "JsonParse",
        ),
        (
            [
                "Builtins_CEntry_Return1",
                "v8::internal::Builtin_HandleApiCall",
                "node::crypto::Job::Run",
                "PKCS5_PBKDF2_HMAC",
                "sha256",
            ],
            "PKCS5_PBKDF2_HMAC",
        ),
    ],
)
def test_unnamed_jit_code_is_described_by_what_it_calls(callees: list[str], call: str) -> None:
    stack = "[unknown] /tmp/perf-7.map", *(f"{name} node" for name in callees)
    scenario = cpu_bound(0.9).cpu_samples(900, *stack)
    assert scenario.headline.startswith("Node.js uses")
    assert call in scenario.text


def test_an_unnamed_compiled_regex_is_described_by_its_builtin() -> None:
    jit = "[unknown] /tmp/perf-7.map"
    scenario = cpu_bound(0.9).cpu_samples(900, jit, "Builtins_RegExpPrototypeTest node", jit)
    assert "RegExpPrototypeTest" in scenario.text


def test_work_in_a_runtimes_thread_pool_is_named_with_its_entry_point() -> None:
    stack = "worker node", "node::DoWork() node", "BrotliEncode node", "UpdateNodes node"
    scenario = cpu_bound(0.9).cpu_samples(900, *stack)
    assert "BrotliEncode" in scenario.text


def test_the_standard_library_works_for_the_package_that_calls_it() -> None:
    encode = stdlib("JSONEncoder.encode", "json/encoder.py")
    scenario = cpu_bound().cpu_samples(900, CELERY_WORKER, encode)
    function = scenario.first.function
    assert function is not None and function.frame == CELERY_WORKER.function
    assert "json.JSONEncoder.encode" in scenario.text


def redis_server() -> Scenario:
    """Return Debian's redis-server, which is a link to redis-check-rdb."""
    target = Target(
        "shop", PID, Role.OTHER, executable="redis-check-rdb", started_as="redis-server"
    )
    scenario = cpu_bound(0.9).cpu_samples(900, "[unknown 0x15ae0] /usr/bin/redis-check-rdb")
    return scenario.event(TargetsChanged(0.0, (target,)))


def test_a_program_is_called_by_the_name_that_started_it() -> None:
    assert redis_server().first.headline.startswith("redis-server")


def test_the_flamegraph_uses_the_same_name_but_the_recording_keeps_the_real_one() -> None:
    state = redis_server().state
    svg = write_svg({"": state.ring.stack_counts()}, state.table, ProfileMeta(*["x"] * 8))
    assert "redis-server" in svg and "redis-check-rdb" not in svg
    assert state.table.frame(0).object == "redis-check-rdb"


# Calls that wait


def test_a_native_client_library_in_poll_waits_for_its_server() -> None:
    stack = "send shop", "curl_easy_perform libcurl.so.4", "do_sys_poll [kernel.kallsyms]"
    scenario = Scenario().process({KernelState.POLL: 20}, cpu=0.01).off_cpu_samples(9, *stack)
    assert scenario.headline.endswith("waits for a response")
    assert "curl_easy_perform" in scenario.text


def test_a_parked_java_client_waits_for_its_server() -> None:
    stack = java("LambdaForm$MH.run"), java("HttpClient.send"), *JAVA_PARK
    scenario = blocked(KernelState.FUTEX, *stack, **CALLS_UPSTREAM)
    assert f"waits for a response from {UPSTREAM}" in scenario.headline
    assert "HttpClient.send" in scenario.text


def test_waiting_for_celery_results_is_not_waiting_for_a_job() -> None:
    scenario = blocked(
        KernelState.PEER, package("ResultSet.get", "celery/a.py"), package("listen", "celery/a.py")
    )
    assert scenario.first.kind is Kind.NETWORK
    assert "ResultSet.get" in scenario.text


@pytest.mark.parametrize("name", ["redis", "psycopg"])
def test_a_client_package_in_poll_waits_for_its_server(name: str) -> None:
    scenario = blocked(KernelState.POLL, package("Connection.ask", f"{name}/connection.py"))
    assert "waits for a response" in scenario.headline
    assert "Connection.ask" in scenario.text


def test_the_line_that_waits_is_named_even_if_another_is_sampled_more_often() -> None:
    scenario = Scenario().process({}, cpu=0.5)
    scenario.waits(0.6, KernelState.RUNNING, app("sell", 4)).waits(
        0.3, KernelState.SYNC, app("sell", 5)
    )
    lines = (4, "text = json.dumps(sale)"), (5, "os.fsync(file)")
    scenario.event(SourceExcerpt(1.0, "/srv/shop.py", lines, ()))
    assert scenario.first.rule_id == "fsync"
    assert scenario.first.function is not None and scenario.first.function.line == 5


# Who holds the lock


def contended(holder_does: KernelState, *holder_stack: Frame) -> str:
    """Return what the headline says about the other side of a wait for a Python lock."""
    scenario = blocked(KernelState.FUTEX, threads=3).process({holder_does: 20}, pid=99)
    return other_side(scenario.wall_samples(900, *holder_stack, pid=99))


def other_side(scenario: Scenario) -> str:
    return scenario.headline.partition("; ")[2]


def test_a_thread_past_the_lock_is_described_by_what_it_waits_for() -> None:
    emit = package("HTTPHandler.emit", "logs/handlers.py")
    text = contended(KernelState.PEER, app("<module>"), app("sell", 4), emit)
    assert text.startswith("meanwhile another thread waits for a response")
    assert text.endswith("in sell (shop.py:4)")


def test_the_call_in_which_the_holder_sleeps_is_named() -> None:
    upload = package("Bucket.upload_file", "boto/bucket.py")
    text = contended(KernelState.SLEEP, app("<module>"), app("sell", 4), upload)
    assert text.endswith("sleeps in sell (shop.py:4) → Bucket.upload_file")


def test_a_sleep_in_the_function_that_waits_is_mentioned() -> None:
    nanosleep = Frame("hrtimer_nanosleep", "[kernel]", FrameKind.KERNEL)
    text = contended(KernelState.SLEEP, app("<module>"), app("sell", 4), nanosleep)
    assert text.startswith("meanwhile another thread sleeps in sell")


def test_a_brief_sleep_does_not_explain_a_long_wait_for_a_lock() -> None:
    scenario = Scenario().process({}, {}, cpu=0.0)
    for tid in PID, PID + 1:
        scenario.waits(0.05, KernelState.SLEEP, app("sell", 3), tid=tid)
        scenario.waits(0.95, KernelState.FUTEX, app("sell", 4), tid=tid)
    assert scenario.headline == "sell (shop.py:4) waits for a lock"


def test_the_only_waiters_own_sleep_does_not_explain_its_wait_for_a_lock() -> None:
    scenario = Scenario().process({}, cpu=0.0).waits(0.4, KernelState.SLEEP, app("sell", 3))
    scenario.waits(0.6, KernelState.FUTEX, app("sell", 4))
    assert scenario.headline == "sell (shop.py:4) waits for a lock"


def test_a_thread_past_the_lock_is_described_by_the_function_that_it_calls() -> None:
    text = contended(KernelState.PEER, app("sell", 5), app("ask", 8), HTTP_POST)
    assert "waits for a response" in text and "ask (shop.py:8)" in text


def test_a_function_elsewhere_is_only_said_to_run_at_the_same_time() -> None:
    text = contended(KernelState.PEER, app("refresh", 8), HTTP_POST)
    assert text.startswith("meanwhile") and "refresh (shop.py:8)" in text


def test_an_event_loops_cpu_time_is_not_the_holders() -> None:
    scenario = async_server(cpu=0.3, **CALLS_UPSTREAM).cpu_samples(90, app("rate", 3))
    scenario.tasks(1, AIOHTTP, app("rate", 5), REDIS_GET)
    scenario.tasks(30, AIOHTTP, app("rate", 4), asyncio_call("Lock.acquire"))
    assert "waits for a response" in other_side(scenario)


def test_goroutines_at_a_full_channel_are_described_with_its_reader() -> None:
    root, park = "runtime.goexit", "runtime.gopark"
    scenario = async_server(**CALLS_UPSTREAM)
    scenario.tasks(
        12, root, "net/http.HandlerFunc.ServeHTTP", "main.take", "runtime.chansend1", park
    )
    scenario.tasks(1, root, "main.pass", "net/http.(*Client).Do", park)
    assert scenario.rule_ids == ["queue-full"] and "runtime.chansend1" in scenario.text
    assert "waits for a response" in other_side(scenario) and "pass" in other_side(scenario)


def test_goroutines_in_a_rate_limiter_sleep_although_the_process_calls_a_server() -> None:
    limiter = "golang.org/x/time/rate.(*Limiter).wait", "runtime.selectgo", "runtime.gopark"
    scenario = async_server(**CALLS_UPSTREAM)
    scenario.tasks(3, "runtime.goexit", "net/http.HandlerFunc.ServeHTTP", "main.load", *limiter)
    assert scenario.rule_ids == ["sleep"]


def test_a_program_with_many_named_functions_is_not_said_to_have_no_symbols() -> None:
    scenario = cpu_bound().cpu_samples(300, "[unknown 0x15ae0] /usr/bin/bash")
    for step in range(10):
        scenario.cpu_samples(60, f"step_{step} /usr/bin/bash")
    assert "has no symbols" not in scenario.text
    assert "symbols-missing" not in scenario.rule_ids


def test_a_library_call_on_a_pools_thread_is_not_passed_over_for_a_minor_function() -> None:
    worker = (
        stdlib("_worker", "concurrent/futures/thread.py"),
        stdlib("_WorkItem.run", "concurrent/futures/thread.py"),
    )
    scenario = Scenario().process({KernelState.RUNNING: 20}, {KernelState.FUTEX: 20}, cpu=0.5)
    scenario.cpu_samples(940, *worker, "deflate libz.so.1").cpu_samples(60, *worker, app("encode"))

    assert "deflate (libz) uses 94% of CPU time" in scenario.headline


def test_a_function_that_mixes_several_waits_is_not_described_by_its_cpu_time() -> None:
    waits = {KernelState.SLEEP: 7, KernelState.DISK: 6, KernelState.SYNC: 1, KernelState.PIPE: 6}
    threads = [PolledThread(PID + 9, "zip", 0.5, 0.0, 50, ((KernelState.RUNNING, 20),))]
    scenario = Scenario().process(waits, cpu=0.01, more_threads=tuple(threads))
    for state in KernelState.SLEEP, KernelState.DISK, KernelState.PIPE:
        scenario.waits(0.3, state, app("main"), app("produce"))
    scenario.cpu_samples(10, app("main"), app("produce"))
    scenario.cpu_samples(990, "start_thread libc.so.6", "deflate libz.so.1", tid=PID + 9)

    assert "deflate (libz) uses 99% of CPU time" in scenario.headline


def test_sleeps_on_adjacent_lines_get_a_row_each() -> None:
    run = CommandRun("shop").waits(3, KernelState.SLEEP, app("main"), app("fetch", 12))
    run.waits(2, KernelState.SLEEP, app("main"), app("fetch", 13))

    assert [(row.text, round(row.seconds)) for row in run.diagnose().summary.outline] == [
        ("sleeping in fetch (shop.py)", 5),
        ("fetch (shop.py:12)", 3),
        ("fetch (shop.py:13)", 2),
    ]


def test_work_is_not_shown_below_the_line_at_which_its_caller_sleeps() -> None:
    run = CommandRun("shop").waits(4, KernelState.SLEEP, app("poll", 11)).runs(2, app("load"))
    run.runs(3, app("poll", 10), app("parse", 4))

    texts = [row.text for row in run.diagnose().summary.outline]

    assert texts[:2] == ["poll (shop.py)", "sleeping in poll (shop.py:11)"]
