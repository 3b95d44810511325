"""The shape of an outline, and that its numbers add up."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.analysis.outline.model import (
    COMPUTING,
    Outline,
    Part,
    Portion,
    TimeCategory,
    portions_of,
    shown,
    walk,
)
from kvtop.analysis.outline.tree import outline_by_category, outline_of, remeasured
from kvtop.diagnosis.wording.outline import OutlineWriter
from kvtop.model.events import ThreadState
from kvtop.model.profile.frames import Frame, make_frame
from kvtop.model.profile.model import Profile as StackProfile
from kvtop.model.profile.stacks import StackTable
from tests.analysis.outline.stacks import (
    MAIN,
    STDLIB,
    names,
    outline,
    outline_in,
    package,
    profile_of,
    spread,
)
from tests.analysis.profiles import python


def test_a_chain_has_the_lines_of_the_application_and_of_its_last_function() -> None:
    stack = MAIN, python("check", line=4), package("validate", line=7), package("find", line=9)
    [part] = outline((95, stack), (5, stack[:2])).parts
    assert names(part) == ["check", "validate", "find"]
    assert (part.chain[0].line, part.chain[-1].line) == (4, 9)


def test_a_framework_is_not_the_caller_of_a_package_that_several_handlers_call() -> None:
    router, client = package("route", "web/router.py"), package("send", "client/pool.py")
    handlers = [(15, [router, python(name), client]) for name in ("order", "quote", "stock")]
    found = outline(*handlers, (55, [python("tidy_up")]))
    assert [names(part) for part in found.parts] == [["tidy_up"], ["send"]]


def test_a_function_has_its_busiest_line() -> None:
    [part] = outline((4, [python("check", line=3)]), (6, [python("check", line=8)])).parts
    assert [(function.symbol, function.line) for function in part.chain] == [("check", 8)]


def test_a_wait_and_a_computation_in_one_function_have_their_own_lines() -> None:
    found = outline_for(
        [
            (6, [python("lookup", line=16)], COMPUTING),
            (4, [python("lookup", line=12)], TimeCategory(ThreadState.LOCK)),
        ]
    )
    assert [text for _, _, text in rows(found)][1:] == [
        "lookup (shop.py)",
        "on CPU in lookup (shop.py:16)",
        "waiting for a lock in lookup (shop.py:12)",
    ]


def test_a_function_whose_time_fans_out_has_its_large_callee_as_a_child() -> None:
    render = python("render")
    [part] = outline((12, [render, python("escape")]), *spread(48, render), *spread(40)).parts
    assert (names(part), part.weight) == (["render"], 60)
    assert [(names(child), child.weight) for child in part.children] == [(["escape"], 12)]


def test_a_row_that_ends_in_a_library_call_has_all_the_time_of_its_function() -> None:
    export = python("export")
    [part] = outline((56, [export, "qsort libc.so.6"]), (4, [export]), *spread(40)).parts
    assert (names(part), part.weight) == (["export", "qsort"], 60)


def test_a_row_says_so_if_its_function_has_more_time_in_the_rows_above() -> None:
    page, lookup = python("page"), python("lookup")
    found = outline((9, [page, lookup]), *spread(41, page), (15, [lookup]), *spread(35))
    assert [text for _, _, text in rows(found)][1:3] == [
        "page (shop.py)",
        "lookup (shop.py), called from elsewhere",
    ]


def test_middleware_that_hands_its_time_back_to_the_dispatcher_has_no_row() -> None:
    dispatch, compress = package("dispatch"), package("compress")
    handlers = [package(f"handler_{number}") for number in range(20)]
    wrapped = [(1, [dispatch, compress, dispatch, handler]) for handler in handlers]
    direct = [(2, [dispatch, handler]) for handler in handlers]
    [part] = shown(outline(*wrapped, *direct, *spread(40)).parts)
    assert (names(part), list(shown(part.children))) == (["dispatch"], [])


def test_middleware_of_the_application_has_no_row() -> None:
    dispatch, log_in = package("dispatch"), python("log_in")
    wrapped = [dispatch, log_in, dispatch]
    found = outline((45, [*wrapped, python("show")]), *spread(45, *wrapped), *spread(10))
    assert "log_in" not in {name for part in walk(found.parts) for name in names(part)}
    assert [names(part) for part in shown(found.parts)] == [["show"]]


def test_middleware_of_the_application_keeps_its_row_if_it_works_itself() -> None:
    dispatch, log_in = package("dispatch"), python("log_in")
    handled = [dispatch, log_in, dispatch, python("show")]
    found = outline((30, [dispatch, log_in]), (60, handled), *spread(10))
    assert [names(part)[-1] for part in shown(found.parts)] == ["log_in"]


def test_recursion_does_not_split_a_part() -> None:
    stacks = [(10, [MAIN, *[python("walk")] * depth]) for depth in range(1, 9)]
    [part] = outline(*stacks).parts
    assert (names(part), part.weight, part.children) == (["walk"], 80, ())


def test_the_smallest_parts_make_room_for_the_rest() -> None:
    found = outline(*[(105 + number, [python(f"step_{number}")]) for number in range(9)])
    assert [names(part) for part in shown(found.parts)] == [[f"step_{n}"] for n in range(8, 2, -1)]
    assert found.rest == 105 + 106 + 107


def test_what_the_other_side_of_a_wait_does_divides_that_wait() -> None:
    profile, query = profile_of((1, ["scan db"])), TimeCategory(ThreadState.UPSTREAM, "db")
    inside = [*portions_of(profile.merged.counts), Portion(3, None, TimeCategory(ThreadState.DISK))]
    [part] = outline_by_category(profile.table, [Portion(8, None, query)], {query: inside}).parts
    children = [(child.state, names(child), child.weight) for child in part.children]
    assert children == [(ThreadState.ON_CPU, ["scan"], 2), (ThreadState.DISK, [], 6)]


def test_a_wait_keeps_its_row_above_what_its_other_side_does() -> None:
    steps = [(115, [python(f"step_{number}")]) for number in range(6)]
    profile, query = profile_of(*steps), TimeCategory(ThreadState.UPSTREAM, "db")
    portions = [*portions_of(profile.merged.counts), Portion(310, None, query)]
    inside = [Portion(1, None, TimeCategory(ThreadState.DISK))]
    found = outline_by_category(profile.table, portions, {query: inside})
    assert query in [part.category for part in shown(found.parts)]


def test_a_function_that_stands_out_keeps_its_row_longer_than_its_callee() -> None:
    steps = [(115, [python(f"step_{number}")]) for number in range(6)]
    found = outline((200, [python("table"), "format libc.so.6"]), (110, [python("table")]), *steps)
    assert ["table"] in [names(part) for part in shown(found.parts)]


def test_no_time_has_an_empty_outline() -> None:
    assert outline() == Outline()


Profile = Sequence[tuple[int, Sequence[Frame], TimeCategory]]
OWN = st.sampled_from([python(f"own_{number}", line=3) for number in range(9)])
FUNCTIONS = OWN | st.sampled_from([package(f"installed_{number}") for number in range(4)])
CALLS = st.sampled_from(
    [python("dumps", f"{STDLIB}/json/__init__.py"), make_frame("memcpy", "libc.so.6")]
)
CATEGORIES = st.just(COMPUTING) | st.builds(
    TimeCategory,
    st.sampled_from([ThreadState.LOCK, ThreadState.DISK, ThreadState.RUNNABLE]),
    st.none(),
)


def profiles(stacks: st.SearchStrategy[list[Frame]]) -> st.SearchStrategy[Profile]:
    return st.lists(st.tuples(st.integers(1, 20), stacks, CATEGORIES), min_size=1, max_size=16)


PROFILES = profiles(st.lists(FUNCTIONS | CALLS, max_size=6))


def portions(table: StackTable, profile: Profile, above: Sequence[Frame] = ()) -> list[Portion]:
    def stack_id(frames: Sequence[Frame]) -> int | None:
        return table.stack_id([table.intern(frame) for frame in frames]) if frames else None

    return [
        Portion(weight, stack_id([*above, *stack]), category) for weight, stack, category in profile
    ]


def outline_for(profile: Profile, above: Sequence[Frame] = ()) -> Outline:
    table = StackTable()
    return outline_of(table, portions(table, profile, above))


def rows(outline: Outline) -> list[tuple[str, str, str]]:
    writer = OutlineWriter(outline, lambda function, _: function)
    return [(row.amount, row.branch, row.text) for row in writer.rows("total")]


def weight(parts: Iterable[Part]) -> float:
    return sum(part.weight for part in parts)


@given(PROFILES)
def test_an_outline_has_at_most_eight_rows(profile: Profile) -> None:
    assert len(rows(outline_for(profile))) <= 8


@given(PROFILES)
def test_an_outline_adds_up(profile: Profile) -> None:
    found = outline_for(profile)
    assert found.total == sum(weight for weight, _, _ in profile)
    assert weight(shown(found.parts)) + found.rest == found.total
    assert all(weight(part.children) <= part.weight for part in walk(found.parts))


@given(PROFILES)
def test_remeasuring_the_same_time_changes_nothing(profile: Profile) -> None:
    table = StackTable()
    same = portions(table, profile)
    found = outline_of(table, same)
    assert remeasured(found, table, same) == found


@pytest.mark.parametrize("frame", [python, package], ids=["own", "installed"])
@given(profile=profiles(st.lists(FUNCTIONS, min_size=1, max_size=6)))
def test_functions_that_only_pass_the_time_on_change_nothing(
    frame: Callable[[str], Frame], profile: Profile
) -> None:
    handled = [
        (weight, [python("handle"), *stack], category) for weight, stack, category in profile
    ]
    middleware = [frame(f"middleware_{number}") for number in range(10)]
    assert rows(outline_for(handled, middleware)) == rows(outline_for(handled))


COLLECTOR = "gc_collect_main libpython3.11.so.1.0"


def with_garbage() -> StackProfile:
    """Return a profile in which many small functions each start the collector."""
    collecting = [(1, [python(f"step_{number}"), COLLECTOR]) for number in range(28)]
    return profile_of((52, [python("render")]), *collecting, *spread(20))


def test_garbage_collection_is_not_hidden_in_other() -> None:
    found = rows(outline_in(with_garbage()))
    assert found[2:] == [("28%", "├ ", "collecting garbage"), ("20%", "└ ", "other")]


def test_garbage_collection_is_measured_again_like_any_part() -> None:
    profile = with_garbage()
    found = outline_in(profile)
    again = remeasured(found, profile.table, portions_of(profile.merged.counts))
    assert rows(again) == rows(found)


def test_a_small_sleep_is_not_hidden_in_other() -> None:
    profile = profile_of((80, [python("render")]), *spread(12))
    pause = profile.table.stack_id([profile.table.intern(python("pause", line=3))])
    portions = [
        *portions_of(profile.merged.counts),
        Portion(8, pause, TimeCategory(ThreadState.SLEEP)),
    ]
    found = rows(outline_of(profile.table, portions))
    assert ("8%", "├ ", "sleeping in pause (shop.py:3)") in found


def test_a_library_call_of_several_functions_does_not_hide_a_large_one() -> None:
    sort = "qsort libc.so.6"
    small = [(5, [MAIN, python(name), sort]) for name in "abcd"]
    found = outline((70, [MAIN, python("rank"), sort]), *small, (10, [python("idle")]))
    assert any("rank" in text for _, _, text in rows(found))
