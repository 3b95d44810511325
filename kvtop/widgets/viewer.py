"""What a screen may ask of the application that it is opened in."""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, Protocol, TypeVar

if TYPE_CHECKING:
    from textual.screen import Screen

    from kvtop.diagnosis.model import Finding
    from kvtop.profile.frames import Frame
    from kvtop.profile.scope import Scope
    from kvtop.session.base import Session
    from kvtop.state.run_state import RunState
    from kvtop.widgets.flamegraph.comparisons import Baseline
    from kvtop.widgets.keys import Key
    from kvtop.workload.supervisor.protocol import Fault

Opened = TypeVar("Opened", bound="Screen[None]")


class Viewer(Protocol):
    """An application over a store."""

    KEYS: ClassVar[tuple[Key, ...]]
    """The keys of all screens."""

    @property
    def state(self) -> RunState: ...

    scope: Scope
    """The time that every screen shows."""
    label: str | None
    """The one target whose samples are shown, None for all."""

    def offers(self, action: str) -> bool:
        """Whether the action of a key can show anything here."""

    def show_function(self, frame: Frame) -> None:
        """Open the lines and the callers of a function."""

    def source_of(self, frame: Frame) -> str:
        """``file:line`` where a compiled function begins, '' where that is unknown (yet)."""


class RunViewer(Viewer, Protocol):
    session: Session
    baseline: Baseline | None
    paused: bool

    def inject(self, fault: Fault) -> None:
        """Inject a fault into the cluster, or tell the user why that is not possible."""

    def set_scope(self, scope: Scope) -> None:
        """Show another time on every screen."""

    def set_label(self, label: str | None) -> None:
        """Show the samples of one target alone, or of all."""

    def open_screen(self, screen: Screen[None]) -> None:
        """Put a screen over the others; there is only one of each kind."""

    def opened(self, kind: type[Opened]) -> Opened | None:
        """Return to the open screen of this kind, or None where there is none."""

    def show_proof(self, finding: Finding) -> None:
        """Open the screen that shows what a finding is based on."""

    def follow_waits(self, on: bool) -> None:
        """Record waits while they are shown, or always if the user asked for that."""
