"""A wait inside a wrapper is named by the wrapper's caller, at the line of that call."""

from __future__ import annotations

import pytest

from kvtop.analysis.app_frames import AppFunction, app_functions
from kvtop.analysis.source_locations import SourceLocator
from kvtop.analysis.wall_time.wrappers import WrapperMarker
from kvtop.model.events import Event, FunctionLocation, WaitSite
from tests.factories.run import make_state


def waiting_function(calls: list[str], libc_call: str, *events: Event) -> AppFunction:
    state = make_state()
    for event in events:
        state.apply(event)
    table = state.table
    frames = [
        *(table.frame_id(name, "shop") for name in calls),
        table.frame_id(libc_call, "libc.so.6"),
    ]
    counts = {WrapperMarker(table, state.wait_sites).mark(table.stack_id(frames)): 1}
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
    assert waiting_function(calls, libc_call).symbol == expected


@pytest.mark.parametrize(
    ("caller", "lines", "expected"),
    [("apply", 3, "apply"), ("apply", 4, "rest"), ("main", 3, "rest")],
)
def test_a_function_of_one_statement_is_a_wrapper(caller: str, lines: int, expected: str) -> None:
    site = WaitSite(0.0, "rest", "shop", "usleep", "shop.c", 2, lines)
    assert waiting_function([caller, "rest"], "usleep", site).symbol == expected


def test_a_wait_has_the_line_of_its_call_and_not_the_hottest_one() -> None:
    hottest = FunctionLocation(0.0, "apply", "shop", "shop.c", 11)
    site = WaitSite(0.0, "apply", "shop", "usleep", "shop.c", 17)
    assert waiting_function(["apply"], "usleep", hottest, site).line == 17
