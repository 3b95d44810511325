"""Detects incidents for ``kvtop watch``: periods in which a run meets a condition of the user's.

    condition = METRIC ( ">" | "<" ) NUMBER UNIT | EVENT

Examples are ``p99>50ms`` and ``election``. The syntax is that of ``kvtop diff --fail-on``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import takewhile
from math import inf

from msgspec import Struct, field
from msgspec.structs import replace

from kvtop.analysis.cluster.health import assess_cluster
from kvtop.analysis.rates import combined_rate, cpu_cores
from kvtop.analysis.timeline import timeline_of
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.config.units import UNIT_BYTES, UNIT_SECONDS
from kvtop.config.values import parse_comparison
from kvtop.model.events import MarkerKind, ServedRequests
from kvtop.model.profile.ring import SampleFilter
from kvtop.model.profile.series import Series
from kvtop.model.state.run_state import RunState
from kvtop.util.formatting import duration_text, listing, number, percent_text, size_text

SECONDS_BETWEEN_INCIDENTS = 60.0
"""How long a condition must normally be clear before it can start a new incident."""
INCIDENT_SECONDS = 30.0
"""Duration of an incident. Every condition that is met within this time of its start belongs to
it."""
_MIN_FACTOR_FOR_NEW_INCIDENT = 2.0
"""Factor by which a condition that never cleared must worsen to start a new incident."""
_AVERAGING_SECONDS = 5.0
"""The time over which CPU metrics are averaged, so that one busy second is not an incident."""
_MIN_PROCESS_SECONDS = 4.0
"""How long a process must have been measured before its metrics are checked. Until then, it is
assumed to be starting up.
"""
_MAX_REPORT_DELAY_SECONDS = 2.0
"""Maximum delay with which measurements arrive. Each poll overlaps the previous one by this
much."""


class MetricValue(Struct, frozen=True):
    """A measured value and its text for display."""

    value: float
    text: str


Reader = Callable[[RunState, float], MetricValue | None]
"""A function that returns a metric's value since a given time, or None if nothing was measured."""


def _latency(series: Callable[[RunState], Series], pick: Callable[[list[float]], float]) -> Reader:
    def read(state: RunState, since: float) -> MetricValue | None:
        values = [value for _, value in series(state).since(since) if value is not None]
        return MetricValue(pick(values), duration_text(pick(values))) if values else None

    return read


def _latency_by_route(state: RunState, since: float, quantile: float) -> dict[str, float]:
    """Return each route's highest ``quantile`` latency in any interval since ``since``.

    Long polls are left out.
    """
    highest: dict[str, float] = {}
    for served in takewhile(
        lambda served: served.time >= since, reversed(state.requests.served.items)
    ):
        for route in served.routes:
            histogram = route.histogram()
            for age in route.unanswered_seconds:
                histogram.add(age)
            seconds = histogram.quantile(quantile)
            if seconds is not None and not route.is_long_poll:
                highest[route.name] = max(seconds, highest.get(route.name, 0.0))
    return highest


def _slowest_request(state: RunState, since: float) -> MetricValue | None:
    slowest = max(_latency_by_route(state, since, 1.0).values(), default=0.0)
    for trace in reversed(state.requests.traces.items):
        if trace.time < since:
            break
        durations = [request.seconds for request in trace.requests]
        slowest = max([slowest, *durations])
    return MetricValue(slowest, duration_text(slowest)) if slowest else None


def _error_rate(state: RunState, since: float) -> MetricValue | None:
    """Read the highest rate of failed requests that the clients, the kernel or the nodes saw."""
    recent = takewhile(lambda stats: stats.time >= since, reversed(state.throughput.intervals))
    rates = [stats.errors / stats.interval for stats in recent if stats.interval]
    if state.info.watched:  # Its throughput comes from the nodes, and has no errors.
        served = takewhile(lambda stats: stats.time >= since, reversed(state.requests.served.items))
        rates += [_failed_requests(stats) / stats.interval for stats in served if stats.interval]
        rates += filter(None, [combined_rate(state, state.cluster.failures, since)])
    return MetricValue(max(rates), f"{number(max(rates))} per second") if rates else None


