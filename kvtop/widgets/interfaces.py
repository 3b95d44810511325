"""The interfaces through which screens and panes use the run or profile that they show."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, runtime_checkable
lazy from collections.abc import Callable

lazy from textual.screen import Screen

lazy from kvtop.analysis.cluster.health import NodeProblem
lazy from kvtop.diagnosis.model import Finding
lazy from kvtop.model.events import Service
lazy from kvtop.model.profile.frames import Frame
lazy from kvtop.model.profile.scope import Scope
lazy from kvtop.model.state.run_state import RunState
lazy from kvtop.session.base import Session
lazy from kvtop.widgets.flamegraph.baseline import Baseline
lazy from kvtop.workload.supervisor.protocol import Fault


class Viewer(Protocol):
    """A profile, live or from a file, and what the user has selected in it."""

    @property
    def state(self) -> RunState:
        """Everything known about the run."""

    scope: Scope
    """The time window that every screen shows."""
    label: str | None
    """The label of the target whose samples are shown, or None for all targets."""

    def offers(self, action: str) -> bool:
        """Return whether a key's action is currently available."""

    def show_function(self, frame: Frame, line: int = 0) -> None:
        """Open a function's source and callers, at ``line`` or else at its most-sampled line."""


class RunViewer(Viewer, Protocol):
    """A `Viewer` that shows the same live or replayed session for its whole lifetime."""

    session: Session
    baseline: Baseline | None
    paused: bool
    thread_name: str
    """The display name of the threads that the views are limited to."""

    @property
    def top(self) -> Screen[None]:
        """The topmost screen that is not a dialog."""

    @property
    def way_back(self) -> str:
        """The footer's label for Escape, or "" if there is no previous run to return to."""

    def go_back(self) -> None:
        """End the shown run, and return to the one from which it was opened."""

    def select_threads(self, tids: frozenset[int] | None, name: str = "") -> None:
        """Show the stacks of only some threads, or of all for None."""

    def inject(self, fault: Fault) -> None:
        """Inject a fault into the cluster, or tell the user why that is not possible."""

    def set_scope(self, scope: Scope) -> None:
        """Show another time window on every screen."""

    def set_label(self, label: str | None) -> None:
        """Limit all views to one target, or show all targets if ``label`` is None."""

    def push_screen(self, screen: Screen[None]) -> None:
        """Push a screen, unless the user has switched to another run in the meantime."""

    def open_screen(self, screen: Screen[None]) -> None:
        """Open a screen, or return to the one of its class that is already open."""

    def open_kept[Opened: Screen[None]](self, kind: Callable[[RunViewer], Opened]) -> Opened:
        """Open a screen, reusing its cached instance because screens are slow to build."""

    def attach(self, service: Service) -> None:
        """Open the dashboard of one of the machine's services, until the user goes back."""

    def show_route(self, name: str) -> None:
        """Open the table of where a route's time goes."""

    def show_node(self, name: str) -> None:
        """Open the table of a cluster node's unusually high metrics."""

    def show_evidence(self, finding: Finding) -> None:
        """Open the view on which a finding is based."""

    def follow_waits(self, on: bool) -> None:
        """Turn faster sampling of off-CPU waits on or off.

        A request to turn it off is ignored while a flamegraph screen still shows waits.
        """


@runtime_checkable
class SelectsFunction(Protocol):
    """A pane in which the user can select a function."""

    @property
    def selected_frame(self) -> Frame | None:
        """The selected function, with the line that the pane shows for it."""


class FaultKeys(Protocol):
    """The part of the cluster pane that the diagnosis pane uses to suggest fault-injection keys."""

    @property
    def chosen(self) -> str | None:
        """The name of the node that the fault-injection keys act on."""

    def fault_of(self, key: str) -> Fault | None:
        """Return the fault that ``key`` would inject or undo, or None if there are no nodes."""

    def offers_fault(self, key: str) -> bool:
        """Return whether this cluster supports the fault that pressing ``key`` injects."""

    def invitation(self) -> str:
        """Return a sentence that suggests the first faults to try, or ''."""

    def remedy(self, problems: Sequence[NodeProblem]) -> str:
        """Return a hint such as "press x" for the keys that fix these problems, or ''."""
