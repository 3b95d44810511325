"""The diagnosis of a profile that has stacks but no other measurements, such as a folded file."""

from __future__ import annotations

from msgspec.structs import replace

from kvtop.analysis.function_tables import CpuFunctions, listed_functions, program_functions
from kvtop.analysis.hot_path import HotPath, hot_paths_for
from kvtop.diagnosis.context import Context, Wait
from kvtop.diagnosis.detection import Detection
from kvtop.diagnosis.messages.base import MAX_HEADLINE_LENGTH
from kvtop.diagnosis.messages.phrases import function_location
from kvtop.diagnosis.model import Diagnosis, View
from kvtop.diagnosis.render import render
from kvtop.diagnosis.rules.cpu import CpuHotspot, FlatProfile, SlowImport
from kvtop.diagnosis.rules.summary import EventHotspot
from kvtop.diagnosis.statement import Tables
from kvtop.model.events import ThreadState
from kvtop.model.profile.model import Profile
from kvtop.util.sanitize import safe_text

MIN_SAMPLES = 50
"""With fewer, a share of 30% is uncertain by more than 12 points."""


def diagnose_profile(profile: Profile, samples: int | None, is_cpu_time: bool) -> Diagnosis:
    """Name the function that takes the most time. The weights may be samples or times.

    ``samples`` is the number of samples behind them, or None if it is unknown.
    """
    if samples is not None and samples < MIN_SAMPLES:
        return Diagnosis(pending=f"A diagnosis needs at least {MIN_SAMPLES} samples")
    path = hot_paths_for(profile.table).find(profile.counts)
    if path is None or path.is_flat:
        return Diagnosis(pending="No function stands out")
    functions = listed_functions(profile.table, profile.counts)
    cpu = CpuFunctions(tuple(functions), profile)
    finding = render(_hot_path_detection(path), Tables(cpu=lambda: cpu, waits=lambda: ()))
    if not is_cpu_time:
        headline = f"{function_location(path.end)} takes {path.end.total_share:.0%} of the time"
        finding = replace(finding, headline=safe_text(headline, MAX_HEADLINE_LENGTH), detail="")
    return Diagnosis((finding,))


def _hot_path_detection(path: HotPath) -> Detection:
    """Return what a hot path shows without any other measurement."""
    evidence = SlowImport.on_path(path) or (FlatProfile() if path.is_flat else CpuHotspot())
    context = Context(Wait(ThreadState.ON_CPU), path.end, hot_path=path)
    share = path.end.total_share
    return Detection(evidence, evidence.kind, View.FLAMEGRAPH, share, path.end, context)


def diagnose_event(profile: Profile, event: str) -> Diagnosis:
    """Name the function with the most samples of an event that is not time."""
    table, counts = profile.table, profile.counts
    functions = program_functions(table, counts) or listed_functions(table, counts)
    if not functions or profile.total < MIN_SAMPLES:
        return Diagnosis(pending=f"A diagnosis needs at least {MIN_SAMPLES} samples")
    hotspot = EventHotspot.among(event, functions)
    detection = Detection(hotspot, hotspot.kind, View.FLAMEGRAPH, hotspot.share, hotspot.function)
    tables = Tables(cpu=lambda: CpuFunctions((), profile), waits=lambda: ())
    return Diagnosis(summary=render(detection, tables))
