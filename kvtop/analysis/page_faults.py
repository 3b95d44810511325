"""Finds the stacks that touch new memory, from the page faults in perf's samples.

The first write to a new page is a page fault. With ``-e page-faults``, every sample is one. Among
ordinary CPU samples, they are those in the kernel's fault handler, so they cost nothing extra.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace
from functools import cache
from typing import NamedTuple

from kvtop.events import ON_CPU, StackSample, is_cpu_time
from kvtop.profile.frames import FrameKind
from kvtop.profile.ring import Origin, SampleFilter, SampleRing
from kvtop.profile.stacks import StackTable

MAX_SECONDS_TO_RUNTIME_SAMPLE = 0.005
"""Half of the runtime samplers' usual interval."""
_PAGE_FAULT_EVENTS = ("page-faults", "faults", "minor-faults")
_FAULT_HANDLER = re.compile(r"(asm_)?exc_page_fault|do_page_fault|(__)?handle_mm_fault")
_FILE_FAULT_HANDLER = re.compile(r"filemap_(fault|map_pages)|do_(read|shared)_fault|do_swap_page")
"""These bring in the page cache or swapped pages, which is not new memory."""


class FaultStacks(NamedTuple):
    """The stacks of sampled page faults."""

    by_origin: dict[Origin, dict[int, int]]
    """The number of samples of each stack."""
    matched_by_time: int = 0
    """How many of the samples have the stack of a runtime's sampler instead of perf's."""


def is_page_fault_event(event: str) -> bool:
    """Return whether each sample of a perf event is a page fault."""
    return event.partition(":")[0] in _PAGE_FAULT_EVENTS


def fault_stacks(
    perf_samples: SampleRing, runtime_samples: SampleRing, samples: SampleFilter
) -> FaultStacks:
    """Count the stacks of the page faults that match a filter, whichever event was sampled.

    perf sees only the interpreter of a Python, Java or Node.js program. A fault there gets the
    stack that the runtime's sampler read from the same thread at nearly the same time, if there is
    one. That is right for functions that run for milliseconds, and blurs shorter ones.
    """
    table = perf_samples.table
    timelines = defaultdict[tuple[int, int], list[StackSample]](list)
    running = replace(samples, events=frozenset([ON_CPU]), comms=None)
    for sample, _, _ in runtime_samples.iter_samples(running):
        timelines[sample.pid, sample.tid].append(sample)

    by_origin = defaultdict[Origin, Counter[int]](Counter)
    matched_by_time = 0
    for fault, origin in _faults(perf_samples, samples):
        stack = fault.stack
        if not table.has_managed_frames(stack):
            nearest = _nearest(timelines[fault.pid, fault.tid], fault.time)
            if nearest is not None:
                stack = nearest.stack
                matched_by_time += 1
        by_origin[origin][stack] += 1
    return FaultStacks(dict(by_origin), matched_by_time)


def _faults(ring: SampleRing, samples: SampleFilter) -> Iterator[tuple[StackSample, Origin]]:
    """Yield the samples of a page-fault event, or else the CPU samples in the fault handler."""
    fault_events = [event for event in ring.events if is_page_fault_event(event)]
    events = fault_events or [event for event in ring.events if is_cpu_time(event)]
    is_in_handler = cache(lambda stack: _is_fault_of_new_page(ring.table, stack))
    for sample, label, role in ring.iter_samples(replace(samples, events=frozenset(events[:1]))):
        if fault_events or is_in_handler(sample.stack):
            yield sample, Origin(sample.pid, sample.tid, sample.comm, sample.event, label, role)


def _is_fault_of_new_page(table: StackTable, stack: int) -> bool:
    frames = map(table.frame, table.frames(stack))
    symbols = [frame.symbol for frame in frames if frame.kind is FrameKind.KERNEL]
    return _any_match(_FAULT_HANDLER, symbols) and not _any_match(_FILE_FAULT_HANDLER, symbols)


def _any_match(pattern: re.Pattern[str], symbols: Iterable[str]) -> bool:
    return any(map(pattern.fullmatch, symbols))


def _nearest(timeline: list[StackSample], time: float) -> StackSample | None:
    """Return the sample that is closest to a time, unless it is too far from it."""
    after = bisect_left(timeline, time, key=lambda sample: sample.time)
    neighbors = timeline[max(0, after - 1) : after + 1]
    nearest = min(neighbors, key=lambda sample: abs(sample.time - time), default=None)
    if nearest is None or abs(nearest.time - time) > MAX_SECONDS_TO_RUNTIME_SAMPLE:
        return None
    return nearest
