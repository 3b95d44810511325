"""The format of cases/GROUP/cases.toml: one table per case, and [defaults] for all of them."""

from __future__ import annotations

import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

CORPUS = Path(__file__).parent
GROUPS = CORPUS / "cases"
RECORDINGS = CORPUS / "recordings"
REAL_GROUPS = "packages", "real", "servers", "unseen", "wild"
"""The groups of cases that run third-party software with its own problems. We wrote only a few
lines that call it."""


@dataclass(frozen=True)
class Program:
    """A shell command that keeps running. In TOML, a string stands for ``{ run = "..." }``."""

    run: str
    port: int | None = None
    """If set, the program counts as started once this port is listening."""
    ready: str = "true"
    """A shell command that succeeds once the program has started."""


@dataclass(frozen=True)
class Answer:
    """What the first finding must say. All patterns in a case are regular expressions."""

    kind: list[str] = field(default_factory=list)
    """The finding's kind must be one of these."""
    function: list[str] = field(default_factory=list)
    """The finding must name one of these functions of `source`. If it gives a line, the line must
    be in that function."""
    source: str = ""
    text: list[str] = field(default_factory=list)
    """Patterns that must all match the finding's whole text. A separate check tries them on the
    headline alone."""
    headline: str = ""
    """A pattern that the finding's headline must match."""


@dataclass(frozen=True)
class Case:
    """One test case: how to record a program, and what kvtop should say about it."""

    name: str
    group: str
    truth: str
    """The correct diagnosis, in words."""
    report: str = ""
    """The URL of a public report of this problem."""

    # How it is recorded: `start`, `command` or `demo`.
    before: str = ""
    """A shell command that creates the program's input before the recording."""
    start: list[Program] = field(default_factory=list)
    """The programs to start, in order. kvtop attaches to the last one."""
    whole_machine: bool = False
    """Whether kvtop runs with ``-a`` instead of attaching. It then sees only the case's
    processes."""
    needs_guest: bool = False
    """Whether the case must be recorded in a small virtual machine, whose network it uses. It is
    recorded only if it is named."""
    options: str = ""
    """Extra command-line options for kvtop."""
    load: list[str] = field(default_factory=list)
    """Commands that run once the programs have started: clients and noisy neighbors."""
    warm_up_seconds: float = 1
    seconds: float = 10
    command: str = ""
    """A command that kvtop starts and records until it exits."""
    baseline: str = ""
    """A variant of `command` without the problem. The headline of ``kvtop diff`` between the two
    must match `answer.text`."""
    demo: str = ""
    """The command that starts kvtop, for a case that records kvtop's own demo cluster."""

    # What is right.
    healthy: bool = False
    """Whether the program has no problem, so that any finding is a false alarm."""
    answer: Answer | None = None
    summary_may_answer: bool = False
    """Whether the summary is judged if there is no finding. This is for mild problems."""
    same_cause: str = ""
    """A tag shared by cases with the same cause. A case's `answer` must reject the report of every
    other case, unless that has the same tag."""
    times_itself: bool = False
    """Whether the program prints its own timings, as ``clocks FUNCTION=SECONDS ... total=SECONDS``.
    The profile must agree with them."""
    max_self_percent: dict[str, float] = field(default_factory=dict)

    # What must not be claimed, in any finding or in the summary.
    true_kinds: list[str] = field(default_factory=list)
    """Further kinds of finding that are true of the program. A kind that is neither here nor in
    `answer.kind` is a false claim."""
    never: dict[str, str] = field(default_factory=dict)
    """Named patterns that no finding, summary or recommendation may match. A match is a false
    claim."""
    never_in_route: dict[str, str] = field(default_factory=dict)
    """For each route, a pattern of work that its table must not show as the route's own. A match is
    a false claim named "route"."""
    cure: str = ""
    """A pattern for the advice that would fix the problem. Other advice is a false claim named
    "advice", unless it only says how to learn more."""

    # What kvtop gets wrong today. Each value describes what kvtop says instead.
    known_misses: dict[str, str] = field(default_factory=dict)
    """What kvtop gets wrong today, keyed by the check that fails: diagnosis, headline, consistent,
    numbers, profile or diff."""

    @property
    def recording(self) -> Path:
        return RECORDINGS / f"{self.name}.kvtop"

    @property
    def baseline_recording(self) -> Path:
        return RECORDINGS / f"{self.name}.baseline.kvtop"

    @property
    def clocks(self) -> Path:
        """The file with the timings, if any, that the program or its clients measured."""
        return RECORDINGS / f"{self.name}.clocks.json"


def read_cases() -> dict[str, Case]:
    """Return all cases by name. Raises TypeError for an unknown key, ValueError for a duplicate."""
    cases = {}
    for file in sorted(GROUPS.glob("*/cases.toml")):
        tables = tomllib.loads(file.read_text(encoding="utf-8"))
        defaults = tables.pop("defaults", {})
        for name, table in tables.items():
            if name in cases:
                raise ValueError(f"{file}: {name} is also a case of {cases[name].group}")
            cases[name] = _parse_case(name, file.parent.name, defaults | table)
    return cases


def _parse_case(name: str, group: str, table: dict[str, Any]) -> Case:
    start = [
        Program(entry) if isinstance(entry, str) else Program(**entry)
        for entry in table.pop("start", [])
    ]
    answer = Answer(**table.pop("answer")) if "answer" in table else None
    return Case(name, group, start=start, answer=answer, **table)
