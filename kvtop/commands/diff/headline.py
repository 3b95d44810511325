"""Writes the headline of a comparison: the result, the deciding metrics, and one cause."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from itertools import product

from kvtop.analysis.functions.app_frames import AppFunction
from kvtop.commands.diff.comparison import Comparison
from kvtop.commands.diff.conclusion import MAJOR_SHARE, MINOR_SHARE
from kvtop.commands.diff.culprit import Culprit
from kvtop.commands.diff.functions import Basis, FunctionChange
from kvtop.commands.diff.gate import MAX_UNSYMBOLIZED_SHARE
from kvtop.commands.diff.load import LoadChange
from kvtop.commands.diff.metrics import MAJOR_FAILURE, Judgment, MetricChange, Role
from kvtop.commands.diff.model import MICROSECONDS_PER_SECOND, RUN_TIME, Pair, RouteCost, Run
from kvtop.commands.diff.routes import RouteChange
from kvtop.commands.diff.run_time import Seconds
from kvtop.diagnosis.model import OutlineRow
from kvtop.diagnosis.wording.outline import OutlineWriter
from kvtop.diagnosis.wording.phrases import function_location, function_name, optional
from kvtop.formats.model import measures_cpu_time
from kvtop.model.profile.code_origin import is_package_code
from kvtop.model.profile.request_labels import shorten_request
from kvtop.model.profile.units import NANOSECONDS_PER_UNIT, SAMPLES_UNIT
from kvtop.report.tables.route_table import calls_text
from kvtop.util.formatting import duration_text, listing, rounded_number
from kvtop.util.sanitize import safe_text

_MAX_ROUTE_LENGTH = 64
_MAX_ROW_LENGTH = 80
_MAX_LENGTH_WITH_TWO_CAUSES = 200
"""The diagnosis follows a measured cause only if the headline then fits in two wide lines."""


def headline(comparison: Comparison) -> str:
    """Return what changed, as a sentence without a final period."""
    diagnosed = _diagnosed_cause(comparison)
    return _headline(comparison, diagnosed if _has_room_for(comparison, diagnosed) else "")


def diagnosis_below_headline(comparison: Comparison) -> str:
    """Return the cause that the slower side's diagnosis gives, if the headline has no room."""
    finding = comparison.conclusion.diagnosed
    if finding is None or _has_room_for(comparison, _diagnosed_cause(comparison)):
        return ""
    return f"cause in the {_slower_side(comparison)} run: {finding.cause or finding.headline}"


def _has_room_for(comparison: Comparison, diagnosed: str) -> bool:
    """Return whether the diagnosis is the only cause, or a short one about another function."""
    if not (diagnosed and _measured_cause(comparison)):
        return True
    route, culprit = comparison.conclusion.route, comparison.conclusion.culprit
    measured = route.row.function if route else culprit and as_app_function(culprit.function)
    if measured and re.search(rf"(?<!\w){re.escape(function_name(measured))}(?!\w)", diagnosed):
        return False
    return len(_headline(comparison, diagnosed)) <= _MAX_LENGTH_WITH_TWO_CAUSES


def _headline(comparison: Comparison, diagnosed: str) -> str:
    pair, cause = comparison.pair, "; ".join(filter(None, (_measured_cause(comparison), diagnosed)))
    if pair.has_incomplete_command:
        return f"Unclear: {pair.incompleteness}, so it lacks a part of the run; record it again"
    result, *causes = _result_and_cause(comparison, cause)
    clauses = [
        result,
        "the runs seem to be of different programs" if pair.shares_no_code else "",
        pair.incompleteness,
        *causes,
        exit_status_change(pair),
        *_caveats(comparison),
    ]
    return "; ".join(filter(None, clauses))


def _result_and_cause(comparison: Comparison, cause: str) -> list[str]:
    pair, conclusion = comparison.pair, comparison.conclusion
    settings = optional(" with ", _settings_text(pair) or _concurrency_text(comparison.load))
    result = f"{conclusion.judgment.capitalize()}{settings}"
    obstacle = "" if cause or pair.has_other_service else _obstacle(pair)
    if conclusion.rows:
        # If there is a result, a shortage of samples is left to the notes.
        obstacle = "" if obstacle == pair.sample_shortage else obstacle
        result += f": {_facts(comparison)}"
    elif conclusion.route is not None:
        return [f"{result}: {cause}"]
    elif any(row.metric.role.is_outcome for row in comparison.metrics):
        scope = " overall" if cause or _route_against_result(comparison) else ""
        if _lacks_latency(comparison):
            scope = " in throughput"
        result = f"No significant change{scope}{settings}"
    else:  # There are only functions and waits, as in two profiles.
        return [
            cause or optional("Cannot compare functions: ", obstacle) or "No significant change"
        ]
    return [result, cause, optional("cannot compare functions: ", obstacle)]


