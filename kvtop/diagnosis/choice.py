"""Answers "where does the time go?" once, for every view of a diagnosis.

Whether that is a problem is a separate question, which `rule_runner` answers afterwards. So a query
gets the same explanation whether it takes 20 ms or 200 ms. The cause comes from the first of these
that kvtop has measured:

1. The run of a command that has ended.
2. A server's slowest requests, if they are a distinct tail, far slower than the others. To rule out
   noise, the tail must take at least 20 ms. A single request suffices if it takes a second.
3. The server's typical requests.
4. The program's work, which is all time in which its threads are not idle.

The breakdown of requests can have a gap. For example, a goroutine waits while its thread is idle,
so the tracer sees a request on which nobody works. If the cause in the program's work is a known
wait, and has enough time to account for the gap, it fills the gap. Likewise, the function that
computes explains why requests wait for Python's global interpreter lock (GIL).
"""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace

from kvtop.analysis.command.time_breakdown import RunAccount
from kvtop.analysis.requests.slow_route import SlowRoute
from kvtop.analysis.requests.stages import POOL_PHASES
from kvtop.diagnosis.causes.cause import Cause
from kvtop.diagnosis.causes.selection import cause_of
from kvtop.diagnosis.decision_table import RuleLog
from kvtop.diagnosis.impact import DISTINCT_TAIL, SlowRequests
from kvtop.diagnosis.places import shares_in
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.subjects import Subject, breakdown_of, requests_of, work_of
from kvtop.model.events import ThreadState

MIN_SHARE_OF_GAP = 0.5
"""A wait elsewhere in the program can be blamed for the requests' unexplained latency only if it
lasts for at least this share of that latency. This rules out short waits in background threads.
"""


class Choice(Struct, frozen=True):
    """The cause that the diagnosis has chosen to explain where a program's time goes."""

    cause: Cause | None
    """The cause that the diagnosis names. None if the program has done nothing at all."""
    of_work: Cause | None
    """The main cause in the non-idle time of all threads. It differs from `cause` only if the
    diagnosis is about requests or about a finished command.
    """
    is_of_tail: bool = False
    """Whether the chosen cause explains tail latency rather than typical requests."""

    @property
    def of_saturation(self) -> Cause | None:
        """The cause to report if the program is too busy, although its requests are not slow.

        Requests that wait for the work of other threads name that work in their own way, such as by
        the caller of a pool. Their cause then stays the same at any latency.
        """
        cause, of_work = self.cause, self.of_work
        if cause is None or of_work is None or of_work.place is None or not cause.is_substantial:
            return of_work
        assert cause.place is not None
        if cause.reason is None or cause.place.main.frame == of_work.place.main.frame:
            return of_work
        is_for_others = cause.phase in POOL_PHASES or cause.part.state is ThreadState.GIL
        return cause if is_for_others and of_work.state is ThreadState.ON_CPU else of_work


def choose_cause(snapshot: Snapshot, run: RunAccount | None, rule_log: RuleLog) -> Choice:
    """Choose what to blame for a program's time.

    ``run`` is the breakdown of a finished command's run time, or None.
    """
    work = work_of(snapshot)
    of_work = cause_of(snapshot, work)
    if run is not None:
        return Choice(cause_of(snapshot, Subject(run.outline, run)), of_work)

    tail = snapshot.tail_route
    is_of_tail = tail is not None and rule_log.first(DISTINCT_TAIL, SlowRequests(tail)) is not None
    route = tail if is_of_tail else snapshot.typical_route
    if route is None:
        return Choice(of_work, of_work)
    return Choice(_cause_of_requests(snapshot, route, work, of_work), of_work, is_of_tail)


def _cause_of_requests(
    snapshot: Snapshot, route: SlowRoute, work: Subject, of_work: Cause | None
) -> Cause | None:
    subject = requests_of(snapshot, route, work)
    if not subject.is_of_requests and _misses_pattern(of_work, route):
        subject = breakdown_of(snapshot, route)
    cause = cause_of(snapshot, subject)
    if cause is not None and of_work is not None and _fills_gap(of_work, cause):
        return cause_of(snapshot, replace(work, route=route))
    return cause


def _misses_pattern(of_work: Cause | None, route: SlowRoute) -> bool:
    """Return whether the requests' waits coincide with something other than ``of_work``."""
    if not (stacks := route.tail_work.stacks):
        return bool(route.reply_period)
    if of_work is None or of_work.place is None:
        return True
    [share] = shares_in(of_work.snapshot.profile.table, stacks, of_work.place.by_importance[:1])
    return share <= 1 / 2


def _fills_gap(of_work: Cause, of_requests: Cause) -> bool:
    """Return whether ``of_work`` explains the request latency that ``of_requests`` cannot.

    ``of_work`` was found in the time of all threads, and ``of_requests`` in the traced requests.
    """
    subject, route = of_requests.subject, of_requests.subject.route
    # The program's work says little about a tail, which has only a few of the requests.
    if route is None or route.is_tail or not subject.is_of_requests:
        return False
    if of_requests.has_function or not of_work.has_function:
        return False
    if of_requests.part.state is ThreadState.GIL:
        return of_work.state is ThreadState.ON_CPU  # Whoever computes holds the GIL.
    reason, is_of_tasks = of_requests.reason, any(piece.task_count for piece in of_work.slices)
    if reason is not None and reason.state is ThreadState.TIMER and not is_of_tasks:
        return False  # A timeout has ended the request's wait, and so no other thread did.
    is_known_wait = of_work.state is not ThreadState.ON_CPU and not of_work.is_unexplained
    gap_seconds = route.total_seconds * of_requests.part.weight / subject.outline.total
    # Requests overlap, and one wait can hold up all of them.
    gap_seconds = min(gap_seconds, of_work.snapshot.program.seconds)
    is_large = of_work.around_work.weight >= MIN_SHARE_OF_GAP * gap_seconds
    return of_requests.is_unexplained and is_known_wait and is_large
