"""Finds the main cause of the slow requests among those that the kernel measured.

The time of the slow requests is first divided among servers, and then, within the server that has
the most, among activities. The result says what was measured. Whether it is a problem is for
`kvtop.diagnosis.rules.requests` to decide.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import NamedTuple, TypeVar

from kvtop.analysis.requests.evidence import Latency, MeasuredCause, Statistic
from kvtop.analysis.requests.routes import Route, Traffic
from kvtop.analysis.requests.stages import Cause, Request, total_duration
from kvtop.events import (
    PORT_PREFIX,
    UNIX_SOCKET,
    StallCause,
    Step,
    StepState,
    ThreadState,
)
from kvtop.profile.runtime_frames import COLLECTOR_THREADS

SLOW_SECONDS = 0.05
"""A request that takes this long is slow, even if all of them do."""
MIN_TAIL_SECONDS = 0.02
"""Scheduling noise on a busy machine delays requests by less than this."""
MIN_TAIL_TIMES_MEDIAN = 5.0
"""Queueing in a healthy server makes the p99 a few times the median."""
MIN_SHARE_OF_MEDIAN = 0.9
"""If the median itself is slow, requests just below it belong to the same problem."""
MIN_SHARE_OF_ONE_ROUTE = 0.6
"""A route with less of the slow requests' time is only one victim among others."""
MIN_SHARE_OF_CULPRIT = 0.15
"""One slow request on a single thread can hold up several others for as long as it takes."""
MIN_SHARE_TO_MENTION = 0.5
"""A detail, such as a query or a queue, is named if it applies to this much of the cause's time."""
_JVM_SAFEPOINT_THREAD = "VM Thread"

_Key = TypeVar("_Key", bound=Hashable)


class MeasuredExplanation(NamedTuple):
    """The evidence, and the periods of the threads that it is about."""

    evidence: MeasuredCause
    causes: tuple[Cause, ...]


def slow_threshold(traffic: Traffic) -> float:
    """Return the latency from which on a request counts as slow, in seconds."""
    median = traffic.total.p50 or 0.0
    if median >= SLOW_SECONDS:
        return MIN_SHARE_OF_MEDIAN * median
    return max(MIN_TAIL_SECONDS, MIN_TAIL_TIMES_MEDIAN * median)


def explain_measured(requests: Iterable[Request], traffic: Traffic) -> MeasuredExplanation | None:
    """Return where the slow ones among some requests spent their time; None if none is slow."""
    threshold = slow_threshold(traffic)
    slow = [
        request
        for request in requests
        if request.seconds >= threshold and traffic.route(request.name) is not None
    ]
    with_victims, slow = slow, _without_victims(slow)
    steps = [step for request in slow for step in _steps_of(request)]
    if not steps:
        return None
    _, in_server = _largest(steps, lambda step: tuple(hop.server for hop in step.hops))
    (activity, is_collector), main = _largest(in_server, _kind_of)
    hops, with_hops = _largest(in_server, lambda step: tuple(hop.request for hop in step.hops))
    example = max(with_hops, key=lambda step: step.seconds)
    route = _slow_route(slow, traffic)
    evidence = MeasuredCause(
        route=route.name if _is_worth_naming(route, traffic) else "",
        latency=_latency(route, threshold),
        slow_requests=traffic.total.histogram.count_from(threshold),
        all_requests=traffic.total.histogram.count,
        median_seconds=traffic.total.p50 or 0.0,
        episodes=_count_episodes(slow),
        server_share=_seconds(in_server) / total_duration(slow),
        hops=example.hops,
        is_one_call=any(hops) and _seconds(with_hops) >= MIN_SHARE_TO_MENTION * _seconds(in_server),
        activity=activity,
        share=_seconds(main) / total_duration(slow),
        is_garbage_collection=is_collector,
        other_thread=_mostly(main, lambda step: step.other_thread, any_value=True),
        queued_at=_mostly(in_server, lambda step: step.queued_at),
        behind=_mostly(main, lambda step: "" if step.behind == route.name else step.behind),
        connection_limit=_largest(main, lambda step: step.connection_limit)[0],
        delays_others=len(slow) < len(with_victims),
    )
    process = slow[0].client
    causes = (Cause(StallCause.STEP, process, step.began, step.ended, step.thread) for step in main)
    return MeasuredExplanation(evidence, tuple(causes))


