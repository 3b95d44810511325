"""Runs a comparison: the metrics, the functions, the user's conditions, and last the result."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec import Struct

from kvtop.cli.gate_status import GateStatus, overall_status
from kvtop.commands.diff.bounds import UNSEEN_STATUS
from kvtop.commands.diff.conclusion import Conclusion, conclude
from kvtop.commands.diff.culprit import find_culprit
from kvtop.commands.diff.diagnosed_cause import warnings_only_in
from kvtop.commands.diff.fail_on import GateCondition
from kvtop.commands.diff.functions import (
    Basis,
    FunctionChange,
    Normalizer,
    default_basis,
    function_changes,
)
from kvtop.commands.diff.gate import Gate, Verdict
from kvtop.commands.diff.judge import Judge, changes_of_work, is_explained_by_host
from kvtop.commands.diff.load import LoadChange, load_change
from kvtop.commands.diff.metrics import Judgment, MetricChange, metric_changes
from kvtop.commands.diff.model import FAILED, Pair
from kvtop.commands.diff.route_metrics import RouteMetrics, route_metrics
from kvtop.commands.diff.routes import RouteChange, route_changes, route_notes
from kvtop.commands.diff.run_time import RunTimeChange, run_time_change, with_evidence_of_work
from kvtop.config.settings import UsageError
from kvtop.diagnosis.model import Finding
from kvtop.model.profile.diff import Noise
from kvtop.model.profile.statistics import DEFAULT_CONFIDENCE
from kvtop.util.formatting import size_text

_NOTEWORTHY_DETECTABLE_CHANGE = 0.1
"""If no cause is found, a note warns when share changes above this could go undetected."""


class Comparison(Struct, frozen=True):
    """Everything that ``kvtop diff`` reports."""

    pair: Pair
    confidence: float
    basis: Basis
    in_seconds: bool
    """Whether the rates of functions are in seconds rather than samples."""
    total_rates: tuple[float, float]
    """The normalized time of all functions together, such as CPU seconds per operation, before and
    after."""
    noise: Noise
    """The sampling noise of a typical function, used to color the flamegraph."""
    run_time: RunTimeChange | None
    """The change in run time, or None unless whole runs are compared."""
    load: LoadChange | None
    """How a service's clients differed, or None unless all runs have a throughput and a latency."""
    conclusion: Conclusion
    metrics: tuple[MetricChange, ...]
    functions: tuple[FunctionChange, ...]
    """Each function's change, ordered by the change in self time, largest first."""
    routes: tuple[RouteChange, ...]
    """The routes that changed significantly, worst first."""
    by_route: tuple[RouteMetrics, ...]
    """The throughput and latency of each route, whether or not they changed."""
    verdicts: tuple[Verdict, ...]
    own_warnings: tuple[Sequence[Finding], Sequence[Finding]]
    """The warnings that only the old side has, and those that only the new side has."""
    notes: tuple[str, ...]
    """Caveats, as sentences without a final period."""

    @property
    def alpha(self) -> float:
        """The significance level."""
        return 1 - self.confidence

    @property
    def status(self) -> GateStatus:
        """The outcome of all conditions together."""
        return overall_status(verdict.status for verdict in self.verdicts)


