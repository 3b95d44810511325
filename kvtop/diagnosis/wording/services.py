"""The phrases that the findings about a whole machine (``kvtop -a``) share.

A service is a group of processes that is listed as one, such as nginx with its workers.
"""

from __future__ import annotations

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.diagnosis.machine.snapshot import ServiceName
from kvtop.diagnosis.units import percent
from kvtop.diagnosis.wording.phrases import function_location, optional
from kvtop.model.profile.frames import FrameKind
from kvtop.util.formatting import significant, size_text


def service_label(service: ServiceName) -> str:
    """Return a label like ``nginx (PID 80)``."""
    return f"{service.name} (PID {service.pid})"


def service_headline(service: ServiceName, predicate: str, function: AppFunction | None) -> str:
    """Return a text like ``nginx (PID 80) uses 1.0 of 2 cores, in f (a.c:3) (container web)``."""
    place = f", in {function_location(function)}" if function else ""
    container = optional(" (container ", service.container, ")")
    return f"{service_label(service)} {predicate}{place}{container}"


def rate_text(bytes_per_second: float) -> str:
    """Format a rate with two significant digits."""
    return f"{size_text(significant(bytes_per_second, 2))}/s"


def share_sentence(function: AppFunction | None, whole: str) -> str:
    """Return a sentence that states a function's share of ``whole``, or "" without a function.

    ``whole`` is a phrase such as "its CPU time".
    """
    if function is None:
        return ""
    # A runtime's stacks are sampled only after its process becomes one of the busiest, so the share
    # is a lower bound.
    share = percent(function.total_share)
    is_lower_bound = function.frame.kind is FrameKind.MANAGED and share != percent(1)
    has = "has at least" if is_lower_bound else "has"
    return f"{function_location(function)} {has} {share} of {whole}."
