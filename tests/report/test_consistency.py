"""Any value that two outputs show for the same run must agree.

The values are found by parsing the outputs. The runs are real, short recordings of eleven kinds of
programs.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from kvtop.cli.main import main
from kvtop.formats.recording.reader import Recording
from kvtop.model.profile.scope import WHOLE_RUN
from kvtop.report.once.data import make_report
from kvtop.report.once.json_output import format_json
from kvtop.report.once.text import format_report
from kvtop.session.replay import ReplaySession
from tests.corpus.selection import RUNS
from tests.factories.session import config

pytestmark = pytest.mark.live

FILLER_WORDS = {"percent", "share", "before", "mean", "of", "all", "s"}
"""Words in headings and keys that describe the format of a value, not its meaning."""
NUMBER = re.compile(r"[-+]?[\d,]+(\.\d+)?(?:\s?(ms|µs|MB))?")
UNITS = {"ms": 1e-3, "µs": 1e-6, "MB": 1e6}


class Reading(NamedTuple):
    """A value as one output shows it. ``error`` bounds its rounding error."""

    output: str
    value: float
    error: float


Key = tuple[str, frozenset[str]]
"""The subject of a value, such as a function, and the words of its name."""


def words(*texts: str) -> frozenset[str]:
    result = re.findall(r"[a-z0-9.-]+", " ".join(texts).lower().replace("_", " "))
    return frozenset(result) - FILLER_WORDS


def parse_cell(text: str) -> tuple[float, float] | None:
    """Parse a printed value such as 43.5% or 1,234 into the value and its rounding error."""
    match = NUMBER.match(text.strip())
    if match is None:
        return None
    digits, unit = len((match[1] or ".")[1:]), UNITS.get(match[2], 1.0)
    value = float(match[0].removesuffix(match[2] or "").replace(",", ""))
    return unit * value, unit * (0.5 * 10.0**-digits + 1e-9)


def in_json(
    data: Any, path: tuple[str, ...] = (), subject: str = ""
) -> Iterator[tuple[Key, float]]:
    """Yield every number, keyed by its subject and the JSON keys above it."""
    if isinstance(data, dict):
        name = str(data.get("symbol") or data.get("name") or "")
        if name:
            # C, the kernel and the interpreter have tables of their own.
            table = "everything " if "hot_symbols" in path else ""
            path, subject = (), table + name
        for key, value in data.items():
            yield from in_json(value, (*path, key), subject)
    elif isinstance(data, list):
        for value in data:
            yield from in_json(value, path, subject)
    elif isinstance(data, int | float) and not isinstance(data, bool):
        scale = 100 if path[-1].endswith("share") else 1
        yield (subject.removesuffix("/s"), words(*path)), scale * data


def in_markdown(text: str) -> Iterator[tuple[Key, str]]:
    """Yield every table cell, keyed by its row's name and its column's heading."""
    table, head = "", list[str]()
    for line in text.splitlines():
        if line.startswith("**"):
            # The table covers one target, one role, or all.
            name, _, whole = line.strip("*").rpartition(": ")
            name = name.partition(":")[0] if whole.endswith("samples") else ""
            table = "" if name in ("", "all") else f"{name} "
        if not line.startswith("| "):
            head = []
            continue
        cells = [cell.strip(" `").replace("\\", "") for cell in line.strip("|").split(" | ")]
        if not head:
            head = cells
        elif not cells[0].startswith((":--", "--")):
            name_column = head.index("Function") if "Function" in head else 0
            for name, cell in zip(head, cells, strict=False):
                yield (table + cells[name_column], words(name)), cell


def in_text(text: str) -> Iterator[tuple[Key, str]]:
    """Yield the cells of the function tables of ``--once``."""
    head = ""
    for line in text.splitlines():
        if line.split()[:5] == ["SELF", "CPU", "TOTAL", "CPU", "SAMPLES"]:
            head = "everything " if "SYMBOL" in line else ""
        elif match := re.match(r" *([\d.]+)% *([\d.]+)% +([\d,]+)  (.+?)(?:  |$)", line):
            for name, cell in zip(("self", "total", "samples"), match.groups(), strict=False):
                yield (head + match[4], words(name)), cell


async def outputs(path: Path, capsys: pytest.CaptureFixture[str]) -> dict[str, Any]:
    """Render the whole run in every output format."""
    session = ReplaySession(config(), Recording.open(path), inf)
    await session.start()
    report = make_report(session, WHOLE_RUN)
    result: dict[str, Any] = {
        "--json": json.loads(format_json(report, is_full=True)),
        "--once": format_report(report, is_full=True),
    }
    for name, argv in {
        "report": ["report", str(path), "-o", "-", "--format", "markdown"],
        "diff": ["diff", str(path), str(path), "--format", "json", "--full"],
        "diff --everything": [
            "diff",
            str(path),
            str(path),
            "--format",
            "json",
            "--full",
            "--everything",
        ],
    }.items():
        assert main(argv) == 0
        result[name] = capsys.readouterr().out
    return result


def all_readings(rendered: dict[str, Any]) -> dict[Key, list[Reading]]:
    result: defaultdict[Key, list[Reading]] = defaultdict(list)
    for output in ("--json", "diff", "diff --everything"):
        data = (
            json.loads(rendered[output]) if isinstance(rendered[output], str) else rendered[output]
        )
        for (subject, name), value in in_json(data):
            subject = f"everything {subject}" if "--everything" in output else subject
            result[subject, name].append(Reading(output, value, 1e-6 * abs(value)))
    for output, cells in (
        ("report", in_markdown(rendered["report"])),
        ("--once", in_text(rendered["--once"])),
    ):
        for key, cell in cells:
            if (number := parse_cell(cell)) is not None:
                result[key].append(Reading(output, *number))
    return result


@pytest.mark.slow
@pytest.mark.parametrize("path", RUNS.values(), ids=list(RUNS))
async def test_all_outputs_agree(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    rendered = await outputs(path, capsys)
    shared = 0
    for key, readings in all_readings(rendered).items():
        by_output = {reading.output: reading for reading in readings}
        # A name that occurs twice in one output, as in per-role tables, is ambiguous.
        if len(by_output) < 2 or len(by_output) < len(set(readings)) or not key[0]:
            continue
        shared += 1
        for reading in by_output.values():
            for other in by_output.values():
                assert abs(reading.value - other.value) <= reading.error + other.error, (
                    key,
                    readings,
                )
    assert shared >= 12
    headlines = [finding["headline"] for finding in rendered["--json"]["findings"]]
    diagnosis = rendered["report"].partition("## Diagnosis")[2].partition("\n## ")[0]
    listed = re.findall(r"^\*\*(?:\d+\. )?(.*)\*\*$", re.sub(r"[\\`]", "", diagnosis), re.MULTILINE)
    assert listed == (headlines or [rendered["--json"]["summary"]["headline"]])
