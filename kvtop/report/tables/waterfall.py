"""Draws one request as a waterfall: a bar per stage, followed by the stalls that delayed it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.requests.functions import FunctionFinder
from kvtop.analysis.requests.stages import (
    AnyRequest,
    ClusterRequest,
    ClusterStage,
    Request,
    Stage,
    total_duration,
)
from kvtop.diagnosis.wording.phrases import function_location
from kvtop.model.events import STALL_NAMES, ThreadState
from kvtop.model.profile.request_labels import shorten_request
from kvtop.util.formatting import duration_text

# Both are shares of the request's latency.
_MIN_CAUSE_SHARE = 0.02  # A shorter bar would be about one cell wide.
_MIN_UNEXPLAINED_SHARE = 0.2

_WITHOUT_FUNCTION = (
    ThreadState.RUNNABLE,
    ThreadState.STOPPED,
    ThreadState.UNOBSERVED,
    ThreadState.IDLE,
)
"""The stack that a thread has during these says nothing about the request."""

_MIN_NAME_WIDTH = 20
_MIN_LABEL_WIDTH = 8
_DURATION_WIDTH = 6
_COLUMN_GAPS = 3


class Bar(Struct, frozen=True):
    """One row of the waterfall: a stage, or a cause of delay within the stage above it."""

    name: str
    label: str
    """The process in which the time was spent."""
    seconds: float
    parts: tuple[tuple[float, float], ...]
    """The (start, end) of each segment, in seconds since the start of the request."""
    is_cause: bool = False
    is_text: bool = False
    """Whether it is only text about a neighboring row, such as the function of the stage above."""
    function: AppFunction | None = None
    """The function that the text names."""


def bars(request: AnyRequest, functions: FunctionFinder | None = None) -> list[Bar]:
    """Return the rows of a request's waterfall, from top to bottom."""
    if isinstance(request, Request):
        return _measured_bars(request, functions)
    rows = []
    for stage in request.stages:
        span = stage.began - request.began, stage.ended - request.began
        rows.append(Bar(stage.name, stage.process, stage.seconds, (span,)))
        rows += _cause_bars(request, stage)
    return rows


def longest_step(request: AnyRequest) -> tuple[str, float]:
    """Return the title and seconds of the longest bar. Recurring measured stages are one bar."""
    if isinstance(request, ClusterRequest):
        return request.longest_stage_title, request.longest_stage.seconds
    bar = max(bars(request), key=lambda bar: bar.seconds)
    return (
        bar.name if bar.label in ("", request.client) else f"{bar.name} {bar.label}"
    ), bar.seconds


def _measured_bars(request: Request, functions: FunctionFinder | None) -> list[Bar]:
    """Return one row for each kind of step. The kernel reports many that are tiny or recur."""
    by_step = defaultdict[tuple[str, str], list[Stage]](list)
    for stage in request.stages:
        by_step[stage.name, stage.process].append(stage)
    rows, short_seconds = [], 0.0
    for (name, process), stages in by_step.items():
        seconds = total_duration(stages)
        if seconds < _MIN_CAUSE_SHARE * request.seconds:
            short_seconds += seconds
            continue
        spans = tuple((each.began - request.began, each.ended - request.began) for each in stages)
        rows.append(Bar(name, process, seconds, spans))
        if functions is not None and (place := _place_of(stages, functions)):
            rows.append(place)
    if short_seconds:
        rows.append(Bar("shorter steps", "", short_seconds, (), is_cause=True))
    return rows


def _place_of(stages: Sequence[Stage], functions: FunctionFinder) -> Bar | None:
    """Say in which function some stages of one kind were; for a call, which function made it."""
    work = stages[0].work
    if work.state in _WITHOUT_FUNCTION:
        return None
    if work.state is not ThreadState.UPSTREAM:
        return _function_row("in", functions.function_during(stages))
    of_caller = [
        replace(stage, work=work._replace(pid=stage.pid, thread=stage.thread))
        for stage in stages
        if not stage.phase.is_for_others
    ]
    return _function_row("from", functions.function_during(of_caller))


def _function_row(preposition: str, function: AppFunction | None) -> Bar | None:
    if function is None:
        return None
    text = f"{preposition} {function_location(function)}"
    return Bar(text, "", 0.0, (), is_cause=True, is_text=True, function=function)


def _cause_bars(request: ClusterRequest, stage: ClusterStage) -> list[Bar]:
    spans_by_cause: defaultdict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
    for cause in stage.causes:
        span = cause.began - request.began, cause.ended - request.began
        spans_by_cause[STALL_NAMES[cause.kind], cause.process].append(span)
    causes = [
        Bar(name, label, sum(end - start for start, end in spans), tuple(spans), is_cause=True)
        for (name, label), spans in spans_by_cause.items()
    ]
    min_seconds = _MIN_CAUSE_SHARE * request.seconds
    rows = [bar for bar in causes if bar.seconds >= min_seconds and bar.name != stage.name]
    rows.sort(key=lambda bar: bar.parts[0])
    unexplained = stage.seconds - sum(bar.seconds for bar in causes)
    if stage.process and unexplained >= _MIN_UNEXPLAINED_SHARE * request.seconds:
        rows.append(Bar("not explained", "", unexplained, (), is_cause=True))
    return rows


def wrapped(rows: Sequence[Bar], width: int) -> list[Bar]:
    """Give each caption that does not fit beside its bar a row of its own, above that bar."""
    result = []
    max_name_width, max_label_width = _max_caption_widths(width)
    for bar in rows:
        fits = len(_indented_name(bar)) <= max_name_width and len(bar.label) <= max_label_width
        if bar.is_text or fits:
            result.append(bar)
        else:
            caption = f"{bar.name}  {bar.label}".rstrip()
            result.append(Bar(caption, "", 0.0, (), bar.is_cause, is_text=True))
            result.append(replace(bar, name="", label=""))
    return result


def _max_caption_widths(width: int) -> tuple[int, int]:
    return max(_MIN_NAME_WIDTH, width // 3), max(_MIN_LABEL_WIDTH, width // 5)


def _indented_name(bar: Bar) -> str:
    return f"  {bar.name}" if bar.is_cause else bar.name


def render_rows(rows: Sequence[Bar], seconds: float, width: int) -> list[tuple[str, str, str]]:
    """Return the caption, the bar and the duration of each row, together ``width`` cells wide.

    The rows must be `wrapped`. ``seconds`` is the length of the time axis.
    """
    names = list(map(_indented_name, rows))
    beside_bars = (name for name, bar in zip(names, rows, strict=True) if not bar.is_text)
    longest_name = max(map(len, beside_bars), default=0)
    longest_label = max((len(bar.label) for bar in rows), default=0)
    name_width = max(_MIN_NAME_WIDTH, longest_name)
    label_width = max(_MIN_LABEL_WIDTH, longest_label)
    bar_width = max(1, width - name_width - label_width - _DURATION_WIDTH - _COLUMN_GAPS)
    rendered = []
    for name, bar in zip(names, rows, strict=True):
        if bar.is_text:
            rendered.append((shorten_request(name, width), "", ""))
            continue
        caption = f"{name:{name_width}} {bar.label:{label_width}} "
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


def title(request: AnyRequest) -> str:
    """Return the heading of a request's waterfall."""
    return f"{duration_text(request.seconds)}: {request.name} of {request.client}"


def lines(
    request: AnyRequest, width: int = 78, functions: FunctionFinder | None = None
) -> list[str]:
    """Return the waterfall as lines of plain text, starting with its title."""
    rows = render_rows(wrapped(bars(request, functions), width), request.seconds, width)
    return [title(request), *map("".join, rows)]
