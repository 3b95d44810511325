"""Regular expressions avoid what Python before 3.11.5, such as Debian 12's, matches wrongly.

If a repetition of ``(?:X)*+`` fails halfway, those versions keep the half (CPython's gh-106052).
``(?>X)*+`` means the same, and is right in all versions.
"""

from __future__ import annotations

import importlib
import re
from collections.abc import Iterator
from pathlib import Path
from re import _parser

import pytest

import kvtop

PACKAGE = Path(kvtop.__file__).parent
END_OF_POSSESSIVE_GROUP = re.compile(r"\)(?:[*+?]|\{[\d,]+\})\+")
MODULES = sorted(
    ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts)
    for path in PACKAGE.rglob("*.py")
    if END_OF_POSSESSIVE_GROUP.search(path.read_text("utf-8"))
)
CANNOT_FAIL_HALFWAY = {"ANY", "IN", "LITERAL", "NOT_LITERAL", "ATOMIC_GROUP"}


def nested(value: object) -> Iterator[object]:
    """Yield a value and everything in it."""
    yield value
    if isinstance(value, dict):
        yield from nested(list(value.items()))
    elif isinstance(value, tuple | list | _parser.SubPattern):
        for part in value:
            yield from nested(part)


def is_affected(pattern: re.Pattern[str]) -> bool:
    for node in nested(_parser.parse(pattern.pattern, pattern.flags)):
        if isinstance(node, tuple) and node[0] is _parser.POSSESSIVE_REPEAT:
            _minimum, _maximum, ((operator, _), *rest) = node[1]
            if rest or str(operator) not in CANNOT_FAIL_HALFWAY:
                return True
    return False


@pytest.mark.parametrize(
    ("pattern", "expected"), [("x|((?:a?b)*+)", True), ("(?>a?b)*+", False), ("[ab]++", False)]
)
def test_an_affected_pattern_is_recognized(pattern: str, expected: bool) -> None:
    assert is_affected(re.compile(pattern)) is expected


@pytest.mark.parametrize("module", MODULES)
def test_a_group_that_repeats_possessively_is_atomic(module: str) -> None:
    names = vars(importlib.import_module(module))
    constants = [value for name, value in names.items() if not name.startswith("__")]
    patterns = [constant for constant in nested(constants) if isinstance(constant, re.Pattern)]

    assert patterns
    assert list(filter(is_affected, patterns)) == []
