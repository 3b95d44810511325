"""How the diagnosis is fitted into its pane."""

import pytest
from rich.style import Style

from kvtop.widgets.diagnosis import _CONTINUATION, _DETAIL, _fitted, _Line


@pytest.mark.parametrize(
    ("first_line", "shown"),
    [
        ("None failed. A Put took 1.7 ms before", "None failed."),
        ("None failed. A Put took 1.7 ms.", "None failed. A Put took 1.7 ms."),
        ("A Put took 1.7 ms before", "A Put took 1.7 ms before …"),
    ],
)
def test_a_text_without_room_ends_with_a_whole_sentence(first_line: str, shown: str) -> None:
    lines = _Line([(first_line, Style())], _DETAIL), _Line([("more", Style())], _CONTINUATION)
    assert _fitted(lines, height=1)[0].pieces == [(shown, Style())]


def test_a_sentence_over_several_lines_is_left_out_as_a_whole() -> None:
    lines = (
        _Line([("None failed. A Put took", Style())], _DETAIL),
        _Line([("1.7 ms before the kill, and", Style())], _CONTINUATION),
        _Line([("1.9 ms since.", Style())], _CONTINUATION),
    )
    assert [line.pieces for line in _fitted(lines, height=2)] == [[("None failed.", Style())]]
