"""The output of ``--explain``: the measurements of every row that was tried."""

from __future__ import annotations

from kvtop.diagnosis.model import Diagnosis
from kvtop.util.sanitize import safe_text


def explain(diagnosis: Diagnosis) -> list[str]:
    """Return the rows that apply, and then for each other row the condition that failed."""
    if not diagnosis.rows:
        return [f"No row was tried: {diagnosis.pending or 'nothing was measured'}"]
    lines = []
    for result in sorted(diagnosis.rows, key=lambda result: not result.applies):
        subject = f" [{result.subject}]" if result.subject else ""
        lines.append(f"{result.row_id}{subject}: {'APPLIES' if result.applies else 'no match'}")
        lines += (
            f"  {'yes' if check.passed else 'no ':3}  {check.condition}: measured {check.value}"
            for check in result.checks
        )
    return [safe_text(line) for line in lines]
