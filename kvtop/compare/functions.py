"""How much each function changed, on its own and with what it calls, and whether it is noise.

Say a function has 20 % of the samples before and 30 % after, and an operation took 50 µs of CPU
before and 60 µs after. Then the function took 10 µs and 18 µs of each operation: these are its
rates. Whether they differ by more than noise is tested with its samples in each block of time.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cached_property
from math import inf

from kvtop.compare.model import CPU, OPS, Block, Pair, Run
from kvtop.compare.statistics import (
    MIN_BLOCKS,
    Unit,
    counts_test,
    dispersion,
    false_discovery,
    summed,
)
from kvtop.formats.units import SAMPLES_UNIT
from kvtop.profile.frames import Frame, FrameKind
from kvtop.profile.hotspots import Hotspot, hotspots

_MIN_SAMPLES_A_BLOCK = 5
MIN_SAMPLES_TO_COMPARE = 10
"""On both sides together; with fewer samples no change is significant."""


class Basis(StrEnum):
    """What the CPU time of functions is divided by."""

    OPERATION = "operation"
    SECOND = "second"
    SHARE = "share"


@dataclass(frozen=True, slots=True)
class Figure:
    """The samples of a function on both sides, as shares (0..1) and as rates.

    Rates are seconds of CPU (samples, where no CPU time is known) by operation or second, or the
    shares again. ``p`` is the probability of such a change by chance, None where the weights are no
    counts; ``q`` is the false discovery rate among all functions. ``dispersion`` is the variance
    between blocks, divided by that of counting.
    """

    before: int
    after: int
    before_share: float
    after_share: float
    before_rate: float
    after_rate: float
    p: float | None
    dispersion: float
    q: float | None = None

    @property
    def delta(self) -> float:
        return self.after_rate - self.before_rate

    @property
    def relative(self) -> float | None:
        """after / before - 1; None where there was nothing before."""
        return self.after_rate / self.before_rate - 1 if self.before_rate else None

    def significant(self, alpha: float) -> bool:
        return self.q is not None and self.q < alpha


@dataclass(frozen=True, slots=True)
class FunctionChange:
    frame_id: int
    frame: Frame
    own: Figure
    total: Figure


def function_changes(normalizer: Normalizer) -> list[FunctionChange]:
    """Every function of either side, the greatest change of its own weight first."""
    pair = normalizer.pair
    own, total = _figures(normalizer, own=True), _figures(normalizer, own=False)
    changes = []
    for frame_id in own:
        frame = pair.table.frame(frame_id)
        line = pair.lines.get(frame, 0) or pair.after[0].sources.line_number(frame)
        with_line = replace(frame, line=line)
        changes.append(FunctionChange(frame_id, with_line, own[frame_id], total[frame_id]))
    changes.sort(
        key=lambda c: (-abs(c.own.delta), -abs(c.total.delta), c.frame.symbol, c.frame.object)
    )
    return changes


def _figures(normalizer: Normalizer, own: bool) -> dict[int, Figure]:
    """The figure of each function, with ``q``.

    A function with 10 % of all samples gets 10 % of the error probability, so that a large one is
    found among any number of small ones. The samples of both sides together say nothing of the
    difference (Genovese, Roeder and Wasserman, Biometrika 93, 2006).
    """
    before, after = normalizer.samples(own)
    figures = {}
    for frame in before[0].keys() | after[0].keys():
        samples_before = [part.get(frame, 0) for part in before]
        samples_after = [part.get(frame, 0) for part in after]
        figures[frame] = normalizer.figure(samples_before, samples_after, [frame])
    tested = [
        (frame, figure.p, figure.before + figure.after)
        for frame, figure in figures.items()
        if figure.p is not None and figure.before + figure.after
    ]
    mean = sum(samples for _, _, samples in tested) / max(len(tested), 1)
    rates = false_discovery([min(p * mean / samples, 1.0) for _, p, samples in tested])
    for (frame, _, _), q in zip(tested, rates, strict=True):
        figures[frame] = replace(figures[frame], q=q)
    return figures


def group_figure(normalizer: Normalizer, frames: Set[int], own: bool) -> Figure:
    """The figure of several functions together, without (``own``) or with what they call."""
    pair, first = normalizer.pair, -1 if own else 0

    def samples(counts: Mapping[int, int]) -> int:
        stacks = ((pair.table.frames(stack)[first:], n) for stack, n in counts.items())
        return sum(n for stack, n in stacks if not frames.isdisjoint(stack))

    before, after = (
        [samples(pair.whole(side)), *(samples(block.counts) for block in pair.repeated(side))]
        for side in pair.sides
    )
    return normalizer.figure(before, after, frames)


@dataclass(frozen=True, slots=True)
class _Side:
    """The runs before or after, and what the samples in them are divided by.

    ``samples`` and ``rate`` are those of all functions together.
    """

    samples: int
    rate: float
    blocks: Sequence[Block]
    exposures: Sequence[float]
    """For each block how many samples a function with the rate 1 would have in it."""


class Normalizer:
    """Turns samples of functions into rates that compare, and tests how they changed."""

    def __init__(self, pair: Pair, basis: Basis) -> None:
        self.pair = pair
        self.basis = basis
        self.in_cpu = basis is not Basis.SHARE and _both_have(pair, CPU)
        """Whether rates are seconds of CPU, and not samples."""
        # Samples after count as if they had been taken as often as before.
        self.sides = self._side(pair.before, 1.0), self._side(pair.after, pair.sampling or 1.0)
        runs = [run for side in pair.sides for run in side if run.samples]
        self.counted = all(run.unit == SAMPLES_UNIT for run in runs)
        """Whether the weights are counts, whose noise is known."""
        self.repeated = pair.independent or all(len(s.blocks) >= MIN_BLOCKS for s in self.sides)
        """Whether there are enough runs or blocks to show more noise than that of counting."""

    def _side(self, runs: Sequence[Run], weight_of_sample: float) -> _Side:
        blocks = self.pair.repeated(runs)
        runs = [run for run in runs if run.samples]
        samples = max(sum(run.samples for run in runs), 1)
        if self.basis is Basis.SHARE:
            return _Side(samples, 1.0 if runs else 0.0, blocks, [block.samples for block in blocks])
        if self.in_cpu:
            used = sum(run.whole.amounts.get(CPU, 0.0) for run in runs)
            # As measured: where samples are lost, they are fewer than the frequency.
            measured = [block for block in blocks if CPU in block.amounts]
            cpu_seconds = sum(block.amounts[CPU] for block in measured) or inf
            samples_per_used = sum(block.samples for block in measured) / cpu_seconds
        else:
            used = samples * weight_of_sample
            samples_per_used = 1 / weight_of_sample
        amount = sum(self._amount(run.whole) for run in runs)
        exposures = [self._amount(block) * samples_per_used for block in blocks]
        return _Side(samples, used / amount if amount else 0.0, blocks, exposures)

    def _amount(self, block: Block) -> float:
        """The seconds or operations by which rates are divided."""
        return block.seconds if self.basis is Basis.SECOND else block.amounts.get(OPS, 0.0)

    def figure(self, before: Sequence[int], after: Sequence[int], frames: Iterable[int]) -> Figure:
        """The figure of some functions by their samples: in a whole side, then in its blocks."""
        old, new = self.sides
        before_share, after_share = before[0] / old.samples, after[0] / new.samples
        p, spread = None, 1.0
        if self.counted and all(sum(side.exposures) for side in self.sides):
            is_python = self._is_python(frames)
            units = self._units(old, before[1:], is_python), self._units(new, after[1:], is_python)
            p, spread = counts_test(*units, self.basis is Basis.SHARE, self._usual_dispersion)
        return Figure(
            before[0],
            after[0],
            before_share,
            after_share,
            before_rate=before_share * old.rate,
            after_rate=after_share * new.rate,
            p=p,
            dispersion=spread,
        )

    def _is_python(self, frames: Iterable[int]) -> bool:
        return any(self.pair.table.frame(frame).kind is FrameKind.MANAGED for frame in frames)

    def _units(self, side: _Side, samples: Sequence[int], is_python: bool) -> list[Unit]:
        """The samples of a function in each block, with what they are divided by."""
        units = []
        for block, exposure, count in zip(side.blocks, side.exposures, samples, strict=True):
            # Python's functions are sampled at another rate than perf's.
            looks = block.looks if is_python else 1.0
            if exposure > 0:
                units.append(Unit(count * looks, exposure * looks))
        return units if self.repeated or not units else [summed(units)]

    @cached_property
    def _usual_dispersion(self) -> float:
        units = []
        for side, (_, *blocks) in zip(self.sides, self.samples(own=True), strict=True):
            for frame in set[int]().union(*blocks):
                counts = [block.get(frame, 0) for block in blocks]
                # Chi-square needs some samples a block; a function may have run at the start only.
                if sum(counts) >= _MIN_SAMPLES_A_BLOCK * len(counts):
                    units.append(self._units(side, counts, self._is_python([frame])))
        return dispersion(units, self.basis is Basis.SHARE)

    def samples(self, own: bool) -> list[list[dict[int, int]]]:
        """Function -> samples, without (``own``) or with what it calls: for each side in all of it,
        then in its blocks."""
        return [
            [{s.frame_id: s.self_weight if own else s.total for s in part} for part in parts]
            for parts in self._hotspots
        ]

    @cached_property
    def _hotspots(self) -> list[list[list[Hotspot]]]:
        pair = self.pair
        return [
            [
                hotspots(pair.table, counts)
                for counts in (pair.whole(side), *(block.counts for block in pair.repeated(side)))
            ]
            for side in pair.sides
        ]


def _both_have(pair: Pair, amount: str) -> bool:
    return all(any(run.whole.amounts.get(amount, 0.0) > 0 for run in side) for side in pair.sides)


def best_basis(pair: Pair) -> Basis:
    """OPERATION where both sides count operations, else SHARE."""
    return Basis.OPERATION if _both_have(pair, OPS) else Basis.SHARE
