"""Outlines of profiles of real performance bugs, whose fixes show which function was at fault.

Each fixture has the folded stacks of a slow release: dateparser 1.2.1, jsonschema 4.0.1,
pylint 2.12.2 and sqlparse 0.5.5.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from kvtop.diagnosis.model import Finding
from kvtop.diagnosis.profile_only import diagnose_profile
from kvtop.formats.read import open_profile

FIXTURES = Path(__file__).parents[2] / "fixtures" / "hot_paths"


def finding_for(package: str) -> Finding:
    profile = open_profile(str(FIXTURES / f"{package}.folded.gz"))
    [finding] = diagnose_profile(profile, samples=None, is_cpu_time=True).findings
    return finding


@pytest.mark.parametrize(
    ("package", "fixed"),
    [("jsonschema", "_finditem"), ("pylint", "check_lines"), ("dateparser", "timezone_parser")],
)
def test_the_headline_names_what_the_maintainers_fixed(package: str, fixed: str) -> None:
    assert fixed in finding_for(package).headline


def test_a_fixed_caller_of_the_hottest_function_is_in_the_outline() -> None:
    assert any("group_tokens" in row.text for row in finding_for("sqlparse").outline)


def test_a_slow_import_is_not_blamed_on_the_import_around_it() -> None:
    assert finding_for("dateparser").headline.startswith("import dateparser.timezone_parser ")
