"""Which functions are the user's own, what they weigh, and which one is to blame."""

from __future__ import annotations

import pytest

from kvtop.analysis.app_frames import AppFunction, AppStacks, dominant_function
from kvtop.analysis.merge_stacks import merged_stacks
from kvtop.events import ON_CPU, Role, StackSample
from kvtop.profile.frames import Frame, FrameKind, make_frame, short_file_name
from kvtop.profile.ring import SampleFilter, SampleRing
from kvtop.profile.stacks import StackTable

LIBRARY = "/usr/lib/python3.13"
SITE = "/srv/venv/lib/python3.13/site-packages"


def python(name: str, file: str = "/srv/app/shop.py", line: int = 0) -> Frame:
    return Frame(name, short_file_name(file), FrameKind.MANAGED, file, line)


class Run:
    """perf's samples and the runtime's, as a session keeps them."""

    def __init__(self) -> None:
        self.table = StackTable()
        self.perf = SampleRing(self.table)
        self.spy = SampleRing(self.table)

    def sample(
        self, count: int, *frames: Frame | str, tid: int = 1, event: str = "cpu-clock"
    ) -> None:
        """Frames are root first; text is ``symbol object`` as perf has it."""
        self._add(self.perf, count, frames, tid, event)

    def spied(self, count: int, *frames: Frame, tid: int = 1) -> None:
        self._add(self.spy, count, frames, tid, ON_CPU)

    def _add(
        self, ring: SampleRing, count: int, frames: tuple[Frame | str, ...], tid: int, event: str
    ) -> None:
        made = [
            make_frame(*frame.rsplit(" ", 1)) if isinstance(frame, str) else frame
            for frame in frames
        ]
        stack = self.table.stack_id([self.table.intern(frame) for frame in made])
        for _ in range(count):
            ring.append(StackSample(1.0, 1, tid, "app", event, 1, stack), "app", Role.OTHER)

    @property
    def functions(self) -> list[AppFunction]:
        return AppStacks(self.table).functions(merged_stacks(self.perf, self.spy).counts)


def shares(found: list[AppFunction]) -> dict[str, tuple[int, int]]:
    """Own and total percent by name."""
    return {f.symbol: (round(100 * f.self_share), round(100 * f.total_share)) for f in found}


def test_library_interpreter_c_and_kernel_count_for_the_nearest_own_function() -> None:
    run = Run()
    start = python("<module>"), python("export")
    run.sample(
        30,
        *start,
        python("row"),
        "_PyEval_EvalFrameDefault /usr/bin/python3.13",
        "memmove libc.so.6",
    )
    run.sample(50, *start, python("dumps", f"{LIBRARY}/json/__init__.py"))
    generated = python("commit", "<sqlalchemy generated _go() wrapper>")
    run.sample(20, *start, generated, "tcp_sendmsg [kernel.kallsyms]")
    assert shares(run.functions) == {"export": (70, 100), "row": (30, 30)}


def test_what_perf_has_no_names_for_is_divided_as_the_sampler_saw_it_by_thread() -> None:
    run = Run()
    run.sample(90, "_PyObject_Malloc /usr/bin/python3.13", tid=1)
    run.sample(10, "sre_ucs1_match /usr/bin/python3.13", tid=2)
    # Both threads were found as often, the machine was full: but one of them ran.
    run.spied(40, python("main"), python("parse", line=7), tid=1)
    run.spied(20, python("main"), python("parse", line=9), tid=1)
    run.spied(60, python("serve", line=3), tid=2)
    assert shares(run.functions) == {"parse": (90, 90), "serve": (10, 10)}
    assert [(f.file, f.line) for f in run.functions] == [
        ("/srv/app/shop.py", 7),
        ("/srv/app/shop.py", 3),
    ]
    named = merged_stacks(run.perf, run.spy)
    assert named.replaced_share == 1
    assert sum(named.counts.values()) == 100


def test_what_perf_names_is_not_counted_once_more_by_the_sampler() -> None:
    run = Run()
    main, put = python("shop"), python("put")
    # The function that ran when perf was told the names has none, those that it calls have.
    run.sample(50, "_PyEval_EvalFrameDefault /usr/bin/python3.14")
    run.sample(50, "_PyEval_EvalFrameDefault /usr/bin/python3.14", put)
    run.spied(30, main)
    run.spied(30, main, put)
    assert shares(run.functions) == {"put": (50, 50), "shop": (50, 100)}


def test_what_the_sampler_tells_of_many_threads_is_worth_as_many_looks() -> None:
    uneven, many = Run(), Run()
    for tid, looks in ((11, 90), (12, 10)):
        uneven.sample(50, "_PyEval_EvalFrameDefault /usr/bin/python3.13", tid=tid)
        uneven.spied(looks, python("handle"), tid=tid)
    for tid in range(11, 31):
        many.sample(50, "_PyEval_EvalFrameDefault /usr/bin/python3.13", tid=tid)
        many.spied(5, python("handle"), tid=tid)
    assert [merged_stacks(run.perf, run.spy).effective_samples for run in (uneven, many)] == [
        36,
        100,
    ]


