"""Turns a route's table into an `Outline` of where its latency goes.

The times of each `Row` and `Reason` are measured, and their ``places`` are weights of sampled
stacks. Each row's time is divided in the proportions of its stacks, and its reasons go below it. In
schematic form, for a route of 100 ms:

    60 ms  on CPU                   a row with 60 samples
        40 ms  render               40 of these samples
        20 ms  parse                the other 20
    40 ms  calling postgres         a row with two reasons
        30 ms  postgres on CPU
        10 ms  postgres in fsync

A `Portion` is such a share of time with its stack. `kvtop.analysis.outline.tree` arranges the
portions into a tree, whose nodes are `Part` objects. The diagnosis uses `route_outline`, and a
route's detailed table uses `outline_of_row`. If the server is a database, its routes are SQL
statements, and `by_statement` divides its waits for locks among them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.outline.model import (
    Outline,
    Part,
    Portion,
    ReasonOfRow,
    Statement,
    TimeCategory,
    shown,
    spread_over,
)
from kvtop.analysis.outline.tree import MIN_SHARE_OF_PART, as_one_part, outline_by_category
from kvtop.analysis.requests.functions import MAX_MINOR_SHARE, application_path
from kvtop.analysis.requests.routes import Route, Traffic
from kvtop.analysis.requests.samples import MIN_SAMPLES
from kvtop.analysis.requests.slow_route import SlowRoute
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import OutsideTail, Reason, Row, Times, sum_of
from kvtop.model.events import ThreadState
from kvtop.model.profile.frames import Frame
from kvtop.model.profile.stacks import StackTable

_MAX_STATEMENTS = 20
"""How many of the most time-consuming SQL statements are examined. Each requires building a latency
table."""
_TimesByStack = Mapping[int | None, Times]


class TaskWaits(NamedTuple):
    """The stacks of the coroutines that wait during one row of a route's latency breakdown.

    They are needed to locate the wait, because the kernel sees only an idle thread.
    """

    row: Row
    category: TimeCategory
    stacks: Mapping[int, int]
    share_of_other_routes: float
    """The other routes' share of the summed latency of all requests. Their tasks wait too."""


class TimedPart(Struct, frozen=True):
    """An outline node with its time in the average request and in the slowest requests."""

    part: Part
    times: Times
    children: tuple[TimedPart, ...] = ()
    is_slowest_known: bool = True
    """False if the slowest requests lack the samples to give this node a time. It is 0 then."""


def route_outline(table: StackTable, route: SlowRoute, tasks: TaskWaits | None = None) -> Outline:
    """Return the outline of a route's mean request, with weights in seconds.

    If only the tail of the route's latency is slow, the outline is that of its slowest requests.
    """
    portions: list[Portion] = []
    insides = {}
    for row in route.table.rows:
        category, places = TimeCategory(_state_of(row), row), row.places
        outside_tail = OutsideTail()
        if _has_irrelevant_stacks(row):
            places = {}
        elif row.cpu_samples is not None:
            places = row.cpu_samples.slowest if route.is_tail else row.cpu_samples.mean
        elif tasks is not None and row is tasks.row and not row.function:
            category = tasks.category if route.is_parked else category
            places = _in_own_handlers(table, route, tasks)
        elif not route.is_tail:
            outside_tail = row.outside_tail
        portions += _spread(places, outside_tail, row.times.of(route.is_tail), category)
        if category.about is row and _shows_reasons(row) and not has_several_callers(table, row):
            insides[category] = _portions_of_reasons(row, route.is_tail)
    # A call that each request makes several times is not divided among the functions that make it.
    # The table has measured each kind of call, and numbers from samples would disagree with it.
    repeated = {
        row_category
        for row_category in insides
        if isinstance(row_category.about, Row) and row_category.about.is_repeated
    }
    return outline_by_category(table, portions, insides, undivided=repeated)


def has_several_callers(table: StackTable, row: Row) -> bool:
    """Return whether a row's wait for a pool is divided among the functions that submit the jobs.

    What the workers did is then not shown below these, because it is unknown for whom they did it.
    """
    portions = spread_over(row.places, 1.0, TimeCategory(ThreadState.THREAD))
    return row.awaits_jobs and bool(as_one_part(table, portions, MIN_SHARE_OF_PART).children)


def work_of_pool(table: StackTable, row: Row, is_tail: bool) -> tuple[Part, ...]:
    """Return an outline node for each main activity of the workers during a wait for a pool."""
    return outline_by_category(table, _portions_of_reasons(row, is_tail), {}).parts


