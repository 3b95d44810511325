"""Aggregates perf's samples by event, and selects the event to show.

An event is what makes perf take a sample, such as ``cycles:u`` (CPU cycles in user space). A
sample's period is the number of those events that it stands for.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Iterable, Sequence
from itertools import repeat
from math import inf
from operator import attrgetter
from typing import NamedTuple

from msgspec import Struct, field

from kvtop.formats.model import ProfileError, ReadOptions, SampleSink
from kvtop.model.events import StackSample, core_pmu_of, parse_event
from kvtop.model.profile.model import CountsByThread
from kvtop.model.profile.ring import Origin
from kvtop.model.profile.scope import is_clock_event
from kvtop.model.profile.units import SAMPLES_UNIT, apportion
from kvtop.util.sanitize import safe_text

_MIN_PERIOD_EVENNESS = 0.5
"""The user is warned if Jain's fairness index of the sample periods is below this value. Counting
samples then gives a clearly different profile than counting events.
"""
thread_of = attrgetter("pid", "tid", "comm", "event")


class SampleColumns(NamedTuple):
    """A batch of samples, which are much cheaper to count this way than as `StackSample`s."""

    times: Sequence[float]
    threads: Sequence[tuple[int, int, str, str]]
    """The results of `thread_of`."""
    periods: Sequence[int]
    stacks: Sequence[int]

    @classmethod
    def of(cls, samples: Sequence[StackSample]) -> SampleColumns:
        """Convert rows to columns."""
        return cls(
            [sample.time for sample in samples],
            list(map(thread_of, samples)),
            [sample.period for sample in samples],
            [sample.stack for sample in samples],
        )

    def rows(self) -> list[StackSample]:
        """Convert the columns to rows."""
        rows = zip(self.times, *zip(*self.threads, strict=True), *self[2:], strict=True)
        # Equivalent to StackSample(*row), but skips its Python-level __new__.
        return list(map(tuple.__new__, repeat(StackSample), rows))


class EventTotals(Struct):
    """The aggregated samples of one event."""

    counts_by_thread: CountsByThread = field(default_factory=dict)
    samples_by_thread: CountsByThread = field(default_factory=dict)
    """Raw sample counts by thread and stack. Filled only if ``counts_by_thread`` holds other
    weights: the nanoseconds of a clock event, or counts scaled by period.
    """
    periods_by_thread: CountsByThread = field(default_factory=dict)
    """Sums of sample periods by thread and stack. Empty if ``counts_by_thread`` already holds these
    sums.
    """
    samples: int = 0
    period_sum: int = 0
    period_square_sum: int = 0

    @property
    def mean_period(self) -> float:
        """The mean number of events per sample."""
        return self.period_sum / self.samples if self.samples else 0.0

    @property
    def period_evenness(self) -> float:
        """Jain's fairness index: 1 if all periods are equal, near 0 if a few samples dominate."""
        return self.period_sum**2 / (self.samples * self.period_square_sum or 1)


