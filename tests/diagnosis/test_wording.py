"""The forms of a headline. corpus/findings has the words of every finding."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from kvtop.diagnosis import units
from kvtop.diagnosis.model import MAX_HEADLINE_LENGTH, Finding, Kind, Severity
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


def test_a_narrow_screen_loses_the_middle_of_a_path() -> None:
    assert (
        through_a_package().headline_within(50) == "report (shop.py:9) → clone uses 70% of CPU time"
    )


def test_a_share_counts_the_samples_that_have_every_function_named() -> None:
    assert through_a_package().headline_within(40) == "report (shop.py:9) uses 90% of CPU time"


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
        assert finding.text.isprintable() and all(map(str.isprintable, finding.shorter_headlines))


def test_a_location_that_does_not_fit_the_headline_is_in_the_outline() -> None:
    file = "/srv/a_module_with_a_remarkably_long_and_descriptive_file_name.py"
    finding = cpu_bound().cpu_samples(900, replace(app("sell", 4), file=file)).first
    assert finding.headline_within(72) == "sell uses 100% of CPU time"
    assert f"{Path(file).name}:4" in finding.outline[-1].text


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


def test_a_sign_that_a_short_headline_lacks_opens_the_detail() -> None:
    work_label = "the event loop is blocked"
    finding = Finding(
        "x",
        Kind.EVENT_LOOP,
        Severity.WARNING,
        f"Slow; {work_label}",
        "Fact.",
        work_label=work_label,
    )

    assert finding.detail_below(finding.headline) == "Fact."
    assert finding.detail_below("Slow") == "Also: the event loop is blocked. Fact."
