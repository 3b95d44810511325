"""A diagnosis as blocks, for ``--once`` and for reports."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from kvtop.diagnosis.model import Finding
from kvtop.report.blocks import Block, Text, Tree


def finding_blocks(findings: Sequence[Finding], with_advice: bool) -> Iterator[Block]:
    """Yield the headline, the outline and the detail of each. Several are numbered."""
    for number, finding in enumerate(findings, 1):
        rank = f"{number}. " if len(findings) > 1 else ""
        yield Text(rank + finding.headline, is_strong=True)
        yield Tree(finding.outline)
        if finding.detail:
            yield Text(finding.detail)
        if with_advice and finding.recommendation:
            yield Text(f"Try: {finding.recommendation}")
