"""Tests how views and headlines show libraries that are compiled into a program."""

from __future__ import annotations

import pytest

from kvtop.analysis.functions.details import callees_of, function_in
from kvtop.analysis.outline.model import Portion, TimeCategory, portions_of
from kvtop.analysis.outline.tree import outline_of
from kvtop.analysis.stacks.trim_stacks import trim_stacks
from kvtop.analysis.wall_time.process_totals import ProcessTotals, ThreadTotals
from kvtop.analysis.wall_time.stack_traits import inspect_stack
from kvtop.analysis.wall_time.thread_state import thread_state
from kvtop.diagnosis.places import place_of
from kvtop.diagnosis.wording.outline import OutlineWriter
from kvtop.model.events import KernelState, ThreadState
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.profile.hotspots import leaves_of
from kvtop.model.profile.labels import shorten
from kvtop.model.profile.model import Profile
from kvtop.model.profile.stacks import StackTable


def frame_of(text: str) -> Frame:
    """Derive a function's file from its name. A leading + marks it as inlined."""
    name = text.removeprefix("+")
    if name.startswith(("pthread_", "start_thread")):
        return Frame(name, "libc.so.6", FrameKind.NATIVE)
    if name.startswith("rocksdb::"):
        return Frame(name, "librocksdb.so.7", FrameKind.NATIVE)
    if name.startswith("muduo::"):  # It was built from source, beside the program.
        return Frame(name, "shop", FrameKind.NATIVE, "/srv/muduo/net.cc", 7)
    library, has_scope, _ = name.replace("std::", "c++::").partition("::")
    file = f"/usr/include/{library}/all.h" if has_scope else "/srv/shop.cpp"
    file = "/srv/any.go" if "." in name else file
    return Frame(name, "shop", FrameKind.NATIVE, file, 7, is_inlined=name != text)


def one_sample(stack: str) -> tuple[StackTable, dict[int, int]]:
    table = StackTable()
    return table, {table.stack_id([table.intern(frame_of(text)) for text in stack.split()]): 1}


def drawn(stack: str, all_frames: bool = False) -> str:
    table, counts = one_sample(stack)
    [trimmed] = trim_stacks(table, counts, all_frames)
    return " ".join(frame.symbol for frame in table.resolved(trimmed))


@pytest.mark.parametrize(
    ("stack", "shown"),
    [
        ("rank +std::sort std::__introsort +std::_Comp +by_price", "rank std::sort by_price"),
        ("add +std::push_back +std::emplace std::_M_grow", "add std::push_back std::emplace"),
        ("start_thread std::thread::_State_impl::_M_run +std::__invoke +work", "work"),
        ("serve +std::function::operator() std::_Function_handler::_M_invoke +get", "serve get"),
    ],
)
def test_the_flamegraph_hides_the_standard_librarys_wrappers(stack: str, shown: str) -> None:
    assert drawn(stack) == shown
    assert drawn(stack, all_frames=True) == stack.replace("+", "")


@pytest.mark.parametrize(
    ("stack", "path"),
    [
        (
            "main.reply encoding/json.Encode encoding/json.marshal compress/gzip.Write"
            " compress/flate.NewWriter compress/flate.init",
            "main.reply encoding/json.Encode compress/gzip.Write compress/flate.NewWriter",
        ),
        (
            "audit log::info log::sink fmt::format fmt::parse fmt::pad",
            "audit log::info fmt::format fmt::pad",
        ),
        ("load json::parse serde::visit json::key json::skip", "load json::parse json::skip"),
        ("main json::parse json::key json::skip", "main json::parse json::skip"),
    ],
)
def test_a_path_has_the_users_line_and_the_entry_of_each_library(stack: str, path: str) -> None:
    place = place_of(*one_sample(stack))
    assert place is not None
    assert " ".join(function.symbol for function in place.functions) == path
    assert (place.main.symbol, place.main.line) == (stack.split()[0], 7)


@pytest.mark.parametrize(
    "stack",
    [
        "work +asio::io_context::run asio::scheduler::do_run_one pthread_cond_wait",
        "work tokio::block_on tokio::park std::sys::sync::condvar::futex::Condvar::wait",
    ],
)
def test_a_compiled_library_may_wait_for_work_as_the_program_would(stack: str) -> None:
    assert not inspect_stack(list(map(frame_of, stack.split())), lambda frame: None).in_library


