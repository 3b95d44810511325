"""A wait inside a wrapper is named by the wrapper's caller, at the line of that call."""

from __future__ import annotations

import pytest

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.analysis.functions.source_locations import SourceLocator
from kvtop.analysis.outline.call_paths import app_functions
from kvtop.analysis.wall_time.wrappers import with_wrappers_marked
from kvtop.model.events import SampleBatch, StackSample
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.model.state.run_state import RunState
from tests.factories.run import START, make_state


def own(symbol: str, line: int = 0, is_one_liner: bool = False) -> Frame:
    file = "shop.c" if line else ""
    return Frame(symbol, "shop", FrameKind.NATIVE, file, line, is_one_liner=is_one_liner)


def waiting_function(state: RunState, calls: list[Frame], libc_call: str) -> AppFunction:
    table = state.table
    frames = [*map(table.intern, calls), table.frame_id(libc_call, "libc.so.6")]
    counts = {with_wrappers_marked(table, table.stack_id(frames)): 1}
    return SourceLocator(state).locate(app_functions(table, counts), counts)[0]


@pytest.mark.parametrize(
    ("calls", "libc_call", "expected"),
    [
        (["fetch", "recv", "retry"], "__libc_recv", "fetch"),
        (["fetch", "receive", "retry"], "__libc_recv", "retry"),
        (["serve", "Queue<Job>::pop"], "pthread_cond_wait", "serve"),
        (["serve", "Log<Job>::flush"], "fsync", "Log<Job>::flush"),
    ],
)
def test_the_stack_shows_some_wrappers(calls: list[str], libc_call: str, expected: str) -> None:
    assert waiting_function(make_state(), list(map(own, calls)), libc_call).symbol == expected


@pytest.mark.parametrize(
    ("caller", "is_one_liner", "expected"),
    [("apply", True, ("apply", 17)), ("apply", False, ("rest", 2)), ("main", True, ("rest", 2))],
)
def test_a_function_of_one_statement_is_a_wrapper(
    caller: str, is_one_liner: bool, expected: tuple[str, int]
) -> None:
    calls = [own(caller, 17), own("rest", 2, is_one_liner)]
    function = waiting_function(make_state(), calls, "usleep")
    assert (function.symbol, function.line) == expected


def test_a_wait_has_the_line_of_its_call_and_not_the_hottest_one() -> None:
    state = make_state()
    hottest = state.table.stack_id([state.table.intern(own("apply", 11))])
    state.apply(SampleBatch((StackSample(START, 7, 7, "shop", "cpu-clock", 1, hottest),) * 9))
    assert waiting_function(state, [own("apply", 17)], "usleep").line == 17
