"""Builds the subject of a diagnosis: the time that somebody waits for, and where it goes.

There are three kinds of subject:

- The run of a command that has ended, from its start to its exit.
- The requests of a slow route, such as ``GET /orders``. The time is the mean of all of them, or
  of the slowest ones if only the tail is slow.
- The program's work: all time in which its threads run or are blocked, but not idle.

Each has an `Outline`, which divides its time by thread state and function. `choice` builds the
subjects from a snapshot of the measurements, and then looks for a cause in them. ``route.row`` is
the main component of a route's latency.
"""

from __future__ import annotations

from msgspec import Struct

from kvtop.analysis.command.time_breakdown import RunAccount
from kvtop.analysis.outline.model import Outline, TimeCategory, portions_in
from kvtop.analysis.outline.tree import outline_of
from kvtop.analysis.requests.outline import TaskWaits, by_statement, route_outline
from kvtop.analysis.requests.slow_route import SlowRoute
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.wall_time.pool_waits import with_cut_stacks
from kvtop.analysis.wall_time.slices import main_state, microseconds_by_stack
from kvtop.diagnosis.decision_table import ratio
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.model.events import ThreadState

_GUESSED_PHASES = Phase.SENDING, Phase.UNKNOWN


class Subject(Struct, frozen=True):
    """The time that a diagnosis tries to explain, with a breakdown of that time.

    The subject is a command's run time, the latency of a slow route, or else the *program's work*.
    The program's work is all time in which its threads run or are blocked, but are not idle.
    """

    outline: Outline
    run: RunAccount | None = None
    """Where the run time went, if the subject is a command that has ended."""
    route: SlowRoute | None = None
    """The slow route whose latency the headline begins with, if any."""
    is_of_requests: bool = False
    """Whether the time breakdown covers the route's requests, rather than a command's run or the
    program's overall work. It can be False even if `route` is set: the headline then names the
    route, but takes its cause from the overall work."""

    @property
    def is_in_seconds(self) -> bool:
        """Whether the breakdown is of elapsed time, rather than summed over threads."""
        return self.run is not None or self.is_of_requests


def work_of(snapshot: Snapshot) -> Subject:
    """Return the `Subject` to diagnose that covers all time in which threads run or are blocked."""
    work = snapshot.work
    # While perf samples an event other than time, such as cache misses, CPU time has no stacks.
    if snapshot.other_event is not None:
        work = [piece for piece in work if piece.state is not ThreadState.ON_CPU]
    portions = by_statement(
        portions_in(with_cut_stacks(snapshot.profile.table, work)), snapshot.traffic
    )
    return Subject(outline_of(snapshot.profile.table, portions))


def requests_of(snapshot: Snapshot, route: SlowRoute, work: Subject) -> Subject:
    """Return the `Subject` to diagnose for a slow route, with the route's latency breakdown.

    If that breakdown is unreliable, the breakdown of ``work`` (from `work_of`) is used instead.
    ``route.name`` is empty if the slow requests span many routes, or if the route is just the
    server's only port.
    """
    # If a database's lock waits belong to no single route, the outline of the program's work is
    # better too, because it divides them by SQL statement.
    is_locked = route.row.state is ThreadState.TRANSACTION and not route.name and not route.row.hops
    if is_locked or has_guessed_phases(snapshot, route):
        return Subject(work.outline, route=route)
    return breakdown_of(snapshot, route)


def breakdown_of(snapshot: Snapshot, route: SlowRoute) -> Subject:
    """Return the `Subject` that has a route's own latency breakdown, however little it says."""
    outline = route_outline(snapshot.profile.table, route, _task_waits(snapshot, route))
    return Subject(outline, route=route, is_of_requests=True)


def has_guessed_phases(snapshot: Snapshot, route: SlowRoute) -> bool:
    """Return whether it is unknown or uncertain what a route's requests mainly spend time on.

    It is uncertain if the time seems to go to sending, but kvtop cannot parse the protocol and
    knows the route only as a port. kvtop then cannot tell which writes form one response.
    """
    assert snapshot.traffic is not None
    measured = snapshot.traffic.route(route.name) or snapshot.traffic.routes[0]
    if route.row.phase is Phase.UNKNOWN:
        return True
    return measured.is_port and route.row.phase in _GUESSED_PHASES


def _task_waits(snapshot: Snapshot, route: SlowRoute) -> TaskWaits | None:
    """Return the stacks of coroutines or goroutines with the same kind of wait as ``route``.

    Request tracing cannot attribute such a wait to a function, because the kernel sees only an idle
    thread and not the waiting task.
    """
    tasks = [piece for piece in snapshot.work if piece.task_count]
    if route.row.phase in (Phase.CALLING, Phase.CONNECTING):
        tasks = [piece for piece in tasks if piece.state is ThreadState.UPSTREAM]
    elif route.is_parked or route.row.phase is Phase.BLOCKED:
        tasks = [piece for piece in tasks if piece.state is not ThreadState.UPSTREAM]
    else:
        return None
    if not tasks or route.row.function is not None:
        return None
    state = main_state(tasks)
    stacks = microseconds_by_stack(piece for piece in tasks if piece.state is state)
    assert snapshot.traffic is not None
    total = snapshot.traffic.total
    own = snapshot.traffic.route(route.name) or total
    own_share = ratio(own.histogram.total_seconds(), total.histogram.total_seconds())
    return TaskWaits(route.row, TimeCategory(state), stacks, 1 - own_share)
