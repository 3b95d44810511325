"""The bounded ring of samples, and the folds that every view is made of: stack id -> weight.

Samples are columns of machine numbers (28 bytes each) in time order; who a sample belongs to
(process, thread, event, label, role) is one small int that many samples share.
"""

from __future__ import annotations

import copy
from array import array
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import compress
from math import inf
from typing import Literal, NamedTuple, TypeVar

from kvtop.events import Role, StackSample, pid_on_host
from kvtop.profile.stacks import StackTable

Weight = Literal["samples", "period"]
Number = TypeVar("Number", int, float)
HOST_SEPARATOR = ": "


def host_of(label: str) -> str:
    return label.partition(HOST_SEPARATOR)[0]


class GroupKey(StrEnum):
    HOST = "host"
    LABEL = "label"
    ROLE = "role"
    THREAD = "thread"
    EVENT = "event"


class Origin(NamedTuple):
    pid: int
    tid: int
    comm: str
    event: str
    label: str
    role: Role

    def group(self, key: GroupKey) -> str:
        tid = pid_on_host(self.tid)
        match key:
            case GroupKey.HOST:
                return host_of(self.label)
            case GroupKey.LABEL:
                return self.label
            case GroupKey.ROLE:
                return self.role.value
            case GroupKey.THREAD:
                host = "" if tid == self.tid else host_of(self.label) + HOST_SEPARATOR
                return f"{host}{self.comm} ({tid})"
            case GroupKey.EVENT:
                return self.event


def group_counts(
    folds: Mapping[Origin, Mapping[int, int]], key: GroupKey
) -> dict[str, dict[int, int]]:
    groups: dict[str, dict[int, int]] = {}
    for origin, counts in folds.items():
        group = groups.setdefault(origin.group(key), {})
        for stack, amount in counts.items():
            group[stack] = group.get(stack, 0) + amount
    return dict(sorted(groups.items()))


@dataclass(frozen=True, slots=True)
class SampleFilter:
    """Which samples to fold; ``None`` means "any".

    ``start`` and ``end`` are monotonic seconds, both inclusive. A host among ``labels`` stands for
    all its targets.
    """

    start: float | None = None
    end: float | None = None
    labels: frozenset[str] | None = None
    roles: frozenset[Role] | None = None
    pids: frozenset[int] | None = None
    tids: frozenset[int] | None = None
    comms: frozenset[str] | None = None
    events: frozenset[str] | None = None

    def accepts(self, origin: Origin) -> bool:
        names = origin.label, host_of(origin.label)
        return (
            (self.labels is None or not self.labels.isdisjoint(names))
            and (self.roles is None or origin.role in self.roles)
            and (self.pids is None or origin.pid in self.pids)
            and (self.tids is None or origin.tid in self.tids)
            and (self.comms is None or origin.comm in self.comms)
            and (self.events is None or origin.event in self.events)
        )


ALL_SAMPLES = SampleFilter()
_MAX_DROPPED_SAMPLES_HELD = 65536