def _settings_text(pair: Pair) -> str:
    """Describe the changed settings, such as ``--nodes 5 instead of 3``."""
    changes = pair.changed_settings.items()
    return safe_text(", ".join(f"{flag} {new} instead of {old}" for flag, (old, new) in changes))


def _concurrency_text(load: LoadChange | None) -> str:
    if load is None or not load.has_other_concurrency:
        return ""
    old, new = (rounded_number(side.concurrency) for side in (load.before, load.after))
    return f"{new} concurrent requests instead of {old}"


def _facts(comparison: Comparison) -> str:
    """Describe the deciding metrics, such as ``p50 3 ms instead of 5.9 ms``."""
    pair, conclusion = comparison.pair, comparison.conclusion
    facts = ", ".join(_fact(pair, row) for row in conclusion.rows)
    is_in_doubt = conclusion.judgment is Judgment.CHANGED and any(
        row.judgment is Judgment.UNCLEAR for row in conclusion.rows
    )
    return f"{facts} (unclear)" if is_in_doubt else facts


def _fact(pair: Pair, row: MetricChange) -> str:
    is_cpu_only = all(run.timing and run.timing.is_cpu_only for run in pair.runs)
    name = "CPU time" if is_cpu_only else row.metric.name
    before, after = map(row.metric.format, (row.change.before.value, row.change.after.value))
    if before == after and row.change.relative is not None:
        return f"{name} {row.change.relative:+z.1%}"
    return f"{name} {after} instead of {before}"


def _caveats(comparison: Comparison) -> Iterator[str]:
    pair, is_unclear = comparison.pair, comparison.conclusion.judgment is Judgment.UNCLEAR
    for row in comparison.metrics:
        lower = min(row.change.before.value, row.change.after.value)
        is_new = row in comparison.conclusion.rows
        if row.metric.role is Role.FAILURE and lower >= MAJOR_FAILURE and not is_new:
            yield f"both sides have failures ({row.metric.name} {row.metric.format(lower)})"
        elif row.is_new_failure and not is_new:
            yield _fact(pair, row)
    yield _route_against_result(comparison)
    if comparison.conclusion.judgment is Judgment.SAME:
        for side, warnings in zip(("old", "new"), comparison.own_warnings, strict=True):
            if warnings:
                yield f"only the {side} run has a warning"
    if _lacks_latency(comparison):
        yield "latency was not measured"
    if host := pair.busier_host:
        runs = "runs" if len(pair.sides[host.is_after]) > 1 else "run"
        yield f"the {'new' if host.is_after else 'old'} {runs} had a busier host"
    elif is_unclear and not pair.has_other_service:
        advice = "more runs" if pair.independent else "several runs, as A1,A2,A3 B1,B2,B3"
        yield f"this may be noise, so pass {advice}"


def _route_against_result(comparison: Comparison) -> str:
    """Describe the busiest route that got worse, or else better, unlike all requests together."""
    result = comparison.conclusion
    wanted = {Judgment.BETTER: [Judgment.WORSE], Judgment.WORSE: []}.get(
        result.judgment, [Judgment.WORSE, Judgment.BETTER]
    )
    if len(comparison.by_route) <= 1 or (result.route and result.judgment is Judgment.CHANGED):
        return ""
    for judgment, route in product(wanted, comparison.by_route):
        if route.deciding is not None and route.deciding.judgment is judgment:
            name = shorten_request(safe_text(route.name), _MAX_ROUTE_LENGTH)
            return f"{name} is {judgment}: {_fact(comparison.pair, route.deciding)}"
    return ""


def _lacks_latency(comparison: Comparison) -> bool:
    roles = {row.metric.role for row in comparison.metrics}
    return Role.THROUGHPUT in roles and Role.TIME not in roles


def _slower_side(comparison: Comparison) -> str:
    return "new" if comparison.conclusion.judgment is Judgment.WORSE else "old"