def _failed_requests(served: ServedRequests) -> float:
    return sum(
        served.outcomes_of(route).failed for route in served.routes if not route.is_long_poll
    )


def _processes(state: RunState, since: float) -> list[ProcessTotals]:
    machine = state.activity.machine
    if not machine:
        return []
    end = machine[-1].time
    start = min(since, end - _AVERAGING_SECONDS)
    totals = timeline_of(state).processes(SampleFilter(start, end))
    return [
        process
        for process in totals
        if process.intervals and process.seconds >= _MIN_PROCESS_SECONDS
    ]


def _cpu(state: RunState, since: float) -> MetricValue | None:
    """Read the CPU use of all processes together, in percent of one core."""
    if not _processes(state, since):
        return None
    end = state.activity.machine[-1].time
    cores = cpu_cores(state, min(since, end - _AVERAGING_SECONDS))
    return None if cores is None else MetricValue(100 * cores, percent_text(cores, 0))


def _cpu_wait(state: RunState, since: float) -> MetricValue | None:
    """Read the run-queue delay of the process that waits most, in percent."""
    share = max((process.runnable_threads for process in _processes(state, since)), default=None)
    return None if share is None else MetricValue(100 * share, percent_text(share, 0))


def _memory(state: RunState, since: float) -> MetricValue | None:
    """Read the anonymous memory, capped at each process's PSS so that shared pages count once."""
    processes, total = _processes(state, since), 0
    for process in processes:
        size = process.intervals[-1].memory.rss
        usage = state.processes.usage.get(process.label)
        if usage is not None and usage.shared_bytes:
            size = min(size, max(0, usage.rss - usage.shared_bytes))
        total += size
    return MetricValue(total, size_text(total)) if processes else None


class WatchedMetric(Struct, frozen=True):
    """A metric that ``kvtop watch --on`` can compare with a threshold."""

    units: Mapping[str, float]
    """Maps each unit that a threshold may use, such as "ms", to its size in the metric's base
    unit.
    """
    read: Reader
    causes: tuple[str, ...] = ()
    """The kinds of findings that can explain a bad value of this metric."""
    read_lowest: Reader | None = None
    """The reader for a condition with ``<``, or None if a low value cannot be an incident."""


_LATENCY_CAUSES = "requests", "cpu-wait"


def _percentile(series: Callable[[RunState], Series]) -> WatchedMetric:
    highest, lowest = _latency(series, max), _latency(series, min)
    return WatchedMetric(UNIT_SECONDS, highest, _LATENCY_CAUSES, read_lowest=lowest)


METRICS = {
    "p50": _percentile(lambda state: state.throughput.p50),
    "p99": _percentile(lambda state: state.throughput.p99),
    "p99.9": _percentile(lambda state: state.throughput.p999),
    "request": WatchedMetric(UNIT_SECONDS, _slowest_request, _LATENCY_CAUSES),
    "errors": WatchedMetric({"": 1.0, "/s": 1.0}, _error_rate, ("errors", *_LATENCY_CAUSES)),
    "cpu": WatchedMetric({"%": 1.0}, _cpu, ("cpu",), read_lowest=_cpu),
    "cpu-wait": WatchedMetric({"%": 1.0}, _cpu_wait, ("cpu-wait",)),
    "memory": WatchedMetric(UNIT_BYTES, _memory, ("memory",), read_lowest=_memory),
}

_QUANTILES = {"p50": 0.5, "p99": 0.99, "p99.9": 0.999, "request": 1.0}
"""Maps each latency metric to its quantile. These metrics are also checked for each route."""

TRAFFIC_METRICS = "p50", "p99", "p99.9", "errors"
"""The metrics that are available only if kvtop runs stress clients or traces a server's
requests.
"""


def _elections(state: RunState, since: float) -> MetricValue | None:
    elections = [marker for marker in state.markers.items if marker.kind is MarkerKind.ELECTION]
    # The first marker only says which node was the leader when kvtop started.
    new = [marker.text for marker in elections[1:] if marker.time >= since]
    return MetricValue(len(new), f"election: {new[-1]}") if new else None


