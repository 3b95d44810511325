"""What kvtop says about each recording of the corpus. `make score ARGS="-v NAME"` shows it all."""

from __future__ import annotations

from functools import cache

import pytest

from corpus.case import read_cases
from corpus.judge import Verdict, checks_of, judge
from corpus.replay import replay

CASES = read_cases()


@cache
def verdict_of(name: str) -> Verdict:
    return judge(CASES[name], replay(CASES[name].recording))


def expected_failure(reason: str | None) -> list[pytest.MarkDecorator]:
    if reason is None:
        return []
    return [pytest.mark.xfail(reason=reason, strict=True, raises=pytest.fail.Exception)]


CHECKS = [
    pytest.param(name, check, marks=expected_failure(case.known_misses.get(check)))
    for name, case in CASES.items()
    for check in checks_of(case)
]
KNOWN_FALSE_CLAIMS = [
    pytest.param(name, claim, marks=expected_failure(reason))
    for name, case in CASES.items()
    for claim, reason in case.known_false_claims.items()
]


@pytest.mark.parametrize(("name", "check"), CHECKS)
def test_is_right(name: str, check: str) -> None:
    if fault := verdict_of(name).misses.get(check):
        pytest.fail(f"{fault}\nThe truth: {CASES[name].truth}", pytrace=False)


@pytest.mark.parametrize("name", CASES)
def test_makes_no_new_false_claim(name: str) -> None:
    claims, known = verdict_of(name).false_claims, CASES[name].known_false_claims

    assert {claim: words for claim, words in claims.items() if claim not in known} == {}


@pytest.mark.parametrize(("name", "claim"), KNOWN_FALSE_CLAIMS)
def test_known_false_claim_is_gone(name: str, claim: str) -> None:
    if words := verdict_of(name).false_claims.get(claim):
        pytest.fail(words, pytrace=False)
