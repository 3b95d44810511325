"""Formats the object that `data.make_report` builds as JSON, in the schema ``kvtop-report``.

The short form leaves keys out, but never renames one or shortens a list. So a script that reads
it also works with ``--full``.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

from kvtop.formats.schemas import REPORT

_SHORT_KEYS = (
    "time",
    "target",
    "command",
    "findings",
    "no_findings",
    "summary",
    "requests",
    "profile",
    "collectors",
    "hosts",
    "explain",
    "run",
)
"""The diagnosis, and what is needed to judge whether it can be trusted."""
_SHORT_PROFILE_KEYS = "seconds", "samples", "event", "no_samples"
_SHORT_REQUESTS_KEYS = "total", "not_measurable", "traced_share", "not_measured"


def format_json(report: dict[str, Any], is_full: bool) -> str:
    """Return the report as one line of ASCII."""
    content = report if is_full else _short_form(report)
    return json.dumps(REPORT.document(content, is_full))


def _short_form(report: dict[str, Any]) -> dict[str, Any]:
    short = _only(report, _SHORT_KEYS)
    short["findings"] = [_short_finding(finding) for finding in report["findings"]]
    if report["summary"] is not None:
        short["summary"] = _short_finding(report["summary"])
    short["profile"] = _only(report["profile"], _SHORT_PROFILE_KEYS)
    if report["requests"] is not None:
        short["requests"] = _only(report["requests"], _SHORT_REQUESTS_KEYS)
    return short


def _short_finding(finding: dict[str, Any]) -> dict[str, Any]:
    """Leave out the hot path, which can take several kB. The evidence names its last calls."""
    return {key: value for key, value in finding.items() if key != "hot_path"}


def _only(content: dict[str, Any], keys: Sequence[str]) -> dict[str, Any]:
    return {key: content[key] for key in keys if key in content}
