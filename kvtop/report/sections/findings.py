"""A diagnosis as blocks, for ``--once`` and for reports."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from kvtop.diagnosis.model import Finding
from kvtop.report.blocks import Block, Text, Tree


def finding_blocks(
    findings: Sequence[Finding], with_advice: bool, width: int = 0
) -> Iterator[Block]:
    """Yield the headline, the outline and the detail of each. Several are numbered.

    With a ``width``, a headline has the longest form that fits one line.
    """
    for number, finding in enumerate(findings, 1):
        rank = f"{number}. " if len(findings) > 1 else ""
        headline = finding.headline_within(width - len(rank)) if width else finding.headline
        yield Text(rank + headline, is_strong=True)
        yield Tree(finding.outline)
        if detail := finding.detail_below(headline):
            yield Text(detail)
        if with_advice and finding.recommendation:
            yield Text(f"Try: {finding.recommendation}")
