"""The wording for requests that were measured in the kernel."""

from __future__ import annotations

from collections.abc import Iterator

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.requests.evidence import Latency, MeasuredCause, Statistic
from kvtop.diagnosis.messages.base import Message, first_that_fits
from kvtop.diagnosis.messages.phrases import function_location, function_name
from kvtop.diagnosis.units import percent
from kvtop.events import STEP_NAMES, Hop, ThreadState
from kvtop.util.formatting import duration_text, plural

_MAX_ROUTE_IN_HEADLINE = 28
_BLOCKING_CALLS = ThreadState.SLEEP, ThreadState.INPUT, ThreadState.CHILD
_USE_ASYNC = "move the call out of the thread that serves other requests, or add workers"
_RECOMMENDATIONS = {
    ThreadState.ON_CPU: "",
    ThreadState.RUNNABLE: "stop or move the other workloads, or give the server more CPUs",
    ThreadState.DISK: "flush less often, cache frequent reads, or use a faster disk",
    ThreadState.KERNEL: "press w to see the kernel function that it waits in",
    ThreadState.LOCK: "hold the lock for less time",
    ThreadState.FILE_LOCK: "release the lock sooner; lslocks shows the file and its holder",
    ThreadState.SLEEP: "wait for the event itself, or shorten the delay",
    ThreadState.INPUT: "find out what it reads from: a name server, a pipe or a slow client",
    ThreadState.OUTPUT: "speed up the reader, or write less",
    ThreadState.CHILD: "speed up that process, or do the work in-process",
    ThreadState.STOPPED: "find out what sent it SIGSTOP",
    ThreadState.IDLE: "check the server's rate limits, queues and timers",
    ThreadState.UPSTREAM: "make fewer calls, or profile that server",
    ThreadState.CONNECTION: "raise the connection limit or pool size, or speed up that server",
    ThreadState.UNOBSERVED: "keep kvtop running: these requests began before it could trace them",
}


def describe(cause: MeasuredCause) -> Message:
    """Say which requests are slow, where their time goes, and what to do about it."""
    subject = _subject(cause.route, cause.latency)
    short_subject = _subject(_shorten(cause.route), cause.latency)
    predicates = list(_predicates(cause))
    with_route = (f"{start}: {end}" for end in predicates for start in (subject, short_subject))
    without_route = (f"{_subject('', cause.latency)}: {end}" for end in predicates)
    headline = first_that_fits(*with_route, *without_route)
    return Message(headline, " ".join(_sentences(cause, headline)), _recommendation(cause))


def _shorten(route: str) -> str:
    if len(route) <= _MAX_ROUTE_IN_HEADLINE:
        return route
    return route[: _MAX_ROUTE_IN_HEADLINE - 1] + "…"


def _subject(route: str, latency: Latency) -> str:
    duration = duration_text(latency.seconds)
    if latency.statistic is Statistic.UNANSWERED:
        return f"{route or 'Requests'} unanswered for {duration}"
    takes = f"{route} takes" if route else "Requests take"
    if latency.statistic is Statistic.MAX:
        return f"{takes} up to {duration}"
    return f"{takes} {duration}" + (" (p99)" if latency.statistic is Statistic.P99 else "")


def _predicates(cause: MeasuredCause) -> Iterator[str]:
    """Yield the second half of the headline, from the most detailed to the shortest."""
    work = (_work(cause, with_location=True), _work(cause, with_location=False))
    if not cause.hops:
        yield from (f"{percent(cause.share)} {text}" for text in work)
        return
    server, share = cause.hops[-1].server, percent(cause.server_share)
    if _queues_before_server(cause):
        # The server is not slow for these requests, but for those ahead of them.
        yield f"queued in {cause.queued_at}, whose workers wait for {server}"
        yield f"queued in {cause.queued_at}, for {server}"
        yield f"queued in {cause.queued_at}"
        return
    place = f"{share} in {server}"
    if cause.activity is ThreadState.UPSTREAM:
        yield f"{share} waiting for {server}"
        return
    yield from (f"{place}, {text}" for text in work)
    yield place


def _queues_before_server(cause: MeasuredCause) -> bool:
    return bool(cause.hops) and cause.queued_at not in ("", cause.hops[-1].server)


def _work(cause: MeasuredCause, with_location: bool) -> str:
    """Return a phrase such as "sorting rows" or "sleeping in retry (mail.py:12)"."""
    if cause.is_garbage_collection:
        return "in garbage collection"
    if cause.activity is ThreadState.CONNECTION:
        return f"queued for a connection to {cause.behind or 'another server'}"
    if cause.activity is ThreadState.IDLE:
        if not cause.other_thread:
            return "waiting for a timer or event"
        if cause.function is None:
            return "waiting for a lock's idle holder"
        return f"waiting for {_name(cause.function, with_location)}"
    doing = cause.work.description if cause.work else STEP_NAMES[cause.activity]
    if cause.function is None or (cause.work is not None and not cause.function.file):
        return doing
    name = _name(cause.function, with_location)
    return f"in {name}" if doing == STEP_NAMES[ThreadState.ON_CPU] else f"{doing} in {name}"


