"""Give perf's samples the Python function names that py-spy knows.

Without ``-X perf``, perf sees only the interpreter: ``_PyEval_EvalFrameDefault``. py-spy sees the
Python functions of the same threads, but not how much CPU time they used. Each thread's perf weight
is therefore distributed in the proportions of its py-spy samples: 90 perf samples, and py-spy
samples in `parse` and `load` at two to one, become 60 samples in `parse` and 30 in `load`.

The two samplers fire at different moments, so a Python stack is never joined with a native one.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate, pairwise

from kvtop.events import TASKS, WALL_CLOCK, is_cpu_time
from kvtop.profile.inlined import with_inlined
from kvtop.profile.ring import ALL_SAMPLES, Origin, SampleFilter, SampleRing, Weight
from kvtop.profile.scope import shown_event
from kvtop.profile.stacks import StackTable, merge_counts

_MAX_UNNAMED_SHARE = 0.1
"""Even with -X perf, a few stacks lack Python frames. Up to this share, perf's stacks are kept."""
_MIN_SAMPLES_OF_WAITING_THREAD = 3
"""A thread that py-spy saw this often, and perf never, is long-lived and mostly waits."""
_MIN_RUNNING_SHARE_OF_BUSY_THREAD = 0.95


@dataclass
class MergedStacks:
    """Stack counts by thread, with py-spy's stacks where perf's have no Python frames."""

    threads: dict[Origin, dict[int, int]]
    replaced: int = 0
    """The weight that was distributed over py-spy's stacks."""
    effective_samples: int = 0
    """Kish's effective size of py-spy's sample. Few samples of a busy thread make it small."""
    native_threads: dict[Origin, dict[int, int]] = field(default_factory=dict)
    """perf's original stacks for the replaced weight."""

    @cached_property
    def counts(self) -> dict[int, int]:
        return merge_counts(self.threads.values())

    @property
    def replaced_share(self) -> float:
        """The share (0..1) of the CPU time that is shown with py-spy's stacks."""
        return self.replaced / (sum(self.counts.values()) or 1)


def merged_stacks(
    ring: SampleRing,
    spied: SampleRing,
    chosen: SampleFilter = ALL_SAMPLES,
    weight: Weight = "samples",
) -> MergedStacks:
    """Count the stacks that perf sampled (``ring``), with names from py-spy (``spied``)."""
    if not len(ring):
        # Without permission for perf, py-spy's samples of running threads stand for CPU time.
        folds = spied.stack_counts_by_origin(replace(chosen, events=None, comms=None))
        total = _total_weight(folds.items())
        return MergedStacks(folds, total, total)
    folds = with_inlined(ring.table, ring.stack_counts_by_origin(chosen, weight))
    if not len(spied) or not is_cpu_time(shown_event(ring)):
        return MergedStacks(folds)
    native_threads: dict[Origin, dict[int, int]] = {}
    replaced, variance = 0, 0.0
    for parts, stacks in _replacements(ring.table, folds, running_stacks_by_thread(spied, chosen)):
        weights = [sum(counts.values()) for _, counts in parts]
        for (origin, old), new in zip(parts, _distribute(ring.table, stacks, weights), strict=True):
            folds[origin] = Counter(folds[origin]) - Counter(old) + new
            native_threads[origin] = old
        replaced += sum(weights)
        variance += sum(weights) ** 2 / stacks.total()
    effective_samples = round(replaced * replaced / variance) if variance else 0
    return MergedStacks(folds, replaced, effective_samples, native_threads)


Parts = list[tuple[Origin, dict[int, int]]]
"""The stack counts of one thread, or of several threads that are treated as one."""
Threads = dict[tuple[int, int], Counter[int]]
"""Weights by stack for each thread, by PID and TID. TID 0 stands for several threads."""


