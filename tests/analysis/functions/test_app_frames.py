"""Tests which functions count as the application's, and their shares of the time."""

from __future__ import annotations

import pytest

from kvtop.analysis.outline.causes import main_function
from kvtop.analysis.wall_time.stack_traits import inspect_stack
from tests.analysis.profiles import Profile, python

STDLIB = "/usr/lib/python3.13"
SITE_PACKAGES = "/srv/venv/lib/python3.13/site-packages"


def test_library_and_kernel_time_counts_for_the_nearest_application_function() -> None:
    profile = Profile()
    start = python("<module>"), python("export")
    profile.add_perf(
        30,
        *start,
        python("row"),
        "_PyEval_EvalFrameDefault /usr/bin/python3.13",
        "memmove libc.so.6",
    )
    profile.add_perf(50, *start, python("dumps", f"{STDLIB}/json/__init__.py"))
    generated = python("commit", "<sqlalchemy generated _go() wrapper>")
    profile.add_perf(20, *start, generated, "tcp_sendmsg [kernel.kallsyms]")
    assert profile.shares == {"export": (70, 100), "row": (30, 30)}


@pytest.mark.parametrize(
    ("stack", "expected"),
    [
        (["main redis-server", "call redis-server", "je_malloc redis-server"], "call"),
        (["main redis-server", "aeMain redis-server", "set redis-server"], "set"),
        (["ngx_spawn_process nginx", "ServerLoop nginx"], "ServerLoop"),
        (["app::main app", "app::find app", "<str>::to_lowercase app"], "app::find"),
        (["main sorted", "std::sort<int*> sorted", "Order::less(int) sorted"], "Order::less(int)"),
        (["main sorted", "void std::__sort<int*, int>(int*) sorted"], "main"),
        (["main tool", "mine::parse libmine.so", "memcpy libc.so.6"], "mine::parse"),
        (["runtime.main web", "main.main web", "main.list web", "sort.Sort web"], "main.list"),
        (["app::main app", "app::read app", "<core::str::Chars as X>::next app"], "app::read"),
        (["node::Start(int) node", "JS:*hash /srv/a.js:3:1 x", "Builtins_Call node"], "hash"),
    ],
)
def test_compiled_programs_have_application_functions_too(stack: list[str], expected: str) -> None:
    profile = Profile()
    profile.add_perf(1, *stack)
    assert profile.functions[0].symbol == expected


def test_the_function_that_started_an_event_loop_gets_none_of_its_time() -> None:
    profile = Profile()
    loop = (
        python("start"),
        python("BaseEventLoop.run_forever", f"{STDLIB}/asyncio/base_events.py"),
        python("BaseEventLoop._run_once", f"{STDLIB}/asyncio/base_events.py"),
    )
    profile.add_perf(6, *loop, python("handle"), "strlen libc.so.6")
    profile.add_perf(4, *loop, "do_epoll_wait [kernel.kallsyms]")
    assert profile.shares == {"handle": (60, 60), "BaseEventLoop._run_once": (40, 40)}


def profile_of_gc_thread() -> Profile:
    profile = Profile()
    profile.add_perf(4, "v8::Scavenge node", tid=2)
    profile.add_perf(3, "v8::MarkCompact node", tid=2)
    return profile


def test_runtime_functions_are_listed_if_they_take_most_of_the_time() -> None:
    assert profile_of_gc_thread().shares == {"v8::Scavenge": (57, 57), "v8::MarkCompact": (43, 43)}


def test_minor_runtime_work_keeps_its_names() -> None:
    profile = profile_of_gc_thread()
    profile.add_perf(13, "JS:*hash /srv/a.js:3:1 x")
    assert profile.shares == {
        "hash": (65, 65),
        "v8::Scavenge": (20, 20),
        "v8::MarkCompact": (15, 15),
    }


def test_a_program_that_is_an_installed_package_has_named_functions() -> None:
    profile = Profile()
    profile.add_perf(
        1, python("format_file", f"{SITE_PACKAGES}/black/__init__.py"), "memmove libc.so.6"
    )
    assert profile.shares == {"format_file": (100, 100)}


def test_an_entry_point_is_not_blamed_for_the_function_that_it_calls() -> None:
    profile = Profile()
    profile.add_perf(3, python("<module>"), python("main"), python("build"), "memmove libc.so.6")
    assert profile.shares == {"build": (100, 100)}


def test_tables_waits_and_outlines_blame_a_package_rather_than_the_standard_library() -> None:
    frames = python("lex", f"{SITE_PACKAGES}/black/a.py"), python("sub", f"{STDLIB}/re/a.py")
    profile = Profile()
    profile.add_perf(1, *frames)

    assert profile.shares == {"lex": (100, 100)}
    assert inspect_stack(frames, lambda frame: None).function == frames[0]
    assert main_function(profile.table, profile.merged.counts).symbol == "lex"