class SampleRing:
    """The newest ``seconds`` of samples, at most ``max_samples`` of them.

    Views ask for a fold: how many samples each stack has, of those that a `SampleFilter` accepts.
    ``revision`` moves with every change. ``dropped`` counts samples that had to leave, or could
    not come in, for want of room or because their stack was forgotten; those that merely grew
    older than ``seconds`` are not counted.
    """

    def __init__(
        self, table: StackTable, seconds: float = 600.0, max_samples: int = 2_000_000
    ) -> None:
        if seconds <= 0 or max_samples < 1:
            raise ValueError("a ring needs a positive time span and room for a sample")
        self.table = table
        self.seconds = seconds
        self.max_samples = max_samples
        self.revision = 0
        self.dropped = 0
        # Columns with an item for each sample; those before the first index have been dropped.
        self._first_index = 0
        self._times = array("d")
        self._stacks = array("q")
        self._periods = array("q")
        self._origin_column = array("i")
        self._origins: dict[int, Origin] = {}
        self._origin_ids: dict[Origin, int] = {}
        self._origin_count: dict[int, int] = {}
        self._free_origin_ids: list[int] = []
        self._shown_until = inf
        self._separates_events = False
        self._event: str | None = None

    def __len__(self) -> int:
        return self._end_index - self._first_index

    @property
    def _end_index(self) -> int:
        """The index after the last sample that is shown."""
        if self._shown_until == inf:
            return len(self._times)
        return bisect_right(self._times, self._shown_until, self._first_index)

    def show_until(self, time: float) -> None:
        """Hide all samples after this moment (monotonic seconds), as a replay does."""
        old_end = self._end_index
        self._shown_until = time
        if self._end_index != old_end:  # else views would redraw at every step of a replay
            self.revision += 1

    @property
    def first_time(self) -> float | None:
        return self._times[self._first_index] if len(self) else None

    @property
    def last_time(self) -> float | None:
        return self._times[self._end_index - 1] if len(self) else None

    @property
    def origins(self) -> dict[Origin, int]:
        return {origin: self._origin_count[who] for who, origin in self._origins.items()}

    @property
    def events(self) -> list[str]:
        return sorted({origin.event for origin in self._origins.values()})

    @property
    def event(self) -> str | None:
        """The event whose samples are folded, if there are samples of several events."""
        return self._event

    def separate_events(self) -> None:
        """Never add up samples of different events, such as page faults and CPU cycles: folds are
        of the first event until `show_event` chooses another. To be called before samples come."""
        self._separates_events = True
        self.revision += 1

    def show_event(self, event: str) -> None:
        """Fold the samples of this event; a filter may still name others."""
        self._event = event
        self.revision += 1

    def append(self, sample: StackSample, label: str, role: Role) -> None:
        """Take a sample. One that comes late (perf's per-CPU buffers) is sorted in."""
        time, times = sample.time, self._times
        newest = times[-1] if len(times) > self._first_index else time
        if time < newest - self.seconds:
            self.dropped += 1
            return
        try:
            self.table.retain(sample.stack)
        except KeyError:
            self.dropped += 1
            return
        origin_id = self._origin_id(
            Origin(sample.pid, sample.tid, sample.comm, sample.event, label, role)
        )
        if time >= newest:
            newest = time
            times.append(time)
            self._stacks.append(sample.stack)
            self._periods.append(sample.period)
            self._origin_column.append(origin_id)
        else:
            index = bisect_right(times, time, self._first_index)
            times.insert(index, time)
            self._stacks.insert(index, sample.stack)
            self._periods.insert(index, sample.period)
            self._origin_column.insert(index, origin_id)
        self.revision += 1
        if times[self._first_index] < newest - self.seconds or len(self) > self.max_samples:
            self._evict(newest - self.seconds)
        if not self.revision % 256:
            self.table.maybe_compact()

    def copy(self) -> SampleRing:
        """Copy the samples for reading; the copy does not keep stacks from being forgotten."""
        twin = copy.copy(self)
        twin._times, twin._stacks = self._times[:], self._stacks[:]
        twin._periods, twin._origin_column = self._periods[:], self._origin_column[:]
        twin._origins, twin._origin_count = dict(self._origins), dict(self._origin_count)
        return twin

    def stack_counts(
        self, filter: SampleFilter = ALL_SAMPLES, weight: Weight = "samples"
    ) -> dict[int, int]:
        """Stack id -> number of samples, or the sum of their periods."""
        if weight == "samples":
            return dict(Counter(self._values(filter, self._stacks)))
        counts: dict[int, int] = {}
        for index, amount in self._periods_of(filter):
            stack = self._stacks[index]
            counts[stack] = counts.get(stack, 0) + amount
        return counts

    def stack_counts_by_origin(
        self, filter: SampleFilter = ALL_SAMPLES, weight: Weight = "samples"
    ) -> dict[Origin, dict[int, int]]:
        pairs: dict[tuple[int, int], int] = {}
        if weight == "samples":
            origins = self._values(filter, self._origin_column)
            pairs = Counter(zip(origins, self._values(filter, self._stacks), strict=True))
        else:
            for index, amount in self._periods_of(filter):
                pair = self._origin_column[index], self._stacks[index]
                pairs[pair] = pairs.get(pair, 0) + amount
        folds: dict[Origin, dict[int, int]] = {}
        for (origin_id, stack), amount in pairs.items():
            folds.setdefault(self._origins[origin_id], {})[stack] = amount
        return folds

    def time_weighted_counts(
        self, filter: SampleFilter = ALL_SAMPLES
    ) -> dict[Origin, dict[int, int]]:
        """Return counts that add up to the number of samples, in the proportions of their periods.

        Use this where the sampling rate varies. With equal periods it is the the plain count.
        """
        periods = self.stack_counts_by_origin(filter, "period")
        total_period = sum(sum(stacks.values()) for stacks in periods.values())
        if total_period <= 0:
            return self.stack_counts_by_origin(filter)
        samples = len(self.times(filter))
        folds: dict[Origin, dict[int, int]] = {}
        period_so_far = samples_so_far = 0
        for origin, stacks in periods.items():
            for stack, period in stacks.items():
                period_so_far += period
                if count := round(samples * period_so_far / total_period) - samples_so_far:
                    folds.setdefault(origin, {})[stack] = count
                    samples_so_far += count
        return folds

    def time_spans(self, filter: SampleFilter = ALL_SAMPLES) -> dict[int, tuple[float, float]]:
        """Return the times of the first and the last sample of each process, by PID."""
        origin_ids, times = list(self._values(filter, self._origin_column)), self.times(filter)
        first_times = dict(zip(reversed(origin_ids), reversed(times), strict=True))
        spans: dict[int, tuple[float, float]] = {}
        for origin_id, last_time in dict(zip(origin_ids, times, strict=True)).items():
            pid = self._origins[origin_id].pid
            first, last = spans.get(pid, (inf, -inf))
            spans[pid] = min(first, first_times[origin_id]), max(last, last_time)
        return spans

    def stack_counts_by(
        self, filter: SampleFilter, key: GroupKey, weight: Weight = "samples"
    ) -> dict[str, dict[int, int]]:
        return group_counts(self.stack_counts_by_origin(filter, weight), key)

    def times(self, filter: SampleFilter = ALL_SAMPLES) -> array[float]:
        return array("d", self._values(filter, self._times))

    def iter_samples(
        self, filter: SampleFilter = ALL_SAMPLES
    ) -> Iterator[tuple[StackSample, str, Role]]:
        """The samples that pass, oldest first, with label and role; do not append meanwhile. All
        events that the filter lets pass are included."""
        low, high = self._index_range(filter)
        for index in self._indices(low, high, self._accepted_origins(filter)):
            pid, tid, comm, event, label, role = self._origins[self._origin_column[index]]
            time, period, stack = self._times[index], self._periods[index], self._stacks[index]
            yield StackSample(time, pid, tid, comm, event, period, stack), label, role

    def _index_range(self, filter: SampleFilter) -> tuple[int, int]:
        low = -inf if filter.start is None else filter.start
        high = min(inf if filter.end is None else filter.end, self._shown_until)
        first = bisect_left(self._times, low, self._first_index)
        return first, bisect_right(self._times, high, first)

    def _values(self, filter: SampleFilter, column: array[Number]) -> Iterable[Number]:
        low, high = self._index_range(filter)
        accepted = self._accepted_of_event(filter)
        values = column[low:high]
        return values if accepted is None else compress(values, self._mask(low, high, accepted))

    def _periods_of(self, filter: SampleFilter) -> Iterator[tuple[int, int]]:
        """The indices of the samples that pass, each with the period."""
        low, high = self._index_range(filter)
        indices = self._indices(low, high, self._accepted_of_event(filter))
        return ((index, self._periods[index]) for index in indices)

    def _accepted_of_event(self, filter: SampleFilter) -> dict[int, bool] | None:
        """`_accepted_origins` of the event that is shown, unless the filter names events."""
        if self._event is not None and filter.events is None:
            filter = replace(filter, events=frozenset((self._event,)))
        return self._accepted_origins(filter)

    def _accepted_origins(self, filter: SampleFilter) -> dict[int, bool] | None:
        """Origin id -> whether the filter accepts it; None where it accepts all."""
        accepted = {key: filter.accepts(origin) for key, origin in self._origins.items()}
        return None if all(accepted.values()) else accepted

    def _mask(self, low: int, high: int, accepted: dict[int, bool]) -> Iterator[bool]:
        return map(accepted.__getitem__, self._origin_column[low:high])

    def _indices(self, low: int, high: int, accepted: dict[int, bool] | None) -> Iterator[int]:
        span = range(low, high)
        return iter(span) if accepted is None else compress(span, self._mask(low, high, accepted))

    def _origin_id(self, origin: Origin) -> int:
        origin_id = self._origin_ids.get(origin)
        if origin_id is None:
            first = next(iter(self._origins.values()), origin)
            if self._separates_events and self._event is None and first.event != origin.event:
                self._event = first.event
            origin_id = self._free_origin_ids.pop() if self._free_origin_ids else len(self._origins)
            self._origins[origin_id] = origin
            self._origin_ids[origin] = origin_id
            self._origin_count[origin_id] = 0
        self._origin_count[origin_id] += 1
        return origin_id

    def _evict(self, oldest: float) -> None:
        while len(self) > self.max_samples:
            self._drop_oldest()
            self.dropped += 1
        while self._times[self._first_index] < oldest:
            self._drop_oldest()
        if self._first_index > min(_MAX_DROPPED_SAMPLES_HELD, self.max_samples):
            for column in (self._times, self._stacks, self._periods, self._origin_column):
                del column[: self._first_index]
            self._first_index = 0

    def _drop_oldest(self) -> None:
        self.table.release(self._stacks[self._first_index])
        origin_id = self._origin_column[self._first_index]
        self._origin_count[origin_id] -= 1
        if not self._origin_count[origin_id]:
            del self._origin_ids[self._origins.pop(origin_id)]
            del self._origin_count[origin_id]
            self._free_origin_ids.append(origin_id)
        self._first_index += 1


class WaitRing(SampleRing):
    """A ring of waits: a sample's time is when the wait ended, its period how many ns it took.

    Folds by period count only the part of a wait between the filter's start and end: a thread that
    was woken after a minute did not wait a minute in the last five seconds.
    """

    def _periods_of(self, filter: SampleFilter) -> Iterator[tuple[int, int]]:
        low, high = self._index_range(filter)
        start = -inf if filter.start is None else filter.start
        end = min(inf if filter.end is None else filter.end, self._shown_until)
        if end < inf:
            # Waits that ended after the range may have begun within it.
            high = len(self._times)
        for index in self._indices(low, high, self._accepted_of_event(filter)):
            time, period = self._times[index], self._periods[index]
            started_at = time - period / 1e9
            if started_at >= start and time <= end:
                yield index, period
            elif (seconds_inside := min(time, end) - max(started_at, start)) > 0:
                yield index, round(seconds_inside * 1e9)
