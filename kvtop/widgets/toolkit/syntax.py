"""Syntax highlighting for source code.

Pygments is imported on first use, so that it does not slow down start-up.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from pathlib import PurePath

from msgspec import Struct
from rich import get_console
from rich.style import Style
from rich.text import Text
lazy from rich.syntax import ANSISyntaxTheme, Syntax

from kvtop.widgets.toolkit.line import Piece

MAX_HIGHLIGHTED_CHARACTERS = 300_000
"""The size above which a file is shown without syntax highlighting. Lexing takes about a second per
300 kB."""
_CPP_SUFFIXES = ("", ".h", ".inl", ".tcc")
"""The file suffixes that are highlighted as C++. The empty suffix is for standard headers such as
<vector>."""


class _Color(Struct, frozen=True):
    dark: str
    light: str
    ansi: str


_PURPLE = _Color("#b388eb", "#6a32b0", "magenta")
_BLUE = _Color("#62a6ee", "#14539e", "blue")
_CYAN = _Color("#5fd0d6", "#085a62", "cyan")
_GREEN = _Color("#7fd88f", "#1a5f26", "green")
_AMBER = _Color("#e9b04f", "#774a00", "yellow")
_GRAY = _Color("#9aa0b4", "#50545e", "bright_black")

# Keys are Pygments token types. A token without an entry takes the color of its parent type.
_TOKEN_COLORS: dict[tuple[str, ...], _Color] = {
    ("Comment",): _GRAY,
    ("Comment", "Preproc"): _PURPLE,
    ("Keyword",): _PURPLE,
    ("Keyword", "Type"): _CYAN,
    ("Operator", "Word"): _PURPLE,
    ("Name", "Builtin"): _CYAN,
    ("Name", "Builtin", "Pseudo"): _PURPLE,
    ("Name", "Class"): _BLUE,
    ("Name", "Decorator"): _BLUE,
    ("Name", "Exception"): _CYAN,
    ("Name", "Function"): _BLUE,
    ("Name", "Namespace"): _CYAN,
    ("Literal", "Number"): _AMBER,
    ("Literal", "String"): _GREEN,
    ("Literal", "String", "Escape"): _AMBER,
    ("Literal", "String", "Interpol"): _AMBER,
}


def highlight_line(code: str, filename: str, dark: bool) -> list[Piece]:
    """Split one line of code into (text, style) pieces, for a dark or a light background."""
    return list(_highlight_line(code, filename, dark))


@lru_cache(maxsize=256)
def _highlight_line(code: str, filename: str, dark: bool) -> list[Piece]:
    return highlight_lines([code], filename, dark)[0]


def highlight_lines(
    lines: Sequence[str], filename: str, dark: bool, ansi: bool = False
) -> list[list[Piece]]:
    """Highlight consecutive lines, so that strings and comments may span several of them.

    The suffix of ``filename`` selects the language; unknown languages stay plain. With ``ansi``,
    the styles use the terminal's 16 colors instead of RGB values.
    """
    if sum(map(len, lines)) > MAX_HIGHLIGHTED_CHARACTERS:
        return [[(line, Style.null())] for line in lines]
    # Without the code as a second argument, guess_lexer loads one lexer instead of all of them.
    lexer = "cpp" if PurePath(filename).suffix in _CPP_SUFFIXES else Syntax.guess_lexer(filename)
    styles = {token: _style(color, dark, ansi) for token, color in _TOKEN_COLORS.items()}
    text = Syntax("", lexer, theme=ANSISyntaxTheme(styles)).highlight("\n".join(lines))
    highlighted = [_pieces(line) for line in text.split("\n", allow_blank=True)][: len(lines)]
    # Lexers strip trailing blank lines.
    return highlighted + [[] for _ in range(len(lines) - len(highlighted))]


def _style(color: _Color, dark: bool, ansi: bool) -> Style:
    if ansi:
        return Style(color=color.ansi)
    return Style(color=color.dark if dark else color.light)


def _pieces(line: Text) -> list[Piece]:
    return [(text, style or Style.null()) for text, style, _ in line.render(get_console())]
