"""The wording for a slow route: its latency, and the largest row of its table."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.requests.slow_route import RouteLatency, SlowRoute, Statistic
from kvtop.analysis.requests.stages import Phase
from kvtop.analysis.requests.table import Reason, Row
from kvtop.diagnosis.messages.base import Message, first_that_fits
from kvtop.diagnosis.messages.rows import (
    call_text,
    count_text,
    place_text,
    reason_text,
    row_title,
    waits_for_other_session,
    work_text,
)
from kvtop.diagnosis.units import percent
from kvtop.model.events import ThreadState
from kvtop.model.profile.request_labels import shorten_request
from kvtop.util.formatting import duration_text, plural

MIN_CALLS_TO_COUNT = 1.5
MIN_SHARE_OF_REASON = 0.4
"""A reason with less of its row's time does not explain the row."""
MIN_SHARE_OF_REASON_IN_HEADLINE = 0.7
"""Of a call's time. The headline's share is that of the whole call, and is read as the reason's."""
MIN_SHARE_OF_SECOND_ROW = 0.15
MIN_SHARE_TO_LIST = 0.02
"""The other parts of a time then still add up to about 100%."""
_MAX_ROUTE_IN_HEADLINE = 28
_BLOCKING_CALLS = ThreadState.SLEEP, ThreadState.INPUT, ThreadState.CHILD
_RECOMMENDATIONS = {
    ThreadState.RUNNABLE: "stop or move the other workloads, or give the server more CPUs",
    ThreadState.DISK: "flush less often, cache frequent reads, or use a faster disk",
    ThreadState.KERNEL: "press w to see the kernel function that it waits in",
    ThreadState.LOCK: "hold the lock for less time",
    ThreadState.FILE_LOCK: "release the lock sooner; lslocks shows the file and its holder",
    ThreadState.TRANSACTION: "commit sooner: do not keep a transaction open during other work",
    ThreadState.SLEEP: "wait for the event itself, or shorten the delay",
    ThreadState.OUTPUT: "speed up the reader, or write less",
    ThreadState.CHILD: "speed up that process, or do the work in-process",
    ThreadState.STOPPED: "find out what sent it SIGSTOP",
    ThreadState.IDLE: "check the server's rate limits, queues and timers",
    ThreadState.UPSTREAM: "make fewer calls, or profile that server",
}
_RECOMMENDATIONS_BY_PHASE = {
    Phase.AWAITING_THREAD: "press w to see what delays the thread that accepts connections",
    Phase.AWAITING_TURN: "allow more calls at a time, or speed up that server",
    Phase.CONNECTING: "keep connections open, and reuse them",
}


def describe(route: SlowRoute, instead_of_row: tuple[str, ...] = ()) -> Message:
    """Say which requests are slow, where their time goes, and what to do about it.

    ``instead_of_row`` are better ends for the headline, the longest first.
    """
    subjects = _subject(route.name, route.latency), _subject(short_route(route.name), route.latency)
    ends = instead_of_row or [f"{percent(route.share)} {text}" for text in _predicates(route)]
    with_route = (f"{start}: {end}" for end in ends for start in subjects)
    unnamed = _subject("", route.latency, "Some requests" if route.name else "Requests")
    without_route = (f"{unnamed}: {end}" for end in ends)
    headline = first_that_fits(*with_route, *without_route)
    sentences = _sentences(route, headline, explains_row=not instead_of_row)
    return Message(headline, " ".join(sentences), _recommendation(route))


def largest_row_sentence(route: SlowRoute) -> str:
    """Say where most of a route's time goes, when that is no problem."""
    subject = _subject(route.name, route.latency)
    return f"{subject}, {percent(route.share)} of it {_doing(route, route.row)}."


def _doing(route: SlowRoute, row: Row) -> str:
    reason = _main_reason(route, row)
    if row.phase is Phase.WORKING and reason is not None:
        return work_text(reason)
    if row.phase is Phase.SENDING and reason is not None and reason.native is not None:
        return f"{reason.native.description} for the response"
    if row.phase is not Phase.CALLING:
        return row_title(row, route.table)
    calls = call_text(row.hops)
    if _is_repeated(row):
        calls = f"{count_text(row)} {'of' if row.hops[-1].request else 'to'} {calls}"
    return f"waiting for {calls}" + (f", from {place_text(row.function)}" if row.function else "")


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


def _is_repeated(row: Row) -> bool:
    return (row.calls or 0) >= MIN_CALLS_TO_COUNT


def _is_inside_server(reason: Reason | None) -> bool:
    """Return whether a call's reason says what the other server does."""
    if reason is None or reason.is_between_calls:
        return False
    return reason.state not in (ThreadState.UPSTREAM, ThreadState.UNOBSERVED)


