"""Compares what kvtop says about a case with the known answer."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from corpus.case import GROUPS, Case
from corpus.invariants import tables, violations
from corpus.numbers import TOLERANCE_POINTS, wrong_numbers
from corpus.replay import Report, diff_headline, folded_stacks

POINTS_TO_A_TOOL = re.compile(
    r"(attach to it|find out why|find what|list the|look for|profile it with|read (its|the)"
    r"|if clients use a member that is not selected, attach|see what the other process does"
    r"|run it under|run node --heapsnapshot|find connections that"
    r"|restart it with node --perf|(rebuild it with symbols.* )?install its debug)"
)
"""Matches the start of advice that only says how to learn more. Such advice is always allowed."""

_PHASES_OF_WAITING = "queued", "blocked", "awaiting its turn"
"""The phases of a request in which its route's table shows other requests' or threads' work."""

Check = Callable[[Case, Report], Iterator[str]]
"""A function that checks a report, and yields a sentence for each error."""


@dataclass(frozen=True)
class Verdict:
    misses: dict[str, str]
    """The errors that each failed check found, keyed by the check's name."""
    false_claims: dict[str, str]
    """The text of each false claim, keyed by its name in `Case.never` or its kind of finding."""


def judge(case: Case, report: Report) -> Verdict:
    faults = {name: "; ".join(check(case, report)) for name, check in checks_of(case).items()}
    misses = {name: fault for name, fault in faults.items() if fault}
    return Verdict(misses, dict(false_claims(case, report)))


def checks_of(case: Case) -> dict[str, Check]:
    """Return the checks that apply to a case, by name."""
    checks: dict[str, Check] = {}
    if case.healthy or case.answer:
        checks["diagnosis"] = _check_healthy if case.healthy else check_answer
    if case.answer:
        checks["headline"] = _check_headline
    checks["consistent"] = lambda case, report: violations(report)
    if case.command or case.clocks.exists():
        checks["numbers"] = _check_numbers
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


def check_answer(case: Case, report: Report) -> Iterator[str]:
    """Yield each way in which the first finding differs from the case's expected answer."""
    first, answer = _first(case, report), case.answer
    if first is None:
        yield f"no finding: {report['no_findings']}"
        return
    if answer.kind and first["kind"] not in answer.kind:
        yield f"the kind is {first['kind']}, not {' or '.join(answer.kind)}"
    yield from _missing_answer(case, first, first["text"])
    source = GROUPS / case.group / answer.source
    named = [name for name in answer.function if _names(first["text"], name)]
    if named and not any(_is_located_in(first, source, name) for name in named):
        yield f"{first['file']}:{first['line']} is not in {' or '.join(named)}"


def _check_headline(case: Case, report: Report) -> Iterator[str]:
    first = _first(case, report)
    if first is None:
        yield f"no finding: {report['no_findings']}"
    else:
        yield from _missing_answer(case, first, first["headline"])


def _first(case: Case, report: Report) -> dict[str, Any] | None:
    return next(iter(statements(report) if case.summary_may_answer else report["findings"]), None)


def _missing_answer(case: Case, finding: dict[str, Any], words: str) -> Iterator[str]:
    answer = case.answer
    yield from _missing_patterns([answer.headline], finding["headline"])
    yield from _missing_patterns(answer.text, words)
    if answer.function and not any(_names(words, name) for name in answer.function):
        yield f"{' or '.join(answer.function)} is not in: {words}"


def _check_numbers(case: Case, report: Report) -> Iterator[str]:
    clocks = json.loads(case.clocks.read_text()) if case.clocks.exists() else {}
    for statement in statements(report):
        yield from wrong_numbers(statement, clocks, report["command"])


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


def false_claims(case: Case, report: Report) -> Iterator[tuple[str, str]]:
    """Yield the name of each false claim, and what kvtop said."""
    true_kinds = case.true_kinds + (case.answer.kind if case.answer else [])
    for finding in report["findings"]:
        if finding["kind"] not in true_kinds:
            yield finding["kind"], finding["text"]
    for statement in statements(report):
        words = f"{statement['text']} {statement['recommendation'] or ''}"
        for name, pattern in case.never.items():
            if re.search(pattern, words):
                yield name, words
        if (advice := statement["recommendation"]) and not _is_sound(advice, case):
            yield "advice", advice
    yield from (("route", words) for words in foreign_work(case.never_in_route, report))


def foreign_work(patterns: Mapping[str, str], report: Report) -> Iterator[str]:
    """Yield each row that shows work matching a route's pattern as that route's own work."""
    for table in tables(report):
        pattern = patterns.get(table["route"])
        own = (row for row in table["rows"] if row["phase"] not in _PHASES_OF_WAITING)
        for text in (text for row in own for text in _texts(row)):
            if pattern and re.search(pattern, text):
                yield f"{table['route']}: {text}"


def _texts(row: dict[str, Any]) -> Iterator[str]:
    yield row["text"]
    for part in row["parts"]:
        yield from _texts(part)


def _is_sound(advice: str, case: Case) -> bool:
    cures = bool(case.cure) and re.search(case.cure, advice) is not None
    return cures or POINTS_TO_A_TOOL.match(advice) is not None


def _missing_patterns(patterns: list[str], text: str) -> Iterator[str]:
    return (f"{pattern} is not in: {text}" for pattern in patterns if not re.search(pattern, text))


def _names(text: str, function: str) -> bool:
    # Folded stacks append annotations such as _[j].
    return re.search(rf"\b{function}(\b|_\[)", text) is not None


def _is_located_in(finding: dict[str, Any], source: Path, function: str) -> bool:
    if not finding["line"]:
        return True
    is_in_file = Path(finding["file"]).name == source.name
    return is_in_file and finding["line"] in lines_of(source, function)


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
