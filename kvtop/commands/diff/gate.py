"""Evaluates ``--fail-on`` conditions. No condition passes because its data is noisy."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil, floor, inf
from statistics import fmean

from msgspec import Struct
from msgspec.structs import replace

from kvtop.cli.gate_status import GateStatus, HiddenChange, hidden_change
from kvtop.commands.diff.bounds import UNSEEN_STATUS
from kvtop.commands.diff.fail_on import GateCondition
from kvtop.commands.diff.functions import (
    Basis,
    FunctionChange,
    Normalizer,
    function_changes,
    group_change,
    group_rates,
)
from kvtop.commands.diff.metrics import MetricChange, Role
from kvtop.commands.diff.model import CPU_TIME, FAILED, FAILED_OPERATIONS, LATENCIES, RUN_TIME, Pair
from kvtop.commands.diff.run_time import MIN_NOTABLE_SECONDS, RunTimeChange
from kvtop.commands.diff.time_blocks import MIN_SECONDS_TO_TEST
from kvtop.config.settings import UsageError
from kvtop.model.profile.statistics import Difference, Estimate, sample_size_factor
from kvtop.util.sanitize import safe_text
from kvtop.util.user_regex import Pattern

MAX_UNSYMBOLIZED_SHARE = 0.5
"""Above this fraction of unsymbolized samples, the named functions do not represent the program."""
_MAX_LISTED_FUNCTIONS = 5
_MAX_NAME_LENGTH = 40
_MAX_USEFUL_FACTOR = 100
"""Largest factor by which kvtop advises recording more data for an inconclusive ``--fail-on``
condition.
"""
_MIN_RECOMMENDED_RUNS = 3
_ADVICE_TO_REPEAT = "record 3 runs per side, and pass them as A1,A2,A3 B1,B2,B3"


class Verdict(Struct, frozen=True):
    """The result of one ``--fail-on`` condition."""

    condition: GateCondition
    status: GateStatus
    change: float
    """The measured change, in the unit of the condition's limit."""
    p: float | None
    """The p-value, or None if the noise could not be measured."""
    culprits: tuple[FunctionChange, ...] = ()
    """The functions that caused a failure, largest change first."""
    advice: str = ""
    """How much more to record, if the result is inconclusive."""
    hidden: float | None = None
    """The change that noise could hide, if that is why a change within the limit does not pass."""


class _CannotEvaluate(Exception):
    """The data cannot decide a condition. The message says why and what to do."""


