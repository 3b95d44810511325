"""Turns a route's table into the lines that the route screen, ``--once``, JSON and reports show."""

from __future__ import annotations

import dataclasses
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.outline.tree import MIN_SHARE_OF_CHAIN
from kvtop.analysis.requests.functions import MIN_SHARE_TO_EXAMINE, FunctionFinder
from kvtop.analysis.requests.routes import Route, Traffic
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import MAX_RATIO_OF_CLOSEST, Reason, RouteTable, Row, Times
from kvtop.diagnosis.model import Finding
from kvtop.diagnosis.units import percent
from kvtop.diagnosis.wording.phrases import function_name
from kvtop.diagnosis.wording.rows import reason_text, row_title, work_text
from kvtop.model.events import ThreadState
from kvtop.report.tables.routes import main_routes
from kvtop.util.formatting import duration_text, plural, rounded_number

PART_MARK = "└ "
MIN_SHARE_OF_ROW = MIN_SHARE_TO_EXAMINE
"""Of the mean or of the slowest requests. Smaller rows have no functions, and are folded."""
MIN_SHARE_OF_DIVIDED_ROW = 0.1
"""Of the same totals. Nobody would act on a part of a smaller row."""
MIN_SHARE_OF_PART = 0.15
"""Of its row."""
MAX_PARTS = 3
_SHARE_OF_MINIMUM_TO_STAY = 0.5
"""A line on a live screen stays until it is this far below its minimum, so it does not flicker."""
_MIN_RATIO_TO_OVERTAKE = 1.15
"""A line on a live screen moves up only if it is this much larger than the one above it."""
_MIN_SHARE_OF_ONLY_FUNCTION = 0.9
"""A function with this much of a row's CPU time is the row, and not a part of it."""


class TableLine(Struct, frozen=True):
    """A row of the table, or a part of one. Its texts come from the target, and are unsanitized."""

    key: Hashable
    """It stays the same while the times change."""
    title: str
    times: Times
    calls: float | None = None
    function: AppFunction | None = None
    phase: Phase | None = None
    """None for a part, for the folded rows and for the total."""
    parts: tuple[TableLine, ...] = ()
    """The larger ones only, so they need not add up."""


class LineCells(NamedTuple):
    """The text in each column of a line."""

    mean: str
    slowest: str
    calls: str
    title: str
    location: str


class ShownTable(Struct, frozen=True):
    """A route's table as it is shown. Its rows add up to its total."""

    rows: tuple[TableLine, ...]
    total: TableLine
    slowest_share: float
    observed_requests: int

    @property
    def headings(self) -> LineCells:
        """The titles of the columns."""
        slowest = f"slowest {rounded_number(100 * self.slowest_share)}%"
        return LineCells("mean", slowest, "calls", "spent on", "location")

    @property
    def basis(self) -> str:
        """What the rows rest on."""
        return f"{plural(self.observed_requests, 'request')} examined"

    def lines(self) -> Iterator[tuple[TableLine, LineCells]]:
        """Yield every line with its text: each row followed by its parts, and then the total."""
        for row in (*self.rows, self.total):
            mean, slowest = map(duration_text, row.times)
            yield row, LineCells(mean, slowest, calls_text(row.calls), row.title, _location(row))
            for part in row.parts:
                # Its time is in its text, so that the columns add up.
                title = f"{PART_MARK}{_times_text(part.times)} {part.title}"
                yield part, LineCells("", "", "", title, _location(part))


class TableOfRoute(Struct, frozen=True):
    """Where the time of one of the main routes goes."""

    name: str
    title: str
    rate: float
    table: ShownTable


def main_tables(
    traffic: Traffic,
    findings: Sequence[Finding],
    functions: FunctionFinder,
    max_tables: int,
    max_rows: int,
) -> list[TableOfRoute]:
    """Return the tables that ``--once`` and reports print: those of the `main_routes`."""
    tables = []
    for route in main_routes(traffic, findings, max_tables):
        named = functions.named(route.table)
        title, lines = route_title(route, named), shown_table(named, max_rows)
        tables.append(TableOfRoute(route.name, title, route.rate, lines))
    return tables


def shown_table(
    table: RouteTable, max_rows: int | None = None, previous: ShownTable | None = None
) -> ShownTable:
    """Return the lines of a table, with the small rows and those beyond ``max_rows`` in one.

    The result keeps the lines and the order of ``previous`` unless the times have clearly changed.
    """
    earlier = previous.rows if previous else ()
    earlier_parts = {row.key: row.parts for row in earlier}
    lines = [line_of(row) for row in table.rows]
    large = _large(lines, table.total, MIN_SHARE_OF_ROW, max_rows, earlier)
    small = [line for line in lines if line not in large]
    large.sort(key=lambda line: line.phase is Phase.UNKNOWN)
    rows = []
    for line in large:
        before = earlier_parts.get(line.key, ())
        parts = _large(line.parts, line.times, MIN_SHARE_OF_PART, MAX_PARTS, before)
        is_divided = _weight(line, table.total, is_shown=bool(before)) >= MIN_SHARE_OF_DIVIDED_ROW
        rows.append(replace(line, parts=tuple(parts) if is_divided else ()))
    if len(small) == 1:
        rows.append(replace(small[0], parts=()))
    elif small:
        rows.append(_sum_of("smaller", f"{len(small):,} smaller rows", small))
    total = _sum_of("total", "total", lines)
    return ShownTable(tuple(rows), total, table.slowest_share, table.observed_requests)


