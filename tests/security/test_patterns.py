"""Tests that none of kvtop's regular expressions takes exponential or cubic time.

Quadratic time is harmless, because the length of names and lines is limited.
"""

from __future__ import annotations

import re
from math import inf

import pytest

from tests.security.patterns import Use, all_uses, cpu_seconds, worst_attacks

LENGTH = 4096
"""The square takes a pattern less than a second at this length, and the cube over half a minute."""
LIMIT_CPU_SECONDS = 5.0
"""This tells those two apart on any machine, and does not measure speed."""


def explodes(use: Use) -> bool:
    texts = (attack.text(LENGTH) for attack in worst_attacks(use))
    return any(cpu_seconds(use, text, LIMIT_CPU_SECONDS) == inf for text in texts)


@pytest.mark.live
def test_no_pattern_explodes() -> None:
    assert [use for use in all_uses() if explodes(use)] == []


@pytest.mark.live
@pytest.mark.slow
@pytest.mark.parametrize(
    "pattern",
    [r"(?:\.(?:part\.\d+|cold)|@+[\w.]+)+$", r"_*(GI_)?_*nanosleep"],
    ids=["exponential", "cubic"],
)
def test_a_pattern_that_explodes_is_noticed(pattern: str) -> None:
    assert explodes(Use("", re.compile(pattern), "search"))


@pytest.mark.live
@pytest.mark.parametrize(
    "part",
    ["__mypyc_lambda__", "Builtins_", "pthread_cond_", "n{2,}+(?="],
    ids=["constant", "string of a language", "key of a table", "in a call"],
)
def test_a_pattern_is_found_wherever_it_is_kept(part: str) -> None:
    assert any(part in repr(use.pattern.pattern) for use in all_uses())
