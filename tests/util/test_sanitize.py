"""Untrusted text is sanitized into one printable line."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.util.sanitize import safe_text
from tests.factories.stacks import ANY_TEXT


@given(ANY_TEXT, st.integers(1, 200))
def test_result_is_printable_and_within_the_limit(raw: str, limit: int) -> None:
    sanitized = safe_text(raw, limit)
    assert sanitized.isprintable()
    assert len(sanitized) <= limit
    sanitized.encode()  # Raises if a lone surrogate is left.


@given(st.text(st.characters(min_codepoint=0x20, max_codepoint=0x7E), max_size=50))
def test_plain_text_is_left_alone(raw: str) -> None:
    assert safe_text(raw) == raw


@pytest.mark.parametrize(
    ("raw", "sanitized"),
    [
        ("\x1b[31mred", "\\x1b[31mred"),
        ("a\nb\tc\r", "a\\nb\\tc\\r"),
        ("\u202eevil", "\\u202eevil"),
        ("a\u200bb", "a\\u200bb"),
        ("\x9b2J", "\\x9b2J"),
        ("\udc80", "\\udc80"),
        ("\U000e0041", "\\U000e0041"),
        ("naïve 函数", "naïve 函数"),
    ],
)
def test_unprintable_characters_are_escaped(raw: str, sanitized: str) -> None:
    assert safe_text(raw) == sanitized


def test_truncation_is_marked_with_an_ellipsis() -> None:
    assert safe_text("abcdef", 4) == "abc…"
    assert safe_text("abcd", 4) == "abcd"
    assert safe_text("abc", 0) == ""
