"""The outline of a route: its table's rows, with the stacks that say where each one is spent."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.outline.model import Doing, Outline, Part, Portion, shown, spread_over
from kvtop.analysis.outline.tree import as_one_part, outline_by_doing
from kvtop.analysis.requests.functions import MAX_MINOR_SHARE, application_path
from kvtop.analysis.requests.routes import Route, Traffic
from kvtop.analysis.requests.samples import MIN_SAMPLES
from kvtop.analysis.requests.slow_route import SlowRoute
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import Reason, Row, Times, sum_of
from kvtop.model.events import ThreadState
from kvtop.model.profile.stacks import StackTable

_MAX_STATEMENTS = 20
"""Those with the most time come first. Each one costs a table."""
_TimesByStack = Mapping[int | None, Times]


class ReasonOfRow(NamedTuple):
    """What the other side did while requests waited in a row."""

    row: Row
    reason: Reason


class Statement(NamedTuple):
    """What a database was asked to do."""

    text: str


class TaskWaits(NamedTuple):
    """Where tasks wait during a row. The kernel sees only their idle thread."""

    row: Row
    doing: Doing
    stacks: Mapping[int, int]


class TimedPart(Struct, frozen=True):
    """A part of an outline, with its time in the mean and in the slowest requests."""

    part: Part
    times: Times
    children: tuple[TimedPart, ...] = ()


def route_outline(table: StackTable, route: SlowRoute, tasks: TaskWaits | None = None) -> Outline:
    """Return the outline of the mean request, or for a tail of the slowest ones, in seconds."""
    portions: list[Portion] = []
    insides = {}
    for row in route.table.rows:
        doing, places = Doing(_state_of(row), row), row.places
        if _has_no_place(row):
            places = {}
        elif row.cpu_samples is not None:
            places = row.cpu_samples.slowest if route.is_tail else row.cpu_samples.mean
        elif tasks is not None and row is tasks.row and not row.function:
            doing = tasks.doing if route.is_parked else doing
            places = _in_own_handlers(table, route, tasks.stacks)
        portions += spread_over(places, row.times.of(route.is_tail), doing)
        if doing.about is row and _has_inside(row):
            insides[doing] = _inside(row, route.is_tail)
    # The table has measured each kind of call. Samples would give their callers other numbers.
    repeated = {each for each in insides if isinstance(each.about, Row) and each.about.is_repeated}
    return outline_by_doing(table, portions, insides, undivided=repeated)


def _in_own_handlers(
    table: StackTable, route: SlowRoute, tasks: Mapping[int, int]
) -> Mapping[int, int]:
    """Leave out the tasks in handlers that the route's samples, if it has any, do not show.

    The tasks are those of all routes. One that a handler has started is in no handler itself.
    """
    path_of = table.cached(application_path)
    own = {path[0] for row in route.table.rows for path in map(path_of, row.stacks) if path}
    return {
        stack: weight
        for stack, weight in tasks.items()
        if not own or own.issuperset(path_of(stack)[:1])
    }


def outline_of_row(table: StackTable, row: Row, min_times: Times) -> TimedPart:
    """Return a row with both of its times, divided by function or by what the other side did.

    A function gets a part if it has at least one of the ``min_times``.
    """
    doing = Doing(_state_of(row), row)
    if (samples := row.cpu_samples) is not None:
        whole = _timed(table, doing, _spread(row.times, samples.mean, samples.slowest), min_times)
        return _well_sampled(whole, row.times, samples.mean)
    places = {} if _has_no_place(row) else row.places
    whole = _timed(table, doing, _spread(row.times, places, places), min_times)
    if not _has_inside(row) and row.phase is not Phase.SENDING:
        return whole
    inside = []
    for reason in (each for each in row.reasons if any(each.times) and row.has_part_for(each)):
        times = _spread(reason.times, _places_of(reason), _places_of(reason))
        inside.append(
            _timed(table, Doing(reason.state, ReasonOfRow(row, reason)), times, min_times)
        )
    return replace(whole, children=tuple(inside))


def _spread(times: Times, mean: Mapping[int, int], slowest: Mapping[int, int]) -> _TimesByStack:
    """Divide each of two times in the proportions of its own samples."""
    in_mean, in_slowest = sum(mean.values()), sum(slowest.values())
    if not in_mean or not in_slowest:
        return {None: times}
    return {
        stack: Times(
            times.mean * count / in_mean,
            times.slowest * slowest.get(stack, 0) / in_slowest,
        )
        for stack, count in mean.items()
    }


def _timed(table: StackTable, doing: Doing, by_stack: _TimesByStack, min_times: Times) -> TimedPart:
    def timed_children(part: Part) -> tuple[TimedPart, ...]:
        return tuple(
            TimedPart(child, sum_of(by_stack[s] for s in child.stacks), timed_children(child))
            for child in shown(part.children)
            if child.stacks
        )

    # A stack weighs as much as in the column to which it matters more.
    portions = (Portion(times.share_of(min_times), s, doing) for s, times in by_stack.items())
    whole = replace(as_one_part(table, portions, min_weight=1.0), doing=doing)
    return TimedPart(whole, sum_of(by_stack.values()), timed_children(whole))


def _well_sampled(timed: TimedPart, of_row: Times, samples: Mapping[int, int]) -> TimedPart:
    """Leave out the smaller parts of CPU time that have too few samples."""
    children = (
        _well_sampled(child, of_row, samples)
        for child in timed.children
        if child.times.share_of(of_row) > MAX_MINOR_SHARE
        or sum(samples.get(stack, 0) for stack in child.part.stacks) >= MIN_SAMPLES
    )
    return replace(timed, children=tuple(children))


def blocked_statements(traffic: Traffic) -> dict[str, float]:
    """Return for how many seconds each of a database's statements waited, the longest first."""
    seconds = {
        route.name: route.histogram.total_seconds() * _blocked_share(route)
        for route in traffic.routes[:_MAX_STATEMENTS]
        if not route.is_port
    }
    return {
        name: seconds[name]
        for name in sorted(seconds, key=seconds.__getitem__, reverse=True)
        if seconds[name]
    }


