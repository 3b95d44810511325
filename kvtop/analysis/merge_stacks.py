"""perf's samples with the names of Python's functions, which py-spy knows.

Without ``-X perf``, perf sees only the interpreter: ``_PyEval_EvalFrameDefault``. py-spy sees the
functions of the same threads, but not how much CPU time they used. So perf's weight of a thread is
divided as py-spy's looks at it are: 90 samples of perf and looks at `parse` and `load`, two to one,
are 60 samples in `parse` and 30 in `load`.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import accumulate, pairwise

from kvtop.events import TASKS, WALL_CLOCK, is_cpu_time
from kvtop.profile.inlined import with_inlined
from kvtop.profile.ring import EVERYTHING, Filter, Origin, SampleRing, Weight
from kvtop.profile.scope import shown_event
from kvtop.profile.stacks import StackTable, add_up


@dataclass
class Named:
    """The fold of each thread, with py-spy's stacks where perf has no names of Python's functions.

    ``replaced`` is the weight that was divided by ``looks`` of py-spy. A thread with much CPU time
    and few looks makes the result uncertain, so these looks are Kish's effective sample size: as
    many looks at a single thread would tell as much.
    """

    threads: dict[Origin, dict[int, int]]
    replaced: int = 0
    looks: int = 0

    @cached_property
    def counts(self) -> dict[int, int]:
        return add_up(self.threads.values())

    @property
    def spied(self) -> float:
        """The share (0..1) of the CPU time that py-spy divided."""
        return self.replaced / (sum(self.counts.values()) or 1)


def named_fold(
    ring: SampleRing, spied: SampleRing, chosen: Filter = EVERYTHING, weight: Weight = "samples"
) -> Named:
    """All that perf sampled (``ring``), with names from py-spy (``spied``)."""
    if not len(ring):
        # Where perf may not look, py-spy's looks at what runs stand for the CPU time.
        seen = spied.folds(replace(chosen, events=None, comms=None))
        looks = sum(sum(counts.values()) for counts in seen.values())
        return Named(seen, looks, looks)
    folds = with_inlined(ring.table, ring.folds(chosen, weight))
    if not len(spied) or not is_cpu_time(shown_event(ring)):
        return Named(folds)
    replaced, noise = 0, 0.0
    for parts, stacks in _replacements(ring.table, folds, spied_threads(spied, chosen)):
        amounts = [sum(counts.values()) for _, counts in parts]
        for (origin, old), new in zip(parts, _divide(ring.table, stacks, amounts), strict=True):
            folds[origin] = Counter(folds[origin]) - Counter(old) + new
        replaced += sum(amounts)
        noise += sum(amounts) ** 2 / stacks.total()
    return Named(folds, replaced, round(replaced * replaced / noise) if noise else 0)


Parts = list[tuple[Origin, dict[int, int]]]
"""Folds of one thread, or of several that are taken together."""
Threads = dict[tuple[int, int], Counter[int]]
"""Weights by stack for each thread, by PID and TID. TID 0 stands for several threads."""


def _replacements(
    table: StackTable, folds: Mapping[Origin, dict[int, int]], seen: Threads
) -> Iterator[tuple[Parts, Counter[int]]]:
    """Yield stacks of perf, each time with the stacks of py-spy that replace them.

    A server may start a thread for each request, too short for py-spy to see. The stacks of such
    threads are replaced together, by those of other brief threads of the process.
    """
    processes = {pid for pid, _ in seen}
    threads = defaultdict[tuple[int, int], Parts](list)
    for origin, counts in folds.items():
        if origin.pid in processes:
            threads[origin[:2]].append((origin, counts))
    weights = {thread: _amount(parts) for thread, parts in threads.items()}
    unseen = defaultdict[int, Parts](list)
    for (pid, tid), parts in threads.items():
        nameless = [
            (origin, {stack: n for stack, n in counts.items() if not table.has_python(stack)})
            for origin, counts in parts
        ]
        if (pid, tid) not in seen:
            for origin, counts in nameless:
                if inside := {s: n for s, n in counts.items() if _is_interpreted(table, s)}:
                    unseen[pid].append((origin, inside))
        elif _amount(nameless) > 0.1 * weights[pid, tid]:
            # All stacks are replaced, also those with names: py-spy has seen both. But what ran
            # before the interpreter, such as the shell that started it, is not Python's.
            yield [p for p in parts if any(_is_interpreted(table, s) for s in p[1])], seen[pid, tid]
    for pid, parts in unseen.items():
        if stacks := _stacks_of_brief_threads(pid, weights, seen):
            yield parts, stacks


def _stacks_of_brief_threads(
    pid: int, weights: Mapping[tuple[int, int], int], seen: Threads
) -> Counter[int]:
    """py-spy's stacks of threads that used no more CPU time than those that it has not seen."""
    limit = max(n for thread, n in weights.items() if thread[0] == pid and thread not in seen)
    spied = [(weights.get(thread), stacks) for thread, stacks in seen.items() if thread[0] == pid]
    brief = [stacks for weight, stacks in spied if weight and weight <= limit]
    # A thread without samples of perf was brief, too. But if py-spy saw it often, it mostly waits.
    unsampled = [stacks for weight, stacks in spied if weight is None]
    brief += [stacks for stacks in unsampled if stacks.total() < 3]
    return sum(brief or unsampled, Counter[int]())


