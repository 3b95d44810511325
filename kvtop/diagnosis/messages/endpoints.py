"""The wording for a slow route: its latency, and the largest row of its table."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.requests.slow_route import RouteLatency, SlowRoute, Statistic
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import Reason, Row
from kvtop.diagnosis.messages.base import MAX_HEADLINE_LENGTH, Message, first_that_fits
from kvtop.diagnosis.messages.phrases import optional, places
from kvtop.diagnosis.messages.rows import (
    MAX_REQUEST_LENGTH,
    count_text,
    is_all_the_work,
    is_repeated,
    place_text,
    row_title,
    waits_for_other_session,
    work_text,
)
from kvtop.diagnosis.units import percent
from kvtop.model.events import ThreadState
from kvtop.model.profile.request_labels import shorten_request
from kvtop.util.formatting import duration_text, rounded_number

MIN_SHARE_OF_REASON = 0.4
"""A reason with less of its row's time does not explain the row."""
MIN_SHARE_OF_REASON_IN_HEADLINE = 0.7
"""Of a row's time. The headline's share is that of the whole row, and is read as the reason's."""
MIN_SHARE_OF_SECOND_ROW = 0.15
_MAX_ROUTE_IN_HEADLINE = 28
_BLOCKING_CALLS = ThreadState.SLEEP, ThreadState.INPUT, ThreadState.CHILD
_RECOMMENDATIONS = {
    ThreadState.KERNEL: "press w to see the kernel function that it waits in",
    ThreadState.LOCK: "hold the lock for less time",
    ThreadState.FILE_LOCK: "release the lock sooner; lslocks shows the file and its holder",
    ThreadState.TRANSACTION: "commit sooner: do not keep a transaction open during other work",
    ThreadState.SLEEP: "wait for the event itself, or shorten the delay",
    ThreadState.OUTPUT: "speed up the reader, or write less",
    ThreadState.STOPPED: "find out what sent it SIGSTOP",
}
_RECOMMENDATIONS_BY_PHASE = {
    Phase.AWAITING_THREAD: "press w to see what delays the thread that accepts connections",
    Phase.AWAITING_TURN: "find what makes the calls take turns: a pool, a lock or a cache entry",
    Phase.CONNECTING: "keep connections open, and reuse them",
}


def describe(route: SlowRoute) -> Message:
    """Say which requests are slow, where most of their time goes, and what to do about it."""
    ends = [*_work_ends(route), *(f"{percent(route.share)} {text}" for text in _predicates(route))]
    headline = headline_with(route, ends) or first_that_fits(f"{_subjects(route)[-1]}: {ends[-1]}")
    return Message(headline, " ".join(_other_facts(route)), _recommendation(route))


def headline_with(route: SlowRoute, ends: Sequence[str]) -> str:
    """Return a route's latency with the first end that fits a headline; "" if none does.

    The route's name is the last thing to be left out.
    """
    *named, unnamed = _subjects(route)
    headlines = [f"{subject}: {end}" for end in ends for subject in named]
    headlines += [f"{unnamed}: {end}" for end in ends]
    return next((each for each in headlines if len(each) <= MAX_HEADLINE_LENGTH), "")


def _subjects(route: SlowRoute) -> list[str]:
    unnamed = _subject("", route.latency, "Some requests" if route.name else "Requests")
    return [
        *(_subject(name, route.latency) for name in (route.name, short_route(route.name))),
        unnamed,
    ]


def total_text(route: SlowRoute, headline: str, is_slowest: bool) -> str:
    """Say what a route's outline is of. That is a mean, whereas headlines have percentiles."""
    name = "" if route.name in headline else shorten_request(route.name, MAX_REQUEST_LENGTH)
    if route.is_tail:
        slowest = rounded_number(100 * route.table.slowest_share)
        return f"mean of the slowest {slowest}%{optional(' of ', name)}"
    if name:
        return f"mean of {name}, the slowest route" if is_slowest else f"mean of {name}"
    return "mean request"


def short_route(route: str) -> str:
    """Cut a route's name, so that a headline has room for more."""
    return shorten_request(route, _MAX_ROUTE_IN_HEADLINE)


