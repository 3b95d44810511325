"""What kvtop says about each recording of the corpus. `make score ARGS="-v NAME"` shows it all."""

from __future__ import annotations

from functools import cache

import pytest

from corpus.case import read_cases
from corpus.judge import Verdict, checks_of, judge, statements
from corpus.replay import Report, replay
from kvtop.diagnosis.rules import ALL_RULES

CASES = read_cases()
RULES_WITHOUT_RECORDING = {
    "cpu-steal": "only a hypervisor can cause it",
    "swapping": "it needs swap space, and takes the memory of the whole machine",
    "memory-full": "it takes the memory of the whole machine",
    "gil-wait": "in the recordings, one function holds the GIL, which gil-contention reports",
    "link-saturated": "a case has only the loopback interface, which has no link speed",
    "unobserved": "it needs waits that kvtop cannot read, and the corpus is recorded as root",
}
"""With the reason. These have only their unit tests."""


@cache
def report_of(name: str) -> Report:
    return replay(CASES[name].recording)


@cache
def verdict_of(name: str) -> Verdict:
    return judge(CASES[name], report_of(name))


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


def test_every_rule_is_reported_for_a_recording_or_has_a_reason() -> None:
    reported = {statement["rule"] for name in CASES for statement in statements(report_of(name))}

    assert {rule.id for rule in ALL_RULES} - reported == set(RULES_WITHOUT_RECORDING)