class Gate(Struct, frozen=True):
    """Evaluates ``--fail-on`` conditions against the results of a comparison."""

    pair: Pair
    metrics: Sequence[MetricChange]
    functions: Sequence[FunctionChange]
    normalizer: Normalizer
    run_time: RunTimeChange | None
    alpha: float
    """The accepted probability that any of the conditions fails by chance."""

    def verdicts(self, conditions: Sequence[GateCondition]) -> tuple[list[Verdict], list[str]]:
        """Return the verdicts, and a message for each condition that the data cannot decide.

        Unless another condition fails, such a message is raised as a UsageError instead.
        """
        alpha = self.alpha / max(len(conditions), 1)  # Bonferroni correction
        verdicts, undecided = [], []
        for condition in conditions:
            try:
                verdicts.append(self._gate_for(condition)._evaluate(condition, alpha))
            except _CannotEvaluate as error:
                undecided.append(f"cannot evaluate {condition.text!r}: {error}")
        if undecided and not any(verdict.status is GateStatus.FAIL for verdict in verdicts):
            raise UsageError(f"{undecided[0]}.")
        if verdicts and all(verdict.status is GateStatus.PASS for verdict in verdicts):
            self._reject_new_failure(conditions)
            if self.pair.has_other_service:
                raise UsageError(
                    "cannot evaluate --fail-on: the runs seem to be of different programs; "
                    "pass two versions of one program."
                )
        return verdicts, undecided

    def _reject_new_failure(self, conditions: Sequence[GateCondition]) -> None:
        """Raise UsageError if the program now fails, since failing is fast, and passes any limit.

        Failing requests are accepted if a condition has put a limit on them.
        """
        limited = {self._metric_name(condition) for condition in conditions}
        for row in self.metrics:
            name, show = row.metric.name, row.metric.format
            if row.is_major_failure and row.is_worse and name not in limited:
                raise UsageError(
                    f"cannot evaluate --fail-on: {name} is {show(row.change.after.value)} instead "
                    f"of {show(row.change.before.value)}, so the new version may have done less; "
                    "fix it and record again."
                )
        known = {run.exit_status for run in self.pair.before}
        for run in self.pair.after:
            if run.timing is None and None in known:
                continue  # Neither side ran to its end, which is normal for a server.
            status = run.exit_status
            if status and status not in known:
                raise UsageError(
                    f"cannot evaluate --fail-on: the command in {safe_text(run.name)} failed with "
                    f"exit status {status}, so it may have done less; fix it and record again."
                )

    def _gate_for(self, condition: GateCondition) -> Gate:
        """Return the `Gate` that should evaluate a condition.

        Library functions are normally hidden, so a pattern that matches only those needs a gate on
        `Pair.detailed`.
        """
        pattern, detailed = condition.pattern, self.pair.detailed
        if pattern is None or detailed is None:
            return self
        if not self.functions or _matches(pattern, self.functions):
            return self
        normalizer = Normalizer(detailed, self.normalizer.basis)
        functions = function_changes(normalizer)
        if not _matches(pattern, functions):
            return self
        return replace(self, pair=detailed, functions=functions, normalizer=normalizer)

    def _evaluate(self, condition: GateCondition, alpha: float) -> Verdict:
        if condition.pattern is None:
            suspects = self.functions
            change, p = self._metric_change(condition)
        else:
            suspects = self._matching_functions(condition.pattern)
            change, p = self._function_change(condition, suspects, alpha)
        if not condition.is_exceeded_by(change):
            if condition.pattern is None:
                self._require_exact_enough(condition)
                self._require_quiet_baseline(condition)
            if hidden := self._hidden_change(condition, suspects):
                advice = _recording_advice(self.pair, hidden.data_factor)
                status = GateStatus.INCONCLUSIVE
                return Verdict(condition, status, change, p, advice=advice, hidden=hidden.size)
            return Verdict(condition, GateStatus.PASS, change, p)
        if condition.pattern is None and self._row(condition).is_new_failure:
            return Verdict(
                condition, GateStatus.FAIL, change, None
            )  # It is counted, not estimated.
        if p is None:
            return self._untested_verdict(condition, change, suspects)
        if p >= alpha and self._is_shown_by_work(condition):
            p = min(p, self._p_of_cpu_time(condition))
        if p < alpha:
            return Verdict(
                condition, GateStatus.FAIL, change, p, self._culprits(condition, suspects)
            )
        advice = _recording_advice(self.pair, sample_size_factor(p, alpha))
        return Verdict(condition, GateStatus.INCONCLUSIVE, change, p, advice=advice)

    def _hidden_change(
        self, condition: GateCondition, functions: Sequence[FunctionChange]
    ) -> HiddenChange | None:
        if condition.pattern is None:
            row = self._row(condition)
            change = row.change_of_means or row.change  # Medians have no standard error.
            before, after = change.before, change.after
            if row.metric.name == RUN_TIME and self.run_time and not self.pair.independent:
                before, after = _on_equal_hosts(before, after, self.run_time, condition.above)
        else:
            frame_ids = {function.frame_id for function in functions}
            normalizer = self._normalizer_for(condition)
            before, after = group_rates(normalizer, frame_ids, condition.attribution)
        return hidden_change(
            before,
            after,
            condition.limit,
            is_rise=condition.above,
            is_relative=not (condition.in_points or condition.in_seconds),
            independent=self.pair.independent,
        )

    def _normalizer_for(self, condition: GateCondition) -> Normalizer:
        if condition.in_points and self.normalizer.basis is not Basis.SHARE:
            return Normalizer(self.pair, Basis.SHARE)
        return self.normalizer

    def _require_exact_enough(self, condition: GateCondition) -> None:
        """Raise _CannotEvaluate if something that was not seen could take a metric past a limit."""
        row = self._row(condition)
        for run in self.pair.runs:
            if row.metric.observe(run.whole) is None:
                raise _CannotEvaluate(f"{row.metric.name} is not measured in {safe_text(run.name)}")
        if row.metric.name in (*LATENCIES, FAILED):
            self._require_same_long_polls()
        side = self.pair.after if condition.above else self.pair.before
        excess = fmean(run.possible_excess.get(row.metric.name, 0.0) for run in side)
        if not excess:
            return
        before, after = row.change.before.value, row.change.after.value
        before, after = (before, after + excess) if condition.above else (before + excess, after)
        worst = after - before if condition.in_seconds else after / before - 1 if before else inf
        if condition.is_exceeded_by(worst):
            raise _CannotEvaluate(self._explain_bound(row.metric.name))

    def _require_quiet_baseline(self, condition: GateCondition) -> None:
        """Raise _CannotEvaluate if a busier host slowed the old runs, and could hide a change."""
        host, metric = self.pair.busier_host, self._row(condition).metric
        if host is None or host.is_after:
            return
        if metric.name == RUN_TIME and not (self.pair.independent or host.has_busier_disk):
            return  # `_on_equal_hosts` removes the run-queue delay.
        if metric.role is (Role.TIME if condition.above else Role.THROUGHPUT):
            raise _CannotEvaluate(
                "the old run had a busier host, which could hide a slowdown; record it again"
            )

    def _require_same_long_polls(self) -> None:
        """Raise _CannotEvaluate if a route has left the totals, as it does if it hangs."""
        before, after = self.pair.sides
        timed = {name for run in before for name in run.timed_routes}
        timed.difference_update(*(run.long_polls for run in before))
        for run in after:
            if names := sorted(timed & run.long_polls):
                raise _CannotEvaluate(
                    f"{safe_text(names[0], _MAX_NAME_LENGTH)} hangs or has become a long poll in "
                    f"{safe_text(run.name)}, so its requests are not counted"
                )

    def _explain_bound(self, name: str) -> str:
        run = max(self.pair.runs[::-1], key=lambda run: run.possible_excess.get(name, 0.0))
        if name == FAILED:
            return (
                f"{safe_text(run.name)}: {UNSEEN_STATUS}; check the errors of your load generator"
            )
        return (
            f"{name} of {safe_text(run.name)} is only a lower bound, because the end of some slow "
            "requests was not seen; record for longer"
        )

    def _metric_name(self, condition: GateCondition) -> str:
        """Return the name of a condition's metric. Failures have two names, and both work."""
        name, names = self.pair.term_for(condition.subject), {r.metric.name for r in self.metrics}
        if name not in names and name in (FAILED, FAILED_OPERATIONS):
            return FAILED_OPERATIONS if FAILED_OPERATIONS in names else FAILED
        return name

    def _row(self, condition: GateCondition) -> MetricChange:
        """Return the change of a condition's metric. Raises _CannotEvaluate if there is none."""
        name, by_name = self._metric_name(condition), {row.metric.name: row for row in self.metrics}
        if name in by_name:
            return by_name[name]
        if name == FAILED and any(name in run.possible_excess for run in self.pair.runs):
            raise _CannotEvaluate(self._explain_bound(name))
        available = ", ".join(by_name) or "none; use self: or total:"
        raise _CannotEvaluate(f"{name!r} is not measured on both sides (available: {available})")

    def _is_shown_by_work(self, condition: GateCondition) -> bool:
        rows = (row for row in self.metrics if row.metric.name == condition.subject)
        return condition.pattern is None and any(row.is_shown_by_work for row in rows)

    def _p_of_cpu_time(self, condition: GateCondition) -> float:
        """Return the CPU time's p-value if its change alone takes a run past the limit, or else 1.

        This is a second test for a limit on run time. On a busy host, run times vary so much that a
        few runs cannot show even a large change.
        """
        changes = {row.metric.name: row.change for row in self.metrics}
        cpu, elapsed = changes.get(CPU_TIME), changes[RUN_TIME]
        if cpu is None or cpu.p is None:
            return 1.0
        if not elapsed.before.value:
            return 1.0
        added = cpu.delta if condition.in_seconds else cpu.delta / elapsed.before.value
        return cpu.p if condition.is_exceeded_by(added) else 1.0

    def _untested_verdict(
        self, condition: GateCondition, change: float, suspects: Sequence[FunctionChange]
    ) -> Verdict:
        """Judge a change that exceeds the limit but cannot be tested, as with one run per side."""
        if self._is_shown_by_work(condition) and self._is_work_past_limit(condition):
            culprits = self._culprits(condition, suspects)
            return Verdict(condition, GateStatus.FAIL, change, None, culprits)
        return Verdict(condition, GateStatus.INCONCLUSIVE, change, None, advice=_ADVICE_TO_REPEAT)

    def _is_work_past_limit(self, condition: GateCondition) -> bool:
        """Return whether the change in CPU time plus known waits exceeds the condition's limit.

        Unlike elapsed time, this sum does not grow on a busy host.
        """
        if self.run_time is None:
            return False
        work = self.run_time.work
        if condition.in_seconds:
            return condition.is_exceeded_by(work.delta)
        return work.before > 0 and condition.is_exceeded_by(work.delta / work.before)

    def _metric_change(self, condition: GateCondition) -> tuple[float, float | None]:
        """Return the metric's change, in the condition's unit, and its p-value."""
        row = self._row(condition)
        metric, name, change = row.metric, row.metric.name, row.change
        # Medians hide a regression that strikes only some runs, and that must not pass.
        if row.change_of_means and not condition.is_exceeded_by(_size(change, condition)):
            change = row.change_of_means
        if condition.in_seconds and not metric.is_duration:
            raise _CannotEvaluate(f"{name} is not a time; give the limit in %")
        is_run_time = self.run_time is not None and name in (RUN_TIME, CPU_TIME)
        if change.p is not None or is_run_time or row.is_new_failure:
            return _size(change, condition), change.p
        if metric.needs_several_runs:
            raise _CannotEvaluate(
                "it varies from run to run; pass several runs per side, as A1,A2,A3 B1,B2,B3"
            )
        shortest = min(self.pair.runs, key=lambda run: run.observed_seconds)
        seconds = floor(10 * shortest.observed_seconds) / 10  # 7.99 s must not read as enough.
        if seconds >= MIN_SECONDS_TO_TEST:
            raise _CannotEvaluate(
                "it was measured in too few seconds; record under steady load, or several runs per "
                "side"
            )
        raise _CannotEvaluate(
            f"{safe_text(shortest.name)} has {seconds:.1f} s of samples after its start-up, and "
            f"{MIN_SECONDS_TO_TEST:g} s are needed; record at least 12 s, or several runs per side"
        )

    def _function_change(
        self, condition: GateCondition, functions: Sequence[FunctionChange], alpha: float
    ) -> tuple[float, float | None]:
        """Return the combined change of the functions, in the condition's unit, and its p-value."""
        normalizer = self._normalizer_for(condition)
        frame_ids = {function.frame_id for function in functions}
        change = group_change(normalizer, frame_ids, condition.attribution)
        if condition.in_seconds and not normalizer.in_seconds:
            raise _CannotEvaluate(
                "functions are compared by share; give the limit in pp, or add --by run"
            )
        is_significant = change.p is not None and change.p < alpha
        if not is_significant and self.pair.sample_shortage:
            raise _CannotEvaluate(self.pair.sample_shortage)
        if condition.in_points or condition.in_seconds:
            return change.delta, change.p
        if not change.samples:  # Such as the self time of a function that only calls others.
            return 0.0, change.p
        return (inf if change.relative is None else change.relative), change.p

    def _matching_functions(self, pattern: Pattern) -> list[FunctionChange]:
        """Return the matching functions. Raises _CannotEvaluate if they cannot be compared."""
        hidden = {name for run in self.pair.runs for name in run.hidden_managed}
        if hidden_matches := sorted(filter(pattern.search, hidden)):
            raise _CannotEvaluate(
                f"{safe_text(hidden_matches[0], _MAX_NAME_LENGTH)} runs in an interpreter or VM, "
                "whose own functions --everything compares; remove that option"
            )
        matches = _matches(pattern, self.functions)
        if not matches:
            raise _CannotEvaluate(self._explain_no_match())
        matches_all = len(matches) > 1 and len(matches) == len(self.functions)
        if matches_all and not self.pair.per_run:
            raise _CannotEvaluate("it matches every function, and their shares always total 100%")
        totals = (function.total_time for function in self.functions)
        has_common_function = any(total.before and total.after for total in totals)
        # A run that is fast enough may have no samples in any function.
        if not has_common_function and not self.pair.per_run:
            raise _CannotEvaluate("the two sides have no function in common")
        if self.pair.symbol_mismatch:
            raise _CannotEvaluate(self.pair.symbol_mismatch)
        return matches

    def _explain_no_match(self) -> str:
        if not self.functions:
            return "one side has no samples"
        unsymbolized = min(self.pair.unsymbolized)
        if unsymbolized > MAX_UNSYMBOLIZED_SHARE:
            return (
                f"no function matches, and {unsymbolized:.0%} of the samples have no name; "
                "kvtop --once says how to get symbols"
            )
        largest = sorted(self.functions, key=_combined_self_share, reverse=True)
        names = ", ".join(
            safe_text(function.frame.symbol, _MAX_NAME_LENGTH)
            for function in largest[:_MAX_LISTED_FUNCTIONS]
        )
        if self.pair.everything:
            return f"no function matches (the largest are {names})"
        return (
            f"no function of the application or its packages matches (the largest are {names}); "
            "add --everything to include system libraries, the kernel and the interpreter"
        )

    def _culprits(
        self, condition: GateCondition, suspects: Sequence[FunctionChange]
    ) -> tuple[FunctionChange, ...]:
        # If a metric such as throughput drops, the cause is still a function that grew.
        direction = 1 if condition.above or condition.pattern is None else -1

        def size(function: FunctionChange) -> float:
            return direction * function.by(condition.attribution).delta

        culprits = [function for function in suspects if size(function) > 0]
        if len(suspects) > 1:  # A single suspect was already tested by the condition.
            culprits = [
                function
                for function in culprits
                if function.by(condition.attribution).significant(self.alpha)
            ]
        return tuple(sorted(culprits, key=size, reverse=True)[:_MAX_LISTED_FUNCTIONS])