def _subject(route: str, latency: RouteLatency, others: str = "Requests") -> str:
    duration = duration_text(latency.seconds)
    if latency.statistic is Statistic.UNANSWERED:
        return f"{route or others} unanswered for {duration}"
    takes = f"{route} takes" if route else f"{others} take"
    if latency.statistic is Statistic.MAX:
        return f"{takes} up to {duration}"
    return f"{takes} {duration}" + (" (p99)" if latency.statistic is Statistic.P99 else "")


def _main_reason(route: SlowRoute, row: Row) -> Reason | None:
    reason = row.main_reason(route.is_tail)
    if reason is None or reason.state is ThreadState.UNOBSERVED:
        return None
    return reason if _share_of_row(route, row, reason) >= MIN_SHARE_OF_REASON else None


def _share_of_row(route: SlowRoute, row: Row, reason: Reason) -> float:
    seconds = row.times.of(route.is_tail)
    return reason.times.of(route.is_tail) / seconds if seconds else 1.0


def _stands_for_row(route: SlowRoute, reason: Reason) -> bool:
    """Return whether a headline may name a reason's function beside the share of the whole row."""
    share = _share_of_row(route, route.row, reason) * reason.share_of_function
    return share >= MIN_SHARE_OF_REASON_IN_HEADLINE


def _is_inside_server(reason: Reason | None) -> bool:
    """Return whether a call's reason says what the other server does."""
    if reason is None or reason.is_between_calls:
        return False
    return reason.state not in (ThreadState.UPSTREAM, ThreadState.UNOBSERVED)


def _predicates(route: SlowRoute) -> Iterator[str]:
    """Yield what follows the share in the headline, from the most detailed to the shortest."""
    row, reason = route.row, _main_reason(route, route.row)
    title = row_title(row)
    if row.phase is Phase.CALLING:
        yield from _call_predicates(route, row, reason)
        return
    if row.phase is not Phase.WORKING and reason is not None and reason.is_garbage_collection:
        yield "in garbage collection"
    elif row.phase is Phase.BLOCKED:
        if reason is not None and reason.hops and reason.hops[0].request:
            held = f"held during {reason.hops[0].request}"
            yield f"{title}, {held}"
            if row.state is ThreadState.CONNECTION:
                yield f"for a connection {held}"
        if (awaited := _awaited_function(route, reason)) is not None:
            yield from (f"waiting for {place_text(awaited, full)}" for full in (True, False))
        if row.function is not None:
            yield from (f"{title} in {place_text(row.function, full)}" for full in (True, False))
    elif row.phase is Phase.QUEUED and row.behind not in ("", route.name):
        yield f"queued behind {row.behind}"
    elif row.phase is Phase.QUEUED and (awaited := _awaited_function(route, reason)) is not None:
        yield from (f"queued behind {place_text(awaited, full)}" for full in (True, False))
    yield title


def _work_ends(route: SlowRoute) -> Iterator[str]:
    """Yield what the requests' own thread does, with the share of the function that is named."""
    reason = _main_reason(route, route.row)
    if route.row.phase is not Phase.WORKING or reason is None:
        return
    share = percent(route.share * reason.share_of_function)
    is_described = reason.native is not None and is_all_the_work(reason.native)
    if reason.function is not None and reason.state is ThreadState.ON_CPU and not is_described:
        yield from (f"{share} in {place}" for place in places(reason.function))
    else:
        yield from (f"{share} {work_text(reason, full)}" for full in (True, False))


def _awaited_function(route: SlowRoute, reason: Reason | None) -> AppFunction | None:
    """Return the other thread's function, if that says more than the place of the wait."""
    if reason is None or reason.hops or not _stands_for_row(route, reason):
        return None
    is_vague = route.row.function is None or route.row.state is ThreadState.THREAD
    return reason.function if is_vague or reason.state is ThreadState.IDLE else None


