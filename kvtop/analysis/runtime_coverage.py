"""Finds the times at which a process's runtime sampler took no samples.

That is before it found the process, after it lost it, and whenever it was held up in between. The
runtime's stacks say nothing about those times, so they must not be used to describe them.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from math import inf

from kvtop.events import ON_CPU, WALL_CLOCK
from kvtop.profile.ring import Origin, SampleFilter, SampleRing, Weight

_EDGE_SECONDS = 0.02
"""Two steady sampling intervals: the first and the last sample also stand for this much time."""
_MIN_GAP_SECONDS = 0.1
"""On a busy machine, shorter delays are normal, and they hit all functions alike."""
_MIN_GAP_PERIODS = 5
"""A slow sampler often finds a running thread in the run queue, and then takes no sample."""
_MAX_DELIVERY_SECONDS = 0.5
"""In a live run, the newest runtime samples may still be on their way."""
_MARGIN_SECONDS = 5.0
"""A sample this close to a time range shows that the sampler was running at the range's edge."""


@dataclass(slots=True)
class _Span:
    start: float
    end: float
    last_period_seconds: float = 0.0


def uncovered_samples(
    perf_samples: SampleRing, runtime_samples: SampleRing, samples: SampleFilter, weight: Weight
) -> dict[Origin, Counter[int]]:
    """Count perf's stacks from the times that a process's runtime samples do not cover."""
    covered = _covered_spans(runtime_samples, samples)
    gaps: dict[int, list[_Span]] = {}
    for pid, (first, last) in perf_samples.time_spans(samples).items():
        if pid in covered and (found := list(_gaps(covered[pid], first, last))):
            gaps[pid] = found

    counts = defaultdict[Origin, Counter[int]](Counter)
    for origin, stack, period in _samples_in_gaps(perf_samples, samples, gaps):
        counts[origin][stack] += 1 if weight == "samples" else period
    return counts


def gap_seconds(runtime_samples: SampleRing, samples: SampleFilter) -> dict[int, float]:
    """Return for how long each process had no runtime samples, between its first and its last."""
    start = -inf if samples.start is None else samples.start
    end = inf if samples.end is None else samples.end
    return {
        pid: sum(
            max(0.0, min(after.start, end) - max(before.end, start))
            for before, after in pairwise(spans)
        )
        for pid, spans in _covered_spans(runtime_samples, samples).items()
    }


def _covered_spans(runtime_samples: SampleRing, samples: SampleFilter) -> dict[int, list[_Span]]:
    """Return the disjoint spans, in order, in which each process was sampled without a gap."""
    start = None if samples.start is None else samples.start - _MARGIN_SECONDS
    end = None if samples.end is None else samples.end + _MARGIN_SECONDS
    nearby = SampleFilter(start, end, pids=samples.pids, events=frozenset([ON_CPU, WALL_CLOCK]))
    covered: dict[int, list[_Span]] = {}
    for origin, time, period in runtime_samples.periods(nearby):
        seconds = period / 1e9
        spans = covered.get(origin.pid)
        if spans is None:
            covered[origin.pid] = [_Span(time - _EDGE_SECONDS, time, seconds)]
            continue
        if time - spans[-1].end > _MIN_GAP_SECONDS:
            spans.append(_Span(time, time))
        if len(spans) > 1:
            _extend_backwards(spans, time - seconds, seconds if origin.event == ON_CPU else 0.0)
        spans[-1].end, spans[-1].last_period_seconds = time, seconds
    return covered


def _extend_backwards(spans: list[_Span], start: float, cpu_period_seconds: float) -> None:
    """Let the last span begin no later than ``start``, and join it with those that it then nears.

    The sample of a thread that stays blocked can stand for a time that spans several gaps.
    """
    min_gap_seconds = max(_MIN_GAP_SECONDS, _MIN_GAP_PERIODS * cpu_period_seconds)
    while len(spans) > 1 and start - spans[-2].end <= min_gap_seconds:
        spans.pop()
    if len(spans) > 1:
        spans[-1].start = min(spans[-1].start, start)


def _gaps(covered: Sequence[_Span], first: float, last: float) -> Iterator[_Span]:
    """Yield the gaps around and between the spans that overlap the time from first to last."""
    newest = covered[-1]
    gaps = [_Span(-inf, covered[0].start)]
    gaps += [_Span(before.end, after.start) for before, after in pairwise(covered)]
    if last > newest.end + newest.last_period_seconds + _MAX_DELIVERY_SECONDS:
        gaps.append(_Span(newest.end + _EDGE_SECONDS, inf))
    return (gap for gap in gaps if gap.start < last and gap.end > first)


def _samples_in_gaps(
    ring: SampleRing, samples: SampleFilter, gaps: dict[int, list[_Span]]
) -> Iterator[tuple[Origin, int, int]]:
    """Yield the origin, stack and period of each sample that lies in a gap of its process."""
    if not gaps:
        return
    start = min(spans[0].start for spans in gaps.values())
    end = max(spans[-1].end for spans in gaps.values())
    start = start if samples.start is None else max(start, samples.start)
    end = end if samples.end is None else min(end, samples.end)
    candidates = replace(samples, start=start, end=end, pids=frozenset(gaps))
    for sample, label, role in ring.iter_samples(candidates):
        spans = gaps[sample.pid]
        index = bisect_right(spans, sample.time, key=lambda gap: gap.end)
        if index < len(spans) and spans[index].start < sample.time:
            origin = Origin(sample.pid, sample.tid, sample.comm, sample.event, label, role)
            yield origin, sample.stack, sample.period
