"""The base class of the applications that show a session.

Commands that have a module of their own (`save`, `faults`, `task_list`) are written against this
class, so they do not depend on `KvtopApp`, which binds them to keys.
"""

from __future__ import annotations

from kvtop.app.base import ScreenApp
from kvtop.profile.scope import Scope
from kvtop.session.base import Session
from kvtop.state.run_state import RunState


class SessionApp(ScreenApp):
    """Holds a session and the user's selection within it."""

    def __init__(self, session: Session) -> None:
        super().__init__(session.config.theme)
        self.session = session
        self.saved_paths = session.saved_paths
        self.scope = Scope(session.config.window)
        self.label: str | None = None
        self.thread_name = ""
        self.paused = False

    @property
    def state(self) -> RunState:
        """Everything known about the run."""
        return self.session.state

    @property
    def banner(self) -> str:
        """The notice at the right end of the footer, such as REC or PAUSED."""
        text = self.session.banner
        if self.scope.tids is not None and not self.top.HAS_HEADER:
            text += f" only {self.thread_name} "
        return f"{text} PAUSED (space resumes) " if self.paused else text

    def tick(self, only_due: bool = False) -> None:
        """Refresh the footer and, unless paused, the data of the top screen.

        With ``only_due``, leave out what the scheduler has slowed down.
        """
        self.top.set_banner(self.banner)
        self.top.show_hints()
        if self.paused:
            return
        if only_due:
            self.top.refresh_due()
        else:
            self.top.refresh_data()
