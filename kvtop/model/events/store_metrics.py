"""What stands out on the page of metrics that a cluster's member serves."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

MAX_DIFFERENCES = 12
"""Of one member. With their help texts, they fill a screen."""
MAX_METHODS = 64
"""etcd has about 45."""


class Derivation(StrEnum):
    """How a number is derived from a series."""

    RATE = "rate"
    """A counter's increase per second."""
    GROWTH = "growth"
    """The same for a gauge that keeps rising. Many gauges are really counters."""
    LEVEL = "level"
    """A gauge's value."""
    MEAN = "mean"
    """Of the new observations of a histogram or a summary."""
    TOTAL = "total"
    """The value of a counter whose events are too rare for a rate."""


class Reference(StrEnum):
    """What a series is compared with."""

    BEFORE = "before"
    SINCE_START = "since_start"
    """Its mean from the start of the process until kvtop first read it."""
    PEERS = "peers"
    """The highest value among the other members."""


class MetricDifference(Struct, frozen=True):
    """A series that is much higher than usual. That is an observation, and need not be a cause."""

    metric: str
    labels: tuple[tuple[str, str], ...]
    measure: Derivation
    value: float
    usual: float
    reference: Reference
    score: float
    """Roughly how many times higher it is. It serves only for sorting."""
    is_symptom: bool = False
    """Whether it measures waiting or failing, which any trouble raises."""
    help: str = ""
    node: str = ""

    @property
    def rank(self) -> tuple[bool, float, int]:
        """The key that sorts the most telling one first."""
        return self.is_symptom, -self.score, -len(self.labels)


class NodeMetrics(Struct, frozen=True):
    """One comparison of a node's metrics. It is made only during a trouble, or for a view."""

    time: float
    name: str
    differences: tuple[MetricDifference, ...] = ()
    """The most telling first."""
    call_rates: tuple[tuple[str, float], ...] = ()
    """The calls per second of each method, including those of kvtop."""
    is_compared: bool = True
    """False in a node's first event, which only says that it has a page of metrics."""


def unit_of(metric: str) -> str:
    """Return "bytes", "seconds" or "", by Prometheus's conventions for names."""
    words = metric.split("_")
    if words[-1] == "count":
        return ""
    return next((unit for unit in ("bytes", "seconds") if unit in words), "")