def _diagnosed_cause(comparison: Comparison) -> str:
    """Return what the slower side's diagnosis adds to the cause that the comparison measured."""
    conclusion = comparison.conclusion
    if (finding := conclusion.diagnosed) is None:
        return ""
    text = finding.cause or finding.headline
    place, _, explanation = text.partition("; ")
    if finding.function is not None and finding.function.symbol == conclusion.measured_function:
        names_callee = " → " in place.rpartition(function_name(finding.function))[2]
        text = text if names_callee else explanation
    return optional(f"cause in the {_slower_side(comparison)} run: ", text)


def _measured_cause(comparison: Comparison) -> str:
    conclusion = comparison.conclusion
    if conclusion.route is not None:
        return _route_sentence(conclusion.route)
    if conclusion.wait is not None:
        return _describe_wait(comparison.pair, conclusion.wait)
    causes = []
    if conclusion.culprit is not None:
        causes.append(_describe_function(comparison, conclusion.culprit))
    if not _diagnosed_cause(comparison) and any(
        row.metric.name == RUN_TIME for row in conclusion.rows
    ):
        causes.append(_describe_time_off_cpu(comparison))
    return "; ".join(filter(None, causes))


def outline_rows(comparison: Comparison) -> tuple[OutlineRow, ...]:
    """Return the call tree of the added or saved time.

    It is empty if no function is responsible, or if it would show only that function.
    """
    pair, culprit = comparison.pair, comparison.conclusion.culprit
    if culprit is None:
        return ()
    by_frame = {pair.table.frame(function.frame_id): function for function in comparison.functions}

    def locate(function: AppFunction, stacks: object) -> AppFunction:
        known = by_frame.get(function.frame)
        return as_app_function(known)._replace(within=function.within) if known else function

    change = "added" if culprit.function.total_time.delta > 0 else "saved"
    rows = OutlineWriter(culprit.outline, locate).rows(f"{change} time")
    return rows if len(rows[1:]) > 1 or culprit.callers else ()


def route_headline(route: RouteChange) -> str:
    """Return what changed in a route: ``GET /books: 150 queries per request instead of 1``."""
    name = shorten_request(safe_text(route.name), _MAX_ROUTE_LENGTH)
    before, after = route.change.before.value, route.change.after.value
    if route.of_calls:
        one, many = ("query", "queries") if route.of_queries else ("call", "calls")
        old, new = calls_text(before) or "none", calls_text(after) or "no"
        return f"{name}: {new} {one if new == '1' else many} per request instead of {old}"
    title = shorten_request(safe_text(route.row.title), _MAX_ROW_LENGTH)
    return f'{name}: {duration_text(after)} instead of {duration_text(before)} for "{title}"'


def _route_sentence(route: RouteChange) -> str:
    function = route.row.function
    place = ""
    if function is not None and function_name(function) not in route.row.title:
        link = "from" if route.row.larger.calls else "in"
        part = _part_of_row(route.row.larger, function)
        place = f", {part}{link} {function_location(function)}"
    elif function is not None and function.file:
        place = function_location(function).removeprefix(function_name(function))
    return route_headline(route) + safe_text(place)


def _part_of_row(cost: RouteCost, function: AppFunction) -> str:
    """Return "with 17 ms of the 20 ms " if other functions wait in the same row too, or else ""."""
    seconds = cost.seconds_in(function.symbol)
    own, whole = duration_text(seconds), duration_text(cost.seconds)
    return f"with {own} of the {whole} " if seconds and own != whole else ""


def _describe_function(comparison: Comparison, culprit: Culprit) -> str:
    pair, function, total = comparison.pair, culprit.function, culprit.function.total_time
    if pair.per_run:
        is_wait = _added_waiting(pair, function) / total.delta >= MAJOR_SHARE
        change = _added(total.delta) + (" of waiting" if is_wait else "")
        if comparison.run_time is not None and _exceeds(total.delta, comparison.run_time.elapsed):
            change += " in all threads together"
    elif comparison.in_seconds and comparison.conclusion.rows:
        is_request = pair.counts_requests and comparison.basis is Basis.OPERATION
        change = f"{_added(total.delta)} of CPU per {'request' if is_request else comparison.basis}"
    else:
        change = f"uses {total.after_share:.0%} of {_profiled_quantity(pair.after[0])}"
        change += f", was {total.before_share:.0%}{' (noise unknown)' if total.p is None else ''}"
    # The fix for a package's function is often in one of its callers.
    callers = culprit.callers if pair.per_run or is_package_code(function.frame) else ()
    path = " → ".join(function_name(as_app_function(caller)) for caller in callers)
    native = optional("; ", _describe_extension(pair, culprit)) if pair.per_run else ""
    return (
        f"{function_location(as_app_function(function))} {change}{optional(', via ', path)}{native}"
    )