class PerfSamples:
    """Aggregates the samples in the time range of ``options``, and forwards them to ``sink``."""

    def __init__(self, options: ReadOptions, sink: SampleSink | None) -> None:
        self.events: dict[str, EventTotals] = {}
        self._options = options
        self._sink = sink
        self._time_origin = inf
        """The time of the earliest sample so far. The selected time range is relative to this."""
        self._undecided: deque[list[StackSample]] = deque()
        """Batches that may or may not be in the selected time range. The range is relative to the
        earliest sample, which may not have been read yet.
        """
        self._first_time, self._last_time = inf, -inf
        self._core_pmus: dict[str, set[str]] = {}
        """The core PMUs, such as ``cpu_atom``, on which each event was sampled."""
        self._wanted_pmu = core_pmu_of(options.event or "")

    @property
    def seconds(self) -> float:
        """The time from the first selected sample to the last."""
        return max(self._last_time - self._first_time, 0.0)

    def name_event(self, spelling: str) -> str:
        """Return the canonical name of an event, under which its samples are aggregated.

        If the user selected one core PMU, such as ``cpu_atom``, events from other core PMUs keep
        their ``spelling``, so that they are counted separately.
        """
        event = parse_event(spelling)
        if event.core_pmu:
            if self._wanted_pmu not in ("", event.core_pmu):
                return spelling
            self._core_pmus.setdefault(event.name, set()).add(event.core_pmu)
        return event.name

    def add(self, samples: Sequence[StackSample]) -> None:
        """Add the next batch of samples from the file."""
        if not samples:
            return
        if not self._options.has_range:
            self._count(samples)
            return
        # Files of several CPUs or runs are often concatenated, so any sample can be the earliest.
        self._time_origin = min(self._time_origin, *(sample.time for sample in samples))
        end = self._time_origin + self._options.end
        self._undecided.append([sample for sample in samples if sample.time < end])

    def add_columns(self, samples: SampleColumns) -> None:
        """Add a batch that is not empty, like `add`."""
        if self._sink is None and not self._options.has_range:
            self._aggregate(samples)
        else:
            self.add(samples.rows())

    def finish(self) -> None:
        """Count the samples in the selected time range, once the whole file has been read."""
        start = self._time_origin + self._options.start
        end = self._time_origin + self._options.end
        while self._undecided:
            batch = self._undecided.popleft()
            if selected := [sample for sample in batch if start <= sample.time < end]:
                self._count(selected)

    def _count(self, samples: Sequence[StackSample]) -> None:
        columns = SampleColumns.of(samples)
        if self._sink is not None and max(columns.times) > 0:
            self._sink(list(samples))
        self._aggregate(columns)

    def choose_event(self, recorded_first: str = "") -> tuple[str, EventTotals]:
        """Return the event to show, and its totals.

        That is the event that the user asked for, else ``recorded_first`` (the first one in perf's
        header), else the most informative one. Raises ProfileError if the user's event is missing.
        """
        if not self.events:
            return "", EventTotals()
        wanted = self._options.event
        if wanted is None:
            event = find_event(recorded_first, self.events)
            event = event or max(self.events, key=self._informativeness)
        else:
            event = find_event(wanted, self.events) or self._first_event_of_pmu(wanted)
            if event is None:
                raise unknown_event_error(wanted, self.events)
        return event, self.events[event]

    def divide_by_period(self, event: str, totals: EventTotals) -> None:
        """Redistribute the sample count among the stacks, in proportion to their periods.

        The percentages then match ``perf report``. Nothing changes if the periods are equal or
        unknown, if the options ask for raw counts, or if the weights are already periods.
        """
        if self._weighs_by_period(event) or self._options.keeps_counts:
            return
        if totals.period_evenness in (0, 1):  # The periods are unknown, or all the same.
            return
        weights = apportion(totals.periods_by_thread, totals.samples)
        totals.samples_by_thread = totals.counts_by_thread
        totals.counts_by_thread = {origin: counts for origin, counts in weights.items() if counts}

    def unit(self, event: str) -> str:
        """Return the unit of an event's weights."""
        return unit_of_event(event, self._weighs_by_period(event))

    def notes(self, event: str) -> list[str]:
        """Return caveats about the shown event for the user, such as uneven sample periods."""
        notes = []
        if others := [name for name in self.events if name != event]:
            notes.append(other_events_note(event, others))
        if event and self._has_uneven_periods(event):
            remedy = "they are weighted by those as in perf report, except in folded stacks"
            if self._options.keeps_counts:
                remedy = "use --weight period to count those, as perf report does"
            notes.append(f"its samples stand for very different numbers of {event}: {remedy}")
        if len(pmus := sorted(self._core_pmus.get(event, ()))) > 1:
            kinds = safe_text(" and ".join(pmus), 400)
            notes.append(f"{event} is the sum of {kinds}; --event with such a name selects one")
        return notes

    def _aggregate(self, samples: SampleColumns) -> None:
        self._first_time = min(self._first_time, min(samples.times))
        self._last_time = max(self._last_time, max(samples.times))
        targets = {thread: self._totals_of(*thread) for thread in dict.fromkeys(samples.threads)}
        # Counting is several times faster than adding, and a timer's samples have equal periods.
        equal_samples = Counter(zip(samples.threads, samples.periods, samples.stacks, strict=True))
        for (thread, period, stack), number in equal_samples.items():
            totals, count_by_stack, period_by_stack = targets[thread]
            period_sum = number * period
            totals.samples += number
            totals.period_sum += period_sum
            totals.period_square_sum += period_sum * period
            count_by_stack[stack] = count_by_stack.get(stack, 0) + number
            period_by_stack[stack] = period_by_stack.get(stack, 0) + period_sum

    def _totals_of(
        self, pid: int, tid: int, comm: str, event: str
    ) -> tuple[EventTotals, dict[int, int], dict[int, int]]:
        """Return an event's totals, and a thread's sample counts and period sums by stack."""
        totals, origin = self.events.setdefault(event, EventTotals()), Origin(pid, tid, comm)
        if not self._weighs_by_period(event):
            counts, period_sums = totals.counts_by_thread, totals.periods_by_thread
        elif is_clock_event(event):
            counts, period_sums = totals.samples_by_thread, totals.counts_by_thread
        else:
            counts, period_sums = {}, totals.counts_by_thread
        return totals, counts.setdefault(origin, {}), period_sums.setdefault(origin, {})

    def _first_event_of_pmu(self, wanted: str) -> str | None:
        """Find an event by the name of its PMU alone, such as ``cpu_atom`` or ``ibs_op``."""
        pmu = wanted.rstrip("/")
        for event in self.events:
            if pmu in self._core_pmus.get(event, ()) or event.startswith(f"{pmu}/"):
                return event
        return None

    def _informativeness(self, event: str) -> tuple[bool, int]:
        totals = self.events[event]
        stacks = {stack for counts in totals.counts_by_thread.values() for stack in counts}
        return len(stacks) > 1, totals.samples

    def _weighs_by_period(self, event: str) -> bool:
        return self._options.weight_by_period or _is_off_cpu(event)

    def _has_uneven_periods(self, event: str) -> bool:
        if self._weighs_by_period(event):
            return False
        return 0 < self.events[event].period_evenness < _MIN_PERIOD_EVENNESS


