"""The phrases that the findings about a machine and about its services share."""

from __future__ import annotations

from kvtop.analysis.app_frames import AppFunction
from kvtop.diagnosis.machine_snapshot import ServiceName
from kvtop.diagnosis.units import percent
from kvtop.diagnosis.wording.phrases import function_location, function_name
from kvtop.model.profile.frames import FrameKind
from kvtop.util.formatting import significant, size_text


def service_label(service: ServiceName, name: str = "") -> str:
    """Return ``nginx (PID 80)``. ``name`` replaces the service's own."""
    return f"{name or service.name} (PID {service.pid})"


def service_headlines(
    service: ServiceName, predicate: str, function: AppFunction | None = None
) -> list[str]:
    """Return ever shorter ways to name the service and the function."""
    # "python3 export.py" is still recognizable as "export.py", but "python3 -c" not as "-c".
    last_word = service.name.rpartition(" ")[2]
    subjects = (
        service_label(service),
        service_label(service, "" if last_word.startswith("-") else last_word),
    )
    places = [""]
    if function is not None:
        name = function_name(function)
        shortest = name if " " in name else name.rpartition(".")[2]
        names = function_location(function), function_location(function, shortest), name, shortest
        places[:0] = [f", in {each}" for each in names]
    forms = [f"{subject} {predicate}{place}" for place in places for subject in subjects]
    return [f"{forms[0]} (container {service.container})", *forms] if service.container else forms


def rate_text(bytes_per_second: float) -> str:
    """Format a rate with two significant digits."""
    return f"{size_text(significant(bytes_per_second, 2))}/s"


def share_sentence(function: AppFunction | None, whole: str) -> str:
    """Say which share of ``whole`` a function has, if one is known."""
    if function is None:
        return ""
    # A runtime's functions are read only once its process is among the busiest.
    has = "has at least" if function.frame.kind is FrameKind.MANAGED else "has"
    return f"{function_location(function)} {has} {percent(function.total_share)} of {whole}."