def _in_own_handlers(table: StackTable, route: SlowRoute, tasks: TaskWaits) -> Mapping[int, int]:
    """Filter the async task stacks of all routes down to those that may belong to ``route``.

    A stack's handler is the first application function that other code, such as a framework, has
    called. A task is kept if its handler appears in the route's samples, or if these show no
    handler. If that leaves several handlers, each must wait so much that the other routes cannot
    account for half of it. Tasks without a handler are always kept, because the route's handler may
    have started them.
    """
    path_of = table.cached(application_path)
    own_handlers = {
        path[0] for row in route.table.rows for path in map(path_of, row.stacks) if path
    }
    waiting = Counter[Frame]()
    for stack, weight in tasks.stacks.items():
        if (path := path_of(stack)) and (not own_handlers or path[0] in own_handlers):
            waiting[path[0]] += weight
    of_others = tasks.share_of_other_routes * waiting.total() if len(waiting) > 1 else 0.0
    kept = {handler for handler, weight in waiting.items() if weight / 2 >= of_others}
    return {
        stack: weight
        for stack, weight in tasks.stacks.items()
        if kept.issuperset(path_of(stack)[:1])
    }


def outline_of_row(table: StackTable, row: Row, min_times: Times) -> TimedPart:
    """Return the outline of one latency row, with times for the mean and the slowest requests.

    The row is divided by function, or by what the awaited thread or server did. A function gets a
    node only if it reaches ``min_times`` in the mean or in the slowest requests.
    """
    category = TimeCategory(_state_of(row), row)
    if (samples := row.cpu_samples) is not None:
        mean = spread_over(samples.mean, row.times.mean, category)
        whole = _timed_tree(table, category, row.times, mean, samples.slowest, min_times)
        return _well_sampled(whole, row.times, samples.mean)
    places = {} if _has_irrelevant_stacks(row) else row.places

    def tree_of(category: TimeCategory, part: Row | Reason, places: Mapping[int, int]) -> TimedPart:
        mean = _spread(places, part.outside_tail, part.times.mean, category)
        # These places were sampled in the slowest requests only if the time stands out there.
        slowest = places if part.times.is_of_tail else {}
        return _timed_tree(table, category, part.times, mean, slowest, min_times)

    whole = tree_of(category, row, places)
    if not _shows_reasons(row) and row.phase is not Phase.SENDING:
        return whole
    if has_several_callers(table, row):
        return whole
    inside = (
        tree_of(TimeCategory(reason.state, ReasonOfRow(row, reason)), reason, _places_of(reason))
        for reason in row.distinct_reasons
        if any(reason.times) and row.has_part_for(reason)
    )
    return replace(whole, children=tuple(inside))


def _spread(
    places: Mapping[int, int], outside_tail: OutsideTail, seconds: float, category: TimeCategory
) -> list[Portion]:
    """Divide a time among stacks. The part outside the tail is divided by its own samples."""
    if not places or not outside_tail.share or outside_tail.places is None:
        return spread_over(places, seconds, category)
    return [
        *spread_over(places, (1 - outside_tail.share) * seconds, category),
        *spread_over(outside_tail.places, outside_tail.share * seconds, category),
    ]


def _times_by_stack(
    times: Times, mean: Sequence[Portion], slowest: Mapping[int, int]
) -> _TimesByStack:
    means = defaultdict[int | None, float](float)
    for portion in mean:
        means[portion.stack] += portion.weight
    if means.keys() == {None}:
        return {None: times}
    per_sample = times.slowest / (sum(slowest.values()) or 1)
    return {
        stack: Times(seconds, 0.0 if stack is None else per_sample * slowest.get(stack, 0))
        for stack, seconds in means.items()
    }


def _timed_tree(
    table: StackTable,
    category: TimeCategory,
    times: Times,
    mean: Sequence[Portion],
    slowest: Mapping[int, int],
    min_times: Times,
) -> TimedPart:
    """Divide ``times`` into the portions of the ``mean``, and by the slowest requests' stacks."""
    by_stack = _times_by_stack(times, mean, slowest)

    def timed_children(part: Part) -> tuple[TimedPart, ...]:
        return tuple(
            TimedPart(
                child,
                sum_of(by_stack[stack] for stack in child.stacks),
                timed_children(child),
                is_slowest_known=bool(slowest),
            )
            for child in shown(part.children)
            if child.stacks
        )

    # A stack's weight is its time as a multiple of `min_times`, in the mean or in the slowest
    # requests, whichever multiple is larger. The threshold for a node is therefore 1.
    portions = (
        Portion(part.share_of(min_times), stack, category) for stack, part in by_stack.items()
    )
    whole = replace(as_one_part(table, portions, min_weight=1.0), category=category)
    return TimedPart(whole, times, timed_children(whole))


