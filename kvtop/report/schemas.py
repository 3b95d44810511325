"""The JSON Schemas of kvtop's output for scripts.

The schema files in docs/schemas are written by hand and are the contract. The tests validate real
output against them, and they are installed as the documentation of every key.
"""

from __future__ import annotations

from math import isfinite
from typing import Any

from msgspec import Struct

from kvtop import __version__
lazy from kvtop.analysis.functions.app_frames import AppFunction
lazy from kvtop.diagnosis.model import Finding, OutlineRow


class Schema(Struct, frozen=True):
    """One kind of JSON document."""

    name: str
    version: int
    """The schema's version. Increment it if a published key is removed or renamed, or changes its
    type, unit or meaning."""

    @property
    def id(self) -> str:
        """The value of the key ``schema`` in a document."""
        return f"kvtop-{self.name}/{self.version}"

    def document(self, content: dict[str, Any], is_full: bool) -> dict[str, Any]:
        """Return the content with a schema header, and with infinity and NaN replaced by None."""
        header = {"schema": self.id, "kvtop": __version__, "full": is_full}
        return header | {key: _without_infinities(value) for key, value in content.items()}


REPORT = Schema("report", 3)
"""The output of ``kvtop --json``, with or without ``--once``."""
DIFF = Schema("diff", 6)
"""The output of ``kvtop diff --format json``."""
DUMP = Schema("dump", 1)
"""The output of ``kvtop dump --json``."""
STAT = Schema("stat", 1)
"""The output of ``kvtop stat --json``."""


def finding_keys(finding: Finding) -> dict[str, Any]:
    """Return a finding's JSON fields that the report and diff schemas share."""
    return {
        "rule": finding.rule_id,
        "text": finding.text,
        "headline": finding.headline,
        "outline": [outline_row(row) for row in finding.outline],
        "evidence": finding.detail,
        "recommendation": finding.recommendation,
        **source_location(finding.function),
    }


def outline_row(row: OutlineRow) -> dict[str, Any]:
    """Return one row of a finding's time breakdown as JSON."""
    content = {"depth": row.depth, "text": row.text, "share": row.share, "seconds": row.seconds}
    if row.state is not None:
        content["state"] = row.state
    if row.is_measurement:
        content["measurement"] = row.amount
    if row.seconds_before is not None:
        content["seconds_before"] = row.seconds_before
    return content | source_location(row.function)


def source_location(function: AppFunction | None) -> dict[str, Any]:
    """Return the ``function``, ``file`` and ``line`` JSON fields. Unknown values are None."""
    if function is None:
        return {"function": None, "file": None, "line": None}
    return {
        "function": function.symbol,
        "file": function.file or None,
        "line": function.line or None,
    }


def _without_infinities(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _without_infinities(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_without_infinities(item) for item in value]
    if isinstance(value, float) and not isfinite(value):
        return None
    return value
