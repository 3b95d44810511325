"""Orders detections by cost, and removes those that say the same thing twice."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace

from kvtop.diagnosis.detection import Detection
from kvtop.diagnosis.model import Kind

_KINDS_OF_WHOLE_PROGRAM = Kind.THREAD_CHURN, Kind.PROCESSES, Kind.GC
"""They state a rate of the program, which is the same whichever function is named."""


def rank(detections: Iterable[Detection]) -> list[Detection]:
    """Return the costliest detection of each kind and function, the worst first."""
    ordered = sorted(detections, key=lambda detection: detection.cost, reverse=True)
    explained = {
        detection.frame
        for detection in ordered
        if detection.frame and detection.kind is not Kind.CPU
    }
    groups = defaultdict[object, list[Detection]](list)
    for detection in ordered:
        if detection.kind is Kind.CPU and detection.frame in explained:
            detection.evaluation.reject("another finding says more about this function")
        elif detection.kind in _KINDS_OF_WHOLE_PROGRAM:
            groups[detection.kind].append(detection)
        elif Kind.GC in groups and detection.route and detection.route.waits_for_collector:
            groups[Kind.GC].append(detection)
        else:
            groups[detection.identity].append(detection)
    return [_merge(*group) for group in groups.values()]


def _merge(worst: Detection, *others: Detection) -> Detection:
    for other in others:
        other.evaluation.reject(f"merged into a costlier {worst.evidence.id}")
    return worst


def pair_with_cpu_saturation(problems: Sequence[Detection]) -> Sequence[Detection]:
    """Combine the top two problems into one if either is host CPU saturation.

    On a saturated host, neither tells the whole story: the program would be faster with more CPU
    time, and also if it needed less.
    """
    match problems:
        case [first, second, *rest] if Kind.CPU_WAIT in (first.kind, second.kind):
            # The requests screen shows that finding by itself.
            if (
                Kind.REQUESTS in (first.kind, second.kind)
                or first.route_name is not None
                or second.route_name is not None
            ):
                return problems
            if Kind.MEMORY in (first.kind, second.kind):
                return problems  # A leak has nothing to do with CPU time.
            if first.companion is not None or second.companion is not None:
                return problems
            return [replace(first, companion=second), *rest]
    return problems