def _exits(state: RunState, since: float) -> MetricValue | None:
    texts = [
        marker.text
        for marker in state.markers.items
        if marker.kind in (MarkerKind.EXIT, MarkerKind.KILL) and marker.time >= since
    ]
    return MetricValue(len(texts), texts[-1]) if texts else None


def _troubled_nodes(state: RunState, since: float) -> MetricValue | None:
    health = assess_cluster(state)
    problems = health.problems if health else ()
    texts = sorted(f"{problem.node} ({problem.kind.replace('-', ' ')})" for problem in problems)
    return MetricValue(len(texts), f"trouble on {listing(texts)}") if texts else None


EVENTS: dict[str, Reader] = {"election": _elections, "node": _troubled_nodes, "exit": _exits}


class IncidentCondition(Struct, frozen=True):
    """A trigger for an incident: a metric that crosses a threshold, or an event.

    An event is modeled as a count with a threshold of 0.
    """

    text: str
    """The condition as the user wrote it, such as ``p99>50ms``."""
    read: Reader
    name: str = ""
    """The name of the metric; empty for an event."""
    above: bool = True
    """Whether the condition is met above its threshold, rather than below."""
    limit: float = 0.0
    causes: tuple[str, ...] = ()
    """The kinds of findings that can explain why this condition was met."""

    def check(self, state: RunState, since: float) -> MetricValue | None:
        """Return the metric's value since ``since`` if it crosses the threshold, or None."""
        reading = self.read(state, since)
        if reading is None or not self.is_worse(reading.value, self.limit):
            return None
        return replace(reading, text=f"{self.name} {reading.text}".lstrip())

    def routes(self, state: RunState, since: float) -> set[str]:
        """Return the routes whose own latency has crossed the threshold since ``since``."""
        if self.name not in _QUANTILES or not self.above:
            return set()
        latencies = _latency_by_route(state, since, _QUANTILES[self.name])
        return {route for route, value in latencies.items() if self.is_worse(value, self.limit)}

    def is_worse(self, value: float, other: float, factor: float = 1.0) -> bool:
        """Return whether a value is more than ``factor`` times as bad as another."""
        return value > other * factor if self.above else value < other / factor


def parse_condition(text: str) -> IncidentCondition:
    """Parse a condition such as ``p99>50ms``.

    Raises:
        ValueError: It is invalid. The message says how to correct it.
    """
    if text in EVENTS:
        return IncidentCondition(text, EVENTS[text], causes=("cluster",) if text == "node" else ())
    known = f"{', '.join(METRICS)} with a limit, {', '.join(EVENTS)}"
    try:
        name, above, limit, unit = parse_comparison(text)
    except ValueError as error:
        raise ValueError(f"{error}: write it as 'p99>50ms', 'cpu-wait>30%' or election") from None
    metric = METRICS.get(name)
    if metric is None:
        raise ValueError(f"unknown metric {name!r}: use {known}")
    if unit not in metric.units:
        units = ", ".join(filter(None, metric.units)) or "no unit"
        raise ValueError(f"{text!r} needs one of these units: {units}")
    read = metric.read if above else metric.read_lowest
    if read is None:
        raise ValueError(f"{name} only works with >, as in '{name}>{limit:g}{unit}'")
    if above and limit < 0:
        raise ValueError(f"{text!r} would always be met, because {name} is never negative")
    if not above and limit <= 0:
        raise ValueError(f"{text!r} could never be met, because {name} is never negative")
    return IncidentCondition(text, read, name, above, limit * metric.units[unit], metric.causes)


class Incident(Struct):
    """A period in which at least one condition was met."""

    time: float
    """When the incident began, in monotonic seconds."""
    worst: dict[IncidentCondition, MetricValue] = field(default_factory=dict)

    @property
    def text(self) -> str:
        """A summary, such as ``p99 84 ms, node1 exited``."""
        return ", ".join(reading.text for reading in self.worst.values())

    def without_exits(self) -> Incident:
        """Return a copy of the incident that leaves out process exits (the ``exit`` condition)."""
        others = {
            condition: value
            for condition, value in self.worst.items()
            if condition.read is not _exits
        }
        return replace(self, worst=others)

    def add(self, condition: IncidentCondition, reading: MetricValue) -> None:
        """Record the measured value if it is the condition's worst so far in this incident."""
        previous = self.worst.get(condition)
        if previous is None or condition.is_worse(reading.value, previous.value):
            self.worst[condition] = reading


