"""The diagnosis of a profile that has stacks but no other measurements, such as a folded file."""

from __future__ import annotations

from collections.abc import Mapping

from kvtop.analysis.app_frames import AppStacks, dominant_function
from kvtop.analysis.function_tables import CpuFunctions
from kvtop.analysis.wall_time.thread_state import ThreadState
from kvtop.diagnosis.context import Context, Wait
from kvtop.diagnosis.detection import Detection
from kvtop.diagnosis.model import Diagnosis, View
from kvtop.diagnosis.render import render
from kvtop.diagnosis.rules.cpu import CpuHotspot
from kvtop.diagnosis.statement import Tables
from kvtop.profile.stacks import StackTable

MIN_SAMPLES = 50
"""With fewer, a share of 30% is uncertain by more than 12 points."""


def diagnose_profile(table: StackTable, counts: Mapping[int, int], unit: str) -> Diagnosis:
    """Name the function that uses the most CPU time. Such a profile says nothing about waits."""
    if unit != "samples":
        return Diagnosis(pending=f"A diagnosis needs CPU samples, but this profile has {unit}")
    samples = sum(counts.values())
    if samples < MIN_SAMPLES:
        return Diagnosis(pending=f"A diagnosis needs at least {MIN_SAMPLES} samples")
    cpu = CpuFunctions(tuple(AppStacks(table).functions(counts)), samples, counts, 0.0)
    function = dominant_function(cpu.functions)
    if function is None:
        return Diagnosis(pending="No function stands out")
    context = Context(Wait(ThreadState.ON_CPU), function)
    hotspot = CpuHotspot()
    detection = Detection(
        hotspot, hotspot.kind, View.FLAMEGRAPH, function.total_share, function, context
    )
    return Diagnosis((render(detection, Tables(cpu=lambda: cpu, waits=lambda: ())),))