def line_of(row: Row) -> TableLine:
    """Return the line of a row, with all of its parts."""
    title, parts = row_title(row), _parts_by_reason(row)
    reason, function = row.main_reason(), row.function
    if row.phase is Phase.CALLING and row.hops[-1].request:
        title = f"{' → '.join(hop.server for hop in row.hops)}: {title}"
    elif row.phase.is_for_others:
        title += f", behind {row.behind}" if row.behind else ""
        # Each call to a server has its own row for the wait in that server.
        title += f" (for {row.hops[-1].request})" if row.hops and row.hops[-1].request else ""
    elif row.phase is Phase.WORKING:
        parts = _parts_by_function(row)
        if any(_share(part.times, row.times) >= _MIN_SHARE_OF_ONLY_FUNCTION for part in parts[:1]):
            parts = []
        if parts:
            function = None
        elif reason is not None:
            is_partial = reason.share_of_function < MIN_SHARE_OF_CHAIN
            if is_partial and reason.state is ThreadState.ON_CPU:
                reason, function = dataclasses.replace(reason, function=None), None
            title = work_text(reason, with_location=False)
    return TableLine(_key_of(row), title, row.times, row.calls, function, row.phase, tuple(parts))


def route_title(route: Route, table: RouteTable) -> str:
    """Return a route's name. If that is only a port, add the handler from its named table."""
    if route.is_port and table.handler is not None:
        return f"{route.name}, mostly in {function_name(table.handler)}"
    return f"{route.name}, estimated" if route.is_part else route.name


def calls_text(calls: float | None) -> str:
    """Format a number of calls per request; "" for none."""
    return rounded_number(calls) if calls else ""


def _key_of(row: Row) -> Hashable:
    hops = tuple((hop.server, hop.request) for hop in row.hops)
    if row.phase is Phase.WORKING:
        return row.phase, row.state
    is_collection = row.phase is Phase.BLOCKED and row.reasons[0].is_garbage_collection
    return row.phase, hops, is_collection


def _parts_by_function(row: Row) -> list[TableLine]:
    return [
        TableLine(
            (_key_of(row), function.frame), f"in {function_name(function)}", times, None, function
        )
        for function, times in row.functions
    ]


def _parts_by_reason(row: Row) -> list[TableLine]:
    """Return what the threads behind a row did, unless that only repeats the row's title."""
    if not row.has_telling_reasons and row.phase is not Phase.SENDING:
        return []
    by_title = defaultdict[str, list[TableLine]](list)
    for reason in row.reasons:
        title = _reason_title(row, reason)
        by_title[title].append(TableLine(title, title, reason.times, function=reason.function))
    return [
        replace(_sum_of((_key_of(row), title), title, same), function=same[0].function)
        for title, same in by_title.items()
    ]


def _reason_title(row: Row, reason: Reason) -> str:
    doing = reason_text(reason, with_location=False)
    if reason.function is not None and reason.share_of_function < MIN_SHARE_OF_CHAIN:
        plain = reason_text(dataclasses.replace(reason, function=None))
        if plain != doing:
            share = percent(reason.share_of_function)
            doing = f"{plain}, {share} of that in {function_name(reason.function)}"
    if reason.is_between_calls:
        return f"between the calls, {doing}"
    if reason.hops or reason.state is ThreadState.UPSTREAM:
        return doing
    if row.hops:
        return f"{reason.process} is {doing}"
    if reason.thread_name:
        return f"thread {reason.thread_name} is {doing}"
    return f"the worker is {doing}" if row.phase is Phase.QUEUED else doing


def _share(times: Times, total: Times) -> float:
    """Return the larger of the shares in the mean and in the slowest requests."""
    pairs = zip(times, total, strict=True)
    return max((part / whole for part, whole in pairs if whole), default=0.0)


def _weight(line: TableLine, total: Times, is_shown: bool) -> float:
    share = _share(line.times, total)
    return share / _SHARE_OF_MINIMUM_TO_STAY if is_shown else share


def _large(
    lines: Sequence[TableLine],
    total: Times,
    min_share: float,
    limit: int | None,
    earlier: Sequence[TableLine],
) -> list[TableLine]:
    """Return the lines that matter to either column, those with the longest mean first."""
    positions = {line.key: position for position, line in enumerate(earlier)}

    def weight(line: TableLine) -> float:
        return _weight(line, total, is_shown=line.key in positions)

    large = [line for line in lines if weight(line) >= min_share]
    large = sorted(large, key=weight, reverse=True)[:limit]
    large.sort(key=lambda line: (positions.get(line.key, len(positions)), -line.times.mean))
    ordered: list[TableLine] = []
    for line in large:
        mean = line.times.mean / (_MIN_RATIO_TO_OVERTAKE if line.key in positions else 1)
        smaller = (index for index, other in enumerate(ordered) if other.times.mean < mean)
        ordered.insert(next(smaller, len(ordered)), line)
    return ordered


def _sum_of(key: Hashable, title: str, lines: Iterable[TableLine]) -> TableLine:
    mean = slowest = calls = 0.0
    for line in lines:
        mean += line.times.mean
        slowest += line.times.slowest
        calls += line.calls or 0.0
    return TableLine(key, title, Times(mean, slowest), calls or None)


def _times_text(times: Times) -> str:
    mean, slowest = map(duration_text, times)
    is_of_tail = times.slowest > MAX_RATIO_OF_CLOSEST * times.mean
    return f"{mean} (slowest: {slowest})" if is_of_tail else mean


def _location(line: TableLine) -> str:
    """Return ``books.py:9``, or else the function's name if the title lacks it."""
    function = line.function
    if function is None:
        return ""
    name = function_name(function)
    return function.location or ("" if name in line.title else name)