class _ConditionHistory(Struct):
    last_met_at: float = -inf
    streak_began_at: float | None = None
    """When the condition's current streak began, or None if there is none. A short pause does not
    end a streak.
    """
    worst_value: float | None = None
    """The condition's worst value in the latest incident."""
    routes_met_at: dict[str, float] = field(default_factory=dict)
    """The time at which each route last met the condition, for recent routes only."""

    def add_routes(self, routes: set[str], now: float) -> bool:
        """Record that ``routes`` meet the condition, and return whether any of them is new.

        A route is new if it has not met the condition in the last `SECONDS_BETWEEN_INCIDENTS`.
        """
        recent = {
            route: met_at
            for route, met_at in self.routes_met_at.items()
            if now - met_at <= SECONDS_BETWEEN_INCIDENTS
        }
        self.routes_met_at = recent | dict.fromkeys(routes, now)
        return not routes <= recent.keys()


class IncidentTracker:
    """Merges the alerts of several conditions into incidents. Call `poll` once a second.

    A condition starts an incident when it is met after a quiet period, or when it has become much
    worse than in the previous incident. Each route has its own quiet period, so that a client
    cannot hide other incidents by keeping one slow route busy.
    """

    def __init__(
        self, state: RunState, conditions: Iterable[IncidentCondition], now: float
    ) -> None:
        self._state = state
        self._histories = {condition: _ConditionHistory() for condition in conditions}
        self._polled_at = now
        self.current: Incident | None = None

    def poll(self, now: float) -> Incident | None:
        """Check all conditions. Return the current incident once it is `INCIDENT_SECONDS` old."""
        since = self._polled_at - _MAX_REPORT_DELAY_SECONDS
        self._polled_at = now
        for condition in self._histories:
            if (reading := condition.check(self._state, since)) is not None:
                self._record(condition, reading, condition.routes(self._state, since), now)
        if self.current is not None and now - self.current.time >= INCIDENT_SECONDS:
            return self.end()
        return None

    def long_conditions(self, now: float) -> Iterator[tuple[IncidentCondition, float, float]]:
        """Yield (condition, start, end) for conditions that lasted longer than an incident.

        Each is yielded once, after it has been clear for `SECONDS_BETWEEN_INCIDENTS`.
        """
        for condition, history in self._histories.items():
            began_at = history.streak_began_at
            if began_at is None or now - history.last_met_at <= SECONDS_BETWEEN_INCIDENTS:
                continue
            history.streak_began_at = None
            if history.last_met_at - began_at > INCIDENT_SECONDS:
                yield condition, began_at, history.last_met_at

    def end(self) -> Incident | None:
        """End the current incident now, and return it."""
        incident, self.current = self.current, None
        return incident

    def _record(
        self, condition: IncidentCondition, reading: MetricValue, routes: set[str], now: float
    ) -> None:
        history = self._histories[condition]
        has_new_route = history.add_routes(routes, now)
        if self.current is None and (
            has_new_route or self._starts_incident(condition, reading, now)
        ):
            self.current = Incident(now)
        history.last_met_at = now
        if history.streak_began_at is None:
            history.streak_began_at = now
        if self.current is not None:
            self.current.add(condition, reading)
            history.worst_value = self.current.worst[condition].value

    def _starts_incident(
        self, condition: IncidentCondition, reading: MetricValue, now: float
    ) -> bool:
        history = self._histories[condition]
        if now - history.last_met_at > SECONDS_BETWEEN_INCIDENTS:
            return True
        if history.worst_value is None:
            return False
        return condition.is_worse(reading.value, history.worst_value, _MIN_FACTOR_FOR_NEW_INCIDENT)
