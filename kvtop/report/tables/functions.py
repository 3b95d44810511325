"""The function table of ``--once`` and reports, and the formatting of source locations."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import sqrt

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.model.profile.categories import Category, category
from kvtop.model.profile.frames import FrameKind, managed_frame
from kvtop.model.profile.labels import object_name
from kvtop.model.profile.languages.javascript import V8_BUILTINS_FILE
from kvtop.model.profile.locations import short_path
from kvtop.model.profile.model import Profile
from kvtop.model.profile.modules import display_name
from kvtop.model.profile.stacks import StackTable
from kvtop.report.blocks import Table, code_columns, number_columns
from kvtop.util.formatting import integer_text
from kvtop.util.sanitize import safe_text

MIN_SAMPLES_OF_SHARE = 3
"""The fewest samples that a function needs to be listed with a percentage. Any code that ran at all
can get one or two by chance.
"""
_MIN_SELF_PERCENT = 0.5
"""Functions with a smaller self percentage are omitted. They are not actionable, and could print as
0%."""
_MIN_SAMPLES_FOR_DECIMAL = 1000
"""The fewest samples for which percentages are shown with a decimal place. With fewer, a single
sample is worth more than 0.1%.
"""
_MAX_FILE_NAME_LENGTH = 60
_Z_95 = 1.96


class ReportedFunction(Struct, frozen=True):
    """A function's part of the CPU time. The fields are keys of ``--json``."""

    symbol: str
    object: str
    file: str
    line: int
    kind: str
    samples: int
    self_percent: float
    total_percent: float
    is_application: bool = False


def reported_function(table: StackTable, function: AppFunction) -> ReportedFunction:
    """Convert a function to a table row, with its display names and percentages."""
    frame = table.display_frame(function.frame)
    if frame.file:
        frame = replace(frame, line=function.line)
    return ReportedFunction(
        symbol=frame.symbol,
        object=frame.object,
        file=frame.file,
        line=frame.line,
        kind=frame.kind.name.lower(),
        samples=function.samples,
        self_percent=100 * function.self_share,
        total_percent=100 * function.total_share,
        is_application=category(frame) is Category.APPLICATION,
    )


def independent_share(profile: Profile) -> float:
    """Return the effective sample size as a fraction of the sample count, at most 1.

    It is below 1 if each stack from a runtime sampler stands in for several of perf's samples.
    """
    named = profile.runtime.share * profile.total
    return min(1.0, max(1, profile.runtime.effective_samples) / named) if named else 1.0


def with_enough_samples(
    functions: Sequence[ReportedFunction],
    samples_per_weight: float = 1.0,
    stacks_per_sample: float = 1.0,
) -> list[ReportedFunction]:
    """Return the functions that have enough samples for a meaningful percentage.

    ``stacks_per_sample`` is below 1 if each stack from a runtime sampler stands in for several of
    perf's samples. It scales down the counts of that runtime's functions.
    """

    def times_seen(function: ReportedFunction) -> int:
        samples = function.samples * samples_per_weight
        is_managed = function.kind == FrameKind.MANAGED.name.lower()
        return round(samples * stacks_per_sample if is_managed else samples)

    return [function for function in functions if times_seen(function) >= MIN_SAMPLES_OF_SHARE]


def function_table(
    functions: Sequence[ReportedFunction],
    observations: float,
    headings: tuple[str, str, str, str],
    weight_text: Callable[[int], str] = integer_text,
    with_error: bool = False,
) -> Table:
    """Return a table of the functions with notable self time, rounded to suit the sample size.

    ``observations`` is the number of independent samples, or 0 if the weights are not samples.
    ``headings`` name the columns for self share, total share, self weight and function.
    """
    places = 0 if 0 < observations < _MIN_SAMPLES_FOR_DECIMAL else 1
    has_error = with_error and observations > 0
    rows = []
    for function in functions:
        own = function.self_percent
        if own < _MIN_SELF_PERCENT:
            continue
        error = [f"±{_sampling_error(own, observations):.{places}f}"] if has_error else []
        rows.append(
            [
                f"{own:.{places}f}%",
                *error,
                f"{function.total_percent:.{places}f}%",
                weight_text(function.samples),
                _row_name(function),
                location_cell(
                    function.file, function.line, function.object, function.is_application
                ),
            ]
        )
    of_self, of_total, of_weight, of_name = headings
    numbers = number_columns(of_self, *(["±"] if has_error else []), of_total, of_weight)
    return Table(numbers + code_columns(of_name, "Location"), rows)


def _sampling_error(percent: float, observations: float) -> float:
    """Return the half-width of a 95% confidence interval, in percentage points."""
    return _Z_95 * sqrt(percent * max(0.0, 100 - percent) / observations)


def _row_name(function: ReportedFunction) -> str:
    return display_name(managed_frame(function.symbol, function.file))


def function_cell(function: AppFunction) -> str:
    """Return the `location_cell` of a function, or "" if it has no source file."""
    return location_cell(function.file, function.line, "", function.frame.is_launched)


def location_cell(file: str, line: int, object_file: str = "", is_launched: bool = False) -> str:
    """Return ``books.py:9``, or without a source file the library, such as ``libc``."""
    if file == V8_BUILTINS_FILE:
        return ""
    if not file:
        return safe_text(object_name(object_file).strip("[]"), _MAX_FILE_NAME_LENGTH)
    name = safe_text(short_path(file, is_launched), _MAX_FILE_NAME_LENGTH)
    return f"{name}:{line}" if line else name
