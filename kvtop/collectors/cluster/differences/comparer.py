"""Keeps each member's metrics pages, and compares them during a problem or for a view.

    scrapes   o o o o o o o o o o x x x x x x x x      o: calm, x: during a problem
              |-before--|                 |-now-|

A problem is noticed some seconds after it has begun, so only the older half of the calm scrapes is
the baseline. If kvtop has seen no calm time, it compares a member with the others, and with its own
means since its process started.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from math import inf

from msgspec.structs import replace

from kvtop.collectors.cluster.description import Description
from kvtop.collectors.cluster.differences import ranking
from kvtop.collectors.cluster.differences.series import (
    DerivedSeries,
    Scrape,
    Values,
    rare_events,
    usual_values,
    values_during,
    values_since_start,
)
from kvtop.collectors.cluster.figures import to_name
from kvtop.collectors.cluster.member import Member
from kvtop.model.events import Emit
from kvtop.model.events.store_metrics import Derivation, MetricDifference, NodeMetrics, Reference
from kvtop.util import redact
from kvtop.util.sanitize import safe_text

_SECONDS_BETWEEN_SCRAPES = 1.5
"""Minimum seconds between stored scrapes. At the default polling interval, every other scrape is
stored.
"""
_RECENT_SCRAPES = 4
"""Number of newest scrapes from which current values are computed. At the default polling interval
they span six seconds, the same window as a member's other metrics.
"""
_MIN_CALM_SCRAPES = 3
"""Number of scrapes of a healthy cluster that a baseline needs. Fewer are not enough, because in
kvtop's first seconds even a slow cluster counts as healthy.
"""
_MAX_CALM_SCRAPES = 10
"""Number of scrapes kept while the cluster is healthy. The baseline comes from the older half. The
newer half must span the time it takes to notice a problem, so that the problem stays out of the
baseline.
"""
_SECONDS_BETWEEN_OLD_BASELINES = 300.0
"""Seconds between additions to the list of older baselines. It is long because a new load can run
for minutes before the cluster counts as slow.
"""
_SECONDS_SHOWN = 5.0
"""Seconds for which metrics are still compared after a view last showed them. This is longer than
the refresh interval of even a slow screen.
"""
_MAX_LABELS, _MAX_NAME_LENGTH, _MAX_LABEL_LENGTH, _MAX_HELP_LENGTH = 6, 100, 60, 200
"""Limits on a reported metric's label count and text lengths. All of etcd's names and labels fit,
and nearly all of its help texts.
"""
_FIGURES_OF_RAFT = "role", "has_leader", "leader_changes", "is_learner", "commit", "applied"
"""The `Figures` fields that hold Raft's state. Their metrics are left out of the comparison,
because they are already on screen and say nothing about the clients.
"""


class ScrapeHistory:
    """The recent and baseline metrics pages of one cluster member."""

    def __init__(self, first: Scrape) -> None:
        self.first = first
        self.recent = deque[Scrape](maxlen=_RECENT_SCRAPES)
        self.before: tuple[Scrape, Scrape] | None = None
        self._long_before = deque[tuple[Scrape, Scrape]](maxlen=2)
        """Older baselines. The oldest is used when only symptoms, such as queue lengths, have risen
        since the current baseline."""
        self._calm = deque[Scrape](maxlen=_MAX_CALM_SCRAPES)
        self._calm_needed = _MIN_CALM_SCRAPES
        """Number of consecutive healthy scrapes needed to replace the baseline. It grows with the
        baseline, so that a short lull in a problem cannot replace a longer baseline.
        """

    def add(self, scrape: Scrape, is_troubled: bool) -> None:
        """Store a new scrape without parsing it, and update the baseline if all is healthy."""
        self.recent.append(scrape)
        if is_troubled:
            self._calm.clear()
            return
        self._calm.append(scrape)
        if len(self._calm) >= self._calm_needed:
            self._calm_needed = len(self._calm)
            self.before = self._calm[0], self._calm[(len(self._calm) - 1) // 2]
            kept_at = self._long_before[-1][0].time if self._long_before else -inf
            if scrape.time - kept_at >= _SECONDS_BETWEEN_OLD_BASELINES:
                self._long_before.append(self.before)

    def recent_values(self) -> Values:
        """Return the rate, mean or level of each series over the recent scrapes."""
        return self._without_gaps(values_during(list(self.recent)), self.recent[0])

    def _without_gaps[Change](
        self, changes: Mapping[DerivedSeries, Change], start: Scrape
    ) -> dict[DerivedSeries, Change]:
        """Drop the series that are missing from the scrape ``start`` but were in an older scrape.

        Such a counter would look new, and its whole total would count as a recent increase.
        """
        older = self.first, *(self.before or ())
        return {
            series: change
            for series, change in changes.items()
            if start.has(series) or not any(scrape.has(series) for scrape in older)
        }

    def differences(self, now: Values, peers: Sequence[Values]) -> list[MetricDifference]:
        """Return the series in ``now`` that are far above their baseline, unsorted.

        Rare events since the baseline are included too. Until there is a baseline, compare with the
        averages since the process started, and with the other members' values in ``peers``.
        """
        if self.before is None:
            since_start = _with_new_counters(values_since_start(self.first), self.first, now)
            references = {Reference.SINCE_START: since_start, Reference.PEERS: _highest(peers, now)}
            return list(ranking.risen(now, references))
        risen = _risen_since(self.before, now)
        if all(found.is_symptom for found in risen):
            risen += _risen_since(self._long_before[0], now)
        listed = {(found.metric, found.labels) for found in risen}
        start = self.before[-1]
        rare = ranking.happened(self._without_gaps(rare_events(start, self.recent[-1]), start))
        return [*risen, *(found for found in rare if (found.metric, found.labels) not in listed)]

    def call_rates(self) -> tuple[tuple[str, float], ...]:
        """Return the recent calls per second of each method that had any."""
        counted = [scrape for scrape in self.recent if scrape.calls]
        if len(counted) < 2:
            return ()
        first, last = counted[0], counted[-1]
        new = {method: total - first.calls.get(method, 0) for method, total in last.calls.items()}
        seconds = last.time - first.time
        return tuple((to_name(method), new[method] / seconds) for method in new if new[method] > 0)


class MetricComparer:
    """Compares each member's metrics with their usual values, and emits `NodeMetrics`.

    The work is charged to the member's CPU budget.
    """

    def __init__(self, description: Description, is_troubled: Callable[[], bool]) -> None:
        self._is_troubled = is_troubled
        self._histories: dict[Member, ScrapeHistory] = {}
        self._updated_at = self._shown_at = -inf
        self._metrics_of_raft = {
            source.metric.name
            for figure in _FIGURES_OF_RAFT
            for source in description.figures.get(figure, ())
            if source.metric
        }

    def keep_fresh(self, now: float) -> None:
        """Keep comparing metrics for a few seconds, even if the cluster has no problem.

        Call this while a view shows the comparison.
        """
        self._shown_at = now

    async def update(self, members: Collection[Member], now: float, emit: Emit) -> None:
        """Store the newest scrapes, if that is due.

        They are compared only if the cluster has a problem or a view shows the result.
        """
        if now - self._updated_at < _SECONDS_BETWEEN_SCRAPES:
            return
        for member in self._histories.keys() - set(members):
            del self._histories[member]
        scrapes = {member: scrape for member in members if (scrape := member.take_scrape())}
        if not scrapes:
            return
        self._updated_at, is_troubled = now, self._is_troubled()
        for member, scrape in scrapes.items():
            if member not in self._histories:
                self._histories[member] = ScrapeHistory(scrape)
                emit(NodeMetrics(now, member.name, is_compared=False))
            self._histories[member].add(scrape, is_troubled)
        if is_troubled or now - self._shown_at < _SECONDS_SHOWN:
            for metrics in await asyncio.to_thread(self._compare, list(scrapes), now):
                emit(metrics)

    def _compare(self, members: Sequence[Member], now: float) -> list[NodeMetrics]:
        values = {
            member: member.budget.call(self._histories[member].recent_values)
            for member in members
            if member.budget.allows_probes
        }
        return [
            member.budget.call(self._metrics_of, member, values, now)
            for member in values
            if values[member]
        ]

    def _metrics_of(
        self, member: Member, values: Mapping[Member, Values], now: float
    ) -> NodeMetrics:
        history = self._histories[member]
        peers = [values[other] for other in values if other is not member]
        member_ids = member.figures.known_ids if member.figures else set()
        differences = ranking.most_telling(
            _as_symptom_if_between(member_ids, difference)
            for difference in history.differences(values[member], peers)
            if difference.metric not in self._metrics_of_raft
        )
        page = history.recent[-1].page
        redacted = tuple(
            _redacted(replace(found, node=member.name, help=page.help_of(found.metric)))
            for found in differences
        )
        return NodeMetrics(now, member.name, redacted, history.call_rates())


def _risen_since(baseline: Sequence[Scrape], now: Values) -> list[MetricDifference]:
    usual = _with_new_counters(usual_values(baseline), baseline[0], now)
    return list(ranking.risen(now, {Reference.BEFORE: usual}))


def _with_new_counters(earlier: Values, scrape: Scrape, now: Values) -> Values:
    """Return ``earlier``, plus a rate of 0 for each counter that has appeared since ``scrape``.

    Many counters are exported only after their first event, so a missing counter means zero. The
    rate of a counter that was reset stays unknown.
    """
    counters = (series for series in now if series.measure is Derivation.RATE)
    new = (series for series in counters if not scrape.has(series))
    return dict.fromkeys(new, 0.0) | earlier if earlier else {}


def _highest(peers: Sequence[Values], own: Values) -> Values:
    """Return the peers' highest value for each series in ``own``.

    A series that no peer has is left out, because it is specific to this member or its role.
    """
    highest = {}
    for series in own:
        if values := [peer[series] for peer in peers if series in peer]:
            highest[series] = max(values)
    return highest


def _as_symptom_if_between(member_ids: set[str], difference: MetricDifference) -> MetricDifference:
    """Mark a difference as a symptom rather than a cause if one of its labels is a member's ID.

    Such a series measures traffic between members, which only reflects their roles and their
    clients' load.
    """
    names_member = any(value in member_ids for _, value in difference.labels)
    return replace(difference, is_symptom=True) if names_member else difference


def _redacted(difference: MetricDifference) -> MetricDifference:
    return replace(
        difference,
        metric=_redacted_text(difference.metric, _MAX_NAME_LENGTH),
        labels=tuple(_redacted_label(*label) for label in difference.labels[:_MAX_LABELS]),
        help=_redacted_text(difference.help, _MAX_HELP_LENGTH),
    )


def _redacted_label(name: str, value: str) -> tuple[str, str]:
    """Redact a label, and make its value one word so that a member cannot inject a sentence."""
    # Redacted as a command-line argument, the whole value is hidden if the name suggests a secret.
    (assignment,) = redact.arguments([f"{name}={redact.text(value)}"])
    word = "_".join(assignment.partition("=")[2].split())
    in_ascii = word.encode("ascii", "replace").decode()  # Some letters look like spaces.
    return to_name(name), safe_text(in_ascii, _MAX_LABEL_LENGTH)


def _redacted_text(text: str, limit: int) -> str:
    return safe_text(redact.text(text), limit)
