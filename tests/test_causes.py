"""The table of programs in benchmarks/causes, and how findings are scored against it."""

from __future__ import annotations

import pytest

from benchmarks.causes.__main__ import is_right, lines_of, read_programs

PROGRAMS = read_programs()
BLAMED = [(name, function) for name, program in PROGRAMS.items() for function in program.function]


LEDGER_LINE = lines_of("ledger.py", "append")[1]
CORRECT_FINDING = {"kind": "disk", "text": "append waits for the disk", "line": LEDGER_LINE}


@pytest.mark.parametrize(("file", "function"), BLAMED)
def test_expected_function_exists_in_its_program(file: str, function: str) -> None:
    assert len(lines_of(file, function)) > 1


def test_finding_with_the_expected_kind_function_and_line_is_correct() -> None:
    assert is_right(PROGRAMS["ledger.py"], CORRECT_FINDING)


@pytest.mark.parametrize(
    "finding",
    [
        pytest.param(CORRECT_FINDING | {"kind": "cpu"}, id="wrong kind"),
        pytest.param(CORRECT_FINDING | {"text": "payment waits for the disk"}, id="wrong function"),
        pytest.param(CORRECT_FINDING | {"line": 1}, id="wrong line"),
        pytest.param(None, id="no finding"),
    ],
)
def test_other_findings_are_wrong(finding: dict[str, object] | None) -> None:
    assert not is_right(PROGRAMS["ledger.py"], finding)


def test_any_finding_for_a_healthy_program_is_wrong() -> None:
    program = PROGRAMS["night_job.py"]
    assert is_right(program, None)
    assert not is_right(program, {"kind": "sleep", "text": "sleeps"})