def compare(
    pair: Pair,
    conditions: Sequence[GateCondition] = (),
    confidence: float = DEFAULT_CONFIDENCE,
    basis: Basis | None = None,
) -> Comparison:
    """Compare the "before" runs with the "after" runs.

    Raises UsageError if they lack the data that ``conditions`` or ``basis`` need.
    """
    metrics = metric_changes(pair, confidence)
    normalizer = Normalizer(pair, basis or default_basis(pair))
    functions = []
    if pair.per_run:
        functions = function_changes(normalizer)
    elif all(any(run.samples for run in side) for side in pair.sides):
        if basis is not None and not all(side.rate for side in normalizer.sides):
            raise UsageError(f"--by {basis} needs data that one side lacks; remove the option.")
        functions = function_changes(normalizer)
    alpha = 1 - confidence
    run_time = run_time_change(normalizer, metrics, alpha) if pair.per_run else None
    if run_time is not None:
        metrics = with_evidence_of_work(metrics, run_time, functions, alpha)
    gate = Gate(pair, metrics, functions, normalizer, run_time, alpha)
    verdicts, undecided = gate.verdicts(conditions)
    tested_alone = [function for verdict in verdicts for function in verdict.culprits]
    culprit = find_culprit(normalizer, functions, alpha, tested_alone)
    changed_routes, host = route_changes(pair, confidence), pair.busier_host
    routes = [route for route in changed_routes if not is_explained_by_host(route, host)]
    if load := load_change(pair, metrics, alpha):
        routes = [route for route in routes if not load.could_explain_route(route)]
        metrics = [load.with_direction(row, routes) for row in metrics]

    failed = {pair.term_for(v.condition.subject) for v in verdicts if v.status is GateStatus.FAIL}
    added_work = changes_of_work(normalizer, culprit, routes, metrics, alpha)
    judge = Judge(pair, metrics, alpha, added_work, failed)
    metrics = [row.judged(judge.judgment(row)) for row in metrics]
    is_culprit_listed = culprit is not None and (
        culprit.function.self_time.significant(alpha) or bool(tested_alone)
    )
    by_route = route_metrics(judge, load)
    conclusion = conclude(normalizer, metrics, routes, by_route, culprit, is_culprit_listed, load)
    is_worse = {Judgment.WORSE: True, Judgment.BETTER: False}.get(conclusion.judgment)
    return Comparison(
        pair,
        confidence,
        normalizer.basis,
        normalizer.in_seconds,
        total_rates=(normalizer.before.rate, normalizer.after.rate),
        noise=Noise(normalizer.samples_per_weight if functions else 0.0, confidence),
        run_time=run_time,
        load=load,
        conclusion=conclusion,
        metrics=tuple(metrics),
        functions=tuple(functions),
        routes=tuple(routes),
        by_route=tuple(by_route),
        verdicts=tuple(verdicts),
        own_warnings=(warnings_only_in(*pair.sides), warnings_only_in(*pair.sides[::-1])),
        notes=(
            *undecided,
            *_input_notes(pair),
            *_notes_on_unequal_runs(pair, metrics),
            *route_notes(pair, confidence, changed_routes, is_worse),
            *_precision_notes(pair, normalizer, has_cause=bool(culprit or routes)),
        ),
    )


def _input_notes(pair: Pair) -> Iterator[str]:
    for run in pair.runs:
        yield from (f"{run.name}: {note}" for note in run.notes)
    if any(FAILED in run.possible_excess for run in pair.runs):
        yield UNSEEN_STATUS
    if not pair.per_run and any(run.timing for run in pair.runs):
        unfinished = [run.name for run in pair.runs if run.timing is None]
        if unfinished:
            yield f"run times are not compared, because {unfinished[0]} is not a whole run"
    environment = {
        "commands": [repr(run.command) for run in pair.runs if run.command],
        "hosts": [run.host for run in pair.runs if run.host],
        "kernels": [run.kernel for run in pair.runs if run.kernel],
        "sampled events": [run.event for run in pair.runs if run.event],
    }
    for subject, values in environment.items():
        if len(set(values)) > 1:
            yield f"the runs have different {subject}: {', '.join(dict.fromkeys(values))}"


def _notes_on_unequal_runs(pair: Pair, metrics: Sequence[MetricChange]) -> Iterator[str]:
    if any(row.is_major_failure for row in metrics):
        yield "the side with more failures may have done less, so nothing counts in its favor"
    if (host := pair.busier_host) is None:
        return
    before, after = (host.quiet, host.busy) if host.is_after else (host.busy, host.quiet)
    if host.has_busier_disk:
        old, new = (size_text(load.disk_rate_of_others) for load in (before, after))
        yield f"other programs moved at least {new} a second on the disks, instead of {old}"
    if host.has_busier_cpus:
        yield (
            f"other programs used {after.share_of_others:.0%} of the host's CPUs instead of "
            f"{before.share_of_others:.0%}, and a second of CPU time took {after.slowdown:.1f} s "
            f"instead of {before.slowdown:.1f} s"
        )


def _precision_notes(pair: Pair, normalizer: Normalizer, has_cause: bool) -> Iterator[str]:
    if normalizer.basis is Basis.SHARE and pair.is_contended:
        yield "the program waited for a CPU, so the host limited its CPU time per second"
    if not normalizer.has_counts:
        yield "the number of samples behind the weights is unknown, and so is their noise"
    elif not normalizer.has_repeats and not pair.per_run:
        yield "only the sampling noise is known; the program's own variation needs longer runs"
    elif pair.independent and min(map(len, pair.sides)) == 1:
        yield "one side has one run; the other side's run-to-run variance is used for both"
    is_moot = has_cause or pair.sample_shortage
    if pair.detectable_change > _NOTEWORTHY_DETECTABLE_CHANGE and not is_moot:
        yield (
            f"a function with a 25% share must change by {100 * pair.detectable_change:.0f} "
            "percentage points to be detected; record for longer"
        )
    rates_are_samples = normalizer.basis is not Basis.SHARE and not normalizer.in_seconds
    if rates_are_samples and not pair.period_ratio:
        yield "CPU time is unknown, so functions are comparable only if the sampling rates match"
