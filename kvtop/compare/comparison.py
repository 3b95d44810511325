"""Compares two sides: `compare` makes the data that ``kvtop diff`` writes as text or JSON.

It compares the figures of both, such as CPU per operation, then their functions, and then checks
the user's conditions. The `Comparison` also finds the sentence that says what changed most.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from kvtop.analysis.app_frames import AppFunction
from kvtop.compare.functions import Basis, FunctionChange, Normalizer, best_basis, function_changes
from kvtop.compare.gate import MAX_NAMELESS_SHARE, Gate, GateCondition, Verdict
from kvtop.compare.model import (
    MIN_SHARE_OF_WAIT,
    RUN_TIME,
    MetricChange,
    Pair,
    measure,
)
from kvtop.config.settings import UsageError
from kvtop.diagnosis.messages.phrases import function_location
from kvtop.diagnosis.units import percent
from kvtop.events import is_cpu_time
from kvtop.formats.units import SAMPLES_UNIT
from kvtop.util.sanitize import safe_text

_MIN_RATIO_OF_LOSS_TO_GAIN = 1.5
"""Only so much greater a loss is named before a gain, because each gain lowers all other shares."""
_MAX_DETECTABLE_CHANGE_WITHOUT_NOTE = 0.1
SPEED_METRICS = "ops/s", "cpu/op", "p50", "p99"


def compare(
    pair: Pair,
    conditions: Sequence[GateCondition] = (),
    confidence: float = 0.99,
    basis: Basis | None = None,
) -> Comparison:
    metrics = measure(pair, confidence)
    sampled = all(any(run.samples for run in side) for side in pair.sides)
    chosen_basis = basis or best_basis(pair)
    normalizer = Normalizer(pair, chosen_basis)
    if basis is not None and sampled and not all(side.rate for side in normalizer.sides):
        raise UsageError(f"--by {basis} needs what one of the sides does not know: leave it out.")
    functions = function_changes(normalizer) if sampled else []
    gate = Gate(pair, metrics, functions, normalizer, 1 - confidence)
    return Comparison(
        pair,
        confidence,
        chosen_basis,
        in_cpu=normalizer.in_cpu,
        metrics=tuple(metrics),
        functions=tuple(functions),
        verdicts=tuple(gate.verdicts(conditions)),
        notes=tuple(_notes(pair, normalizer)),
    )


def _notes(pair: Pair, normalizer: Normalizer) -> list[str]:
    runs = [*pair.before, *pair.after]
    notes = [f"{run.name}: {note}" for run in runs for note in run.notes]
    for subject, values in (
        ("host", {run.host for run in runs if run.host}),
        ("kernel", {run.kernel for run in runs if run.kernel}),
        ("sampled event", {run.event for run in runs if run.event}),
    ):
        if len(values) > 1:
            notes.append(f"the runs differ in their {subject}: {', '.join(sorted(values))}")
    if not normalizer.counted:
        notes.append(f"the weights are {runs[0].unit} and no counts: what is noise is not known")
    elif pair.independent:
        if min(len(pair.before), len(pair.after)) == 1:
            notes.append(
                "one side has one run: the run-to-run variance of the other counts for it too"
            )
    elif not normalizer.repeated:
        notes.append(
            "no repeated intervals: only the noise of sampling is known, not that of the program"
        )
    change = pair.detectable_change
    if change > _MAX_DETECTABLE_CHANGE_WITHOUT_NOTE and not pair.why_too_few:
        notes.append(
            f"a function with a quarter of the time must change by {100 * change:.0f} points to be "
            "told from noise: record for longer"
        )
    if normalizer.basis is not Basis.SHARE and not normalizer.in_cpu and not pair.sampling:
        notes.append(
            "CPU time was not counted: functions are in samples, "
            "which compare only where both sides sampled alike"
        )
    return notes


@dataclass(frozen=True, slots=True)
class Comparison:
    """``confidence`` is 0..1; ``in_cpu`` whether rates of functions are seconds of CPU.

    ``functions`` have the greatest change of their own weight first; ``notes`` are sentences
    without their full stop.
    """

    pair: Pair
    confidence: float
    basis: Basis
    in_cpu: bool
    metrics: tuple[MetricChange, ...]
    functions: tuple[FunctionChange, ...]
    verdicts: tuple[Verdict, ...]
    notes: tuple[str, ...]

    @property
    def alpha(self) -> float:
        """Probability from which on a change is noise."""
        return 1 - self.confidence

    @property
    def fails(self) -> bool:
        return any(verdict.fails for verdict in self.verdicts)

    @property
    def is_inconclusive(self) -> bool:
        """Whether no condition fails, but a change exceeds its limit and may be noise."""
        return not self.fails and any(verdict.is_inconclusive for verdict in self.verdicts)

    @property
    def culprit(self) -> FunctionChange | None:
        """The function that changed most.

        If ``parse`` became slower, so did all that call it. Only its own time is longer, by which
        it is told from those.
        """
        changed = [
            f
            for f in self.functions
            if (f.own.significant(self.alpha) or f.total.significant(self.alpha))
            and f.frame.symbol[:1] != "["
        ]
        # A function that a condition names is tested alone, and so found by a smaller change.
        changed = changed or [f for v in self.verdicts if v.fails for f in v.guilty]
        gain = max((f.total.delta for f in changed), default=0.0)
        loss = -min((f.total.delta for f in changed), default=0.0)
        is_gain = gain > 0 and gain * _MIN_RATIO_OF_LOSS_TO_GAIN >= loss
        sign, threshold = (1, 0.7 * gain) if is_gain else (-1, 0.7 * loss)
        # These changed nearly as much as any: the function that is looked for, and its callers.
        greatest = [f for f in changed if sign * f.total.delta >= threshold > 0]
        by_themselves = [f for f in greatest if abs(f.own.delta) >= threshold]
        if by_themselves:
            return max(by_themselves, key=lambda f: abs(f.own.delta))
        # Each function that it calls changed a little: of all callers it is the innermost.
        return min(greatest, key=lambda f: f.total.after + f.total.before, default=None)

    @property
    def headline(self) -> str:
        """What changed, in a sentence without its full stop."""
        if self.pair.why_unlike:
            return f"Functions are not compared: {self.pair.why_unlike}"
        culprit, wait = self.culprit, self._longest_wait
        points = 0.0 if culprit is None else culprit.total.after_share - culprit.total.before_share
        if wait is not None and abs(wait.change.delta) > abs(points):
            return self._wait_text(wait)
        if culprit is not None:
            return self._function_text(culprit)
        for row in self.metrics:
            if row.metric.name in SPEED_METRICS and row.significant(
                self.alpha / len(SPEED_METRICS)
            ):
                more = "more" if row.change.delta > 0 else "less"
                by = percent(abs(row.change.relative or 0.0))
                return f"{row.metric.name}: {by} {more}; no function changed by more than noise"
        if min(self.pair.nameless) > MAX_NAMELESS_SHARE:
            return f"{percent(min(self.pair.nameless))} of what ran has no names: not judged"
        if self.pair.why_too_few:
            return f"Functions are not judged: {self.pair.why_too_few}"
        run_time = next((m.change for m in self.metrics if m.metric.name == RUN_TIME), None)
        if run_time is not None and run_time.p is None and abs(run_time.relative or 0.0) > 0.1:
            times = f"{run_time.after.value:.3g} s, {run_time.before.value:.3g} s before"
            return f"It ran {times}; only several runs a side tell whether that is noise"
        return "Nothing changed by more than noise"

    def _wait_text(self, wait: MetricChange) -> str:
        state, before, after = wait.metric.name, wait.change.before.value, wait.change.after.value
        longer = self.pair.after if after > before else self.pair.before
        waiter = longer[0].waiting.get(state) or "the program"
        return f"{waiter} {state} {percent(after)} of the time, {percent(before)} before"

    def _function_text(self, function: FunctionChange) -> str:
        total, frame = function.total, function.frame
        place = self.pair.after[0].places.get((frame.symbol, frame.object), frame)
        line = place.line or frame.line
        name = function_location(AppFunction(frame, place.file, line, 0.0, 0.0, 0, 0))
        shares = f"{percent(total.after_share)} of {self._whole}, {percent(total.before_share)}"
        p_text = "p < 0.001" if (total.p or 0.0) < 0.001 else f"p = {total.p:.1g}"
        return f"{name} takes {shares} before ({p_text})"

    @property
    def _longest_wait(self) -> MetricChange | None:
        """The wait that changed most, by more than noise."""
        waits = [row for row in self.metrics if row.metric.unit == "percent"]
        changed = [
            row
            for row in waits
            if row.significant(self.alpha / len(waits))
            and abs(row.change.delta) >= MIN_SHARE_OF_WAIT
        ]
        return max(changed, key=lambda row: abs(row.change.delta), default=None)

    @property
    def _whole(self) -> str:
        """What shares of functions are shares of."""
        run = self.pair.after[0]
        if run.unit != SAMPLES_UNIT:
            return f"the {safe_text(run.unit, 40)}"
        is_cpu = not run.event or is_cpu_time(run.event)
        return "the CPU time" if is_cpu else f"the {safe_text(run.event, 40)}"