def _predicates(route: SlowRoute) -> Iterator[str]:
    """Yield what follows the share in the headline, from the most detailed to the shortest."""
    row, reason = route.row, _main_reason(route, route.row)
    title = row_title(row, route.table)
    if row.phase is Phase.CALLING:
        yield from _call_predicates(route, row, reason)
        return
    if row.phase is Phase.WORKING and reason is not None:
        for with_location in (True, False):
            yield work_text(reason, with_location).replace("on CPU in ", "in ")
    elif reason is not None and reason.is_garbage_collection:
        yield "in garbage collection"
    elif row.phase is Phase.BLOCKED:
        if reason is not None and reason.hops and reason.hops[0].request:
            held = f"held during {reason.hops[0].request}"
            yield f"{title}, {held}"
            if row.state is ThreadState.CONNECTION:
                yield f"for a connection {held}"
        if (awaited := _awaited_function(row, reason)) is not None:
            yield from (f"waiting for {place_text(awaited, full)}" for full in (True, False))
        if row.function is not None:
            yield from (f"{title} in {place_text(row.function, full)}" for full in (True, False))
    elif row.phase is Phase.QUEUED and row.behind not in ("", route.name):
        yield f"queued behind {row.behind}"
    elif row.phase is Phase.QUEUED and (awaited := _awaited_function(row, reason)) is not None:
        yield from (f"queued behind {place_text(awaited, full)}" for full in (True, False))
    yield title


def _awaited_function(row: Row, reason: Reason | None) -> AppFunction | None:
    """Return the other thread's function, if that says more than the place of the wait."""
    if reason is None or reason.hops:
        return None
    is_vague = row.function is None or row.state is ThreadState.THREAD
    return reason.function if is_vague or reason.state is ThreadState.IDLE else None


def _call_predicates(route: SlowRoute, row: Row, reason: Reason | None) -> Iterator[str]:
    server = row.hops[-1].server
    if reason is not None and _is_inside_server(reason) and not row.is_chatty:
        if _share_of_row(route, row, reason) >= MIN_SHARE_OF_REASON_IN_HEADLINE:
            yield from (f"in {server}, {work_text(reason, full)}" for full in (True, False))
        yield f"in {server}"
    elif _is_repeated(row):
        if row.function is not None:
            for full in (True, False):
                yield f"in {count_text(row)} from {place_text(row.function, full)}"
        yield f"in {count_text(row)} to {server}"
        yield f"in {count_text(row)}"
    else:
        yield f"waiting for {server}"


def _sentences(route: SlowRoute, headline: str, explains_row: bool) -> Iterator[str]:
    if route.name and route.name not in headline:
        yield f'The slow requests are "{route.name}".'
    if not route.name and (forwarded := _forwarded_as(route.row)):
        yield f'They call "{forwarded}".'
    elif route.handler is not None and not route.is_in(route.handler):
        yield f"Their handler is {place_text(route.handler)}."
    if explains_row:
        yield from _row_sentences(route, route.row, headline)
    own = route.own_row
    if route.row.is_for_others and own is not None and _is_telling(route, own):
        duration = duration_text(own.times.of(route.is_tail))
        yield f"Apart from that, they spend {duration} {_doing(route, own)}."
    if route.delays_others:
        yield "Other requests queue behind them."
    if route.reason is not None and route.reason.unnamed_runtime:
        yield f"kvtop cannot name {route.reason.unnamed_runtime} functions."
    if route.latency.unanswered:
        yield f"Still unanswered: {plural(route.latency.unanswered, 'request')}."
    if route.is_tail:
        yield f"The median of all requests is {duration_text(route.median_seconds)}."


def _forwarded_as(row: Row) -> str:
    """Return the first call on the way to a row's, which `call_text` leaves out."""
    return row.hops[0].request if len(row.hops) > 1 else ""


def _is_telling(route: SlowRoute, row: Row) -> bool:
    """Return whether a row is large, and says what the requests wait for."""
    if row.phase is Phase.UNKNOWN or row.state is ThreadState.IDLE:
        return False
    total = route.table.total.of(route.is_tail)
    return row.times.of(route.is_tail) >= MIN_SHARE_OF_SECOND_ROW * total


def _row_sentences(route: SlowRoute, row: Row, headline: str) -> Iterator[str]:
    reason = _main_reason(route, row)
    if row.phase is Phase.CALLING:
        yield from _call_sentences(route, row, headline)
    elif row.phase.is_for_others:
        yield from _waiting_sentences(route, row, reason)
    elif row.is_of_goroutines:
        yield "Goroutines move between threads, so kvtop cannot tell whether theirs ran or waited."
    elif row.phase is Phase.UNKNOWN:
        yield "kvtop did not see what their threads did for that time."
    elif reason is None:
        return
    elif row.phase is Phase.SENDING:
        yield f"Between the writes, their thread is mostly {work_text(reason)}."
    elif row.state is ThreadState.IDLE and not reason.thread_name:
        yield "Their thread is idle meanwhile, as it is for a rate limit, a delay or a queue."
    elif reason.function is not None and place_text(reason.function) not in headline:
        yield f"Their thread is {work_text(reason)}."


