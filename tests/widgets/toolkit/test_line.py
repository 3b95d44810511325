"""Clipping and padding count cells, not characters."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st
from rich.style import Style

from kvtop.util.sanitize import safe_text
from kvtop.widgets.toolkit.line import (
    MIN_LABEL_WIDTH,
    clip,
    clip_middle,
    fit,
    shorten,
    strip_of,
    width_of,
)

TEXTS = st.text(max_size=40).map(safe_text)


@given(TEXTS, st.integers(0, 50))
def test_clipped_text_fits(text: str, width: int) -> None:
    for cut in (clip(text, width), clip_middle(text, width)):
        assert width_of(cut) <= width
        if width_of(text) <= width:
            assert cut == text


@given(TEXTS, st.integers(1, 50), st.booleans())
def test_fitted_text_fills_its_width(text: str, width: int, right: bool) -> None:
    assert width_of(fit(text, width, right)) == width


def test_an_ellipsis_replaces_the_middle_or_the_end() -> None:
    assert clip_middle("abcdefghijkl", 7) == "abc…jkl"
    assert clip("abcdefghijkl", 7) == "abcdef…"


@given(st.lists(TEXTS, max_size=5), st.integers(1, 60))
def test_a_strip_has_exactly_its_width(texts: list[str], width: int) -> None:
    strip = strip_of([(text, Style()) for text in texts], width, Style())
    assert sum(segment.cell_length for segment in strip) == width == strip.cell_length


def test_wide_characters_take_two_cells() -> None:
    assert shorten("処理::計算する", 10) == "計算する"
    assert width_of(shorten("計算する計算する", 10)) <= 10
    assert shorten("計算する", 8) == "計算する"


@given(st.text(max_size=60).map(safe_text), st.integers(0, 70))
def test_a_label_always_fits(symbol: str, width: int) -> None:
    label = shorten(symbol, width)
    assert width_of(label) <= width
    if width_of(symbol) <= width:
        assert label == symbol
    elif width < MIN_LABEL_WIDTH:
        assert label == ""
