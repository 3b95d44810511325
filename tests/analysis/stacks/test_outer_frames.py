"""Tests which outer frames are hidden when a flamegraph has only a few rows."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.analysis.stacks.outer_frames import (
    OuterFunctions,
    with_kernel_as_one_frame,
    without_boilerplate,
)
from kvtop.model.profile.stacks import StackTable
from tests.diagnosis.stacks import app, package
from tests.factories.stacks import STACKS, Stacks, stack, stack_counts, symbols_of


def shortened(*profiles: dict[str, int], rows: int = 2) -> dict[str, int]:
    """Return what a live view shows after each of the profiles in turn."""
    table = StackTable()
    outer = OuterFunctions(table, rows)
    for profile in profiles:
        counts = {stack(table, *names.split()): weight for names, weight in profile.items()}
        inner = outer.hide_in({"": counts})[""]
    return {" ".join(symbols_of(table, stack)): weight for stack, weight in inner.items()}


def test_stacks_that_fit_are_unchanged() -> None:
    assert shortened({"serve parse": 3}) == {"serve parse": 3}


def test_a_tower_begins_where_its_time_divides() -> None:
    profile = {"wrap serve parse": 5, "wrap serve render": 5}

    assert shortened(profile) == {"serve parse": 5, "serve render": 5}


def test_an_entry_point_goes_if_it_divides_only_into_wrappers() -> None:
    profile = {"run pool task serve parse": 6, "run timer task flush write": 4}

    assert shortened(profile) == {"serve parse": 6, "flush write": 4}


def test_the_function_that_calls_the_kernel_stays() -> None:
    assert shortened({"serve save k:write k:copy": 9}) == {"save write copy": 9}


def test_a_function_with_work_of_its_own_stays() -> None:
    profile = {"serve": 15, "serve parse token": 85}

    assert shortened(profile) == profile


def test_the_wrappers_below_a_busy_event_loop_go() -> None:
    profile = {"loop": 20, "loop proxy route serve parse": 40, "loop proxy route serve render": 40}

    assert shortened(profile, rows=3) == {
        "loop": 20,
        "loop serve parse": 40,
        "loop serve render": 40,
    }


def test_a_frame_does_not_come_back_for_a_slight_change() -> None:
    before, after = ({"serve": own, "serve parse token": 100 - own} for own in (8, 15))

    assert shortened(before, after) == {"[hidden frames]": 15, "parse token": 85}


def test_a_frame_comes_back_when_the_load_changes() -> None:
    before, after = ({"serve": own, "serve parse token": 100 - own} for own in (8, 50))

    assert shortened(before, after) == after


def test_a_few_samples_do_not_overturn_a_choice() -> None:
    before, after = {"serve parse token": 100}, {"serve": 5, "serve parse token": 5}

    assert shortened(before, after) == {"[hidden frames]": 5, "parse token": 5}


def test_a_choice_from_few_samples_is_made_again() -> None:
    before, after = {"serve parse token": 10}, {"serve": 3, "serve parse token": 17}

    assert shortened(before, after) == after


def test_an_outer_function_is_hidden_in_short_stacks_too() -> None:
    profile = {"wrap serve parse": 8, "timer wrap": 2}

    assert shortened(profile) == {"serve parse": 8, "timer": 2}


def test_a_function_that_is_mostly_called_elsewhere_stays_in_all_stacks() -> None:
    profile = {"wrap serve parse": 2, "timer wrap": 8}

    assert shortened(profile) == profile


def test_main_goes_even_if_it_divides_its_time() -> None:
    profile = {"main serve parse": 3, "main serve render": 3, "main flush": 4}

    assert shortened(profile) == {"serve parse": 3, "serve render": 3, "flush": 4}


@given(STACKS, st.integers(1, 4))
def test_no_weight_is_lost(stacks: Stacks, rows: int) -> None:
    table = StackTable()
    counts = stack_counts(table, stacks)

    inner = OuterFunctions(table, rows).hide_in({"": counts})[""]

    assert sum(inner.values()) == sum(counts.values())


def test_the_handler_that_a_framework_calls_stays() -> None:
    table = StackTable()
    frames = package("dispatch", "flask/app.py"), app("items"), app("etag"), app("digest")
    counts = {table.stack_id(list(map(table.intern, frames))): 9}

    [inner] = OuterFunctions(table, rows=2).hide_in({"": counts})[""]

    assert list(symbols_of(table, inner)) == ["items", "etag", "digest"]


def in_rows(rows: int, *frames, kept=frozenset()) -> list[str]:
    """Return the functions of one stack that a pane of this height shows."""
    table = StackTable()
    counts = {table.stack_id(list(map(table.intern, frames))): 9}
    [inner] = OuterFunctions(table, rows).hide_in({"": counts}, kept)[""]
    return list(symbols_of(table, inner))


def middleware(name: str):
    return package(name, "django/core/handlers.py")


def test_middleware_goes_before_the_users_functions_even_below_them() -> None:
    frames = app("wsgi"), middleware("inner"), app("auth"), middleware("call"), app("view")

    assert in_rows(4, *frames, app("price")) == ["wsgi", "auth", "view", "price"]


def test_middleware_stays_if_the_users_functions_fit() -> None:
    assert in_rows(3, app("wsgi"), middleware("inner"), app("view")) == ["wsgi", "inner", "view"]


def test_a_tall_tower_of_a_library_does_not_displace_the_users_functions() -> None:
    library = [package(f"step{depth}", "sqlalchemy/orm.py") for depth in range(9)]

    assert in_rows(4, app("serve"), app("load"), *library)[:2] == ["serve", "load"]


def test_a_function_that_is_hot_in_perf_top_stays() -> None:
    frames = app("wrap"), app("serve"), app("parse"), app("token")

    assert in_rows(2, *frames) == ["parse", "token"]
    assert in_rows(2, *frames, kept={frames[0]}) == ["wrap", "parse", "token"]


def test_the_kernel_becomes_one_frame_and_keeps_its_hot_functions() -> None:
    table = StackTable()
    send, spin = (stack(table, "send", "k:write", leaf) for leaf in ("k:copy", "k:spin"))
    groups = {"": {send: 5, spin: 3, stack(table, "parse"): 2}}

    def merged(*kept):
        counts = with_kernel_as_one_frame(table, groups, set(kept))[""]
        return {" ".join(symbols_of(table, one)): weight for one, weight in counts.items()}

    assert merged() == {"send [kernel]": 8, "parse": 2}
    assert merged(table.resolved(spin)[-1]) == {
        "send [kernel]": 5,
        "send [kernel] spin": 3,
        "parse": 2,
    }


@pytest.mark.parametrize(
    ("profile", "shown"),
    [
        ({"<module> main parse": 5, "<module> main render": 5}, {"parse", "render"}),
        ({"<module> main": 5, "<module> main parse": 5}, {"main", "main parse"}),
        ({"<module>": 5, "<module> main parse": 5}, {"<module>", "<module> main parse"}),
        ({"<module> parse": 5}, {"<module> parse"}),
        ({"main parse": 5}, {"main parse"}),
    ],
)
def test_a_snapshot_has_no_rows_for_a_script_that_only_calls_main(
    profile: dict[str, int], shown: set[str]
) -> None:
    table = StackTable()
    counts = {
        table.stack_id([table.intern(app(name)) for name in names.split()]): weight
        for names, weight in profile.items()
    }

    inner = without_boilerplate(table, {"": counts})[0][""]

    assert {" ".join(symbols_of(table, stack)) for stack in inner} == shown
    assert sum(inner.values()) == sum(counts.values())


@pytest.mark.parametrize(("layers", "rows"), [(5, 6), (25, 1), (20_000, 20_001)])
def test_a_snapshot_hides_middleware_that_pushes_the_view_off_the_screen(
    layers: int, rows: int
) -> None:
    table = StackTable()
    frames = [*(middleware(f"layer{depth}") for depth in range(layers)), app("view")]
    counts = {table.stack_id(list(map(table.intern, frames))): 9}

    [inner] = without_boilerplate(table, {"": counts})[0][""]

    assert len(table.frames(inner)) == rows


def test_main_gets_no_row_below_the_box_of_its_group() -> None:
    table = StackTable()
    counts = {stack(table, "main"): 20, stack(table, "main", "put"): 80}

    inner = OuterFunctions(table, rows=8).hide_in({"clients": counts})["clients"]

    assert {symbols_of(table, each)[0]: weight for each, weight in inner.items()} == {
        "[hidden frames]": 20,
        "put": 80,
    }


def test_a_tower_that_the_first_samples_lacked_keeps_its_place_too() -> None:
    table = StackTable()
    outer = OuterFunctions(table, rows=2)
    first = {stack(table, "wrap", "serve", "parse"): 100}
    outer.hide_in({"": first})

    outer.hide_in({"": {**dict.fromkeys(first, 190), stack(table, "wrap", "audit"): 10}})

    wrap, audit = table.frames(stack(table, "wrap", "audit"))
    assert outer.hidden_callers[audit] == [wrap]
