"""Scores the diagnosis on the corpus, or records the corpus again."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from collections import defaultdict

from corpus.case import CORPUS, REAL_GROUPS, Case, read_cases
from corpus.judge import Verdict, checks_of, judge
from corpus.record import record
from corpus.replay import replay
from corpus.transcript import transcript
from corpus.workspace import RecordError, Workspace

COLUMNS = (
    "headline",
    "diagnosis",
    "healthy",
    "consistent",
    "numbers",
    "profile",
    "diff",
    "no false claim",
    "all right",
)


def print_score(cases: list[Case], verbose: bool) -> None:
    """Print what kvtop gets wrong in each case, and then a table of scores by group."""
    passes: dict[tuple[str, str], list[bool]] = defaultdict(list)
    for case in cases:
        report = replay(case.recording)
        verdict = judge(case, report)
        if verbose or verdict.misses or verdict.false_claims:
            _print_verdict(case, verdict)
        if verbose:
            print(transcript(report), end="")
        for column, passed in _results(case, verdict).items():
            passes[case.group, column].append(passed)
            if case.group in REAL_GROUPS:
                passes["real software", column].append(passed)
            passes["total", column].append(passed)

    print(f"\n| cases | {' | '.join(COLUMNS)} |\n|---|{'--:|' * len(COLUMNS)}")
    for row in [*dict.fromkeys(case.group for case in cases), "real software", "total"]:
        columns = [passes[row, column] for column in COLUMNS]
        cells = [f"{sum(column)} of {len(column)}" if column else "-" for column in columns]
        print(f"| {row} | {' | '.join(cells)} |")


def _results(case: Case, verdict: Verdict) -> dict[str, bool]:
    results = {check: check not in verdict.misses for check in checks_of(case)}
    if case.healthy:
        results["healthy"] = results.pop("diagnosis")
    results["no false claim"] = not verdict.false_claims
    return results | {"all right": all(results.values())}


def record_cases(cases: list[Case]) -> None:
    """Record each case, and print the diagnosis of its replay. Raises RecordError."""
    if os.geteuid() != 0:
        raise RecordError("recording needs root; use sudo .venv/bin/python -m corpus record")
    if subprocess.run([CORPUS / "install-packages.sh"]).returncode:
        raise RecordError("cannot install the packages; recording needs Debian")
    os.umask(0o022)  # The servers run as other users.
    for group in dict.fromkeys(case.group for case in cases):
        Workspace(group).set_up()
    for case in cases:
        live = record(case)
        replayed = replay(case.recording)
        verdict = judge(case, replayed)
        _print_verdict(case, verdict)
        print(transcript(replayed), end="", flush=True)
        if transcript(live) != transcript(replayed):
            print(f"  But it said live:\n{transcript(live)}", end="")
        if _results(case, judge(case, live)) != _results(case, verdict):
            print("  The live run got another verdict.")


def _print_verdict(case: Case, verdict: Verdict) -> None:
    print(f"{case.name}: {case.truth}")
    for check, fault in verdict.misses.items():
        print(f"  MISS ({check}): {fault}")
    for name, words in verdict.false_claims.items():
        print(f"  FALSE CLAIM ({name}): {words}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m corpus", description=__doc__)
    parser.add_argument("action", choices=["score", "record"])
    parser.add_argument("names", nargs="*", metavar="NAME", help="a case or a group (default: all)")
    parser.add_argument("-v", "--verbose", action="store_true", help="print all that kvtop says")
    options = parser.parse_intermixed_args()
    cases, names = list(read_cases().values()), set(options.names)
    if unknown := names - {name for case in cases for name in (case.name, case.group)}:
        parser.error(f"no such case: {', '.join(sorted(unknown))}; see corpus/cases/*/cases.toml")
    cases = [case for case in cases if not names or names & {case.name, case.group}]
    try:
        if options.action == "record":
            record_cases([case for case in cases if case.name in names or not case.needs_guest])
        elif missing := " ".join(case.name for case in cases if not case.recording.exists()):
            raise RecordError(f"not recorded yet; run python -m corpus record {missing}")
        else:
            print_score(cases, options.verbose)
    except RecordError as error:
        print(f"corpus: {error}", file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    main()
