"""Give perf's samples the function names that a runtime's sampler knows.

Without ``-X perf``, perf sees only the interpreter: ``_PyEval_EvalFrameDefault``. Another sampler
sees the Python functions of the same threads, but not their CPU time. Each thread's perf
weight is therefore distributed in the proportions of its runtime samples: 90 perf samples, and
runtime samples in `parse` and `load` at two to one, become 60 samples in `parse` and 30 in `load`.
Java and Node.js are treated in the same way.

The two samplers fire at different moments, so a Python stack is never joined with a native one.
What perf sampled before a process's first runtime sample, or after its last, keeps perf's stack.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate, pairwise

from kvtop.events import ON_CPU, WALL_CLOCK, is_cpu_time
from kvtop.profile.frames import NO_PYTHON_FRAME
from kvtop.profile.inlined import with_inlined
from kvtop.profile.ring import ALL_SAMPLES, Origin, SampleFilter, SampleRing, Weight
from kvtop.profile.scope import shown_event
from kvtop.profile.stacks import StackTable, merge_counts

_MAX_UNNAMED_SHARE = 0.1
"""Even with -X perf, a few stacks lack Python frames. Up to this share, perf's stacks are kept."""
_MIN_SAMPLES_OF_WAITING_THREAD = 3
"""A thread with this many runtime samples, and none from perf, is long-lived and mostly waits."""
_SECONDS_COVERED_BEFORE_FIRST_SAMPLE = 0.02  # two sampling intervals
_SECONDS_COVERED_AFTER_LAST_SAMPLE = 1.0
"""In a live run, the newest runtime samples may still be on their way."""
_COVERAGE_MARGIN_SECONDS = 5.0
"""A sample this close to a time range shows that the sampler was running at the range's edge."""

CountsByThread = dict[Origin, dict[int, int]]
Parts = list[tuple[Origin, dict[int, int]]]
"""The stack counts of one thread, or of several threads that are treated as one."""
ThreadId = tuple[int, int]
"""PID and TID. TID 0 stands for several threads."""
Threads = dict[ThreadId, Counter[int]]
"""Weights by stack for each thread."""


@dataclass
class MergedStacks:
    """Stack counts by thread, with the runtime's stacks where perf's have no Python frames."""

    threads: CountsByThread
    replaced: int = 0
    """The weight that was distributed over the runtime's stacks."""
    effective_samples: int = 0
    """Kish's effective size of the runtime's sample. Few samples of a busy thread make it small."""
    native_threads: CountsByThread = field(default_factory=dict)
    """perf's original stacks for the replaced weight."""
    runtime_samples: int = 0
    """How many runtime samples the replaced weight is based on."""

    @cached_property
    def counts(self) -> dict[int, int]:
        return merge_counts(self.threads.values())

    @property
    def replaced_share(self) -> float:
        """The share (0..1) of the CPU time that is shown with the runtime's stacks."""
        return self.replaced / (sum(self.counts.values()) or 1)


def merged_stacks(
    ring: SampleRing,
    spied: SampleRing,
    chosen: SampleFilter = ALL_SAMPLES,
    weight: Weight = "samples",
) -> MergedStacks:
    """Count the stacks that perf sampled (``ring``), with names from the runtime (``spied``)."""
    table = ring.table
    if not len(ring):
        # Without permission for perf, the runtime's samples of running threads stand for CPU time.
        folds = spied.time_weighted_counts(replace(chosen, events=None, comms=None))
        total = _total_weight(folds.items())
        return MergedStacks(folds, total, total, runtime_samples=total)
    measured = ring.stack_counts_by_origin(chosen, weight)
    named = MergedStacks(with_inlined(table, measured))
    if not len(spied) or not is_cpu_time(shown_event(ring)):
        return named
    covered = dict(named.threads)
    uncovered = _outside_of_runtime_sampling(ring, spied, chosen, weight)
    for origin in uncovered.keys() & measured.keys():
        remaining = {origin: dict(Counter(measured[origin]) - uncovered[origin])}
        covered[origin] = with_inlined(table, remaining).get(origin, {})
    nanoseconds = runtime_threads(spied, chosen, ON_CPU)
    counts = runtime_threads(spied, chosen, ON_CPU, "samples")
    sample_counts = {thread: stacks.total() for thread, stacks in counts.items()}
    variance = 0.0
    for parts, threads in _replacements(table, covered, sample_counts):
        stacks = sum((nanoseconds[thread] for thread in threads), Counter[int]())
        if parts and stacks:
            samples = sum(sample_counts[thread] for thread in threads)
            variance += _total_weight(parts) ** 2 / samples
            named.runtime_samples += samples
            _replace(named, table, parts, _with_native_stacks(table, stacks, parts))
    named.effective_samples = round(named.replaced**2 / variance) if variance else 0
    return named


def runtime_threads(
    spied: SampleRing, chosen: SampleFilter, event: str, weight: Weight = "period"
) -> Threads:
    """Return the runtime's samples of one event by thread and stack, in nanoseconds by default."""
    threads = Threads()
    # A runtime's thread names may differ from the kernel's.
    selection = replace(chosen, events=frozenset([event]), comms=None)
    for origin, stacks in spied.stack_counts_by_origin(selection, weight).items():
        threads.setdefault(origin[:2], Counter()).update(stacks)
    return threads


