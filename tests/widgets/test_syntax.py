"""Syntax highlighting."""

from __future__ import annotations

import subprocess
import sys

import pytest
from rich.style import Style
from textual.color import Color

from kvtop.widgets.toolkit.contrast import MIN_CONTRAST, contrast
from kvtop.widgets.toolkit.syntax import MAX_HIGHLIGHTED_CHARACTERS, highlight_line, highlight_lines

C_LINES = ("int main(void) {", "", "  /* [b]x[/] */", '  return "a" + 1;', "}", "", "")
PYTHON_LINE = 'def f(self): return len("a") + 1  # comment'


@pytest.mark.parametrize("filename", ["a.c", "x.py", "vector", "a.unknown", "b.rs"])
def test_highlighting_preserves_the_text(filename: str) -> None:
    lines = highlight_lines(C_LINES, filename, dark=True)

    assert tuple("".join(text for text, _ in line) for line in lines) == C_LINES


def test_unknown_languages_stay_plain() -> None:
    assert not any(style for _, style in highlight_line(PYTHON_LINE, "a.unknown", dark=True))


def test_very_long_files_stay_plain() -> None:
    lines = ("1" * 1000,) * (MAX_HIGHLIGHTED_CHARACTERS // 1000 + 1)

    assert highlight_lines(lines, "x.py", dark=True) == [[(line, Style.null())] for line in lines]


@pytest.mark.parametrize(("dark", "background"), [(True, "#16161c"), (False, "#fafaf7")])
def test_colors_are_distinct_and_legible(dark: bool, background: str) -> None:
    pieces = highlight_line(PYTHON_LINE, "x.py", dark)

    colors = {Color.from_rich_color(style.color) for _, style in pieces if style.color}
    assert len(colors) >= 5
    assert min(contrast(color, Color.parse(background)) for color in colors) >= MIN_CONTRAST


@pytest.mark.live
def test_importing_the_module_does_not_load_pygments() -> None:
    code = "import sys, kvtop.widgets.toolkit.syntax; sys.exit('pygments' in sys.modules)"

    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