def _blocked_share(statement: Route) -> float:
    """Leave out the time that is not attributed: its share differs by chance between statements."""
    known = [row for row in statement.table.rows if row.phase is not Phase.UNKNOWN]
    blocked = sum(row.times.mean for row in known if _is_blocked(row))
    return blocked / sum(row.times.mean for row in known) if blocked else 0.0


def typical_lock_wait(statement: Route) -> float:
    """Return the mean seconds of a statement's waits for locks, each weighted by its length."""
    rows = filter(_is_blocked, statement.table.rows)
    waits = [stage.seconds for row in rows for stage in row.stages]
    return sum(wait * wait for wait in waits) / sum(waits) if any(waits) else 0.0


def by_statement(portions: Sequence[Portion], traffic: Traffic | None) -> list[Portion]:
    """Tell a database's waits for locks by their statements. Its user knows no C functions."""
    locked = sum(each.weight for each in portions if each.doing.state is ThreadState.TRANSACTION)
    statements = blocked_statements(traffic) if locked and traffic is not None else {}
    if not statements:
        return list(portions)
    scale = locked / sum(statements.values())
    return [
        *(each for each in portions if each.doing.state is not ThreadState.TRANSACTION),
        *(
            Portion(scale * seconds, None, Doing(ThreadState.TRANSACTION, Statement(name)))
            for name, seconds in statements.items()
        ),
    ]


def described_state(part: Part) -> ThreadState | None:
    """Return the state of the thread that a part's text is about; None if there is no one thread.

    For "the worker is waiting for postgres", that is the worker's, whatever postgres does.
    """
    match part.doing.about if part.doing else None:
        case ReasonOfRow(_, reason) if reason.hops:
            return ThreadState.UPSTREAM
        case Row() as row if not row.hops:
            return row.state
    return part.state


def _has_no_place(row: Row) -> bool:
    if row.state is ThreadState.TRANSACTION and not row.hops:
        return True  # The user of a database knows statements, and no C functions.
    # For garbage collection, a thread stops wherever it happens to be.
    reason = row.main_reason()
    return row.phase is Phase.BLOCKED and reason is not None and reason.is_garbage_collection


def _places_of(reason: Reason) -> Mapping[int, int]:
    return {} if reason.is_between_calls else reason.places


def _has_inside(row: Row) -> bool:
    return row.has_telling_reasons and row.phase is not Phase.AWAITING_TURN


def _is_blocked(row: Row) -> bool:
    return row.phase is Phase.BLOCKED or row.state in (ThreadState.TRANSACTION, ThreadState.LOCK)


def _state_of(row: Row) -> ThreadState:
    if row.phase is Phase.UNKNOWN:
        return ThreadState.UNOBSERVED
    if row.phase is Phase.SENDING:
        return ThreadState.OUTPUT
    return row.state or ThreadState.UPSTREAM


def _inside(row: Row, is_tail: bool) -> list[Portion]:
    portions = []
    for reason in row.reasons:
        doing = Doing(reason.state, ReasonOfRow(row, reason))
        portions += spread_over(_places_of(reason), reason.times.of(is_tail), doing)
    return portions