def _outside_of_runtime_sampling(
    ring: SampleRing, spied: SampleRing, chosen: SampleFilter, weight: Weight
) -> dict[Origin, Counter[int]]:
    """Return perf's samples from before each process's first runtime sample, and after its last."""
    start = None if chosen.start is None else chosen.start - _COVERAGE_MARGIN_SECONDS
    end = None if chosen.end is None else chosen.end + _COVERAGE_MARGIN_SECONDS
    nearby = SampleFilter(start, end, pids=chosen.pids, events=frozenset([ON_CPU, WALL_CLOCK]))
    covered = {
        pid: (
            first - _SECONDS_COVERED_BEFORE_FIRST_SAMPLE,
            last + _SECONDS_COVERED_AFTER_LAST_SAMPLE,
        )
        for pid, (first, last) in spied.time_spans(nearby).items()
    }
    early, late = dict[int, tuple[float, float]](), dict[int, tuple[float, float]]()
    for pid, (first, last) in ring.time_spans(chosen).items():
        since, until = covered.get(pid, (first, last))
        if first < since:
            early[pid] = first, min(since, last)
        if last > until:
            late[pid] = max(until, first), last
    outside = defaultdict[Origin, Counter[int]](Counter)
    for gaps in filter(None, (early, late)):
        starts, ends = zip(*gaps.values(), strict=True)
        selection = replace(chosen, start=min(starts), end=max(ends), pids=frozenset(gaps))
        for sample, label, role in ring.iter_samples(selection):
            gap_start, gap_end = gaps[sample.pid]
            if gap_start <= sample.time <= gap_end:
                origin = Origin(sample.pid, sample.tid, sample.comm, sample.event, label, role)
                outside[origin][sample.stack] += 1 if weight == "samples" else sample.period
    return outside


def _replace(
    named: MergedStacks, table: StackTable, parts: Parts, stacks: Mapping[int, int]
) -> None:
    """Replace perf's stacks in ``parts`` by the same weight in the proportions of ``stacks``."""
    weights = [sum(counts.values()) for _, counts in parts]
    for (origin, old), new in zip(parts, _distribute(table, stacks, weights), strict=True):
        named.threads[origin] = Counter(named.threads[origin]) - Counter(old) + new
        named.native_threads[origin] = old
    named.replaced += sum(weights)


def _with_native_stacks(table: StackTable, stacks: Counter[int], parts: Parts) -> Counter[int]:
    """Describe the time without a Python frame by perf's stacks outside of the bytecode loop."""

    def is_in_bytecode_loop(stack: int) -> bool:
        return any("PyEval_EvalFrame" in table.frame(frame).symbol for frame in table.frames(stack))

    placeholder = table.stack_id([table.intern(NO_PYTHON_FRAME)])
    if placeholder not in stacks:
        return stacks
    measured = merge_counts(counts for _, counts in parts)
    native = {stack: count for stack, count in measured.items() if not is_in_bytecode_loop(stack)}
    if not native:
        return stacks
    (native_stacks,) = _distribute(table, native, [stacks[placeholder]])
    return stacks - Counter({placeholder: stacks[placeholder]}) + native_stacks


def _replacements(
    table: StackTable, folds: CountsByThread, sample_counts: Mapping[ThreadId, int]
) -> Iterator[tuple[Parts, list[ThreadId]]]:
    """Yield perf's stacks together with the threads whose runtime stacks replace them.

    The sampler misses most short-lived threads, such as those of a thread-per-request server. Their
    stacks are replaced together, by those of the short-lived threads that it did sample.
    """
    processes = {pid for pid, _ in sample_counts}
    threads = defaultdict[ThreadId, Parts](list)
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
        if (pid, tid) not in sample_counts:
            for origin, counts in unnamed:
                if inside := {s: n for s, n in counts.items() if _is_interpreted(table, s)}:
                    missed[pid].append((origin, inside))
        elif _total_weight(unnamed) > _MAX_UNNAMED_SHARE * weights[pid, tid]:
            # Named stacks are replaced too, because the runtime's samples cover both kinds. What
            # ran before the interpreter in the same process, such as a shell, is left alone.
            interpreted = [
                (origin, counts)
                for origin, counts in parts
                if any(_is_interpreted(table, stack) for stack in counts)
            ]
            yield interpreted, [(pid, tid)]
    for pid, parts in missed.items():
        yield parts, _short_lived_threads(pid, weights, sample_counts)


def _short_lived_threads(
    pid: int, weights: Mapping[ThreadId, int], sample_counts: Mapping[ThreadId, int]
) -> list[ThreadId]:
    """Return the threads with runtime samples that used no more CPU than those without any."""
    missed = [thread for thread in weights if thread[0] == pid and thread not in sample_counts]
    limit = max(weights[thread] for thread in missed)
    sampled = [thread for thread in sample_counts if thread[0] == pid]
    short_lived = [thread for thread in sampled if 0 < weights.get(thread, 0) <= limit]
    unknown_to_perf = [thread for thread in sampled if thread not in weights]
    short_lived += [
        thread
        for thread in unknown_to_perf
        if sample_counts[thread] < _MIN_SAMPLES_OF_WAITING_THREAD
    ]
    return short_lived or unknown_to_perf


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