def _on_equal_hosts(
    before: Estimate, after: Estimate, run_time: RunTimeChange, is_rise: bool
) -> tuple[Estimate, Estimate]:
    """Remove the run-queue delay and the start-up noise that could hide a change in single runs."""
    added = run_time.run_queue.delta
    if is_rise:
        shifts = min(added, 0.0), MIN_NOTABLE_SECONDS
    else:
        shifts = MIN_NOTABLE_SECONDS, -max(added, 0.0)
    return (
        replace(before, value=before.value + shifts[0]),
        replace(after, value=after.value + shifts[1]),
    )


def _size(change: Difference, condition: GateCondition) -> float:
    if condition.in_seconds or not change.delta:
        return change.delta
    return change.delta * inf if change.relative is None else change.relative


def _matches(pattern: Pattern, functions: Sequence[FunctionChange]) -> list[FunctionChange]:
    return [
        function
        for function in functions
        if any(map(pattern.search, {function.frame.symbol, function.name}))
    ]


def _combined_self_share(function: FunctionChange) -> float:
    return function.self_time.before_share + function.self_time.after_share


def _recording_advice(pair: Pair, factor: float) -> str:
    if pair.per_run and not pair.independent:
        return _ADVICE_TO_REPEAT
    if factor > _MAX_USEFUL_FACTOR:
        return (
            f"it would take over {_MAX_USEFUL_FACTOR} times as much data; "
            "raise the limit or use a quieter machine"
        )
    if pair.independent:
        runs = min(len(side) for side in pair.sides)
        return f"record about {max(ceil(runs * factor), _MIN_RECOMMENDED_RUNS)} runs per side"
    seconds = min(run.observed_seconds for run in pair.runs)
    if not seconds:
        return f"record about {ceil(factor)} times as many samples"
    return f"record about {ceil(seconds * factor)} s per side instead of {seconds:.0f} s"
