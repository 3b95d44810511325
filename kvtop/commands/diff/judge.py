"""Gives each metric one `Judgment`, which the headline, the table and the JSON all show.

Statistical significance is not enough. The blocks of one run do not show how much two runs differ
by chance, a busier host slows the same code, and a program that fails may save time by doing less.
"""

from __future__ import annotations

from collections.abc import Sequence, Set

from msgspec import Struct

from kvtop.commands.diff.culprit import Culprit
from kvtop.commands.diff.functions import (
    MAX_DRIFT,
    Attribution,
    Basis,
    FunctionChange,
    Normalizer,
    group_change,
)
from kvtop.commands.diff.host_load import BusierHost
from kvtop.commands.diff.metrics import MIN_NOTABLE_RATIO, Judgment, MetricChange, Role
from kvtop.commands.diff.model import CPU_PER_OPERATION, CPU_TIME, LATENCIES, RUN_TIME, Pair
from kvtop.commands.diff.routes import RouteChange
from kvtop.commands.diff.run_time import Seconds
from kvtop.model.events import ThreadState


class Judge(Struct, frozen=True):
    """Decides whether each metric of a comparison got better, got worse or stayed the same."""

    pair: Pair
    metrics: Sequence[MetricChange]
    alpha: float
    added_work: Set[bool]
    """The directions in which the program's own work changed: True for more, False for less. The
    set may hold both or neither.
    """
    failed_conditions: Set[str]
    """The names of the metrics whose ``--fail-on`` condition has failed."""

    def judgment(self, row: MetricChange) -> Judgment:
        """Return whether a metric is better, worse, changed, the same or unclear."""
        judgment = self._by_noise(row)
        if not judgment.is_certain:
            return judgment
        if self._could_be_host(row):
            return Judgment.UNCLEAR
        if self._could_be_failures(row):
            return Judgment.CHANGED
        return judgment

    def _by_noise(self, row: MetricChange) -> Judgment:
        if row.metric.name in self.failed_conditions:
            return row.direction
        if abs(row.change.delta) < row.metric.min_change and not row.is_new_failure:
            return Judgment.SAME
        if row.is_major_failure and not self.pair.independent:
            return row.direction  # An outage is so uneven that its blocks look like noise.
        if not row.is_beyond_noise(self.alpha):
            return Judgment.UNCLEAR if _is_large(row) else Judgment.SAME
        is_notable = row.ratio > MIN_NOTABLE_RATIO
        if _is_large(row) or (is_notable and self.added_work):
            return row.direction
        if not self.pair.independent:
            return Judgment.UNCLEAR if is_notable else Judgment.SAME
        # Bonferroni correction: any of these rows can decide the headline.
        deciding = sum(one.metric.role not in (Role.DETAIL, Role.EXTRA) for one in self.metrics)
        return row.direction if row.significant(self.alpha / max(deciding, 1)) else Judgment.UNCLEAR

    def _could_be_host(self, row: MetricChange) -> bool:
        """Return whether a busier host, and not the program, could explain a metric's change."""
        host, metric = self.pair.busier_host, row.metric
        if host is None or metric.role is Role.FAILURE:
            return False
        is_slower_there = row.is_worse == host.is_after and row.is_worse not in self.added_work
        is_small_cost = metric.role is Role.COST and row.ratio <= MAX_DRIFT
        if host.has_busier_disk and is_slower_there and (metric.role.is_outcome or is_small_cost):
            return True
        if row.is_shown_by_work or not host.has_busier_cpus:
            return False
        if metric.better is None and metric.role is not Role.THROUGHPUT:
            return not self.added_work  # A busy host can raise or lower CPU use and waits.
        if not is_slower_there:
            return False
        if metric.name in LATENCIES:
            latencies = sorted((row.change.before.value, row.change.after.value))
            return host.could_delay_requests(*latencies)
        return metric.role is not Role.COST or is_small_cost

    def _could_be_failures(self, row: MetricChange) -> bool:
        """Return whether one side may look better on a metric only because it failed more often."""
        failures = (one for one in self.metrics if one.is_major_failure)
        is_opposed = any(failure.is_worse != row.is_worse for failure in failures)
        return is_opposed and row.metric.role is not Role.FAILURE


def _is_large(row: MetricChange) -> bool:
    if row.metric.name in (RUN_TIME, CPU_TIME):
        return Seconds(row.change.before.value, row.change.after.value).is_notable
    if row.change.p is None and row.metric.role.is_outcome:
        return row.ratio > MIN_NOTABLE_RATIO
    return row.is_major_failure or row.ratio > MAX_DRIFT


def changes_of_work(
    normalizer: Normalizer,
    culprit: Culprit | None,
    routes: Sequence[RouteChange],
    metrics: Sequence[MetricChange],
    alpha: float,
) -> set[bool]:
    """Return the directions in which the program's own work changed: True for more, False for less.

    ``routes`` must exclude the routes whose change a busier host explains.
    """
    pair, changes = normalizer.pair, {route.is_worse for route in routes}
    for row in metrics:
        is_cpu = (
            row.metric.name in (pair.term_for(CPU_PER_OPERATION), CPU_TIME) and row.metric.better
        )
        if is_cpu and row.ratio > MAX_DRIFT and row.is_beyond_noise(alpha):
            changes.add(row.is_worse)
    if pair.per_run and pair.busier_host and pair.busier_host.has_busier_disk:
        return changes  # The time of a command's functions includes their waits for the disk.
    if culprit is not None and _is_beyond_drift(normalizer, culprit.function, alpha):
        changes.add(culprit.function.total_time.delta > 0)
    return changes


def _is_beyond_drift(normalizer: Normalizer, function: FunctionChange, alpha: float) -> bool:
    """Return whether a function changed by more than a uniformly slower host could explain."""
    less, more = sorted(side.rate for side in normalizer.sides)
    if abs(function.total_time.delta) < (MIN_NOTABLE_RATIO - 1) * less:
        return False
    if normalizer.basis in (Basis.RUN, Basis.OPERATION) and more > MAX_DRIFT * less:
        return True
    shares = Normalizer(normalizer.pair, Basis.SHARE)
    p = group_change(shares, {function.frame_id}, Attribution.TOTAL).p
    return p is not None and p < alpha


def is_explained_by_host(route: RouteChange, host: BusierHost | None) -> bool:
    """Return whether a busier host could explain the change of a route."""
    if host is None or route.of_calls or route.is_worse != host.is_after:
        return False
    if host.has_busier_disk and route.row.larger.state is not ThreadState.ON_CPU:
        return True
    if not host.has_busier_cpus:
        return False
    if not route.is_own_wait:  # Queueing delay is unbounded, and CPU time is compared by function.
        return True
    return host.could_stretch(*sorted(cost.seconds for cost in route.row))