def _well_sampled(timed: TimedPart, row_times: Times, samples: Mapping[int, int]) -> TimedPart:
    children = (
        _well_sampled(child, row_times, samples)
        for child in timed.children
        if child.times.share_of(row_times) > MAX_MINOR_SHARE
        or sum(samples.get(stack, 0) for stack in child.part.stacks) >= MIN_SAMPLES
    )
    return replace(timed, children=tuple(children))


def blocked_statements(traffic: Traffic) -> dict[str, float]:
    """Estimate how many seconds each of the costliest SQL statements was blocked, longest first."""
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
    """Return the share of a statement's attributed time in which it was blocked.

    Unattributed time is left out, because its share differs by chance between statements.
    """
    known = [row for row in statement.table.rows if row.phase is not Phase.UNKNOWN]
    blocked = sum(row.times.mean for row in known if _is_blocked(row))
    return blocked / sum(row.times.mean for row in known) if blocked else 0.0


def typical_lock_wait(statement: Route) -> float:
    """Return the typical length of an SQL statement's lock waits, in seconds.

    This is a mean in which each wait is weighted by its own length.
    """
    rows = filter(_is_blocked, statement.table.rows)
    waits = [stage.seconds for row in rows for stage in row.stages]
    return sum(wait * wait for wait in waits) / sum(waits) if any(waits) else 0.0


def by_statement(portions: Sequence[Portion], traffic: Traffic | None) -> list[Portion]:
    """Divide a database's waits for locks by SQL statement instead of by stack.

    The user of a database knows its statements, and not its C functions.
    """
    lock_weight = sum(
        portion.weight for portion in portions if portion.category.state is ThreadState.TRANSACTION
    )
    statements = blocked_statements(traffic) if lock_weight and traffic is not None else {}
    if not statements:
        return list(portions)
    scale = lock_weight / sum(statements.values())
    return [
        *(portion for portion in portions if portion.category.state is not ThreadState.TRANSACTION),
        *(
            Portion(scale * seconds, None, TimeCategory(ThreadState.TRANSACTION, Statement(name)))
            for name, seconds in statements.items()
        ),
    ]


def described_state(part: Part) -> ThreadState | None:
    """Return the state of the thread that an outline node describes, if it is one thread.

    For "the worker is waiting for postgres", this is the worker's state, whatever postgres is
    doing.
    """
    match part.about:
        case ReasonOfRow(_, reason) if reason.hops:
            return ThreadState.UPSTREAM
        case Row() as row if not row.hops:
            return row.state
    return part.state


def _has_irrelevant_stacks(row: Row) -> bool:
    if row.state is ThreadState.TRANSACTION and not row.hops:
        return True  # A database's user knows its statements, not its C functions.
    # For garbage collection, a thread stops wherever it happens to be.
    reason = row.main_reason()
    return row.phase is Phase.BLOCKED and reason is not None and reason.is_garbage_collection


def _places_of(reason: Reason) -> Mapping[int, int]:
    return {} if reason.is_between_calls else reason.places


def _shows_reasons(row: Row) -> bool:
    return row.has_telling_reasons and row.phase is not Phase.AWAITING_TURN


def _is_blocked(row: Row) -> bool:
    return row.phase is Phase.BLOCKED or row.state in (ThreadState.TRANSACTION, ThreadState.LOCK)


def _state_of(row: Row) -> ThreadState:
    if row.phase is Phase.UNKNOWN:
        return ThreadState.UNOBSERVED
    if row.phase is Phase.SENDING:
        return ThreadState.OUTPUT
    return row.state or ThreadState.UPSTREAM


def _portions_of_reasons(row: Row, is_tail: bool) -> list[Portion]:
    """Return portions for what the awaited thread did during a latency row, by stack."""
    portions = []
    for reason in row.distinct_reasons:
        category = TimeCategory(reason.state, ReasonOfRow(row, reason))
        outside_tail = OutsideTail() if is_tail else reason.outside_tail
        portions += _spread(_places_of(reason), outside_tail, reason.times.of(is_tail), category)
    return portions
