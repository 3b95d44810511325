"""Where the hot path of a profile ends, and which calls lead there."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.analysis.function_tables import listed_functions
from kvtop.analysis.hot_path import HotPath, HotPathFinder
from kvtop.model.profile.frames import Frame, make_frame
from kvtop.model.profile.modules import module_name
from tests.analysis.profiles import Profile, python

STDLIB = "/usr/lib/python3.13"
MAIN = python("main", line=3)
IMPORTLIB = python("_call_with_frames_removed", "<frozen importlib._bootstrap>")
EVAL = "_PyEval_EvalFrameDefault python3.11"
MYPYC = "a1__mypyc.cpython-311-x86_64-linux-gnu.so"


def package(name: str, file: str = "schema/rules.py", line: int = 0) -> Frame:
    return python(name, f"/srv/venv/lib/python3.13/site-packages/{file}", line)


def profile_of(*stacks: tuple[int, list[Frame | str]]) -> Profile:
    profile = Profile()
    for count, stack in stacks:
        profile.add_perf(count, *stack)
    return profile


def spread(count: int, *callers: Frame) -> list[tuple[int, list[Frame | str]]]:
    """Return stacks that share some samples among many application functions."""
    return [(1, [*callers, python(f"step_{number}")]) for number in range(count)]


def path_of(profile: Profile) -> HotPath:
    path = HotPathFinder(profile.table).find(profile.merged.counts)
    assert path is not None
    return path


def names(path: HotPath) -> list[str]:
    return [function.symbol for function in path.functions]


def test_the_path_ends_inside_a_package_with_the_lines_that_lead_there() -> None:
    stack: list[Frame | str] = [MAIN, package("validate", line=7), package("find", line=9)]
    path = path_of(profile_of((80, stack), (20, stack[:2])))
    assert [(step.symbol, step.line, step.total_share) for step in path.functions] == [
        ("main", 3, 1.0),
        ("validate", 7, 1.0),
        ("find", 9, 0.8),
    ]
    assert path.application_caller == path.functions[0]


def test_the_standard_library_counts_for_its_caller() -> None:
    search = python("search", f"{STDLIB}/re/__init__.py")
    path = path_of(profile_of((9, [package("check_lines"), search, "sre_match python3.13"])))
    assert (names(path), path.end.self_share) == (["check_lines"], 1.0)


@pytest.mark.parametrize("share", [61, 31])
def test_a_caller_without_self_time_is_not_named_instead_of_its_hot_callee(share: int) -> None:
    operation = python("operation")
    profile = profile_of(
        (share, [operation, python("fill")]), *spread(85 - share, operation), *spread(15)
    )
    assert names(path_of(profile)) == ["operation", "fill"]


def test_a_function_that_works_itself_is_named_instead_of_a_smaller_callee() -> None:
    price = python("price")
    profile = profile_of((25, [price]), (42, [price, python("copy")]), *spread(33, price))
    assert names(path_of(profile)) == ["price"]


def test_a_function_whose_time_fans_out_ends_the_path_and_has_a_hottest_callee() -> None:
    render = python("render")
    profile = profile_of((10, [render, python("escape")]), *spread(50, render), *spread(40))
    path = path_of(profile)
    assert names(path) == ["render"]
    assert path.hottest_callee is not None and path.hottest_callee.symbol == "escape"


def test_a_function_with_many_callers_has_none_on_its_path() -> None:
    stacks = [(10, [python(f"caller_{number}"), python("lookup")]) for number in range(3)]
    assert names(path_of(profile_of(*[(n, list[Frame | str](s)) for n, s in stacks]))) == ["lookup"]


def test_a_framework_is_not_blamed_for_the_handlers_that_it_calls() -> None:
    path = path_of(profile_of(*spread(60, package("dispatch")), *spread(40)))
    assert path.is_flat and path.end.symbol.startswith("step_")


def test_a_recursive_function_is_on_the_path_once() -> None:
    walk, visit = package("walk"), package("visit")
    path = path_of(profile_of((9, [MAIN, visit, walk, visit, walk, walk])))
    assert (names(path), path.is_recursive) == (["main", "visit", "walk"], True)


@pytest.mark.parametrize(
    "name", ["<genexpr>", "total.<locals>.<listcomp>", "total.<locals>.<lambda>"]
)
def test_an_expression_counts_for_the_function_that_contains_it(name: str) -> None:
    path = path_of(profile_of((9, [package("total", line=4), package(name, line=5)])))
    assert (names(path), path.end.line) == (["total"], 5)


def test_an_arrow_function_is_named_with_the_function_that_calls_it() -> None:
    file = "/srv/node_modules/table/index.js"
    stack: list[Frame | str] = [f"JS:*layout {file}:3:1 x", f"JS:* {file}:8:1 x"]
    end = path_of(profile_of((9, stack))).end
    assert (end.symbol, end.within, end.line) == ("(anonymous)", "layout", 8)


def test_the_innermost_import_is_found() -> None:
    outer, inner = package("<module>", "dates/__init__.py"), package("<module>", "dates/zones.py")
    stack: list[Frame | str] = [python("<module>"), IMPORTLIB, outer, IMPORTLIB, inner]
    path = path_of(profile_of((9, [*stack, package("build", "dates/zones.py")])))
    assert path.imported is not None
    assert (module_name(path.imported.frame), path.end.symbol) == ("dates.zones", "build")


def test_a_module_that_runs_as_the_program_is_no_import() -> None:
    stack: list[Frame | str] = [python("_run_code", "<frozen runpy>"), package("<module>")]
    assert path_of(profile_of((9, stack))).imported is None


@pytest.mark.parametrize(("is_required", "expected"), [(True, "table"), (False, None)])
def test_a_required_module_is_an_import_but_the_main_script_is_not(
    is_required: bool, expected: str | None
) -> None:
    loader = "JS:*Module._compile node:internal/modules/cjs/loader:9:1 x"
    stack: list[Frame | str] = [loader, "JS:* /srv/app.js:1:1 x"]
    if is_required:
        stack += [loader, "JS:* /srv/node_modules/table/index.js:1:1 x"]
    imported = path_of(profile_of((9, stack))).imported
    assert (imported and module_name(imported.frame)) == expected


def compiled_program(share_of_caller: int) -> Profile:
    """Return a profile in which only perf sees the compiled functions, at 80%."""
    wrapper, body = (f"CPy{role}_strings___expand {MYPYC}" for role in ("Py", "Def"))
    profile = profile_of((80, [EVAL, wrapper, body, "sre_match python3.11"]), (20, [EVAL]))
    profile.add_runtime(share_of_caller, MAIN, package("invoke"))
    for number in range(100 - share_of_caller):
        profile.add_runtime(1, MAIN, python(f"step_{number}"))
    return profile


def test_a_compiled_function_is_put_below_the_python_line_that_must_have_called_it() -> None:
    path = path_of(compiled_program(share_of_caller=90))
    assert names(path) == ["main", "invoke", "strings.expand [mypyc]"]
    assert path.end.total_share == pytest.approx(0.8, abs=0.02)


def test_a_compiled_function_is_not_joined_with_a_caller_that_is_only_a_guess() -> None:
    assert names(path_of(compiled_program(share_of_caller=35))) == ["main", "invoke"]


def test_a_profile_without_named_functions_has_no_hot_path() -> None:
    profile = profile_of((9, ["memmove libc.so.6"]))
    assert HotPathFinder(profile.table).find(profile.merged.counts) is None


def test_a_function_of_a_package_takes_its_time_out_of_its_callers_row() -> None:
    check = python("check")
    profile = profile_of(
        (70, [check, package("find")]), (10, [check, package("load")]), (20, [check])
    )
    table = profile.table
    rows = listed_functions(table, profile.merged.counts)
    assert [(row.symbol, row.self_share, row.total_share) for row in rows] == [
        ("find", 0.7, 0.7),
        ("check", 0.2, 1.0),
        ("load", 0.1, 0.1),
    ]


@given(st.lists(st.dictionaries(st.integers(0, 3), st.integers(1, 3)), min_size=1))
def test_running_sums_do_not_depend_on_earlier_windows(windows: list[dict[int, int]]) -> None:
    early, late, load = python("check", line=3), python("check", line=4), package("load")
    table = profile_of((1, [early]), (1, [late]), (1, [late, load]), (1, [load])).table
    finder = HotPathFinder(table)

    *_, last = map(finder.functions, windows)

    assert set(last) == set(HotPathFinder(table).functions(windows[-1]))


@pytest.mark.parametrize(
    ("stack", "row"),
    [
        ("uv_run loop.so;read libc.so.6;ksys_read [kernel.kallsyms]", "read"),
        ("_start python3.13;PyType_Ready libpython3.13.so.1.0", "PyType_Ready"),
        ("PyType_Ready python3.11;[unknown] python3.11", "PyType_Ready"),
        ("deflate libz.so.1;[unknown] libz.so.1", "deflate"),
        ("qsort libc.so.6;[unknown] stripped", "[unknown]"),
        ("kthread [kernel.kallsyms];kswapd [kernel.kallsyms]", "kswapd"),
    ],
)
def test_a_stack_without_application_code_is_listed_as_a_function(stack: str, row: str) -> None:
    frames = [make_frame(*frame.split()) for frame in stack.split(";")]
    profile = profile_of((96, [python("check")]), (4, frames)).merged

    rows = listed_functions(profile.table, profile.counts)

    assert [(row.symbol, row.samples) for row in rows] == [("check", 96), (row, 4)]
