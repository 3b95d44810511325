"""Patterns from users run in linear time, wherever they are given."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from kvtop.model.profile.stacks import StackTable
from kvtop.model.profile.tree import TreeOptions
from kvtop.util.user_regex import PatternError, UserPattern, smart_case_pattern
from kvtop.widgets.dialogs import compile_pattern
from kvtop.widgets.flamegraph.state import FlameState

EXPONENTIAL = "^(a+)+$"
MATCHING = "a" * 80
ALMOST_MATCHING = MATCHING + "!"
"""A backtracking engine needs 2**80 steps to find that `EXPONENTIAL` does not match this."""


def run_kvtop(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "kvtop", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=100)


@pytest.fixture
def profile(tmp_path: Path) -> Path:
    path = tmp_path / "profile.folded"
    path.write_text(f"main;{ALMOST_MATCHING} 5000\nmain;{MATCHING} 3000\n")
    return path


def test_flamegraph_search_does_not_backtrack() -> None:
    table = StackTable()
    state = FlameState(table, TreeOptions())
    hit, miss = (table.stack_id([table.frame_id(name, "")]) for name in (MATCHING, ALMOST_MATCHING))
    state.set_groups({"": {hit: 3, miss: 5}})

    state.search(compile_pattern(EXPONENTIAL))

    assert state.matched_weight() == 3


@pytest.mark.live
def test_flame_exclude_does_not_backtrack(profile: Path) -> None:
    result = run_kvtop("flame", profile, "--format", "folded", "-o", "-", "--exclude", EXPONENTIAL)

    assert result.stdout == f"main;{ALMOST_MATCHING} 5000\n"


@pytest.mark.live
def test_diff_condition_does_not_backtrack(profile: Path) -> None:
    result = run_kvtop("diff", profile, profile, "--fail-on", f"self:{EXPONENTIAL} > 5%")

    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize("pattern", ["(", "(?!lookahead)", r"(a)\1", "((a{100}){100}){100}"])
def test_a_pattern_that_re2_rejects_raises_without_logging(
    pattern: str, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(PatternError):
        UserPattern(pattern)

    assert capfd.readouterr().err == ""


def test_text_with_undecodable_bytes_can_be_searched() -> None:
    assert UserPattern("server").search("\udcff server")


@pytest.mark.parametrize(
    ("pattern", "text", "matches"),
    [("send", "SEND", True), ("Send", "send", False), (r"\Send", "XEND", True)],
)
def test_case_matters_only_with_a_capital_letter(pattern: str, text: str, matches: bool) -> None:
    assert (smart_case_pattern(pattern).search(text) is not None) is matches
