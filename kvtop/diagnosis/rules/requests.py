"""The rule for requests that were measured in the kernel."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from kvtop.analysis.requests.evidence import MeasuredCause, Statistic
from kvtop.analysis.requests.measured import SLOW_SECONDS
from kvtop.diagnosis.model import Kind, View
from kvtop.diagnosis.rules.base import StandaloneRule
from kvtop.diagnosis.thresholds import AtLeast, Evaluation, ratio
from kvtop.diagnosis.units import Unit
from kvtop.events import ThreadState


@dataclass(frozen=True)
class SlowEndpoint(StandaloneRule):
    """A server's requests are slow, all of them or the tail, and this is where their time goes.

    It needs the request tracer, and so root. Requests of 20 ms and five times the median are the
    tail, and a median of 50 ms is slow in itself.
    """

    id = "slow-endpoint"
    kind = Kind.REQUESTS
    view = View.SLOW_REQUESTS

    cause: MeasuredCause

    MIN_SLOW_REQUESTS = AtLeast(
        4, Unit.COUNT, "Fewer may be the first requests after a start, with cold caches."
    )
    MIN_SECONDS_OF_SINGLE_STALL = AtLeast(
        1.0, Unit.SECONDS, "A user notices a wait of this length, even if it happens once."
    )
    MIN_EPISODES = AtLeast(2, Unit.COUNT, "Any machine has a hiccup now and then.")
    MIN_SLOW_SHARE = AtLeast(0.005, Unit.SHARE, "From here on, slow requests shape the p99.")
    MIN_TIMES_MEDIAN_OF_RARE_STALL = AtLeast(
        100, Unit.RATIO, "At high rates, even a long stall catches only a few of the requests."
    )
    MIN_SLOW_SHARE_WITHOUT_CPU = AtLeast(
        0.03, Unit.SHARE, "Any short burst of work on a small machine delays a few requests."
    )

    @classmethod
    def detect(cls, cause: MeasuredCause, checks: Evaluation) -> Self | None:
        """Check that the slow requests are more than an isolated hiccup."""
        if checks.passes(cls.MIN_SECONDS_OF_SINGLE_STALL, cause.latency.seconds):
            return cls(cause)
        if not checks.passes(cls.MIN_SLOW_REQUESTS, cause.slow_requests):
            return None
        if checks.holds("the median is slow", cause.median_seconds >= SLOW_SECONDS):
            return cls(cause)
        if not checks.passes(cls.MIN_EPISODES, cause.episodes):
            return None
        slow_share = ratio(cause.slow_requests, cause.all_requests)
        if cause.activity is ThreadState.RUNNABLE:
            return cls(cause) if checks.passes(cls.MIN_SLOW_SHARE_WITHOUT_CPU, slow_share) else None
        if checks.passes(cls.MIN_SLOW_SHARE, slow_share):
            return cls(cause)
        times_median = ratio(cause.latency.seconds, cause.median_seconds)
        if checks.passes(cls.MIN_TIMES_MEDIAN_OF_RARE_STALL, times_median):
            return cls(cause)
        return None

    @property
    def is_tail(self) -> bool:
        """Whether most requests are fast, so that averages over all of them miss the cause."""
        is_stuck = self.cause.latency.statistic is Statistic.UNANSWERED
        return self.cause.median_seconds < SLOW_SECONDS and not is_stuck

    @property
    def cost(self) -> float:
        """Clients are known to wait, which outranks any share of time that may not matter."""
        return 1.0
