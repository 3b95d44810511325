"""Keeps the order and the numbers of findings steady while the measurements merely fluctuate."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import fields, is_dataclass, replace
from math import isclose

from msgspec import Struct

from kvtop.analysis.app_frames import AppFunction
from kvtop.diagnosis.bottleneck import INCUMBENT_ADVANTAGE
from kvtop.diagnosis.detection import Detection
from kvtop.model.profile.frames import FrameKind
from kvtop.util.records import PartlyCompared
from kvtop.util.steady_order import steady_order

RELATIVE_TOLERANCE = 0.1
"""A number that is shown is kept until the measurement differs from it by more than this."""


def stabilize(shown: Sequence[Detection], current: Iterable[Detection]) -> list[Detection]:
    """Return the current detections in the order, and with the evidence, that is already shown.

    A detection moves up only if it clearly costs more than the one above it.
    """
    previous = {detection.identity: detection for detection in shown}
    ordered = steady_order(
        shown,
        current,
        identity=lambda detection: detection.identity,
        outweighs=lambda lower, upper: lower.cost > INCUMBENT_ADVANTAGE * upper.cost,
    )
    return [_keep_evidence(previous.get(detection.identity), detection) for detection in ordered]


def _keep_evidence(shown: Detection | None, current: Detection) -> Detection:
    if shown is None or not _is_similar(shown, current):
        return current
    return replace(shown, cost=current.cost, evaluation=current.evaluation)


def _is_similar(old: object, new: object) -> bool:
    """Compare two values field by field, allowing numbers to differ a little.

    Evidence of two different rules is never similar. Fields that equality ignores are ignored.
    """
    if type(old) is not type(new):
        return False
    if isinstance(old, AppFunction) and isinstance(new, AppFunction):
        return _is_same_function(old, new)
    if isinstance(old, int | float) and isinstance(new, int | float):
        return isclose(old, new, rel_tol=RELATIVE_TOLERANCE)
    if isinstance(old, Struct):
        ignored = old.incidental if isinstance(old, PartlyCompared) else ()
        names = [name for name in old.__struct_fields__ if name not in ignored]
    elif is_dataclass(old):
        names = [field.name for field in fields(old) if field.compare]
    else:
        return old == new
    return all(_is_similar(getattr(old, name), getattr(new, name)) for name in names)


def _is_same_function(old: AppFunction, new: AppFunction) -> bool:
    if (old.frame, old.file, old.within) != (new.frame, new.file, new.within):
        return False
    # Neighboring Python lines take turns as the busiest one. Other lines change only when a better
    # one has been resolved.
    both_sampled = old.frame.kind is FrameKind.MANAGED and old.line > 0 and new.line > 0
    return both_sampled or old.line == new.line
