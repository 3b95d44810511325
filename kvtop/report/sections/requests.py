"""The section on the slowest request."""

from __future__ import annotations

from math import inf

from kvtop.analysis.requests.blocking_thread import explain_slow_requests
from kvtop.diagnosis.messages.requests import describe_explanation
from kvtop.formats import waterfall
from kvtop.report.blocks import Block, Code, Text
from kvtop.report.source import RecordedRun


def slowest_request(recorded: RecordedRun) -> list[Block]:
    """Explain the slow requests, and show the slowest one as a waterfall."""
    explanation = explain_slow_requests(recorded.state, -inf, inf)
    if not explanation.requests:
        return []
    message = describe_explanation(explanation)
    return [
        Text(f"{message.headline}. {message.detail}".rstrip()),
        Code(list(waterfall.lines(explanation.requests[0]))),
    ]
