"""The base classes of rules. They differ in what a rule is applied to."""

from __future__ import annotations

from abc import ABCMeta, abstractmethod
from typing import ClassVar, Self

from msgspec import StructMeta

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.cluster_health import NodeProblem
from kvtop.analysis.command.parts import RunAccount
from kvtop.analysis.requests.routes import Traffic
from kvtop.analysis.wall_time.process_totals import ProcessTotals
from kvtop.diagnosis.bottleneck import Bottleneck
from kvtop.diagnosis.messages.base import Message
from kvtop.diagnosis.model import Kind, Severity, View
from kvtop.diagnosis.snapshot import Snapshot
from kvtop.diagnosis.thresholds import Evaluation
from kvtop.util.records import PartlyCompared


class _AbstractStructMeta(StructMeta, ABCMeta):
    """Lets a Struct have abstract methods."""


class Rule(PartlyCompared, frozen=True, metaclass=_AbstractStructMeta):
    """A class is a rule, and an instance is its evidence: measured values, and no text.

    The first line of a rule's docstring and its thresholds are published in docs/rules.md. A change
    of an `incidental` field is no reason to replace a finding that is shown.
    """

    id: ClassVar[str]
    """Stable across releases: scripts match on it in JSON output."""
    kind: ClassVar[Kind]
    says_why_untraced: ClassVar[bool] = False
    """Whether its message has the reason for which a server's requests cannot be seen."""
    has_own_headline: ClassVar[bool] = True
    """Whether the headline is the rule's own. Otherwise it says where the time goes."""
    only_says_where: ClassVar[bool] = False
    """Whether it names no cause, and so adds nothing to an outline."""
    slows_every_request: ClassVar[bool] = False
    """Whether it is about the whole process, so that no finding about a route may hide it."""
    explains_hang: ClassVar[bool] = False
    """Whether it knows what the other side of a wait does, which a finding about a hang lacks."""
    needs_impact: ClassVar[bool] = False
    """Whether it is no problem while the clients are known to be served well."""

    @abstractmethod
    def message(self) -> Message:
        """Put the evidence into words.

        `render` adds the outline, so do not repeat the function, its line or its share, and leave
        room for a function's name in the headline.
        """

    def message_beside_route(self) -> Message:
        """Return what it adds to the description of a slow route that it explains."""
        return self.message()

    def advice_in(self, function: AppFunction) -> str:
        """Return a recommendation for this function's language, to replace its own."""
        return ""

    def with_traffic(self, traffic: Traffic) -> Self:
        """Return the evidence with the numbers that the table of requests shows now."""
        return self

    def over_whole_run(self, account: RunAccount, checks: Evaluation) -> Self | None:
        """Return the evidence for a command that has ended; None if it hardly waited for this."""
        return self

    @property
    def severity(self) -> Severity:
        """How urgent the finding is."""
        return Severity.WARNING

    @property
    def blames_hottest_function(self) -> bool:
        """Whether the function with the most time is the cause, so that a headline may name it."""
        return True

    @property
    def route_name(self) -> str | None:
        """The route that it is about, if it has picked one by itself."""
        return None

    @property
    def hot_node(self) -> str | None:
        """The node of a cluster whose CPU time it quotes a share of."""
        return None

    @property
    def node_problems(self) -> tuple[NodeProblem, ...]:
        """The problems of a cluster's nodes that its recommendation would end."""
        return ()

    @property
    def spinning_tids(self) -> frozenset[int]:
        """The threads whose CPU time it has found to be wasted, in whichever function."""
        return frozenset()


class BottleneckRule(Rule, frozen=True):
    """Explains why a bottleneck takes its time. The finding's cost is the bottleneck's share."""

    needs_impact = True

    inherits_kind: ClassVar[bool] = False
    """Whether it has no kind of its own, and takes that of the thread state."""
    needs_counters: ClassVar[bool] = True
    """Whether it reads per-process counters, which can explain only the top bottleneck."""
    is_symptom: ClassVar[bool] = False
    """Whether the next rule that matches is reported with it, as its cause."""

    @classmethod
    @abstractmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Return the evidence, or None if the rule does not match."""


class FallbackRule(BottleneckRule, frozen=True):
    """Reports a bottleneck that no other rule explains. Every thread state has one."""

    has_own_headline = False
    only_says_where = True
    needs_counters = False

    @classmethod
    def detect(cls, snapshot: Snapshot, bottleneck: Bottleneck, checks: Evaluation) -> Self | None:
        """Match any bottleneck."""
        return cls()


class StandaloneRule(Rule, frozen=True):
    """Reports a problem that it finds by itself, and not by explaining a bottleneck."""

    view: ClassVar[View] = View.TIMELINE
    superseded_by: ClassVar[tuple[type[Rule], ...]] = ()
    """On a machine, it is left out if one of these earlier rules is reported."""

    @property
    def blamed(self) -> AppFunction | None:
        """The function that its finding points to, if it has found one."""
        return None

    @property
    @abstractmethod
    def cost(self) -> float:
        """The ranking score. For comparison, a function that takes all of the time has 1."""


class ProcessRule(StandaloneRule, frozen=True):
    """Applied to every process, whether or not anybody waits for it."""

    names_process: ClassVar[bool] = False
    """Whether its message says which process it is, so that the headline need not."""
    measures_growth: ClassVar[bool] = False
    """Whether it needs a long time, and so also looks at the time before the last change."""

    @classmethod
    @abstractmethod
    def detect(cls, snapshot: Snapshot, process: ProcessTotals, checks: Evaluation) -> Self | None:
        """Return the evidence, or None if the rule does not match."""


class HostRule(StandaloneRule, frozen=True):
    """Applied to the host. It is reported only if somebody waits for the program."""

    needs_impact = True

    @classmethod
    @abstractmethod
    def detect(cls, snapshot: Snapshot, checks: Evaluation) -> Self | None:
        """Return the evidence, or None if the rule does not match."""