def _replacements(
    table: StackTable, folds: Mapping[Origin, dict[int, int]], sampled: Threads
) -> Iterator[tuple[Parts, Counter[int]]]:
    """Yield perf's stacks together with the py-spy stacks that replace them.

    py-spy misses most short-lived threads, such as those of a thread-per-request server. Their
    stacks are replaced together, by those of the short-lived threads that it did sample.
    """
    processes = {pid for pid, _ in sampled}
    threads = defaultdict[tuple[int, int], Parts](list)
    for origin, counts in folds.items():
        if origin.pid in processes:
            threads[origin[:2]].append((origin, counts))
    weights = {thread: _total_weight(parts) for thread, parts in threads.items()}
    missed = defaultdict[int, Parts](list)
    for (pid, tid), parts in threads.items():
        unnamed = [
            (
                origin,
                {stack: n for stack, n in counts.items() if not table.has_managed_frames(stack)},
            )
            for origin, counts in parts
        ]
        if (pid, tid) not in sampled:
            for origin, counts in unnamed:
                if inside := {s: n for s, n in counts.items() if _is_interpreted(table, s)}:
                    missed[pid].append((origin, inside))
        elif _total_weight(unnamed) > _MAX_UNNAMED_SHARE * weights[pid, tid]:
            # Named stacks are replaced too, because py-spy sampled both kinds. What ran before the
            # interpreter in the same process, such as a wrapper script, is left alone.
            interpreted = [
                (origin, counts)
                for origin, counts in parts
                if any(_is_interpreted(table, stack) for stack in counts)
            ]
            yield interpreted, sampled[pid, tid]
    for pid, parts in missed.items():
        if stacks := _stacks_of_short_lived_threads(pid, weights, sampled):
            yield parts, stacks


def _stacks_of_short_lived_threads(
    pid: int, weights: Mapping[tuple[int, int], int], sampled: Threads
) -> Counter[int]:
    """Return py-spy's stacks of the threads that used no more CPU than those it missed."""
    limit = max(n for thread, n in weights.items() if thread[0] == pid and thread not in sampled)
    spied = [
        (weights.get(thread), stacks) for thread, stacks in sampled.items() if thread[0] == pid
    ]
    short_lived = [stacks for weight, stacks in spied if weight and weight <= limit]
    unsampled = [stacks for weight, stacks in spied if weight is None]
    short_lived += [
        stacks for stacks in unsampled if stacks.total() < _MIN_SAMPLES_OF_WAITING_THREAD
    ]
    return sum(short_lived or unsampled, Counter[int]())


def _total_weight(parts: Iterable[tuple[Origin, dict[int, int]]]) -> int:
    return sum(sum(counts.values()) for _, counts in parts)


_INTERPRETER = re.compile(r"python|libjvm|^perf-\d+\.map")


def _is_interpreted(table: StackTable, stack: int) -> bool:
    return any(_INTERPRETER.search(table.frame(frame).object) for frame in table.frames(stack))


def _distribute(
    table: StackTable, counts: Mapping[int, int], amounts: Sequence[int]
) -> Iterator[Counter[int]]:
    """Yield stack counts that sum to each amount and together have the proportions of ``counts``.

    {a: 2, b: 1} and the amounts 7 and 3 yield {a: 6, b: 1} and {b: 3}. Rounding errors go to the
    next stack in sort order, so that no function gains or loses more than 1.
    """
    stacks, amount, total = sorted(counts, key=table.packed), sum(amounts), sum(counts.values())
    ends = [amount * reached // total for reached in accumulate(map(counts.__getitem__, stacks))]
    for start, end in pairwise(accumulate(amounts, initial=0)):
        fold = Counter[int]()
        while start < end:
            index = bisect_right(ends, start)
            fold[stacks[index]], start = min(end, ends[index]) - start, ends[index]
        yield fold


def on_cpu_and_wall_stacks(spied: SampleRing, chosen: SampleFilter) -> tuple[Threads, Threads]:
    """Return py-spy's on-CPU samples and its wall-clock samples, by thread."""
    on_cpu, wall = Threads(), Threads()
    # py-spy's thread names differ from the kernel's.
    all_events = replace(chosen, events=frozenset(spied.events) - {TASKS}, comms=None)
    for origin, counts in spied.stack_counts_by_origin(all_events).items():
        threads = wall if origin.event == WALL_CLOCK else on_cpu
        threads.setdefault(origin[:2], Counter()).update(counts)
    return on_cpu, wall


def running_stacks_by_thread(spied: SampleRing, chosen: SampleFilter) -> Threads:
    """Return py-spy's on-CPU samples, plus the wall-clock ones of threads that rarely wait."""
    on_cpu_totals, wall_totals = Counter[tuple[int, int]](), Counter[tuple[int, int]]()
    for origin, count in spied.origins.items():
        if origin.event != TASKS:
            (wall_totals if origin.event == WALL_CLOCK else on_cpu_totals)[origin[:2]] += count
    on_cpu, wall = on_cpu_and_wall_stacks(spied, chosen)
    busy = [
        thread
        for thread in wall
        if on_cpu_totals[thread] >= _MIN_RUNNING_SHARE_OF_BUSY_THREAD * wall_totals[thread]
    ]
    return on_cpu | {thread: on_cpu.get(thread, Counter()) + wall[thread] for thread in busy}