def _call_predicates(route: SlowRoute, row: Row, reason: Reason | None) -> Iterator[str]:
    server = row.hops[-1].server
    if reason is not None and _is_inside_server(reason) and not row.is_chatty:
        if _stands_for_row(route, reason):
            yield from (f"in {server}, {work_text(reason, full)}" for full in (True, False))
        yield f"in {server}"
    elif is_repeated(row):
        if row.function is not None:
            for full in (True, False):
                yield f"in {count_text(row)} from {place_text(row.function, full)}"
        yield f"in {count_text(row)} to {server}"
        yield f"in {count_text(row)}"
    else:
        yield f"waiting for {server}"


def _other_facts(route: SlowRoute) -> Iterator[str]:
    if route.row.phase is Phase.QUEUED and not route.row.hops and route.workers > 1:
        yield f"Only {route.workers} threads work on these requests."
    if route.delays_others:
        yield "Requests of other routes queue behind these."
    if route.reason is not None and route.reason.unnamed_runtime:
        yield f"kvtop cannot name {route.reason.unnamed_runtime} functions."


def _is_telling(route: SlowRoute, row: Row) -> bool:
    """Return whether a row is large, and says what the requests wait for."""
    if row.phase is Phase.UNKNOWN or row.state is ThreadState.IDLE:
        return False
    total = route.table.total.of(route.is_tail)
    return row.times.of(route.is_tail) >= MIN_SHARE_OF_SECOND_ROW * total


def _recommendation(route: SlowRoute) -> str:
    row, own = route.row, route.own_row
    if row.state is ThreadState.RUNNABLE and own is not None and _is_telling(route, own):
        row = own  # Its own threads may be what fills the CPUs.
    reason = _main_reason(route, row)
    if row.phase is Phase.CALLING and not row.is_chatty:
        reason = _known_work(route, row) or reason
    match row.phase:
        case Phase.SENDING if reason is None or reason.native is None:
            return "send the response in fewer, larger parts"
        case phase if phase in _RECOMMENDATIONS_BY_PHASE:
            return _RECOMMENDATIONS_BY_PHASE[phase]
        case Phase.CALLING if row.is_chatty:
            return "make fewer calls: fetch all that a request needs at once"
        case Phase.BLOCKED if waits_for_other_session(row):
            return "find the transaction that holds the lock, and commit it sooner"
        case Phase.BLOCKED if row.state is ThreadState.CONNECTION:
            return "hold a connection only while it is used, or enlarge the pool"
    return "" if reason is None else _recommendation_for(route, row, reason)


def _known_work(route: SlowRoute, row: Row) -> Reason | None:
    """Return what a server does for a call, however long it waits for a CPU to do so."""
    working = (reason for reason in row.reasons if reason.state is not ThreadState.RUNNABLE)
    main = max(working, key=lambda reason: reason.times.of(route.is_tail), default=None)
    return main if main is not None and main.native is not None else None


def _recommendation_for(route: SlowRoute, row: Row, reason: Reason) -> str:
    if reason.is_garbage_collection:
        return "allocate or retain fewer objects, or collect less often"
    blocks_others = route.delays_others or (row.phase is Phase.QUEUED and row.behind)
    if blocks_others and reason.state in _BLOCKING_CALLS:
        return "move the call out of the thread that serves other requests, or add workers"
    if reason.native is not None:
        return reason.native.recommendation
    if reason.is_safepoint:
        return "log why the JVM stops its threads with -Xlog:safepoint"
    if row.phase is Phase.QUEUED and reason.hops:
        return f"add workers, or speed up {reason.hops[-1].server}"
    if row.phase is Phase.BLOCKED and (reason.hops or reason.state is ThreadState.IDLE):
        return "do not hold a lock or a connection while waiting for something else"
    if row.hops and reason.function is None and not reason.is_between_calls:
        last = row.hops[-1]
        if last.pid and reason.state in (ThreadState.ON_CPU, ThreadState.UPSTREAM):
            return f"profile that server: kvtop --attach {last.pid}"
        if not last.pid and ":" in last.server and " " not in last.server:
            return _how_to_profile(last.server)
    return _RECOMMENDATIONS.get(reason.state, "")


def _how_to_profile(address: str) -> str:
    host, _, port = address.rpartition(":")
    if host.startswith("127.") or host == "[::1]":
        return f"find that server with ss -ltnp 'sport = :{port}', and attach to it"
    return f"run kvtop :{port} on {host}"
