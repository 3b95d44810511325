"""Tests which rows of an outline are named as the cause of its time."""

from __future__ import annotations

import pytest

from kvtop.analysis.outline.causes import causes, is_spread_out
from kvtop.analysis.outline.model import Outline, Portion, TimeCategory, portions_of, shown
from kvtop.analysis.outline.tree import outline_of
from kvtop.model.events import ThreadState
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.modules import module_name
from tests.analysis.outline.stacks import (
    IMPORTLIB,
    MAIN,
    Samples,
    blamed,
    names,
    outline,
    outline_in,
    package,
    profile_of,
    spread,
)
from tests.analysis.profiles import Profile, python

EVAL = "_PyEval_EvalFrameDefault python3.11"
MYPYC = "a1__mypyc.cpython-311-x86_64-linux-gnu.so"


@pytest.mark.parametrize("share", [61, 31])
def test_a_caller_without_self_time_is_not_named_instead_of_its_hot_callee(share: int) -> None:
    operation = python("operation")
    found = outline(
        (share, [operation, python("fill")]), *spread(85 - share, operation), *spread(15)
    )
    assert blamed(found) == ["fill"]


def test_a_function_that_works_itself_is_named_instead_of_a_smaller_callee() -> None:
    price = python("price")
    assert blamed(outline((58, [price]), (42, [price, python("copy")]))) == ["price"]


def test_the_step_with_most_of_the_time_answers_for_its_helper() -> None:
    def scattered(count: int, *callers: Frame) -> list[Samples]:
        return [(1, [*callers, package(f"small_{n}_{len(callers)}")]) for n in range(count)]

    write, menu = package("write"), package("build_menu")
    found = outline(
        (22, [write, menu, package("copy")]),
        *scattered(40, write, menu),
        *scattered(20, write),
        *scattered(18),
    )
    assert blamed(found) == ["build_menu"]


@pytest.mark.parametrize(("share", "expected"), [(36, "parse"), (56, "read_token")])
def test_a_packages_helper_needs_two_thirds_of_its_caller(share: int, expected: str) -> None:
    callers = [package("merge"), package("parse")]
    found = outline(
        (share - 28, [*callers, package("read_token")]),
        (28, [*callers, package("read_number"), package("read_token")]),
        *((1, [*callers, package(f"small_{n}")]) for n in range(70 - share)),
        *((1, [callers[0], package(f"beside_{n}")]) for n in range(15)),
        *((1, [package(f"other_{n}")]) for n in range(15)),
    )
    assert blamed(found) == [expected]


def flask_app() -> Outline:
    """Return the outline of a framework that spends 62% of the time in handlers."""
    serve, dispatch = package("serve"), package("dispatch")
    return outline(
        (25, [serve, dispatch, python("dedupe")]),
        *spread(37, serve, dispatch),
        *((1, [serve, package(f"parse_{n}")]) for n in range(20)),
        *((1, [package(f"accept_{n}")]) for n in range(18)),
    )


def test_a_framework_does_not_replace_the_users_function_as_the_cause() -> None:
    assert blamed(flask_app()) == ["dedupe"]


def test_a_framework_that_only_dispatches_has_no_row() -> None:
    assert [names(part) for part in shown(flask_app().parts)] == [["dedupe"]]


def test_a_function_with_many_callers_is_one_cause() -> None:
    stacks = [(10, [python(f"caller_{number}"), python("lookup")]) for number in range(3)]
    assert blamed(outline(*stacks)) == ["lookup"]


def test_a_framework_is_not_blamed_for_the_handlers_that_it_calls() -> None:
    assert causes(outline(*spread(60, package("dispatch")), *spread(40))) == []


def test_a_filter_that_only_yields_in_a_flat_profile_is_no_cause() -> None:
    found = outline(*spread(80, python("with_locale"), package("run_callbacks")), *spread(20))
    assert causes(found) == []
    assert is_spread_out(found)


def test_a_dispatchers_largest_handler_is_the_cause() -> None:
    call = python("call")
    assert blamed(outline((60, [call, python("keys")]), *spread(37, call), *spread(3))) == ["keys"]


@pytest.mark.parametrize(("share", "expected"), [(21, ["fill"]), (19, [])])
def test_a_cause_needs_a_fifth_of_the_time(share: int, expected: list[str]) -> None:
    assert blamed(outline((share, [python("fill")]), *spread(100 - share))) == expected


def test_time_in_the_run_queue_neither_is_a_cause_nor_hides_one() -> None:
    profile = profile_of((5, [python("fill")]))
    portions = [
        *portions_of(profile.merged.counts),
        Portion(95, None, TimeCategory(ThreadState.RUNNABLE)),
    ]
    assert [part.weight for part in causes(outline_of(profile.table, portions))] == [5]


def test_the_innermost_import_is_found() -> None:
    outer, inner = package("<module>", "dates/__init__.py"), package("<module>", "dates/zones.py")
    stack = python("<module>"), IMPORTLIB, outer, IMPORTLIB, inner, package("build")
    [cause] = causes(outline((9, stack)))
    assert cause.imported is not None and cause.function is not None
    assert (module_name(cause.imported), cause.function.symbol) == ("dates.zones", "build")


def test_an_arrow_function_is_named_with_the_function_that_calls_it() -> None:
    file = "/srv/node_modules/table/index.js"
    [cause] = causes(outline((9, [f"JS:*layout {file}:3:1 x", f"JS:* {file}:8:1 x"])))
    function = cause.function
    assert function is not None
    assert (function.symbol, function.within, function.line) == ("(anonymous)", "layout", 8)


def compiled_program(share_of_caller: int) -> Profile:
    """Return a profile in which only perf sees the compiled functions, at 80%."""
    wrapper, body = (f"CPy{role}_strings___expand {MYPYC}" for role in ("Py", "Def"))
    profile = profile_of((80, [EVAL, wrapper, body, "sre_match python3.11"]), (20, [EVAL]))
    profile.add_runtime(share_of_caller, MAIN, package("invoke"))
    for number in range(100 - share_of_caller):
        profile.add_runtime(1, MAIN, python(f"step_{number}"))
    return profile


def test_a_compiled_function_is_put_below_the_python_line_that_must_have_called_it() -> None:
    [cause] = causes(outline_in(compiled_program(share_of_caller=90)))
    assert cause.function is not None and cause.function.symbol == "strings.expand [mypyc]"
    assert cause.function.total_share == pytest.approx(0.8, abs=0.02)


def test_a_compiled_function_is_not_joined_with_a_caller_that_is_only_a_guess() -> None:
    assert blamed(outline_in(compiled_program(share_of_caller=35))) == ["invoke"]
