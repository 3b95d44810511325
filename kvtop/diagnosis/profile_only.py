"""The diagnosis of a profile that has stacks but no other measurements, such as a folded file."""

from __future__ import annotations

from kvtop.analysis.function_tables import CpuFunctions, listed_functions, program_functions
from kvtop.analysis.outline.causes import causes
from kvtop.analysis.outline.model import Outline, portions_of
from kvtop.analysis.outline.tree import outline_of
from kvtop.diagnosis.context import Context, Wait
from kvtop.diagnosis.detection import Detection
from kvtop.diagnosis.model import Diagnosis, View
from kvtop.diagnosis.render import Tables, render
from kvtop.diagnosis.rules.cpu import rule_for
from kvtop.diagnosis.rules.summary import EventHotspot
from kvtop.model.events import ThreadState
from kvtop.model.profile.model import Profile

MIN_SAMPLES = 50
"""With fewer, a share of 30% is uncertain by more than 12 points."""
_TOO_FEW = Diagnosis(pending=f"A diagnosis needs at least {MIN_SAMPLES} samples")


def diagnose_profile(profile: Profile, samples: int | None, is_cpu_time: bool) -> Diagnosis:
    """Say where the time goes. The weights may be samples or times.

    ``samples`` is the number of samples behind them, or None if it is unknown.
    """
    if samples is not None and samples < MIN_SAMPLES:
        return _TOO_FEW
    outline = outline_of(profile.table, portions_of(profile.counts))
    cause = next((part for part in causes(outline) if part.function), None)
    function, rule = None if cause is None else cause.function, rule_for(cause)
    context = Context(Wait(ThreadState.ON_CPU), function)
    detection = Detection(rule, rule.kind, View.FLAMEGRAPH, 1.0, function, context)
    cpu = CpuFunctions(tuple(listed_functions(profile.table, profile.counts)), profile)
    quantity = "CPU time" if is_cpu_time else "the time"
    finding = render(detection, Tables(lambda: cpu, lambda: outline, quantity=quantity))
    return Diagnosis((finding,)) if cause else Diagnosis(summary=finding)


def diagnose_event(profile: Profile, event: str) -> Diagnosis:
    """Name the function with the most samples of an event that is not time."""
    table, counts = profile.table, profile.counts
    functions = program_functions(table, counts) or listed_functions(table, counts)
    if not functions or profile.total < MIN_SAMPLES:
        return _TOO_FEW
    hotspot = EventHotspot.among(event, functions)
    detection = Detection(hotspot, hotspot.kind, View.FLAMEGRAPH, hotspot.share, hotspot.function)
    return Diagnosis(summary=render(detection, Tables(lambda: CpuFunctions((), profile), Outline)))
