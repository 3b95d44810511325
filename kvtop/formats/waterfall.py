"""Draws one request as a waterfall: a bar per stage, followed by the stalls that delayed it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from kvtop.analysis.requests.stages import Request, Stage
from kvtop.events import STALL_NAMES
from kvtop.util.formatting import duration_text

# Both are shares of the request's latency.
_MIN_CAUSE_SHARE = 0.02  # A shorter bar would be about one cell wide.
_MIN_UNEXPLAINED_SHARE = 0.2

_MIN_NAME_WIDTH = 20
_MIN_LABEL_WIDTH = 8
_DURATION_WIDTH = 6
_COLUMN_GAPS = 3


class Bar(NamedTuple):
    """One row of the waterfall: a stage, or a cause of delay within the stage above it."""

    name: str
    label: str
    """The process in which the time was spent."""
    seconds: float
    parts: tuple[tuple[float, float], ...]
    """The (start, end) of each segment, in seconds since the start of the request."""
    is_cause: bool = False


def bars(request: Request) -> list[Bar]:
    """Return the rows of a request's waterfall, from top to bottom."""
    if any(stage.step is not None for stage in request.stages):
        return _measured_bars(request)
    rows = []
    for stage in request.stages:
        span = stage.began - request.began, stage.ended - request.began
        rows.append(Bar(stage.name, stage.process, stage.seconds, (span,)))
        rows += _cause_bars(request, stage)
    return rows


def _measured_bars(request: Request) -> list[Bar]:
    """Return one row for each kind of step. The kernel reports many that are tiny or recur."""
    spans_by_step: defaultdict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
    for stage in request.stages:
        span = stage.began - request.began, stage.ended - request.began
        spans_by_step[stage.name, stage.process].append(span)
    rows = _bars_of(spans_by_step, is_cause=False)
    min_seconds = _MIN_CAUSE_SHARE * request.seconds
    long = [bar for bar in rows if bar.seconds >= min_seconds]
    if short := [bar for bar in rows if bar.seconds < min_seconds]:
        long.append(Bar("shorter steps", "", sum(bar.seconds for bar in short), (), is_cause=True))
    return long


def _bars_of(
    spans_by_name: Mapping[tuple[str, str], Sequence[tuple[float, float]]], is_cause: bool
) -> list[Bar]:
    return [
        Bar(name, label, sum(end - start for start, end in spans), tuple(spans), is_cause)
        for (name, label), spans in spans_by_name.items()
    ]


def _cause_bars(request: Request, stage: Stage) -> list[Bar]:
    spans_by_cause: defaultdict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
    for cause in stage.causes:
        span = cause.began - request.began, cause.ended - request.began
        spans_by_cause[STALL_NAMES[cause.kind], cause.process].append(span)
    causes = _bars_of(spans_by_cause, is_cause=True)
    min_seconds = _MIN_CAUSE_SHARE * request.seconds
    rows = [bar for bar in causes if bar.seconds >= min_seconds and bar.name != stage.name]
    rows.sort(key=lambda bar: bar.parts[0])
    unexplained = stage.seconds - sum(bar.seconds for bar in causes)
    # The steps of a request that the program named itself need no further explanation.
    expects_causes = bool(stage.process) and not request.name
    if expects_causes and unexplained >= _MIN_UNEXPLAINED_SHARE * request.seconds:
        rows.append(Bar("not explained", "", unexplained, (), is_cause=True))
    return rows


def render_rows(rows: Sequence[Bar], seconds: float, width: int) -> list[tuple[str, str, str]]:
    """Return the caption, the bar and the duration of each row, together ``width`` cells wide.

    ``seconds`` is the length of the time axis.
    """
    names = [f"  {bar.name}" if bar.is_cause else bar.name for bar in rows]
    longest_name = max(map(len, names), default=0)
    longest_label = max((len(bar.label) for bar in rows), default=0)
    name_width = max(_MIN_NAME_WIDTH, min(width // 3, longest_name))
    label_width = max(_MIN_LABEL_WIDTH, min(width // 5, longest_label))
    bar_width = max(1, width - name_width - label_width - _DURATION_WIDTH - _COLUMN_GAPS)
    rendered = []
    for name, bar in zip(names, rows, strict=True):
        short_name = name if len(name) <= name_width else f"{name[: name_width - 1]}…"
        caption = f"{short_name:{name_width}} {bar.label[:label_width]:{label_width}} "
        duration = f" {duration_text(bar.seconds):>{_DURATION_WIDTH}}"
        rendered.append((caption, _draw_bar(bar, seconds, bar_width), duration))
    return rendered


def _draw_bar(bar: Bar, seconds: float, width: int) -> str:
    """Draw a bar's segments. Each is at least one cell wide."""
    cells = [" "] * width
    fill = "▒" if bar.is_cause else "█"
    for start, end in bar.parts:
        first = min(width - 1, int(start / seconds * width))
        last = max(first + 1, min(width, round(end / seconds * width)))
        cells[first:last] = fill * (last - first)
    return "".join(cells)


def title(request: Request) -> str:
    """Return the heading of a request's waterfall."""
    return f"{duration_text(request.seconds)}: {request.kind} of {request.client}"


def lines(request: Request, width: int = 78) -> list[str]:
    """Return the waterfall as lines of plain text, starting with its title."""
    return [title(request), *map("".join, render_rows(bars(request), request.seconds, width))]