def _exceeds(seconds: float, elapsed: Seconds) -> bool:
    """Return whether a change, up or down, exceeds both runs' elapsed times.

    A change in CPU time can do so if a program uses several cores.
    """
    return abs(seconds) > max(elapsed.before, elapsed.after)


def _describe_extension(pair: Pair, culprit: Culprit) -> str:
    changes = defaultdict[str, float](float)
    for sign, side in (-1, pair.before), (1, pair.after):
        for timing in (run.timing for run in side if run.timing is not None):
            for name, seconds in timing.extension_seconds.items():
                changes[name] += sign * seconds / len(side)
    changes.pop(culprit.function.frame.symbol, None)
    delta = culprit.function.total_time.delta
    largest = max(changes, key=lambda name: changes[name] / delta, default=None)
    if largest is None or changes[largest] / delta < MAJOR_SHARE:
        return ""
    return f"in native code, {safe_text(largest)} {_added(changes[largest])}"


def _describe_time_off_cpu(comparison: Comparison) -> str:
    """Describe a large change in the run time that neither CPU time nor known waits explain."""
    change = comparison.run_time
    if change is None or not change.elapsed.is_notable:
        return ""
    seconds = change.unexplained_seconds
    if seconds / change.elapsed.delta < MINOR_SHARE:
        return ""
    is_run_queue = change.run_queue.delta / seconds >= MAJOR_SHARE
    return f"{'waiting for a CPU' if is_run_queue else 'time off the CPU'} {_added(seconds)}"


def _describe_wait(pair: Pair, wait: MetricChange) -> str:
    state, before, after = wait.metric.name, wait.change.before.value, wait.change.after.value
    side_that_waits_more = pair.after if after > before else pair.before
    waiter = side_that_waits_more[0].top_waiters.get(state) or "the program"
    return f"{waiter} {state} {min(after, 1):.0%} of the time, was {min(before, 1):.0%}"


def _obstacle(pair: Pair) -> str:
    for side in pair.sides:
        if not any(run.samples for run in side):
            return f"{safe_text(side[0].name)} has no samples"
    if min(pair.unsymbolized) > MAX_UNSYMBOLIZED_SHARE:
        return f"{min(pair.unsymbolized):.0%} of samples have no name"
    return pair.symbol_mismatch or pair.sample_shortage


def _added(seconds: float) -> str:
    return f"{'added' if seconds > 0 else 'saved'} {duration_text(abs(seconds))}"


def _added_waiting(pair: Pair, function: FunctionChange) -> float:
    before, after = (
        sum(
            microseconds
            for run in side
            if run.timing is not None
            for stack, microseconds in run.timing.waits.items()
            if function.frame_id in pair.table.frames(stack)
        )
        / len(side)
        for side in pair.sides
    )
    return (after - before) / MICROSECONDS_PER_SECOND


def exit_status_change(pair: Pair) -> str:
    """Describe how the sides' exit statuses differ, or return an empty string.

    This matters because a run that failed may have done less work.
    """
    before, after = ({run.exit_status for run in side} - {None} for side in pair.sides)
    if not before or not after or len(before | after) == 1:
        return ""
    old, new = (listing(sorted(map(str, statuses))) for statuses in (before, after))
    return f"exit status {new}, was {old}"


def as_app_function(function: FunctionChange) -> AppFunction:
    """Convert a `FunctionChange` to an `AppFunction`, which carries the source location."""
    return AppFunction(function.frame, function.frame.file, function.frame.line)


def _profiled_quantity(run: Run) -> str:
    if run.unit in NANOSECONDS_PER_UNIT:
        return "CPU time" if measures_cpu_time(run.event) else "the time"
    if run.unit != SAMPLES_UNIT:
        return f"the {safe_text(run.unit, 40)}"
    if not run.event or measures_cpu_time(run.event):
        return "CPU time"
    return safe_text(run.event, 40)