def find_event(wanted: str, events: Collection[str]) -> str | None:
    """Return the name in ``events`` that refers to the event ``wanted``, or None.

    Names also match if only one of the two has a modifier such as ``:u`` or ``:k``.
    """
    event = parse_event(wanted)
    for name in (event.name, event.base):
        if name in events:
            return name
    return next((name for name in events if _without_modifiers(name) == event.name), None)


def unknown_event_error(wanted: str, events: Iterable[str]) -> ProfileError:
    """Return the error for an ``--event`` that a profile does not have."""
    choices = safe_text(", ".join(events), 400)
    return ProfileError(f"the profile has no event {safe_text(wanted, 80)!r}; it has {choices}.")


def other_events_note(shown: str, others: Iterable[str]) -> str:
    """Return the note that lists the events that are not shown."""
    choices = safe_text(", ".join(others), 400)
    return f"only the event {shown} is shown; --event selects another ({choices})"


def unit_of_event(event: str, by_period: bool) -> str:
    """Return the unit of an event's weights.

    Without ``by_period``, it is samples. With it, it is "ns" for clock and off-CPU events, and
    otherwise the event's name.
    """
    if not by_period:
        return SAMPLES_UNIT
    return "ns" if is_clock_event(event) or _is_off_cpu(event) else event


def _without_modifiers(event: str) -> str:
    return event.partition(":")[0]


def _is_off_cpu(event: str) -> bool:
    """Return whether an event is from ``perf record --off-cpu``, which has one sample per stack."""
    return _without_modifiers(event) == "offcpu-time"
