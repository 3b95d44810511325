"""One request as bars on a time axis: its stages, and under each what held it up."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from kvtop.analysis.requests.stages import Request, Stage
from kvtop.util.formatting import duration_text


class Bar(NamedTuple):
    """``parts`` are (began, ended) in seconds since the request began."""

    name: str
    label: str
    """The process that it was in."""
    seconds: float
    parts: tuple[tuple[float, float], ...]
    is_cause: bool = False


def bars(request: Request) -> list[Bar]:
    all_bars = []
    for stage in request.stages:
        part = stage.began - request.began, stage.ended - request.began
        all_bars.append(Bar(stage.name, stage.process, stage.seconds, (part,)))
        all_bars += _cause_bars(request, stage)
    return all_bars


def _cause_bars(request: Request, stage: Stage) -> list[Bar]:
    parts: defaultdict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
    for cause in stage.causes:
        part = cause.began - request.began, cause.ended - request.began
        parts[cause.kind.value, cause.process].append(part)
    all_bars = [
        Bar(kind, label, sum(ended - began for began, ended in ranges), tuple(ranges), True)
        for (kind, label), ranges in parts.items()
    ]
    rest = stage.seconds - sum(bar.seconds for bar in all_bars)
    kept = [
        bar for bar in all_bars if bar.seconds >= 0.02 * request.seconds and bar.name != stage.name
    ]
    kept.sort(key=lambda bar: bar.parts[0])
    if rest >= 0.2 * request.seconds and stage.process and not request.name:
        kept.append(Bar("not explained", "", rest, (), True))
    return kept


def render_rows(shown: Sequence[Bar], seconds: float, width: int) -> list[tuple[str, str, str]]:
    """The name before each bar, the bar itself and its duration; the axis has ``seconds``."""
    names = [f"  {bar.name}" if bar.is_cause else bar.name for bar in shown]
    name_width = max(20, min(width // 3, max(map(len, names), default=0)))
    label_width = max(8, min(width // 5, max((len(bar.label) for bar in shown), default=0)))
    bar_width = max(1, width - name_width - label_width - 9)
    rows = []
    for name, bar in zip(names, shown, strict=True):
        cells = [" "] * bar_width
        for began, ended in bar.parts:
            first = min(bar_width - 1, int(began / seconds * bar_width))
            last = max(first + 1, min(bar_width, round(ended / seconds * bar_width)))
            cells[first:last] = ("▒" if bar.is_cause else "█") * (last - first)
        short = name if len(name) <= name_width else f"{name[: name_width - 1]}…"
        head = f"{short:{name_width}} {bar.label[:label_width]:{label_width}} "
        rows.append((head, "".join(cells), f" {duration_text(bar.seconds):>6}"))
    return rows


def title(request: Request) -> str:
    return f"{duration_text(request.seconds)}: {request.kind} of {request.client}"


def lines(request: Request, width: int = 78) -> list[str]:
    """The waterfall as plain text."""
    return [title(request), *map("".join, render_rows(bars(request), request.seconds, width))]
