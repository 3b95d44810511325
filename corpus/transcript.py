"""Writes down all that kvtop says about a recording, for people to read."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from corpus.judge import statements
from corpus.replay import Report


def transcript(report: Report) -> str:
    """Return the findings and the summary, as indented lines."""
    lines = [line for statement in statements(report) for line in _lines(statement)]
    return "".join(f"  {line}\n" for line in lines or [report["no_findings"]])


def _lines(statement: dict[str, Any]) -> Iterator[str]:
    labels = " ".join(statement[key] for key in ("severity", "kind", "rule"))
    yield f"{statement['headline']}  [{labels}]"
    for row in statement["outline"]:
        amount = f"{row['share']:.0%}" if row["seconds"] is None else f"{row['seconds']:.3g} s"
        amount = row.get("measurement", amount)
        yield f"{amount:>12}  {'  ' * row['depth']}{row['text']}"
    if statement["evidence"]:
        yield f"    {statement['evidence']}"
    if statement["recommendation"]:
        yield f"    Try: {statement['recommendation']}"
