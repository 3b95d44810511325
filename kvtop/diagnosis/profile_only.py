"""The diagnosis of a profile that has stacks but no other measurements, such as a folded file."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from kvtop.analysis.app_frames import AppStacks, dominant_function
from kvtop.analysis.function_tables import CpuFunctions
from kvtop.analysis.wall_time.thread_state import ThreadState
from kvtop.diagnosis.context import Context, Wait
from kvtop.diagnosis.detection import Detection
from kvtop.diagnosis.messages.base import MAX_HEADLINE_LENGTH
from kvtop.diagnosis.messages.phrases import function_location
from kvtop.diagnosis.model import Diagnosis, View
from kvtop.diagnosis.render import render
from kvtop.diagnosis.rules.cpu import CpuHotspot
from kvtop.diagnosis.statement import Tables
from kvtop.profile.stacks import StackTable
from kvtop.util.sanitize import safe_text

MIN_SAMPLES = 50
"""With fewer, a share of 30% is uncertain by more than 12 points."""


def diagnose_profile(
    table: StackTable, counts: Mapping[int, int], samples: int | None, is_cpu_time: bool
) -> Diagnosis:
    """Name the function that takes the most time. ``counts`` may be samples or times.

    ``samples`` is the number of samples behind them, or None if it is unknown.
    """
    if samples is not None and samples < MIN_SAMPLES:
        return Diagnosis(pending=f"A diagnosis needs at least {MIN_SAMPLES} samples")
    cpu = CpuFunctions(tuple(AppStacks(table).functions(counts)), sum(counts.values()), counts, 0.0)
    function = dominant_function(cpu.functions)
    if function is None:
        return Diagnosis(pending="No function stands out")
    context = Context(Wait(ThreadState.ON_CPU), function)
    hotspot = CpuHotspot()
    detection = Detection(
        hotspot, hotspot.kind, View.FLAMEGRAPH, function.total_share, function, context
    )
    finding = render(detection, Tables(cpu=lambda: cpu, waits=lambda: ()))
    if not is_cpu_time:
        headline = f"{function_location(function)} takes {function.total_share:.0%} of the time"
        finding = replace(finding, headline=safe_text(headline, MAX_HEADLINE_LENGTH), detail="")
    return Diagnosis((finding,))
