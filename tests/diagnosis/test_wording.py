"""Tests the wording of headlines. corpus/findings has the full text of every finding."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvtop.diagnosis import units
from kvtop.diagnosis.model import MAX_HEADLINE_LENGTH, Finding
from kvtop.model.profile.frames import Frame, FrameKind
from kvtop.util.formatting import rounded_number, size_text
from tests.diagnosis.scenario import READING, Scenario, cpu_bound
from tests.diagnosis.stacks import app, package


def through_a_package() -> Finding:
    """Return the finding for a report that spends 70% in a package, and 20% in its own lines."""
    stack = app("report", 9), package("Table.group", "table/group.py")
    scenario = cpu_bound().cpu_samples(700, *stack, package("clone", "table/copy.py"))
    return scenario.cpu_samples(200, app("report", 9)).cpu_samples(100, app("load")).first


def test_a_headline_is_a_path_from_the_users_line_to_where_the_time_ends() -> None:
    headline = "report (shop.py:9) → Table.group → clone uses 70% of CPU time"
    assert through_a_package().headline == headline


def test_a_headline_quotes_its_row_and_says_what_has_only_most_of_that() -> None:
    dumps = Frame(
        "dumps", "", FrameKind.MANAGED, "/usr/lib/python3.11/json/__init__.py", 9, language="python"
    )
    scenario = cpu_bound().cpu_samples(720, app("render", 9), dumps)
    finding = scenario.cpu_samples(80, app("render", 9)).cpu_samples(200, app("load")).first

    assert finding.headline == "render (shop.py:9) uses 80% of CPU time, mostly in json.dumps"
    assert finding.outline[1].amount == "80%"


def test_a_headline_names_the_call_into_a_library_and_not_its_decorator() -> None:
    names = "cached.<locals>.wrapper", "Table.group", "Grouper.apply"
    stack = app("report", 9), *(package(name, "table/group.py") for name in names)
    scenario = cpu_bound().cpu_samples(900, *stack, package("clone", "table/copy.py"))

    assert scenario.headline.startswith("report (shop.py:9) → Table.group → clone uses")


def test_a_nested_function_is_named_without_its_locals() -> None:
    scenario = cpu_bound().cpu_samples(700, app("serve.<locals>.handle", 9))
    finding = scenario.cpu_samples(300, app("load")).first

    assert finding.headline.startswith("serve.handle (shop.py:9) uses")
    assert finding.outline[1].text == "serve.handle (shop.py:9)"


def test_the_row_of_the_cause_has_its_whole_chain_of_calls() -> None:
    steps = [package(f"step{number}", "table/group.py") for number in range(6)]
    scenario = cpu_bound().cpu_samples(700, app("report", 9), *steps).cpu_samples(300, app("load"))

    assert " → ".join(step.symbol for step in steps) in scenario.first.outline[1].text


def test_a_go_method_is_named_with_the_one_that_asked_its_package_for_the_work() -> None:
    names = (
        "go.etcd.io/mvcc.(*index).visit",
        "x.org/btree.(*Tree).Ascend",
        "x.org/btree.(*node).walk",
    )
    scenario = cpu_bound().cpu_samples(900, "main.main db", *(f"{name} db" for name in names))
    assert scenario.headline == "index.visit → Tree.Ascend → node.walk uses 100% of CPU time"


@given(name=st.text(min_size=1), file=st.text(max_size=200), peer=st.text(max_size=200))
@settings(max_examples=settings().max_examples // 4)
def test_any_name_from_a_target_gives_printable_lines(name: str, file: str, peer: str) -> None:
    scenario = Scenario(6).process(READING, cpu=0.05, peer=peer)
    scenario.wall_samples(60, Frame(name, file, FrameKind.MANAGED, file, 4))

    for finding in scenario.diagnose().shown:
        assert len(finding.headline) <= MAX_HEADLINE_LENGTH
        assert finding.text.isprintable()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (units.percent(0.574), "57%"),
        (units.percent(1.2), "100%"),
        (size_text(34_200_000), "34 MB"),
        (size_text(0), "0 B"),
        (rounded_number(9.96), "10"),
        (rounded_number(530_000), "530,000"),
    ],
)
def test_numbers_have_one_format(text: str, expected: str) -> None:
    assert text == expected