def _name(function: AppFunction, with_location: bool) -> str:
    return function_location(function) if with_location else function_name(function)


def _sentences(cause: MeasuredCause, headline: str) -> Iterator[str]:
    if cause.route and cause.route not in headline:
        yield f'The slow requests are "{cause.route}".'
    yield from _cause_sentences(cause, headline)
    if cause.delays_others:
        yield "Other requests queue behind them."
    if cause.unnamed_runtime:
        yield f"kvtop cannot name {cause.unnamed_runtime} functions."
    if cause.latency.unanswered:
        yield f"Still unanswered: {plural(cause.latency.unanswered, 'request')}."
    if cause.latency.statistic in (Statistic.P99, Statistic.MAX):
        yield f"The median of all requests is {duration_text(cause.median_seconds)}."


def _cause_sentences(cause: MeasuredCause, headline: str) -> Iterator[str]:
    work = _work(cause, with_location=True)
    is_explained = cause.activity is not ThreadState.UPSTREAM
    if _queues_before_server(cause):
        yield f"The requests ahead of them {_chain(cause)}."
        if is_explained:
            yield f"That server is {work}."
        return
    if cause.hops:
        yield f"They {_chain(cause)}."
    if is_explained and work not in headline and not _names_other_thread(cause):
        yield f"{percent(cause.share)} of their time is spent {work}."
    if cause.activity is ThreadState.CONNECTION:
        yield f"Only {plural(cause.connection_limit, 'call')} at a time are passed on."
    elif cause.activity is not ThreadState.IDLE:
        yield from _waiting_sentences(cause)
    elif cause.other_thread:
        yield "Another thread or process ends their wait, but is itself idle for most of it."
    else:
        yield "No thread works on them meanwhile: a rate limit, a delay or a queue holds them back."


def _chain(cause: MeasuredCause) -> str:
    *via, last = cause.hops
    route = f" via {' and '.join(hop.server for hop in via)}" if via else ""
    call = f' for "{last.request}"' if cause.is_one_call and last.request else ""
    return f"wait for {_server(last)}{route}{call}"


def _server(hop: Hop) -> str:
    return f"{hop.server} (PID {hop.pid})" if hop.pid else hop.server


def _waiting_sentences(cause: MeasuredCause) -> Iterator[str]:
    behind = f' behind "{cause.behind}"' if cause.behind else ""
    if cause.queued_at:
        yield f"Meanwhile they queue in {cause.queued_at}{behind}."
    elif cause.other_thread and not cause.is_garbage_collection:
        serving = f' while it serves "{cause.behind}"' if cause.behind else ""
        handler = cause.waiting_function
        subject = f"{function_location(handler)} waits" if handler else "They wait"
        work = _work(cause, with_location=True)
        yield f"{subject} for another thread, which is {work}{serving}."


def _names_other_thread(cause: MeasuredCause) -> bool:
    """Return whether `_waiting_sentences` says what the thread that they wait for does."""
    if cause.queued_at or cause.is_garbage_collection:
        return False
    return bool(cause.other_thread) and cause.activity in _BLOCKING_CALLS


def _recommendation(cause: MeasuredCause) -> str:
    if cause.is_garbage_collection:
        return "allocate or retain fewer objects, and remove explicit calls of the collector"
    blocks_others = cause.delays_others or (cause.queued_at and cause.behind)
    if blocks_others and cause.activity in _BLOCKING_CALLS:
        return _USE_ASYNC
    if cause.work is not None:
        return cause.work.recommendation
    if _queues_before_server(cause):
        return f"give {cause.queued_at} more workers, or speed up {cause.hops[-1].server}"
    if cause.activity is ThreadState.IDLE and cause.other_thread:
        if cause.function is not None:
            return "shorten that wait, or do not hold a lock or a connection during it"
        return "release the lock, or commit the transaction, before waiting for anything else"
    if cause.hops and cause.function is None:
        last = cause.hops[-1]
        if last.pid and cause.activity in (ThreadState.ON_CPU, ThreadState.UPSTREAM):
            return f"profile that server: kvtop --attach {last.pid}"
        if not last.pid and ":" in last.server:
            return _remote_command(last.server)
    return _RECOMMENDATIONS[cause.activity]


def _remote_command(address: str) -> str:
    host, _, port = address.rpartition(":")
    if host.startswith("127.") or host == "[::1]":
        return f"find that server with ss -ltnp 'sport = :{port}', and attach to it"
    return f"run kvtop --ssh {host} --ssh-sudo --attach-name NAME, for the server on port {port}"
