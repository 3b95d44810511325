"""The informational findings, which say where the time goes even if the program is healthy."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Self

from kvtop.analysis.app_frames import AppFunction, with_application_names
from kvtop.analysis.client_load import LoadSummary
from kvtop.analysis.cluster_health import ClusterHealth
from kvtop.analysis.command.parts import RunAccount
from kvtop.analysis.requests.slow_route import SlowRoute
from kvtop.diagnosis.model import Kind, Severity
from kvtop.diagnosis.rules.base import Rule


@dataclass(frozen=True)
class Summary(Rule):
    """Base class. `kvtop.diagnosis.summary` chooses one of these."""

    kind = Kind.SUMMARY
    has_own_headline = False

    @property
    def severity(self) -> Severity:
        """A summary is never a problem."""
        return Severity.INFO


@dataclass(frozen=True)
class ClusterHealthy(Summary):
    """A cluster has a leader and all of its nodes, and keeps up with its load."""

    id = "cluster-healthy"
    has_own_headline = True

    health: ClusterHealth = field(compare=False)
    load: LoadSummary | None
    has_new_load: bool = False
    """Whether the load has changed too recently to say that."""
    was_below_target: bool = False

    @property
    def is_slow(self) -> bool:
        """Whether it keeps up only with a high latency."""
        return self.load is not None and self.load.is_slow


@dataclass(frozen=True)
class CommandTime(Summary):
    """A command ran to its end, and this is the main part of its run time."""

    id = "command-time"
    has_own_headline = True

    account: RunAccount


@dataclass(frozen=True)
class Serving(Summary):
    """A server's requests were measured, and are not slow."""

    id = "serving"
    has_own_headline = True

    rate: float
    p50: float
    p99: float
    busy_share: float
    main_route: SlowRoute | None = None
    """The route that takes the most time in total, if one row has most of that."""


@dataclass(frozen=True)
class RequestsUnknown(Summary):
    """A server uses little time, but its requests cannot be seen, so they may still be slow."""

    id = "requests-unknown"
    has_own_headline = True

    busy_share: float
    reason: str = ""
    """The request tracer's status message, if it cannot run."""
    multiplexed: tuple[str, ...] = ()


@dataclass(frozen=True)
class LongPolling(Summary):
    """Clients wait by design, for events or for a timer."""

    id = "long-polling"
    has_own_headline = True

    latency_seconds: float | None
    function: AppFunction | None


@dataclass(frozen=True)
class Sleeping(Summary):
    """The program sleeps between rounds of work for longer than it works."""

    id = "sleeping"
    has_own_headline = True

    sleep_share: float
    function: AppFunction


@dataclass(frozen=True)
class BriefChildren(Summary):
    """Child processes use most of the CPU time, and exit before their threads can be measured."""

    id = "brief-children"
    has_own_headline = True

    commands: tuple[str, ...]
    cpu_share: float
    """Their share of the program's CPU samples."""
    function: AppFunction | None


@dataclass(frozen=True)
class Idle(Summary):
    """No thread does a measurable amount of work."""

    id = "idle"

    has_left_out_processes: bool = False
    """Whether there are processes that kvtop does not watch, and that may do the work."""


@dataclass(frozen=True)
class Unobserved(Summary):
    """The program does little work, and it is unknown what a thread waits for."""

    id = "unobserved"

    share: float


@dataclass(frozen=True)
class Busy(Summary):
    """The share of time in which the busiest thread runs, is runnable or is blocked."""

    id = "busy"

    busy_share: float
    is_mostly_runnable: bool = False
    is_spread_out: bool = False
    """Whether there are enough samples to say that no function stands out."""
    is_mostly_waiting: bool = False
    """Whether most of the busy time is other waits, of which no function is named."""


@dataclass(frozen=True)
class EventHotspot(Summary):
    """The sampled event is not time, as with ``-e page-faults``, and this function causes most."""

    id = "event-hotspot"

    event: str
    function: AppFunction
    share: float
    unnamed_share: float = 0.0
    """The share of the samples that no function of the application is known for."""

    @classmethod
    def among(cls, event: str, functions: Sequence[AppFunction]) -> Self:
        """Pick the first of some functions, highest self share first, that has a useful name."""
        named = with_application_names(functions)
        if not named:
            return cls(event, functions[0], functions[0].self_share, unnamed_share=1.0)
        unnamed_share = 1 - sum(function.self_share for function in named)
        return cls(event, named[0], named[0].self_share, unnamed_share)
