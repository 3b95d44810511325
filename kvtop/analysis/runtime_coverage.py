"""Finds the times at which a process's runtime sampler took no samples.

That is before it found the process, after it lost it, and whenever it was held up in between. The
runtime's stacks say nothing about those times, so they must not be used to describe them.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from math import inf
from statistics import median
from typing import NamedTuple

from kvtop.events import ON_CPU, WALL_CLOCK
from kvtop.profile.ring import Origin, SampleFilter, SampleRing, Weight

_SECONDS_COVERED_BEFORE_FIRST_SAMPLE = 0.02
"""Two sampling intervals."""
_SECONDS_COVERED_AFTER_LAST_SAMPLE = 1.0
"""In a live run, the newest runtime samples may still be on their way."""
_MARGIN_SECONDS = 5.0
"""A sample this close to a time range shows that the sampler was running at the range's edge."""
_MIN_GAP_SECONDS = 0.25
"""On a busy machine, shorter delays are normal, and they hit all functions alike."""
_MIN_GAP_SPACINGS = 10
"""With random sample times, only one interval in 1,000 exceeds this multiple of the median."""
_NEIGHBORS_FOR_SPACING = 10
"""Rates change during a run, so the usual spacing is that of this many samples on either side."""
_NS_PER_SECOND = 1e9


class _Gap(NamedTuple):
    start: float
    end: float


def uncovered_samples(
    perf_samples: SampleRing, runtime_samples: SampleRing, samples: SampleFilter, weight: Weight
) -> dict[Origin, Counter[int]]:
    """Count perf's stacks from the times that a process's runtime samples do not cover."""
    nearby = _with_margin(samples)
    sampled = runtime_samples.time_spans(nearby)
    inner_gaps = _gaps_between_samples(runtime_samples, nearby)
    perf_spans = perf_samples.time_spans(samples)

    leads = _seconds_covered_before_first_sample(runtime_samples, nearby, perf_spans)

    gaps_by_pid = {}
    for pid in perf_spans.keys() & sampled.keys():
        first, last = sampled[pid]
        gaps = [
            _Gap(-inf, first - max(_SECONDS_COVERED_BEFORE_FIRST_SAMPLE, leads.get(pid, 0.0))),
            *inner_gaps.get(pid, ()),
            _Gap(last + _SECONDS_COVERED_AFTER_LAST_SAMPLE, inf),
        ]
        if while_running := list(_clipped(gaps, *perf_spans[pid])):
            gaps_by_pid[pid] = while_running

    counts = defaultdict[Origin, Counter[int]](Counter)
    for origin, stack, period in _samples_in_gaps(perf_samples, samples, gaps_by_pid):
        counts[origin][stack] += 1 if weight == "samples" else period
    return counts


def gap_seconds(runtime_samples: SampleRing, samples: SampleFilter) -> dict[int, float]:
    """Return for how long a process had no runtime samples between its first and last, by PID."""
    start = -inf if samples.start is None else samples.start
    end = inf if samples.end is None else samples.end
    return {
        pid: sum(gap.end - gap.start for gap in _clipped(gaps, start, end))
        for pid, gaps in _gaps_between_samples(runtime_samples, _with_margin(samples)).items()
    }


def _seconds_covered_before_first_sample(
    ring: SampleRing, samples: SampleFilter, perf_spans: Mapping[int, tuple[float, float]]
) -> dict[int, float]:
    """Return the period of each short-lived process's first sample. A fork's includes its start."""
    pids = frozenset(
        pid for pid, (start, end) in perf_spans.items() if end - start < _MIN_GAP_SECONDS
    )
    seconds: dict[int, float] = {}
    if pids:
        for origin, _, period in ring.periods(replace(samples, pids=pids)):
            seconds.setdefault(origin.pid, period / _NS_PER_SECOND)
    return seconds


def _with_margin(samples: SampleFilter) -> SampleFilter:
    """Return a filter for the runtime samples of the same processes, in and near the time range."""
    start = None if samples.start is None else samples.start - _MARGIN_SECONDS
    end = None if samples.end is None else samples.end + _MARGIN_SECONDS
    return SampleFilter(start, end, pids=samples.pids, events=frozenset([ON_CPU, WALL_CLOCK]))


def _clipped(gaps: Sequence[_Gap], start: float, end: float) -> Iterator[_Gap]:
    for gap in gaps:
        if gap.end > start and gap.start < end:
            yield _Gap(max(gap.start, start), min(gap.end, end))


def _gaps_between_samples(ring: SampleRing, samples: SampleFilter) -> Mapping[int, list[_Gap]]:
    """Return the pauses that are far longer than is usual for each process's sampler, in order.

    A sampler that is merely slow has no gaps. Nor have old recordings, in which all samples of
    about two seconds carry the same time.
    """
    pauses = _pauses(ring, samples)
    times: dict[int, dict[float, None]] = {pid: {} for pid in pauses}
    if pauses:
        for origin, time, _ in ring.periods(replace(samples, pids=frozenset(pauses))):
            times[origin.pid][time] = None
    gaps = {}
    for pid, own_pauses in pauses.items():
        own_times = list(times[pid])
        gaps[pid] = [pause for pause in own_pauses if _is_unusually_long(pause, own_times)]
    return gaps


def _pauses(ring: SampleRing, samples: SampleFilter) -> dict[int, list[_Gap]]:
    """Return the stretches of more than `_MIN_GAP_SECONDS` that no sample stands for, by PID.

    The period of a sample precedes it for Python and Node.js, and follows it for Java. Both count.
    """
    pauses = defaultdict[int, list[_Gap]](list)
    covered_until: dict[int, float] = {}
    for origin, time, period in ring.periods(samples):
        seconds = period / _NS_PER_SECOND
        previous_end = covered_until.get(origin.pid, time)
        if time - seconds - previous_end > _MIN_GAP_SECONDS:
            pauses[origin.pid].append(_Gap(previous_end, time - seconds))
        if time + seconds >= previous_end:
            covered_until[origin.pid] = time + seconds
    return pauses


def _is_unusually_long(pause: _Gap, sample_times: Sequence[float]) -> bool:
    low = max(0, bisect_right(sample_times, pause.start) - _NEIGHBORS_FOR_SPACING)
    high = bisect_left(sample_times, pause.end) + _NEIGHBORS_FOR_SPACING
    spacings = [later - earlier for earlier, later in pairwise(sample_times[low:high])]
    return bool(spacings) and pause.end - pause.start > _MIN_GAP_SPACINGS * median(spacings)


def _samples_in_gaps(
    ring: SampleRing, samples: SampleFilter, gaps_by_pid: Mapping[int, Sequence[_Gap]]
) -> Iterator[tuple[Origin, int, int]]:
    """Yield the origin, stack and period of each sample that lies in a gap of its process."""
    if not gaps_by_pid:
        return
    start = min(gaps[0].start for gaps in gaps_by_pid.values())
    end = max(gaps[-1].end for gaps in gaps_by_pid.values())
    candidates = replace(samples, start=start, end=end, pids=frozenset(gaps_by_pid))
    for sample, label, role in ring.iter_samples(candidates):
        gaps = gaps_by_pid[sample.pid]
        index = bisect_left(gaps, sample.time, key=lambda gap: gap.end)
        if index < len(gaps) and gaps[index].start <= sample.time:
            origin = Origin(sample.pid, sample.tid, sample.comm, sample.event, label, role)
            yield origin, sample.stack, sample.period
