"""What ``--push`` tells ``--metrics`` about itself."""

from __future__ import annotations

from msgspec import Struct


class PushStatus(Struct, frozen=True):
    """The state of the delivery. Failures and losses are counted since kvtop started."""

    failures: int
    """Attempts to deliver the spool that failed."""
    lost_batches: int
    spool_bytes: int
    spool_limit_bytes: float