def _call_sentences(route: SlowRoute, row: Row, headline: str) -> Iterator[str]:
    last = row.hops[-1]
    hops = *row.hops[:-1], replace(last, server=_with_pid(last.server, last.pid))
    caller = f", from {place_text(row.function)}" if row.function else ""
    if not _is_repeated(row):
        yield f"They wait for {call_text(hops)}{caller}."
    else:
        calls = f"{count_text(row)} {'of' if last.request else 'to'} {call_text(hops)}"
        bound = "at least " if route.latency.statistic is Statistic.UNANSWERED else ""
        yield f"Each request makes {bound}{calls}{caller}."
    on_cpu = _share_between_calls(route, row, ThreadState.ON_CPU)
    for_cpu = _share_between_calls(route, row, ThreadState.RUNNABLE)
    if on_cpu >= MIN_SHARE_OF_SECOND_ROW:
        server = percent(max(0.0, 1 - on_cpu - for_cpu))
        delay = f", {percent(for_cpu)} waiting for a CPU" if for_cpu >= MIN_SHARE_TO_LIST else ""
        own = f"{percent(on_cpu)} is CPU time between the calls{delay}"
        yield f"Of that time, {own}, and {server} waiting for the server."
        return
    reason = _main_reason(route, row)
    if reason is not None and _is_inside_server(reason) and work_text(reason) not in headline:
        share = _share_of_row(route, row, reason)
        if share >= MIN_SHARE_OF_REASON_IN_HEADLINE:
            yield f"That server is mostly {work_text(reason)}."
        else:
            first = f"For {percent(share)} of that time, the server is {work_text(reason)}"
            yield f"{first}{_second_reason_clause(route, row, reason)}."


def _second_reason_clause(route: SlowRoute, row: Row, first: Reason) -> str:
    """Say what else the server does. Its wait for a CPU must not hide what it needs that for."""
    others = (each for each in row.reasons if each is not first and _is_inside_server(each))
    second = max(others, key=lambda each: each.times.of(route.is_tail), default=None)
    if second is None or (share := _share_of_row(route, row, second)) < MIN_SHARE_OF_SECOND_ROW:
        return ""
    return f", and for {percent(share)} {work_text(second)}"


def _share_between_calls(route: SlowRoute, row: Row, state: ThreadState) -> float:
    own = (each for each in row.reasons if each.is_between_calls and each.state is state)
    return sum(_share_of_row(route, row, each) for each in own)


def _with_pid(server: str, pid: int) -> str:
    return f"{server} (PID {pid})" if pid else server


def _waiting_sentences(route: SlowRoute, row: Row, reason: Reason | None) -> Iterator[str]:
    """Keep the wait apart from the work of whoever is waited for."""
    if row.hops:
        yield f"That happens during their call of {call_text(row.hops)}."
    if reason is None or reason.is_garbage_collection:
        return
    serving = f' for "{row.behind}"' if row.behind else ""
    if row.phase is Phase.AWAITING_TURN:
        yield f"Their call is queued until another one{serving} has been answered."
        return
    doing = reason_text(reason)
    if row.phase is Phase.QUEUED:
        subject = f'The worker serves "{row.behind}" meanwhile, and' if row.behind else "The worker"
        yield f"{subject} is mostly {doing}."
        yield from _second_reason_sentences(route, row, reason)
        if route.workers > 1 and not row.hops:
            yield f"Only {route.workers} threads work on them."
    else:
        serves = f' while it serves "{row.behind}"' if row.behind else ""
        yield f"{_who_waits(row)} for another thread, which is {doing}{serves}."
    if reason.hops and _is_inside_server(reason):
        yield f"That server is {work_text(reason)}."


def _second_reason_sentences(route: SlowRoute, row: Row, main: Reason) -> Iterator[str]:
    """Name a function that also keeps the worker from its queue. It may be what starts that."""
    others = (each for each in row.reasons if each.function not in (None, main.function))
    second = max(others, key=lambda each: each.times.of(route.is_tail), default=None)
    if second and (share := _share_of_row(route, row, second)) >= MIN_SHARE_OF_SECOND_ROW:
        yield f"For {percent(share)} of that time, it is {reason_text(second)}."


def _who_waits(row: Row) -> str:
    if row.function is not None:
        return f"{place_text(row.function)} waits"
    if row.waiters:
        return f"Their threads wait in {' and '.join(map(place_text, row.waiters))}"
    return "They wait"


def _recommendation(route: SlowRoute) -> str:
    row, own = route.row, route.own_row
    if row.state is ThreadState.RUNNABLE and own is not None and _is_telling(route, own):
        row = own  # Its own threads may be what fills the CPUs.
    reason = _main_reason(route, row)
    match row.phase:
        case Phase.UNKNOWN if row.is_of_goroutines:
            return "look for their handler in the flamegraph"
        case Phase.UNKNOWN:
            return "keep kvtop running, so that it examines more of these requests"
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


def _recommendation_for(route: SlowRoute, row: Row, reason: Reason) -> str:
    if reason.is_garbage_collection:
        return "allocate or retain fewer objects, and remove explicit calls of the collector"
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
