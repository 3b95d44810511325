"""How the diagnosis is fitted into its pane."""

import pytest
from rich.style import Style

from kvtop.widgets.diagnosis import (
    _DETAIL,
    _END_OF_CLAUSE,
    _HEADLINE,
    _OTHER_ROW,
    _endings,
    _fitted,
    _Line,
)


def paragraph(*parts: str, rank: int = _DETAIL) -> list[_Line]:
    endings = _endings(parts, _END_OF_CLAUSE)
    return [
        _Line([(part, Style())], rank, continues=number > 0, ending=ending)
        for number, (part, ending) in enumerate(zip(parts, endings, strict=True))
    ]


def shown(lines: list[_Line], height: int) -> list[str]:
    return [line.pieces[-1][0] for line in _fitted(lines, height)]


@pytest.mark.parametrize(
    ("first_line", "expected"),
    [
        ("None failed. A Put took 1.7 ms before", ["None failed."]),
        ("None failed. A Put took 1.7 ms.", ["None failed. A Put took 1.7 ms."]),
        ("add an index, or cache the", ["add an index"]),
        ("It waits for a pool; the worker", ["It waits for a pool"]),
        ("It waits (for a pool; the worker", []),
        ("A Put took 1.7 ms before", []),
    ],
)
def test_a_text_without_room_ends_with_a_whole_clause(first_line: str, expected: list[str]) -> None:
    assert shown(paragraph(first_line, "more"), height=1) == expected


def test_a_sentence_over_several_lines_is_left_out_as_a_whole() -> None:
    lines = paragraph("None failed. A Put took", "1.7 ms before the kill, and", "1.9 ms since.")

    assert shown(lines, height=2) == ["None failed."]


def test_the_room_of_a_sentence_that_does_not_fit_goes_to_other_lines() -> None:
    lines = paragraph("A Put took 1.7 ms", "before.") + paragraph("a row", rank=_OTHER_ROW)

    assert shown(lines, height=1) == ["a row"]


def test_a_headline_is_never_left_out() -> None:
    assert shown(paragraph("It waits for the", "disk", rank=_HEADLINE), height=1) == [
        "It waits for …"
    ]
