"""Adds up the samples that perf recorded, by event, and chooses the event that is shown.

An event is what made perf take a sample, such as ``cycles:u``: a number of CPU cycles in user
space. The period of a sample is how many of them it stands for.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from math import inf
from operator import attrgetter

from kvtop.events import StackSample
from kvtop.formats.model import CountsByThread, ProfileError, ReadOptions, SampleSink, Thread
from kvtop.formats.units import SAMPLES_UNIT
from kvtop.profile.scope import is_clock_event
from kvtop.util.sanitize import safe_text


@dataclass(slots=True)
class EventTotals:
    """The samples of one event, added up."""

    counts_by_thread: CountsByThread = field(default_factory=dict)
    samples: int = 0
    periods: int = 0
    squared_periods: int = 0

    @property
    def mean_period(self) -> float:
        return self.periods / self.samples if self.samples else 0.0

    @property
    def evenness(self) -> float:
        """1 where all samples have the same period, nearly 0 where a few have almost all of it."""
        return self.periods**2 / (self.samples * self.squared_periods or 1)


class PerfSamples:
    """Adds up samples in the time range of ``options``, and passes them on to ``sink``."""

    def __init__(self, options: ReadOptions, sink: SampleSink | None) -> None:
        self.events: dict[str, EventTotals] = {}
        self._options = options
        self._sink = sink
        self._start: float | None = None
        """The time of the first sample, from which the range counts."""
        self._first, self._last = inf, -inf
        self._common_names: dict[str, str] = {}
        """``cpu_core/cycles/P`` -> ``cycles``: one name for the event, whichever PMU counts it."""

    def add(self, samples: Sequence[StackSample]) -> None:
        if not samples:
            return
        if self._start is None:
            self._start = samples[0].time
        samples = self._with_common_names(samples)
        if self._options.has_range:
            low, high = self._start + self._options.start, self._start + self._options.end
            samples = [sample for sample in samples if low <= sample.time < high]
            if not samples:
                return
        times = [sample.time for sample in samples]
        self._first, self._last = min(self._first, *times), max(self._last, *times)
        if self._sink is not None and max(times) > 0:  # else they have no times
            self._sink(list(samples))
        for event in dict.fromkeys(sample.event for sample in samples):
            self._add_up(event, [sample for sample in samples if sample.event == event])

    def _add_up(self, event: str, samples: Sequence[StackSample]) -> None:
        totals = self.events.setdefault(event, EventTotals())
        periods = [sample.period for sample in samples]
        totals.samples += len(samples)
        totals.periods += sum(periods)
        totals.squared_periods += sum(period * period for period in periods)
        keys = map(attrgetter("comm", "pid", "tid", "stack"), samples)
        weights = Counter[tuple[str, int, int, int]]()
        if self._by_period(event):
            for key, period in zip(keys, periods, strict=True):
                weights[key] += period
        else:
            weights.update(keys)
        for (comm, pid, tid, stack), weight in weights.items():
            fold = totals.counts_by_thread.setdefault(Thread(comm, pid, tid), {})
            fold[stack] = fold.get(stack, 0) + weight

    def _with_common_names(self, samples: Sequence[StackSample]) -> Sequence[StackSample]:
        """Give an event that several PMUs count one name, unless the user chose one of them."""
        for event in sorted(set(map(attrgetter("event"), samples)).difference(self._common_names)):
            is_wanted = _is_of_pmu(event, self._options.event or "")
            self._common_names[event] = event if is_wanted else _without_pmu(event)
        if all(event == name for event, name in self._common_names.items()):
            return samples
        return [sample._replace(event=self._common_names[sample.event]) for sample in samples]

    @property
    def seconds(self) -> float:
        """The time from the first sample to the last."""
        return max(self._last - self._first, 0.0)

    def choose_event(self, recorded_first: str = "") -> tuple[str, EventTotals]:
        """Return the event that is wanted, else the one that was recorded first, if that is known,
        else the one with the most samples. Raises ProfileError if the wanted one is not there."""
        wanted = self._options.event
        if not self.events:
            return "", EventTotals()
        event = self._event_named(_without_pmu(recorded_first) if wanted is None else wanted)
        if event is None and wanted is not None:
            raise no_event(wanted, self.events)
        event = event or max(self.events, key=self._rank)
        return event, self.events[event]

    def _rank(self, event: str) -> tuple[bool, int]:
        """Events with several stacks come first, then those with the most samples."""
        totals = self.events[event]
        return len(
            {stack for fold in totals.counts_by_thread.values() for stack in fold}
        ) > 1, totals.samples

    def _event_named(self, name: str) -> str | None:
        for event in self.events:
            if name in (event, event.partition(":")[0]) or name.partition(":")[0] == event:
                return event
            if _is_of_pmu(event, name):
                return event
        return None

    def _by_period(self, event: str) -> bool:
        return self._options.weight_by_period or _is_wait(event)

    def unit(self, event: str) -> str:
        return unit_of_event(event, self._by_period(event))

    def notes(self, event: str) -> list[str]:
        notes = []
        others = safe_text(", ".join(name for name in self.events if name != event), 400)
        if others:
            notes.append(f"only the event {event} is shown; --event chooses another ({others})")
        if event and not self._by_period(event) and 0 < self.events[event].evenness < 0.5:
            notes.append(
                f"its samples stand for very different numbers of {event}: --weight period counts "
                "those, as perf report does"
            )
        parts = [part for part, name in self._common_names.items() if name == event != part]
        if len(parts) > 1:
            notes.append(f"{event} is the sum of {' and '.join(parts)}; --event chooses one")
        return notes


def no_event(wanted: str, events: Iterable[str]) -> ProfileError:
    events_text = safe_text(", ".join(events), 400)
    return ProfileError(f"There is no event {safe_text(wanted, 80)!r} in it; it has {events_text}.")


def unit_of_event(event: str, by_period: bool) -> str:
    if not by_period:
        return SAMPLES_UNIT
    return "ns" if is_clock_event(event) or _is_wait(event) else event


def _is_wait(event: str) -> bool:
    """Whether perf record --off-cpu made the event: one sample for all the time of a stack."""
    return event.partition(":")[0] == "offcpu-time"


def _is_of_pmu(event: str, name: str) -> bool:
    """Whether ``name`` is ``cpu_core``, ``cpu_core/cycles/`` or the whole of such an event."""
    return event == name or (name != "" and event.startswith(name.rstrip("/") + "/"))


_EVENT_OF_PMU = re.compile(r"[\w.-]+/(?![\w-]+=)([^/:]+)(?::(\w+))?/:?(\w*)")
"""An event of one PMU, such as ``cpu_core/cycles/P``: hybrid processors have two kinds of cores,
each with counters (a performance monitoring unit) of its own."""


def _without_pmu(event: str) -> str:
    """Return ``cycles`` for ``cpu_core/cycles/P``, but keep the scope of ``cycles:u``."""
    match = _EVENT_OF_PMU.fullmatch(event)
    if match is None:
        return event
    scope = {"u", "k"} & {*(match[2] or ""), *match[3]}
    return f"{match[1]}:{scope.pop()}" if len(scope) == 1 else match[1]
