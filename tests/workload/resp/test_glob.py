"""Redis's glob patterns."""

from __future__ import annotations

from fnmatch import fnmatchcase

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtop.workload.resp.glob import matcher


@given(st.text("ab*?", max_size=8), st.text("ab", max_size=8))
def test_wildcards_agree_with_fnmatch(pattern: str, key: str) -> None:
    assert bool(matcher(pattern.encode())(key.encode())) == fnmatchcase(key, pattern)


@pytest.mark.parametrize(
    ("pattern", "key", "matches"),
    [
        (b"h[ae]llo", b"hallo", True),
        (b"h[ae]llo", b"hillo", False),
        (b"h[^e]llo", b"hello", False),
        (b"h[^e]llo", b"hallo", True),
        (b"h[a-c]llo", b"hbllo", True),
        (b"h[c-a]llo", b"hbllo", True),
        (b"\\*", b"*", True),
        (b"\\*", b"x", False),
        (b"[\\]]", b"]", True),
        (b"[a", b"a", True),
        (b"[]", b"a", False),
        (b"[^]", b"a", True),
        (b"a\\", b"a\\", True),
        (b"", b"", True),
        (b"*", b"\xff\x00\n", True),
    ],
)
def test_sets_and_escapes_behave_as_in_redis(pattern: bytes, key: bytes, matches: bool) -> None:
    assert bool(matcher(pattern)(key)) is matches


def test_many_stars_do_not_cause_exponential_backtracking() -> None:
    assert not matcher(b"*a" * 500 + b"b")(b"a" * 2000)


@given(st.binary(max_size=20), st.binary(max_size=20))
def test_arbitrary_pattern_does_not_raise(pattern: bytes, key: bytes) -> None:
    matcher(pattern)(key)
