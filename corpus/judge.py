"""Compares what kvtop says about a case with what is true."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from corpus.case import GROUPS, Case
from corpus.replay import Report, diff_headline, folded_stacks

TOLERANCE_POINTS = 10
"""How far a share may be from the program's clocks: over four standard errors at 500 samples."""

Check = Callable[[Case, Report], Iterator[str]]
"""Yields a sentence for each thing that is wrong."""


@dataclass(frozen=True)
class Verdict:
    misses: dict[str, str]
    """What is wrong, by the name of the check."""
    false_claims: dict[str, str]
    """What kvtop said, by the name in `Case.never` or the kind of finding."""


def judge(case: Case, report: Report) -> Verdict:
    faults = {name: "; ".join(check(case, report)) for name, check in checks_of(case).items()}
    misses = {name: fault for name, fault in faults.items() if fault}
    return Verdict(misses, dict(_false_claims(case, report)))


def checks_of(case: Case) -> dict[str, Check]:
    """Return the checks that apply to a case, by name."""
    checks: dict[str, Check] = {}
    if case.healthy or case.answer:
        checks["diagnosis"] = _check_healthy if case.healthy else _check_answer
    if case.times_itself:
        checks["profile"] = _check_profile
    if case.baseline:
        checks["diff"] = _check_diff
    return checks


def statements(report: Report) -> list[dict[str, Any]]:
    """Return the findings, followed by the summary if there is one."""
    return [one for one in (*report["findings"], report["summary"]) if one]


def _check_healthy(case: Case, report: Report) -> Iterator[str]:
    if report["findings"]:
        yield f"false alarm: {report['findings'][0]['headline']}"
    elif report["summary"] is None:  # A diagnosis that crashed has no findings either.
        yield f"no diagnosis: {report['no_findings']}"


def _check_answer(case: Case, report: Report) -> Iterator[str]:
    candidates = statements(report) if case.summary_may_answer else report["findings"]
    if not candidates:
        yield f"no finding: {report['no_findings']}"
        return
    first, answer = candidates[0], case.answer
    if answer.kind and first["kind"] not in answer.kind:
        yield f"the kind is {first['kind']}, not {' or '.join(answer.kind)}"
    if not re.search(answer.headline, first["headline"]):
        yield f"{answer.headline} is not in: {first['headline']}"
    yield from _missing_patterns(answer.text, first["text"])
    source = GROUPS / case.group / answer.source
    if answer.function and not any(_blames(first, source, name) for name in answer.function):
        yield f"{' or '.join(answer.function)}, with its line, is not in: {first['text']}"


def _check_diff(case: Case, report: Report) -> Iterator[str]:
    headline = diff_headline(case.baseline_recording, case.recording)
    return _missing_patterns(case.answer.text, headline)


def _check_profile(case: Case, report: Report) -> Iterator[str]:
    def in_perf_top(function: str, column: str) -> float:
        rows = report["profile"]["functions"]
        return max((row[column] for row in rows if _names(row["symbol"], function)), default=0)

    stacks = folded_stacks(case.recording)
    total = sum(weight for _, weight in stacks)
    for function, true in json.loads(case.clocks.read_text())["cpu_percent"].items():
        under_function = sum(weight for stack, weight in stacks if _names(stack, function))
        shown = {
            "perf top": in_perf_top(function, "total_percent"),
            "the flamegraph": 100 * under_function / total,
        }
        for view, percent in shown.items():
            if abs(percent - true) > TOLERANCE_POINTS:
                yield f"{function} has {percent:.0f}% in {view}, not {true:.0f}%"
    for function, limit in case.max_self_percent.items():
        if (percent := in_perf_top(function, "self_percent")) > limit:
            yield f"{function} has {percent:.0f}% self time"


def _false_claims(case: Case, report: Report) -> Iterator[tuple[str, str]]:
    true_kinds = case.true_kinds + (case.answer.kind if case.answer else [])
    for finding in report["findings"]:
        if finding["kind"] not in true_kinds:
            yield finding["kind"], finding["text"]
    for statement in statements(report):
        words = f"{statement['text']} {statement['recommendation'] or ''}"
        for name, pattern in case.never.items():
            if re.search(pattern, words):
                yield name, words


def _missing_patterns(patterns: list[str], text: str) -> Iterator[str]:
    return (f"{pattern} is not in: {text}" for pattern in patterns if not re.search(pattern, text))


def _names(text: str, function: str) -> bool:
    # Folded stacks append annotations such as _[j].
    return re.search(rf"\b{function}(\b|_\[)", text) is not None


def _blames(finding: dict[str, Any], source: Path, function: str) -> bool:
    line = finding["line"]
    return _names(finding["text"], function) and (not line or line in lines_of(source, function))


def lines_of(source: Path, function: str) -> range:
    """Return the line numbers of a function, based on its indentation."""
    lines = source.read_text(encoding="utf-8").splitlines()
    definition = re.compile(rf"^[^;]*\b{function}\(.*[:{{]$")
    start = next(index for index, text in enumerate(lines) if definition.search(text))

    def indent(text: str) -> int:
        return len(text) - len(text.lstrip())

    for index in range(start + 1, len(lines)):
        if lines[index].strip() and indent(lines[index]) <= indent(lines[start]):
            return range(start + 1, index + 1)
    return range(start + 1, len(lines) + 1)
