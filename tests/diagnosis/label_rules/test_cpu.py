"""Tests the rules that recognize kinds of CPU work."""

from __future__ import annotations

import pytest

from kvtop.model.events import KernelState, PipelineStats, StackIssue, StackIssueKind
from kvtop.model.profile.frames import javascript_frame, managed_frame
from kvtop.model.profile.interpreters import interpreters_in
from tests.diagnosis.scenario import IN_EPOLL, PID, SERVER, Scenario, cpu_bound, with_share
from tests.diagnosis.served import serve
from tests.diagnosis.stacks import NATIVE_READ, app
from tests.factories.observed import InState

SYSCALL = "do_syscall_64 [kernel.kallsyms]"
JIT_CODE = "[unknown] /tmp/perf-7.map"


def unbuffered(calls: int = 500_000, size: float = 1, kernel: float = 0.5) -> Scenario:
    scenario = cpu_bound(kernel=kernel, io_calls=calls, io_total_bytes=round(calls * size))
    return scenario.cpu_samples(900, *NATIVE_READ)


def test_small_io_reports_the_rate_of_calls() -> None:
    assert unbuffered().headline.endswith("; unbuffered I/O, 500,000 system calls per second")


@pytest.mark.parametrize(("calls", "expected"), [(101_000, True), (99_000, False)])
def test_small_io_needs_many_calls(calls: int, expected: bool) -> None:
    assert unbuffered(calls=calls).matches("small-io") is expected


@pytest.mark.parametrize(("size", "expected"), [(512, True), (513, False)])
def test_small_io_needs_small_calls(size: int, expected: bool) -> None:
    assert unbuffered(size=size).matches("small-io") is expected


@pytest.mark.parametrize(("kernel", "expected"), [(0.31, True), (0.29, False)])
def test_small_io_needs_time_in_the_kernel(kernel: float, expected: bool) -> None:
    assert unbuffered(kernel=kernel).matches("small-io") is expected


def untraced_server(size: int = 25) -> Scenario:
    io = {"io_calls": 200_000, "io_total_bytes": 200_000 * size}
    scenario = cpu_bound(kernel=0.7, **io, packets_received=100_000, **SERVER)
    return scenario.cpu_samples(900, *NATIVE_READ)


def saturated_server(calls_per_request: float, size: int = 25) -> Scenario:
    return serve(untraced_server(size), fast=round(200_000 / calls_per_request))


def test_the_small_calls_of_a_server_are_not_judged_unless_its_requests_are_traced() -> None:
    scenario = untraced_server()

    assert not scenario.matches("small-io") and not scenario.matches("small-requests")


def test_one_read_and_one_write_per_request_are_blamed_on_the_requests() -> None:
    assert "many small requests, 200,000" in saturated_server(calls_per_request=2).headline


def test_a_server_with_many_calls_per_request_is_unbuffered() -> None:
    assert saturated_server(calls_per_request=5).first.rule_id == "small-io"


def test_small_reads_of_a_bulk_upload_are_unbuffered() -> None:
    upload = saturated_server(calls_per_request=1460 / 500, size=500)

    assert upload.first.rule_id == "small-io"


def test_large_requests_are_not_called_small() -> None:
    assert not saturated_server(calls_per_request=2, size=4096).matches("small-requests")


def test_syscall_overhead_names_the_calls() -> None:
    scenario = cpu_bound().cpu_samples(900, *NATIVE_READ, SYSCALL, "ksys_read [kernel.kallsyms]")
    expected = "100% of the time in main is in system calls, mostly read."
    assert scenario.first.detail == expected
    assert "read (libc" in scenario.text


@pytest.mark.parametrize(("share", "expected"), [(0.51, True), (0.49, False)])
def test_syscall_overhead_needs_half_of_the_samples(share: float, expected: bool) -> None:
    scenario = with_share(share, SYSCALL, "ksys_read [kernel.kallsyms]")
    assert scenario.matches("syscall-overhead") is expected


@pytest.mark.parametrize(
    ("caller", "is_added"), [("search shop", True), ("openat libc.so.6", False)]
)
def test_the_headline_names_the_main_system_call_once(caller: str, is_added: bool) -> None:
    scenario = with_share(0.9, caller, SYSCALL, "__x64_sys_openat [kernel.kallsyms]")

    assert scenario.headline.count("openat") == 1
    assert scenario.headline.endswith("mostly system calls, above all openat") is is_added


def test_syscall_overhead_needs_named_calls() -> None:
    assert not with_share(0.9, SYSCALL).matches("syscall-overhead")


@pytest.mark.parametrize(("count", "expected"), [(3, True), (2, False)])
def test_an_unoptimized_build_has_several_trivial_library_functions(
    count: int, expected: bool
) -> None:
    trivial = (
        "<core::slice::iter::Iter<T> as Iterator>::next",
        "core::num::<impl u64>::add",
        "core::ops::range::Range<T>::next",
    )
    scenario = cpu_bound()
    for name in ("<shop::Price as core::ops::arith::Add>::add", *trivial[:count]):
        scenario.cpu_samples(300, "shop::total shop", f"{name} shop")
    assert (scenario.first.rule_id == "unoptimized-build") is expected