def test_threads_that_live_for_one_request_are_taken_together() -> None:
    run = Run()
    handler = python("handle")
    run.sample(3, "_PyEval_EvalFrameDefault /usr/bin/python3.13", tid=11)
    run.sample(1, "dgemm libopenblas.so.0", tid=12)
    run.spied(5, handler, tid=13)
    assert shares(run.functions) == {"handle": (75, 75), "[libopenblas]": (25, 25)}


def test_threads_that_only_wait_do_not_stand_for_those_that_computed() -> None:
    run = Run()
    for tid in (11, 12):
        run.sample(5, "_PyEval_EvalFrameDefault /usr/bin/python3.13", tid=tid)
    run.sample(90, "_PyEval_EvalFrameDefault /usr/bin/python3.13", tid=14)
    run.spied(2, python("build_report"), tid=11)
    run.spied(9, python("answer"), tid=13)
    run.spied(50, python("clean_up"), tid=14)
    assert shares(run.functions) == {"clean_up": (90, 90), "build_report": (10, 10)}


def test_threads_that_each_were_seen_once_stand_for_those_that_were_not() -> None:
    run = Run()
    for tid in range(20, 40):
        run.sample(1, "_PyEval_EvalFrameDefault /usr/bin/python3.13", tid=tid)
    run.spied(1, python("parse"), tid=20)
    for tid in range(40, 49):
        run.spied(1, python("render"), tid=tid)
    assert shares(run.functions)["render"][0] > 80


def test_the_sampler_says_nothing_of_cache_misses() -> None:
    run = Run()
    run.sample(9, "list_sort /usr/bin/python3.13", event="cache-misses")
    run.spied(9, python("parse"))
    assert shares(run.functions) == {"list_sort": (100, 100)}


@pytest.mark.parametrize(
    ("stack", "own"),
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
def test_own_functions_of_compiled_programs(stack: list[str], own: str) -> None:
    run = Run()
    run.sample(1, *stack)
    assert run.functions[0].symbol == own


def test_whoever_started_an_event_loop_is_not_to_blame_for_what_it_runs() -> None:
    run = Run()
    loop = (
        python("start"),
        python("BaseEventLoop.run_forever", f"{LIBRARY}/asyncio/base_events.py"),
        python("BaseEventLoop._run_once", f"{LIBRARY}/asyncio/base_events.py"),
    )
    run.sample(6, *loop, python("handle"), "strlen libc.so.6")
    run.sample(4, *loop, "do_epoll_wait [kernel.kallsyms]")
    assert shares(run.functions) == {"handle": (60, 60), "BaseEventLoop._run_once": (40, 40)}


def test_what_runs_beside_the_program_is_one_row_an_object_unless_there_is_nothing_else() -> None:
    run = Run()
    run.sample(4, "v8::Scavenge node", tid=2)
    run.sample(3, "v8::MarkCompact node", tid=2)
    assert shares(run.functions) == {"v8::Scavenge": (57, 57), "v8::MarkCompact": (43, 43)}
    run.sample(13, "JS:*hash /srv/a.js:3:1 x")
    assert shares(run.functions) == {"hash": (65, 65), "[node]": (35, 35)}


def test_a_program_that_is_an_installed_package_has_its_functions() -> None:
    run = Run()
    run.sample(1, python("format_file", f"{SITE}/black/__init__.py"), "memmove libc.so.6")
    assert shares(run.functions) == {"format_file": (100, 100)}


def test_a_flamegraph_has_what_starts_the_program_and_the_functions_to_blame_have_not() -> None:
    run = Run()
    run.sample(3, python("<module>"), python("main"), python("build"), "memmove libc.so.6")
    (stack,) = AppStacks(run.table).reduce(run.perf.stack_counts())
    names = [run.table.frame(one).symbol for one in run.table.frames(stack)]
    assert names == ["<module>", "main", "build"]
    assert shares(run.functions) == {"build": (100, 100)}


def function(name: str, total: float, depth: int) -> AppFunction:
    return AppFunction(python(name), "", 0, 0.0, total, 0, depth)


def test_the_suspect_is_the_deepest_that_has_most_of_it() -> None:
    report, price, other = (
        function("report", 0.9, 0),
        function("price", 0.7, 1),
        function("x", 0.2, 2),
    )
    assert dominant_function([report, price, other]) is price
    assert dominant_function([function("a", 0.29, 0), function("b", 0.2, 0)]) is None
    assert dominant_function([]) is None


def test_who_only_hands_out_the_work_is_no_suspect() -> None:
    call, keys, small = (
        function("call", 0.97, 3),
        function("keys", 0.6, 4),
        function("get", 0.2, 4),
    )
    assert dominant_function([call, keys, small]) == keys._replace(within="call")
    assert dominant_function([call, small]) is None


def test_one_target_at_one_time() -> None:
    run = Run()
    run.sample(1, python("early"))
    chosen = SampleFilter(start=2.0)
    assert not merged_stacks(run.perf, run.spy, chosen).counts
