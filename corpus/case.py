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
"""Their programs and problems are not ours, except for a few lines that call them."""


@dataclass(frozen=True)
class Program:
    """A shell command that keeps running. In TOML, a string stands for ``{ run = "..." }``."""

    run: str
    port: int | None = None
    """It has started when it listens on this port."""
    ready: str = "true"
    """It has started when this shell command succeeds."""


@dataclass(frozen=True)
class Answer:
    """What the first finding must say. All patterns in a case are regular expressions."""

    kind: list[str] = field(default_factory=list)
    """It has one of these kinds."""
    function: list[str] = field(default_factory=list)
    """It names one of these functions of `source`. Its line, if it has one, is in that function."""
    source: str = ""
    text: list[str] = field(default_factory=list)
    """It matches all of these. They are tried on its whole text, and on its headline alone."""
    headline: str = ""
    """Its headline alone matches this."""


@dataclass(frozen=True)
class Case:
    """How to record a program, and what is true of it."""

    name: str
    group: str
    truth: str
    """The right answer in words."""
    report: str = ""
    """The URL of a public report of this problem."""

    # How it is recorded: `start`, `command` or `demo`.
    before: str = ""
    """A shell command that writes the input."""
    start: list[Program] = field(default_factory=list)
    """Started in this order. kvtop attaches to the last one."""
    whole_machine: bool = False
    """kvtop runs with ``-a`` instead, and sees the processes of the case as the machine."""
    options: str = ""
    """More options for kvtop."""
    load: list[str] = field(default_factory=list)
    """Started afterwards: clients and noisy neighbors."""
    warm_up_seconds: float = 1
    seconds: float = 10
    command: str = ""
    """Run by kvtop, to its end."""
    baseline: str = ""
    """The command without the problem. The headline of ``kvtop diff`` must match `answer.text`."""
    demo: str = ""
    """A command that stands for ``kvtop`` and gets no target, so that it runs its Raft cluster."""

    # What is right.
    healthy: bool = False
    """There must be no finding."""
    answer: Answer | None = None
    summary_may_answer: bool = False
    """The problem is mild, so without a finding, the summary is judged."""
    same_cause: str = ""
    """A word that cases with one cause share. An answer must reject the reports of all others."""
    times_itself: bool = False
    """It prints ``clocks FUNCTION=SECONDS ... total=SECONDS``, and the profile must agree."""
    max_self_percent: dict[str, float] = field(default_factory=dict)

    # What must not be claimed, in any finding or in the summary.
    true_kinds: list[str] = field(default_factory=list)
    """A finding of a kind that is neither here nor in `answer.kind` is a false claim."""
    never: dict[str, str] = field(default_factory=dict)
    """Patterns of false claims, by name. They also apply to recommendations."""
    never_in_route: dict[str, str] = field(default_factory=dict)
    """By route: work that its table must not call its own. Such a false claim is named "route"."""
    cure: str = ""
    """Matches the advice that would cure it. Other advice is a false claim, named "advice"."""

    # What kvtop gets wrong today. The values tell what it says instead.
    known_misses: dict[str, str] = field(default_factory=dict)
    """By check: diagnosis, headline, consistent, numbers, profile or diff."""
    known_false_claims: dict[str, str] = field(default_factory=dict)
    """By name in `never`, or by kind."""

    @property
    def recording(self) -> Path:
        return RECORDINGS / f"{self.name}.kvtop"

    @property
    def baseline_recording(self) -> Path:
        return RECORDINGS / f"{self.name}.baseline.kvtop"

    @property
    def clocks(self) -> Path:
        """What the program or its load measured during the recording, if anything."""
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
