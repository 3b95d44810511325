"""Formats the percentages in findings, so that all of them are rounded alike."""

from __future__ import annotations


def percent(share: float) -> str:
    """Format a share (0..1) as a whole percentage, capped at 100%."""
    return f"{100 * min(1.0, share):.0f}%"