def javascript_with_trivial_functions(file: str, samples_each: int) -> Scenario:
    """Return a script of which three trivial C++ functions in a file have some of 1,000 samples."""
    scenario = cpu_bound().cpu_samples(
        1000 - 3 * samples_each, javascript_frame("lint", "/a.js", 3)
    )
    for name in ("begin", "size", "operator[]"):
        scenario.cpu_samples(samples_each, f"std::vector<int>::{name} {file}")
    return scenario


@pytest.mark.parametrize("file", ["node", "libnode.so.108", "renamed-runtime"])
def test_the_trivial_functions_of_a_runtime_are_no_debug_build(file: str) -> None:
    assert not javascript_with_trivial_functions(file, 70).matches("unoptimized-build")


@pytest.mark.parametrize(("samples_each", "expected"), [(70, True), (60, False)])
def test_an_unoptimized_addon_must_have_a_fifth_of_the_samples(
    samples_each: int, expected: bool
) -> None:
    scenario = javascript_with_trivial_functions("resolver.node", samples_each)
    assert scenario.matches("unoptimized-build") is expected


@pytest.mark.parametrize(("share", "expected"), [(0.51, True), (0.49, False)])
def test_memory_copying_must_take_half_of_the_samples(share: float, expected: bool) -> None:
    detail = with_share(share, "_int_malloc libc.so.6").first.detail
    assert detail == ("51% of that is copying and allocating." if expected else "")


@pytest.mark.parametrize(("share", "expected"), [(0.51, True), (0.49, False)])
def test_known_work_must_take_half_of_the_samples(share: float, expected: bool) -> None:
    finding = with_share(share, "deflate libz.so.1").first
    assert finding.rule_id == ("known-work" if expected else "cpu-hotspot")
    assert ("compress" in finding.headline) is bool(finding.recommendation) is expected


def test_jit_code_without_a_perf_map_names_the_runtime() -> None:
    scenario = cpu_bound().cpu_samples(900, "main node", "Builtins_CreateDataProperty node")
    assert scenario.first.rule_id == "jit-symbols-missing"
    assert scenario.headline.startswith("Node.js uses")


@pytest.mark.parametrize(("jit_samples", "expected"), [(510, True), (490, False)])
def test_jit_symbols_matter_if_half_of_the_samples_need_them(
    jit_samples: int, expected: bool
) -> None:
    scenario = cpu_bound().cpu_samples(jit_samples, JIT_CODE)
    scenario.cpu_samples(1000 - jit_samples, "worker node", "sha512_block_data_order node")
    assert scenario.matches("jit-symbols-missing") is expected


def test_a_runtime_with_truncated_stacks_is_known_from_the_stack_quality_report() -> None:
    issue = StackIssue(
        StackIssueKind.UNSYMBOLIZED_LEAF, f"perf-{PID}.map", 900, "", "", runtime="Java"
    )
    scenario = cpu_bound().cpu_samples(900, f"[unknown] perf-{PID}.map")
    scenario.event(PipelineStats(1.0, 900, 0, 0, 900, 0.0, "cpu-clock", 99, "fp", (issue,)))
    assert scenario.headline.startswith("Java uses")


def test_jit_code_with_a_perf_map_is_reported_by_function() -> None:
    scenario = cpu_bound()
    for name in ("price_of", "sum_up", "tax_of", "ship_to"):
        scenario.cpu_samples(225, "main node", f"{name} perf-77.map")
    function = scenario.first.function
    assert function is not None and function.symbol == "price_of"
    assert scenario.headline.endswith("uses 25% of CPU time")


@pytest.mark.parametrize(("file", "is_library"), [("libvips.so.42", True), ("orders", False)])
def test_a_stripped_file_is_named(file: str, is_library: bool) -> None:
    scenario = cpu_bound().cpu_samples(900, f"[unknown 0x15ae0] /opt/{file}")
    assert scenario.first.recommendation.startswith("install its debug") is is_library
    assert file.partition(".")[0] in scenario.first.headline


@pytest.mark.parametrize("mapping", ["perf-77.map", "anon", "memfd:code", "[vdso]", "[unknown]"])
def test_code_that_comes_from_no_file_gets_no_advice_about_stripping(mapping: str) -> None:
    finding = cpu_bound().cpu_samples(900, f"[unknown] {mapping}").first
    assert (finding.rule_id, finding.recommendation) == ("cpu-hotspot", "")


def test_a_runtimes_own_named_code_needs_no_symbols() -> None:
    scenario = cpu_bound().cpu_samples(900, "worker node", "sha512_block_data_order_avx2 node")
    assert scenario.first.rule_id == "cpu-hotspot"
    assert "sha512_block_data_order" in scenario.text


