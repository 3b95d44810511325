"""The latency from which collectors, analysis and diagnosis all call a request slow."""

from __future__ import annotations

SLOW_SECONDS = 0.05
"""Less feels immediate, and this is ten times what a healthy cluster's writes and reads take.

Each user chooses the figure that it compares with this, and for how long that has to last.
"""
