"""Whatever two outputs of one run both show is the same figure: all of them, found by reading them.

The runs are real ones of eleven kinds of programs, a few seconds each (fixtures/runs).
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
from kvtop.cli.print_report import format_report, make_report
from kvtop.recording.reader import Recording
from kvtop.session.replay import ReplaySession
from tests.factories.session import config

RUNS = sorted((Path(__file__).parents[1] / "fixtures" / "runs").glob("*.kvtop"))
NOISE = {"percent", "share", "before", "mean", "of", "all", "s"}
"""Words of headings and keys that say how a figure is written, not which it is."""
NUMBER = re.compile(r"[-+]?[\d,]+(\.\d+)?(?:\s?(ms|µs|MB))?")
UNITS = {"ms": 1e-3, "µs": 1e-6, "MB": 1e6}


class Figure(NamedTuple):
    """``error`` is what rounding may have taken from it."""

    output: str
    value: float
    error: float


Key = tuple[str, frozenset[str]]
"""What a figure is of, and its name in words."""


def words(*texts: str) -> frozenset[str]:
    found = re.findall(r"[a-z0-9.-]+", " ".join(texts).lower().replace("_", " "))
    return frozenset(found) - NOISE


def read(text: str) -> tuple[float, float] | None:
    """A figure as it is printed: 43.5 %, 1,234."""
    match = NUMBER.match(text.strip())
    if match is None:
        return None
    digits, unit = len((match[1] or ".")[1:]), UNITS.get(match[2], 1.0)
    value = float(match[0].removesuffix(match[2] or "").replace(",", ""))
    return unit * value, unit * (0.5 * 10.0**-digits + 1e-9)


def in_json(data: Any, path: tuple[str, ...] = (), of: str = "") -> Iterator[tuple[Key, float]]:
    """Every number, by the name of the thing that it is told of and the keys above it."""
    if isinstance(data, dict):
        name = str(data.get("symbol") or data.get("name") or "")
        if name:
            # C, the kernel and the interpreter have tables of their own.
            table = "everything " if "hot_symbols" in path else ""
            path, of = (), table + name
        for key, value in data.items():
            yield from in_json(value, (*path, key), of)
    elif isinstance(data, list):
        for value in data:
            yield from in_json(value, path, of)
    elif isinstance(data, int | float) and not isinstance(data, bool):
        scale = 100 if path[-1].endswith("share") else 1
        yield (of.removesuffix("/s"), words(*path)), scale * data


def in_markdown(text: str) -> Iterator[tuple[Key, str]]:
    """Every cell of every table, by its row's name and its column's heading."""
    table, head = "", list[str]()
    for line in text.splitlines():
        if line.startswith("**"):
            # Of one target or role, or of everybody.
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
            at = head.index("Function") if "Function" in head else 0
            for name, cell in zip(head, cells, strict=False):
                yield (table + cells[at], words(name)), cell


def in_text(text: str) -> Iterator[tuple[Key, str]]:
    """The tables of functions of ``--once``."""
    head = ""
    for line in text.splitlines():
        if line.split()[:3] == ["SELF", "TOTAL", "SAMPLES"]:
            head = "everything " if "EVERYTHING" in line else ""
        elif match := re.match(r" *([\d.]+)% *([\d.]+)% +([\d,]+)  (.+?)  \[", line):
            for name, cell in zip(("self", "total", "samples"), match.groups(), strict=False):
                yield (head + match[4], words(name)), cell


async def outputs(path: Path, capsys: pytest.CaptureFixture[str]) -> dict[str, Any]:
    """What each output says of the whole run, as data or text."""
    session = ReplaySession(config(), Recording.open(path), inf)
    await session.start()
    told = make_report(session, inf)
    found: dict[str, Any] = {"--json": told, "--once": format_report(told)}
    for name, argv in {
        "report": ["report", str(path), "-o", "-", "--format", "markdown"],
        "diff": ["diff", str(path), str(path), "--format", "json"],
        "diff --everything": ["diff", str(path), str(path), "--format", "json", "--everything"],
    }.items():
        assert main(argv) == 0
        found[name] = capsys.readouterr().out
    return found


def figures(said: dict[str, Any]) -> dict[Key, list[Figure]]:
    found: defaultdict[Key, list[Figure]] = defaultdict(list)
    for output in ("--json", "diff", "diff --everything"):
        data = json.loads(said[output]) if isinstance(said[output], str) else said[output]
        for (of, name), value in in_json(data):
            of = f"everything {of}" if "--everything" in output else of
            found[of, name].append(Figure(output, value, 1e-6 * abs(value)))
    for output, cells in (
        ("report", in_markdown(said["report"])),
        ("--once", in_text(said["--once"])),
    ):
        for key, cell in cells:
            if (number := read(cell)) is not None:
                found[key].append(Figure(output, *number))
    return found


@pytest.mark.parametrize("path", RUNS, ids=lambda path: path.stem)
async def test_what_two_outputs_show_is_the_same(
    path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    said = await outputs(path, capsys)
    shared = 0
    for key, told in figures(said).items():
        by_output = {one.output: one for one in told}
        # Where an output has several of a name, as in the tables of roles, it is another thing.
        if len(by_output) < 2 or len(by_output) < len(set(told)) or not key[0]:
            continue
        shared += 1
        for one in by_output.values():
            for other in by_output.values():
                assert abs(one.value - other.value) <= one.error + other.error, (key, told)
    assert shared >= 12
    found = [one["text"] for one in said["--json"]["findings"]]
    findings_section = said["report"].partition("## Recommendations")[0]
    listed = re.findall(r"^\d+\. (.*)$", re.sub(r"\\|\*\*", "", findings_section), re.MULTILINE)
    assert [text.removesuffix(".") + "." for text in found] == listed