def php_server(compile_share: float, cpu_per_worker: float) -> Scenario:
    """Return php-fpm with an idle parent and two workers."""
    scenario = Scenario().process(IN_EPOLL, label=f"php-fpm({PID})", **SERVER)
    compiling = round(100 * compile_share)
    for pid in (PID + 1, PID + 2):
        scenario.process(IN_EPOLL, cpu=cpu_per_worker, pid=pid, label=f"php-fpm({pid})", **SERVER)
        scenario.cpu_samples(compiling, "execute_ex php-fpm8.2", "zendparse php-fpm8.2", pid=pid)
        scenario.cpu_samples(100 - compiling, "execute_ex php-fpm8.2", pid=pid)
    return scenario


RUBY_VM = "rb_vm_exec libruby-3.1.so.3.1.2"


@pytest.mark.parametrize(
    ("file", "language"),
    [
        ("libruby-3.1.so.3.1.2", "Ruby"),
        ("ruby", "Ruby"),
        ("php-fpm8.2", "PHP"),
        ("libphp8.2.so", "PHP"),
        ("perl", "Perl"),
        ("libR.so", "R"),
    ],
)
def test_an_interpreter_is_named_instead_of_its_missing_symbols(file: str, language: str) -> None:
    [interpreter] = interpreters_in(file)
    scenario = cpu_bound().cpu_samples(900, f"[unknown 0x15ae0] {file}")
    assert scenario.first.recommendation == f"profile it with {interpreter.profiler}"
    assert scenario.first.headline.startswith(language)


def test_what_an_interpreter_does_is_named() -> None:
    scenario = cpu_bound().cpu_samples(900, RUBY_VM, "[unknown 0x15ae0] libyaml-0.so.2.0.9")
    assert scenario.headline == "Ruby uses 100% of CPU time; parsing YAML"


def test_an_unknown_library_below_an_interpreter_still_needs_symbols() -> None:
    scenario = cpu_bound().cpu_samples(900, RUBY_VM, "[unknown 0x15ae0] libvips.so.42")
    assert scenario.rule_ids == ["symbols-missing"]


def test_the_summary_of_a_healthy_server_names_the_language_of_its_unnamed_functions() -> None:
    assert "PHP uses 100% of CPU time; kvtop cannot name" in php_server(0.0, 0.3).summary.headline


def test_an_interpreter_whose_functions_have_names_is_not_said_to_lack_them() -> None:
    scenario = php_server(0.0, 0.3)
    scenario.wall_samples(1, managed_frame("render", "/srv/index.php", 3), pid=PID + 1, tid=PID + 1)
    assert "PHP uses" not in scenario.summary.headline


def test_an_interpreters_work_between_named_functions_is_its_own() -> None:
    scenario = cpu_bound().cpu_samples(900, "[unknown 0x15ae0] php8.2")
    scenario.wall_samples(30, managed_frame("render", "/srv/index.php", 3), tid=PID + 1)
    assert scenario.first.rule_id == "cpu-hotspot"
    assert scenario.headline.startswith("PHP itself uses")


def test_a_busy_jit_compiler_is_not_mistaken_for_code_without_symbols() -> None:
    scenario = cpu_bound().wall_samples(30, app("sell"), tid=PID + 1)
    scenario.cpu_samples(900, "[unknown 0x15ae0] libjvm.so", comm="C2 CompilerThre")
    assert scenario.rule_ids == ["jvm-overhead"]
    assert scenario.headline.startswith("The JVM itself uses")
    assert "JIT compiler" in scenario.text


@pytest.mark.parametrize("function", ["freeSlots shop", "free_slots shop", "memcpy_rows shop"])
def test_the_name_of_a_function_of_the_application_does_not_show_copying(function: str) -> None:
    assert not with_share(0.9, function).matches("memory-copying")


def test_keys_that_expire_get_no_advice_because_their_number_is_unknown() -> None:
    finding = with_share(0.9, "activeExpireCycle redis-server").first
    assert finding.headline.endswith("expiring keys") and not finding.recommendation


@pytest.mark.parametrize(("calls_per_request", "is_advised"), [(2, True), (0.25, False)])
def test_only_clients_that_do_not_pipeline_are_advised_to(calls_per_request, is_advised) -> None:
    finding = saturated_server(calls_per_request).first

    assert finding.rule_id == "small-requests"
    assert ("pipeline" in finding.recommendation) is is_advised


@pytest.mark.parametrize("seconds", [0.03, 0.3])
def test_the_kind_of_work_is_named_at_any_latency(seconds: float) -> None:
    scenario = Scenario().process(
        {KernelState.RUNNING: 6, KernelState.EVENTS: 14}, cpu=0.3, **SERVER
    )
    fault = "__memmove_avx_unaligned_erms libc.so.6", "asm_exc_page_fault [kernel.kallsyms]"
    scenario.cpu_samples(3000, "main shop", "hash_join shop", *fault)

    headline = serve(scenario, InState(KernelState.RUNNING, seconds)).headline

    assert "hash_join" in headline and headline.endswith("; mostly page faults")
