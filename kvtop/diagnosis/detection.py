"""A finding before it is put into words."""

from __future__ import annotations

from dataclasses import dataclass, field

from msgspec import Struct

from kvtop.analysis.app_frames import AppFunction
from kvtop.analysis.outline.model import Outline
from kvtop.analysis.requests.slow_route import SlowRoute
from kvtop.diagnosis.context import Context
from kvtop.diagnosis.model import Kind, View
from kvtop.diagnosis.rules.base import Rule, StandaloneRule
from kvtop.diagnosis.rules.services import ServiceRule
from kvtop.diagnosis.thresholds import Evaluation
from kvtop.model.profile.frames import Frame


class SlowClients(Struct, frozen=True):
    """The statement that clients wait for slow responses."""

    latency_seconds: float | None
    """None if too few slow requests were seen to tell."""


@dataclass(frozen=True)
class Detection:
    """The evidence of a rule that matched, and what it is about."""

    evidence: Rule
    kind: Kind
    view: View
    cost: float = field(compare=False)
    function: AppFunction | None = None
    context: Context | None = None
    cause: Rule | None = None
    """A second rule that explains `evidence`."""
    route: SlowRoute | None = None
    """The measured requests whose time it explains. They make the headline of a problem."""
    outline: Outline | None = field(default=None, compare=False)
    """That of the route or of a command's run. Otherwise, a context gets one of the program."""
    headline: str = ""
    """For a command: where its run time went, in place of the program's shares."""
    slow_clients: SlowClients | None = None
    is_harmless: bool = False
    """Whether the requests were measured, and are served quickly all the same."""
    process: str = ""
    """The process that a `ProcessRule` matched, if the program has several, or the server."""
    is_followed: bool = False
    """Whether it is about a server that the program calls. `process` and `pid` are that one's."""
    pid: int = field(default=0, compare=False)
    """The process that it is mostly about; 0 for the host or a cluster."""
    companion: Detection | None = None
    """A second detection that is reported in the same finding."""
    evaluation: Evaluation = field(default_factory=lambda: Evaluation(""), compare=False)

    @property
    def frame(self) -> Frame | None:
        """The function's frame, without a line."""
        return None if self.function is None else self.function.frame

    @property
    def route_name(self) -> str | None:
        """The route that it is about; empty if that is several, and None if it is about none."""
        if self.route is None or self.kind is Kind.SUMMARY:
            return self.evidence.route_name
        return self.route.name

    @property
    def identity(self) -> tuple[Kind, Frame | int | None]:
        """What stays the same while the evidence changes."""
        if isinstance(self.evidence, ServiceRule):
            return self.kind, self.evidence.service.pid
        return self.kind, self.frame


def standalone_detection(evidence: StandaloneRule, evaluation: Evaluation) -> Detection:
    """Return the detection for a rule that explains no bottleneck."""
    return Detection(
        evidence,
        evidence.kind,
        evidence.view,
        evidence.cost,
        evidence.blamed,
        evaluation=evaluation,
    )