def _amount(parts: Iterable[tuple[Origin, dict[int, int]]]) -> int:
    return sum(sum(counts.values()) for _, counts in parts)


_INTERPRETER = re.compile(r"python|libjvm|^perf-\d+\.map")


def _is_interpreted(table: StackTable, stack: int) -> bool:
    return any(_INTERPRETER.search(table.frame(frame).object) for frame in table.frames(stack))


def _divide(
    table: StackTable, counts: Mapping[int, int], amounts: Sequence[int]
) -> Iterator[Counter[int]]:
    """Folds of these amounts, split as counts are: {a: 2, b: 1} by 7 and 3 is {a: 6, b: 1}, {b: 3}.

    Rounding hits neighbours, so that no function gains or loses more than one by it.
    """
    stacks, amount, whole = sorted(counts, key=table.packed), sum(amounts), sum(counts.values())
    ends = [amount * reached // whole for reached in accumulate(map(counts.__getitem__, stacks))]
    for at, end in pairwise(accumulate(amounts, initial=0)):
        fold = Counter[int]()
        while at < end:
            index = bisect_right(ends, at)
            fold[stacks[index]], at = min(end, ends[index]) - at, ends[index]
        yield fold


def running_and_all(spied: SampleRing, chosen: Filter) -> tuple[Threads, Threads]:
    """py-spy's stacks from looks at running threads, and from its looks at all threads."""
    ran, looks = Threads(), Threads()
    # py-spy has names of its own for threads.
    every = replace(chosen, events=frozenset(spied.events) - {TASKS}, comms=None)
    for origin, counts in spied.folds(every).items():
        found = looks if origin.event == WALL_CLOCK else ran
        found.setdefault(origin[:2], Counter()).update(counts)
    return ran, looks


def spied_threads(spied: SampleRing, chosen: Filter) -> Threads:
    """Where threads ran, by py-spy; for a thread that hardly ever waits, all looks count."""
    ran_ever, looks_ever = Counter[tuple[int, int]](), Counter[tuple[int, int]]()
    for origin, count in spied.origins.items():
        if origin.event != TASKS:
            (looks_ever if origin.event == WALL_CLOCK else ran_ever)[origin[:2]] += count
    ran, looks = running_and_all(spied, chosen)
    busy = [thread for thread in looks if ran_ever[thread] >= 0.95 * looks_ever[thread]]
    return ran | {thread: ran.get(thread, Counter()) + looks[thread] for thread in busy}