def _steps_of(request: Request) -> list[Step]:
    return [stage.step for stage in request.stages if stage.step is not None]


def _without_victims(slow: list[Request]) -> list[Request]:
    """Keep only one route's requests if the others are slow from queueing behind those."""
    own_seconds = defaultdict[str, float](float)
    for request in slow:
        own = (step for step in _steps_of(request) if not step.queued_at and not step.other_thread)
        own_seconds[request.name] += _seconds(own)
    if not own_seconds:
        return slow
    name = max(own_seconds, key=own_seconds.__getitem__)
    if own_seconds[name] < MIN_SHARE_OF_ONE_ROUTE * sum(own_seconds.values()):
        return slow
    culprits = [request for request in slow if request.name == name]
    if own_seconds[name] < MIN_SHARE_TO_MENTION * total_duration(culprits):
        return slow  # They mostly wait themselves.
    is_significant = own_seconds[name] >= MIN_SHARE_OF_CULPRIT * total_duration(slow)
    return culprits if is_significant else slow


def _seconds(steps: Iterable[Step]) -> float:
    return sum(step.seconds for step in steps)


def _largest(steps: Iterable[Step], key: Callable[[Step], _Key]) -> tuple[_Key, list[Step]]:
    """Group steps by a key, and return the group with the most time."""
    groups = defaultdict[_Key, list[Step]](list)
    for step in steps:
        groups[key(step)].append(step)
    return max(groups.items(), key=lambda item: _seconds(item[1]))


def _mostly(steps: Sequence[Step], field: Callable[[Step], str], any_value: bool = False) -> str:
    """Return the value that a field has most of the time, or "".

    With ``any_value`` it is enough that the field is set most of the time, to whatever.
    """
    with_value = [step for step in steps if field(step)]
    if not with_value:
        return ""
    value, same = _largest(with_value, field)
    supporting = with_value if any_value else same
    return value if _seconds(supporting) >= MIN_SHARE_TO_MENTION * _seconds(steps) else ""


def _kind_of(step: Step) -> tuple[StepState, bool]:
    """Return a step's activity, and whether it is a wait for a garbage collector's thread."""
    # The JVM's main service thread also takes thread dumps, so its name alone proves nothing.
    is_collector = step.other_thread != _JVM_SAFEPOINT_THREAD
    if is_collector and COLLECTOR_THREADS.match(step.other_thread):
        return ThreadState.ON_CPU, True
    return step.activity or ThreadState.UNOBSERVED, False


def _slow_route(slow: Sequence[Request], traffic: Traffic) -> Route:
    """Return the route that the slow requests have in common, or else the total."""
    seconds = defaultdict[str, float](float)
    for request in slow:
        seconds[request.name] += request.seconds
    name = max(seconds, key=seconds.__getitem__)
    if seconds[name] < MIN_SHARE_OF_ONE_ROUTE * total_duration(slow):
        return traffic.total
    return traffic.route(name) or traffic.total


def _is_worth_naming(route: Route, traffic: Traffic) -> bool:
    """Return False for the total, and for a server's only port: its name distinguishes nothing."""
    is_only_port = len(traffic.routes) == 1 and route.name.startswith((PORT_PREFIX, UNIX_SOCKET))
    return route is not traffic.total and not is_only_port


def _latency(route: Route, threshold: float) -> Latency:
    """Return the lowest of a route's percentiles that is slow."""
    longest = route.max or 0.0
    if route.unanswered > route.count:
        return Latency(Statistic.UNANSWERED, longest, route.unanswered)
    for statistic, seconds in ((Statistic.P50, route.p50), (Statistic.P99, route.p99)):
        if seconds is not None and seconds >= threshold:
            return Latency(statistic, seconds, route.unanswered)
    return Latency(Statistic.MAX, longest, route.unanswered)


def _count_episodes(slow: Sequence[Request]) -> int:
    """Count the periods in which slow requests were in progress. One stall delays many."""
    episodes, until = 0, float("-inf")
    for request in sorted(slow, key=lambda request: request.began):
        if request.began > until:
            episodes += 1
        until = max(until, request.ended)
    return episodes
