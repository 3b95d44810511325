"""Finds the perf samples that were taken while a process's runtime sampler was not running.

The runtime's stacks say nothing about that time, so they must not be used to name those samples.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import replace

from kvtop.events import ON_CPU, WALL_CLOCK
from kvtop.profile.ring import Origin, SampleFilter, SampleRing, Weight

_SECONDS_COVERED_BEFORE_FIRST_SAMPLE = 0.02
"""Two sampling intervals."""
_SECONDS_COVERED_AFTER_LAST_SAMPLE = 1.0
"""In a live run, the newest runtime samples may still be on their way."""
_MARGIN_SECONDS = 5.0
"""A sample this close to a time range shows that the sampler was running at the range's edge."""

_SpansByPid = Mapping[int, tuple[float, float]]
"""A start and an end time for each process."""


def uncovered_samples(
    perf_samples: SampleRing, runtime_samples: SampleRing, samples: SampleFilter, weight: Weight
) -> dict[Origin, Counter[int]]:
    """Count perf's stacks from before each process's first runtime sample, and after its last."""
    covered = _covered_spans(runtime_samples, samples)
    before, after = {}, {}
    for pid, (first, last) in perf_samples.time_spans(samples).items():
        covered_from, covered_until = covered.get(pid, (first, last))
        if first < covered_from:
            before[pid] = first, min(covered_from, last)
        if last > covered_until:
            after[pid] = max(covered_until, first), last

    counts = defaultdict[Origin, Counter[int]](Counter)
    for gaps in (before, after):
        for origin, stack, period in _samples_in_spans(perf_samples, samples, gaps):
            counts[origin][stack] += 1 if weight == "samples" else period
    return counts


def _covered_spans(runtime_samples: SampleRing, samples: SampleFilter) -> _SpansByPid:
    start = None if samples.start is None else samples.start - _MARGIN_SECONDS
    end = None if samples.end is None else samples.end + _MARGIN_SECONDS
    nearby = SampleFilter(start, end, pids=samples.pids, events=frozenset([ON_CPU, WALL_CLOCK]))
    return {
        pid: (
            first - _SECONDS_COVERED_BEFORE_FIRST_SAMPLE,
            last + _SECONDS_COVERED_AFTER_LAST_SAMPLE,
        )
        for pid, (first, last) in runtime_samples.time_spans(nearby).items()
    }


def _samples_in_spans(
    ring: SampleRing, samples: SampleFilter, spans: _SpansByPid
) -> Iterator[tuple[Origin, int, int]]:
    """Yield the origin, stack and period of each sample that lies in the span of its process."""
    if not spans:
        return
    starts, ends = zip(*spans.values(), strict=True)
    candidates = replace(samples, start=min(starts), end=max(ends), pids=frozenset(spans))
    for sample, label, role in ring.iter_samples(candidates):
        start, end = spans[sample.pid]
        if start <= sample.time <= end:
            origin = Origin(sample.pid, sample.tid, sample.comm, sample.event, label, role)
            yield origin, sample.stack, sample.period
