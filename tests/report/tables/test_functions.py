"""The printed table of functions."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from kvtop.report.tables.functions import (
    ReportedFunction,
    function_table,
    location_cell,
    with_enough_samples,
)

HEADINGS = "Self", "Total", "Samples", "Function"
PARSE = ReportedFunction("parse", "a.py", "/srv/a.py", 3, "managed", 1, 100 / 3, 200 / 3)
MAIN = ReportedFunction("main", "a.py", "/srv/a.py", 9, "managed", 0, 0.0, 100.0)


@pytest.mark.parametrize(
    ("samples", "shares"), [(3, ["33%", "67%"]), (999, ["33%", "67%"]), (1000, ["33.3%", "66.7%"])]
)
def test_a_share_has_a_decimal_only_if_its_samples_support_it(
    samples: int, shares: list[str]
) -> None:
    [row] = function_table([PARSE], samples, HEADINGS).rows

    assert row[:2] == shares


@pytest.mark.parametrize(("samples", "is_kept"), [(1, False), (2, False), (3, True)])
def test_one_or_two_samples_give_no_share(samples: int, is_kept: bool) -> None:
    assert bool(with_enough_samples([replace(PARSE, samples=samples)])) is is_kept


def test_a_function_of_a_runtime_is_seen_only_as_often_as_its_stacks_are_read() -> None:
    managed = replace(PARSE, samples=20)
    native = replace(managed, kind="native")

    assert with_enough_samples([managed, native], stacks_per_sample=0.1) == [native]


def test_the_callers_of_a_few_samples_do_not_fill_the_table() -> None:
    assert [row[3] for row in function_table([PARSE, MAIN], 3, HEADINGS).rows] == ["parse"]


@pytest.mark.parametrize(
    ("file", "line", "expected"),
    [("/srv/a.c", 3, "a.c:3"), ("/srv/shop/__init__.py", 0, "shop/__init__.py"), ("", 0, "libz")],
)
def test_a_location_is_a_line_or_a_file_or_a_library(file: str, line: int, expected: str) -> None:
    assert location_cell(file, line, "libz.so.1") == expected