def test_a_librarys_condition_variable_is_not_a_lock() -> None:
    call = Frame("leveldb::DBImpl::Write", "libleveldb.so.1", FrameKind.NATIVE)
    frames = [frame_of("save"), call, frame_of("pthread_cond_wait")]
    stack = inspect_stack(frames, lambda frame: None)
    process = ProcessTotals("shop", 1, 1.0, {}, [])
    state = thread_state(KernelState.FUTEX, stack, process, ThreadTotals(seconds=1.0))
    assert state is ThreadState.THREAD


def test_the_caller_of_a_callback_is_not_its_wrapper() -> None:
    table, counts = one_sample("serve std::_Function_handler::_M_invoke +std::__invoke +get")
    [caller] = function_in(table, counts, frame_of("get")).callers
    assert caller.frame.symbol == "serve"


def test_the_unnamed_code_of_a_library_has_a_total_and_callers_like_any_function() -> None:
    table = StackTable()
    unnamed = Frame("[unknown 0x4f10]", "libz.so.1", FrameKind.UNKNOWN)
    frames = frame_of("serve"), unnamed, frame_of("get")
    counts = {table.stack_id([table.intern(frame) for frame in frames]): 3}
    library = Frame("[libz.so.1]", "libz.so.1", FrameKind.UNKNOWN)

    weights = function_in(table, counts, library)

    assert weights.total == callees_of(table, counts, library).total() == 3
    assert [caller.frame.symbol for caller in weights.callers] == ["serve"]


def test_an_inlined_accessor_is_no_leaf_and_so_no_sign_of_a_debug_build() -> None:
    profile = Profile.from_counts(*one_sample("sum +std::vector::size"))
    assert [frame.symbol for frame in leaves_of(profile)] == ["sum"]


@pytest.mark.parametrize(
    ("symbol", "short"),
    [
        (
            "<shop::orders::Checkout as core::future::future::Future>::poll",
            "orders::Checkout::poll",
        ),
        ("serde::de::impls::<impl serde::Deserialize for Vec<T>>::deserialize", "Vec::deserialize"),
        ("shop::compare_by_price_and_age::operator()", "compare_by_pr…::operator()"),
        ("Raft::init::{lambda at line 1034}", "Raft::init::{lambda:1034}"),
        ("nlohmann::json_abi_v3_11_2::parser<A>::key", "nlohmann::parser<A>::key"),
    ],
)
def test_a_shortened_method_keeps_its_type(symbol: str, short: str) -> None:
    assert shorten(symbol, 26) == short


WRITE_STALL = "rocksdb::DB::Put rocksdb::DB::Write rocksdb::DB::DelayWrite"
WAIT = "rocksdb::port::CondVar::Wait pthread_cond_wait"


def rows_of(stack: str, state: ThreadState) -> list[str]:
    table, counts = one_sample(stack)
    # What is on every stack gets no row.
    other = Portion(0.01, table.stack_id([table.intern(frame_of("idle"))]))
    outline = outline_of(table, [*portions_of(counts, TimeCategory(state)), other])
    culprits = frozenset(frame.function for frame in table.resolved(min(counts)))
    writer = OutlineWriter(outline, lambda function, _: function, culprits=culprits)
    return [row.text for row in writer.rows("")]


def test_the_place_of_a_wait_follows_a_library_up_to_its_primitives_of_waiting() -> None:
    place = place_of(*one_sample(f"store {WRITE_STALL} {WAIT}"), is_wait=True)
    assert place is not None and place.main.symbol == "store"
    assert [function.symbol for function in place.functions] == [
        "store",
        "rocksdb::DB::Put",
        "rocksdb::DB::DelayWrite",
    ]


def test_the_row_of_a_wait_follows_a_library_up_to_its_primitives_of_waiting() -> None:
    [row] = rows_of(f"store {WRITE_STALL} {WAIT}", ThreadState.THREAD)
    assert "store (shop.cpp:7)" in row and row.endswith("→ DB::DelayWrite (librocksdb)")


def test_a_librarys_own_thread_waits_in_a_named_function() -> None:
    [row] = rows_of(
        f"start_thread rocksdb::Flush rocksdb::Limiter::Request {WAIT}", ThreadState.TIMER
    )
    assert row.endswith("→ Limiter::Request (librocksdb)")


def test_a_row_leaves_out_the_framework_above_the_users_functions() -> None:
    stack = "muduo::net::Loop::loop muduo::net::Channel::handle on_message put"
    assert rows_of(stack, ThreadState.ON_CPU) == ["on_message → put (shop.cpp:7)"]
