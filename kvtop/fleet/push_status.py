"""What ``--push`` tells ``--metrics`` about itself."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PushStatus:
    """The state of the delivery. Failures and losses are counted since kvtop started."""

    failures: int
    """Attempts to deliver the spool that failed."""
    lost_batches: int
    spool_bytes: int
    spool_limit_bytes: float
