"""Finds incidents for ``kvtop watch``: times in which a run meets one of the user's conditions.

    condition = FIGURE ( ">" | "<" ) NUMBER UNIT | EVENT

Examples are ``p99>50ms`` and ``election``; the syntax is that of ``kvtop diff --fail-on``. Once a
second `IncidentTracker` has each condition read its figure from the store.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from math import inf

from kvtop.analysis.wall_time.process_totals import ProcessTotals, sum_intervals
from kvtop.config.values import UNIT_BYTES, UNIT_SECONDS, parse_comparison
from kvtop.events import MarkerKind
from kvtop.profile.series import Series
from kvtop.state.run_state import RunState
from kvtop.util.formatting import duration_text, number, percent_text, size_text

SECONDS_BETWEEN_INCIDENTS = 60.0
INCIDENT_SECONDS = 30.0
_MIN_TIMES_WORSE = 2.0
_SECONDS_OF_FIGURES = 5.0
_MAX_DELAY = 2.0

Reading = tuple[float, str]
"""A figure and its text."""
Read = Callable[[RunState, float], Reading | None]
"""Returns the worst figure since a time; None if nothing was measured."""


def _worst(series: Callable[[RunState], Series]) -> Read:
    def read(state: RunState, since: float) -> Reading | None:
        values = [value for _, value in series(state).since(since) if value is not None]
        return (max(values), duration_text(max(values))) if values else None

    return read


def _slowest(state: RunState, since: float) -> Reading | None:
    """A single request, where requests are traced."""
    slowest = 0.0
    for trace in reversed(state.requests.items):
        if trace.time < since:
            break
        durations = [request.seconds for request in trace.requests]
        durations += [request.ended - request.began for request in trace.timed]
        slowest = max([slowest, *durations])
    return (slowest, duration_text(slowest)) if slowest else None


def _errors(state: RunState, since: float) -> Reading | None:
    last = state.stress.last
    if last is None or last.time < since or not last.interval:
        return None
    rate = last.errors / last.interval
    return rate, f"{number(rate)} a second"


def _processes(state: RunState, since: float) -> list[ProcessTotals]:
    machine = state.activity.machine
    if not machine:
        return []
    end = machine[-1].time
    start = min(since, end - _SECONDS_OF_FIGURES)
    sums = (sum_intervals(intervals, start, end) for intervals in state.activity.processes.values())
    return [process for process in sums if process is not None and process.seconds >= 4.0]


def _cpu(state: RunState, since: float) -> Reading | None:
    processes = _processes(state, since)
    share = sum(process.cpu_cores for process in processes)
    return (100 * share, percent_text(share, 0)) if processes else None


def _cpu_wait(state: RunState, since: float) -> Reading | None:
    """As the screen shows it, of the process that waits most."""
    share = max((process.runnable_threads for process in _processes(state, since)), default=None)
    return None if share is None else (100 * share, percent_text(share, 0))


def _memory(state: RunState, since: float) -> Reading | None:
    processes = _processes(state, since)
    total = sum(process.intervals[-1].memory.rss for process in processes)
    return (total, size_text(total)) if processes else None


@dataclass(frozen=True, slots=True)
class WatchedFigure:
    """``causes`` are the kinds of findings that explain it."""

    units: Mapping[str, float]
    read: Read
    causes: tuple[str, ...] = ()


_SECONDS = {unit: UNIT_SECONDS[unit] for unit in ("us", "µs", "ms", "s")}
_WHY_SLOW = "requests", "cpu-wait"
METRICS = {
    "p50": WatchedFigure(_SECONDS, _worst(lambda s: s.stress.p50), _WHY_SLOW),
    "p99": WatchedFigure(_SECONDS, _worst(lambda s: s.stress.p99), _WHY_SLOW),
    "p99.9": WatchedFigure(_SECONDS, _worst(lambda s: s.stress.p999), _WHY_SLOW),
    "request": WatchedFigure(_SECONDS, _slowest, _WHY_SLOW),
    "errors": WatchedFigure({"": 1.0, "/s": 1.0}, _errors, _WHY_SLOW),
    "cpu": WatchedFigure({"%": 1.0}, _cpu, ("cpu",)),  # of one core, all processes together
    "cpu-wait": WatchedFigure({"%": 1.0}, _cpu_wait, ("cpu-wait",)),
    "memory": WatchedFigure(UNIT_BYTES, _memory, ("memory",)),  # resident, all processes together
}

STRESS_CLIENT_METRICS = "p50", "p99", "p99.9", "errors"
"""Figures that kvtop only has of clients that it started itself."""


def _elected(state: RunState, since: float) -> Reading | None:
    elections = [marker for marker in state.markers.items if marker.kind is MarkerKind.ELECTION]
    # The first one says who leads when kvtop comes.
    new = [marker.text for marker in elections[1:] if marker.time >= since]
    return (len(new), f"election: {new[-1]}") if new else None


def _exited(state: RunState, since: float) -> Reading | None:
    kinds = MarkerKind.EXIT, MarkerKind.KILL
    new = [m.text for m in state.markers.items if m.kind in kinds and m.time >= since]
    return (len(new), new[-1]) if new else None


EVENTS: dict[str, Read] = {"election": _elected, "exit": _exited}


@dataclass(frozen=True, slots=True)
class Condition:
    """``text`` is what the user wrote; ``name`` is that of the figure, '' for an event."""

    text: str
    read: Read
    name: str = ""
    above: bool = True
    limit: float = 0.0
    causes: tuple[str, ...] = ()

    def met(self, state: RunState, since: float) -> Reading | None:
        """Return the figure if it meets the condition, with its name in the text."""
        reading = self.read(state, since)
        if reading is None or not self.is_worse(reading[0], self.limit):
            return None
        figure, text = reading
        return figure, f"{self.name} {text}".lstrip()

    def is_worse(self, figure: float, other: float, times: float = 1.0) -> bool:
        """Whether a figure is so many times as bad: above the other one for ``p99>50ms``."""
        return figure > other * times if self.above else figure < other / times


def parse_condition(text: str) -> Condition:
    """Raises ValueError with a sentence on what is wrong."""
    if text in EVENTS:
        return Condition(text, EVENTS[text])
    known = f"{', '.join(METRICS)} with > or <, {' or '.join(EVENTS)}"
    try:
        name, above, limit, unit = parse_comparison(text)
    except ValueError as error:
        raise ValueError(f"{error}: write it as 'p99>50ms', 'cpu-wait>30%' or election") from None
    figure = METRICS.get(name)
    if figure is None:
        raise ValueError(f"there is no figure {name!r}: known are {known}")
    if unit not in figure.units:
        units = ", ".join(filter(None, figure.units)) or "no unit"
        raise ValueError(f"{text!r} needs one of these units: {units}")
    return Condition(text, figure.read, name, above, limit * figure.units[unit], figure.causes)


@dataclass(slots=True)
class Incident:
    """What happened from ``time`` on: the conditions that were met, each with its worst figure."""

    time: float
    worst: dict[Condition, Reading] = field(default_factory=dict)

    @property
    def text(self) -> str:
        return ", ".join(text for _, text in self.worst.values())


@dataclass(slots=True)
class _Past:
    """When a condition was met, and how bad it was."""

    last_met_at: float = -inf
    began: float | None = None
    """Since when it has been met again and again; None if it was not for a while."""
    worst: float | None = None
    """The worst figure of the last incident."""


class IncidentTracker:
    """Call ``look`` once a second.

    A condition that is met begins an incident, unless it was met a moment ago: then it must be much
    worse than before. All that happens within `INCIDENT_SECONDS` belongs to the same incident.
    """

    def __init__(self, state: RunState, conditions: Iterable[Condition], now: float) -> None:
        self._state = state
        self._pasts = {condition: _Past() for condition in conditions}
        self._looked_at = now
        self.current: Incident | None = None

    def poll(self, now: float) -> Incident | None:
        """Return an incident once it was followed long enough."""
        for condition, past in self._pasts.items():
            reading = condition.met(self._state, self._looked_at - _MAX_DELAY)
            if reading is None:
                continue
            figure, _ = reading
            is_new = now - past.last_met_at > SECONDS_BETWEEN_INCIDENTS
            past.last_met_at = now
            past.began = now if past.began is None else past.began
            is_much_worse = past.worst is not None and condition.is_worse(
                figure, past.worst, _MIN_TIMES_WORSE
            )
            if self.current is None and (is_new or is_much_worse):
                self.current = Incident(now)
            if self.current is not None:
                worst = self.current.worst.get(condition)
                if worst is None or condition.is_worse(figure, worst[0]):
                    self.current.worst[condition] = reading
                past.worst, _ = self.current.worst[condition]
        self._looked_at = now
        if self.current is not None and now - self.current.time >= INCIDENT_SECONDS:
            return self.end()
        return None

    def long_conditions(self, now: float) -> Iterator[tuple[Condition, float, float]]:
        """Yield (condition, begin, end) of those met for longer than an incident is followed."""
        for condition, past in self._pasts.items():
            is_over = now - past.last_met_at > SECONDS_BETWEEN_INCIDENTS
            if past.began is not None and is_over:
                began, past.began = past.began, None
                if past.last_met_at - began > INCIDENT_SECONDS:
                    yield condition, began, past.last_met_at

    def end(self) -> Incident | None:
        """Return the incident that is being followed, as far as it has come."""
        ended, self.current = self.current, None
        return ended
