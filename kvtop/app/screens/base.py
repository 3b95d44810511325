"""Base classes of all screens: the footer, the list of commands and the global keys' hooks."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, ClassVar, cast, override

from msgspec.structs import replace
from textual import events
from textual.app import ComposeResult
from textual.screen import Screen

from kvtop.model.profile.code_origin import MAX_NAME_LENGTH
from kvtop.model.profile.labels import shorten
from kvtop.model.profile.languages.javascript import V8_BUILTINS_FILE
from kvtop.model.profile.modules import display_name
from kvtop.model.state.run_state import RunState
from kvtop.util.sanitize import safe_text
from kvtop.util.scheduler import BOOSTED_SHARE, Job
from kvtop.widgets.dialogs import DismissesOnce, PromptScreen
from kvtop.widgets.interfaces import SelectsFunction, Viewer
from kvtop.widgets.key_bar import KeyBar, KeyHint, hint_of
from kvtop.widgets.keys import Key
from kvtop.widgets.samples import location
from kvtop.widgets.toolkit.errors import SurvivesErrors
from kvtop.widgets.toolkit.pane import HasKeys, LineWidget, Pane

SCREENS = {
    "flamegraph": "flamegraph",
    "waits": "flamegraph",
    "all_time": "flamegraph",
    "time": "timeline",
    "requests": "requests",
    "threads": "threads",
}
"""Maps each screen name to the module in this package whose ``show(viewer, name)`` opens it."""
_PLAIN_LOCATION = re.compile(r"[\w@%+=:,./-]+")
"""Matches a source location that needs no shell quoting. Unlike `shlex.quote`, it allows non-ASCII
letters."""
LONGEST_REFRESH_INTERVAL = 4.0  # seconds
Command = tuple[Key, Callable[[], object]]
"""A key, and a function that runs its action."""


class ProfileScreen(SurvivesErrors, DismissesOnce, HasKeys, Screen[None]):
    """A view of the run. The application refreshes it and forwards the global keys to it."""

    BLANK = True
    HAS_HEADER: ClassVar[bool] = False
    """Whether the screen has a header that shows which threads are selected. Otherwise the footer
    shows them."""
    REFRESH_SHARE: ClassVar[float] = BOOSTED_SHARE
    """Fraction of one CPU core that refreshing the screen may use before it is refreshed less
    often."""
    FOOTER_LABELS: ClassVar[Mapping[str, str]] = {}
    """This screen's overrides for the footer labels of global keys. An empty label hides the
    key."""

    def __init__(self, viewer: Viewer) -> None:
        super().__init__()
        self.viewer = viewer
        self._job = Job(1.0, LONGEST_REFRESH_INTERVAL, share=self.REFRESH_SHARE)
        self._banner = ""
        self._styled_for_theme = ""

    @property
    def state(self) -> RunState:
        """Everything known about the run."""
        return self.viewer.state

    # The footer and the list of commands

    def on_mount(self) -> None:
        """Fill the footer.

        Textual calls this after a subclass's ``on_mount``, so subclasses must not call it.
        """
        self.show_hints()

    def on_descendant_focus(self) -> None:
        """Show the keys of the pane that now has the focus."""
        self.show_hints()

    def show_hints(self) -> None:
        """Update the footer."""
        for bar in self.query(KeyBar):
            bar.set_hints(self.hints())
            bar.set_banner(self._banner)

    def set_banner(self, text: str) -> None:
        """Set the notice at the right end of the footer."""
        self._banner = text
        for bar in self.query(KeyBar):
            bar.set_banner(text)

    @property
    def _nodes_with_keys(self) -> list[LineWidget | ProfileScreen]:
        focused = self.focused
        return [focused, self] if isinstance(focused, LineWidget) else [self]

    def footer_label(self, key: Key) -> str:
        """Return this screen's footer label for a global key, or '' to hide the key."""
        if key.action == "open_machine":
            return ""  # Only dashboards have room for this key.
        return self.FOOTER_LABELS.get(key.label, key.footer)

    def _offers(self, node: object, key: Key) -> bool:
        if isinstance(node, LineWidget) and not node.offers(key.action):
            return False
        return self.viewer.offers(key.action)

    def hints(self) -> list[KeyHint]:
        """Return the footer's key hints: Enter, then this screen's keys, then the global keys."""
        hints = [
            hint_of(key, node)
            for node in self._nodes_with_keys
            for key in node.KEYS
            if key.footer and self._offers(node, key)
        ]
        for key in cast(HasKeys, self.app).KEYS:
            word = self.footer_label(key)
            if word and self.viewer.offers(key.action):
                position = 0 if key.key == "enter" else len(hints)
                hints.insert(position, replace(hint_of(key, self.app), text=word))
        return hints

    def commands(self) -> Iterator[Command]:
        """Yield every available command, starting with those of the focused pane."""
        nodes: list[Any] = [*self._nodes_with_keys, self.app]
        for node in nodes:
            for key in node.KEYS:
                if key.text and self.FOOTER_LABELS.get(key.label) != "" and self._offers(node, key):
                    _, action = key.actions[-1]
                    yield key, partial(node.run_action, action)

    # Hooks for screens that are kept for their next use (`RunViewer.open_kept`)

    def forget(self) -> None:
        """Drop the data and the user's choices. Runs when the screen has been closed."""
        for widget in self.query(LineWidget):
            widget.forget()

    def reopen(self) -> None:
        """Update a reused screen with the current data and selection, before it is repainted."""

    def on_screen_resume(self, event: events.ScreenResume) -> None:
        """Reapply the CSS only if the theme has changed, instead of on every push."""
        event.refresh_styles = self._styled_for_theme != self.app.theme
        self._styled_for_theme = self.app.theme

    # Hooks for the global keys

    def open_selection(self) -> None:
        """Handle enter: open what is under the cursor."""

    def copy_location(self) -> None:
        """Copy the selected function's ``file:line`` with OSC 52, which gives no confirmation."""
        focused = self.focused
        frame = focused.selected_frame if isinstance(focused, SelectsFunction) else None
        if frame is None:
            self.notify("Select a function first, for example in perf top.", timeout=3)
        elif not frame.file or frame.file == V8_BUILTINS_FILE:
            name = shorten(safe_text(display_name(frame)), MAX_NAME_LENGTH)
            self.notify(f"{name} has no source location.", timeout=3, markup=False)
        else:
            # The target chooses the path, and the user may paste it into a root shell.
            text = safe_text(location(self.viewer, frame, detailed=True))
            if not _PLAIN_LOCATION.fullmatch(text):
                text = shlex.quote(text)
            self.app.copy_to_clipboard(text)
            message = f"{text}\nThis needs a terminal that supports OSC 52."
            self.notify(message, title="Copied", timeout=4, markup=False)

    def narrowed(self, name: str) -> ProfileScreen | None:
        """Return the screen called ``name``, filtered to what this screen shows, such as one route.

        Return None to have the usual, unfiltered screen opened instead.
        """
        return None

    def back(self) -> None:
        """Handle escape: undo the last step, which by default closes the screen."""
        self.dismiss()

    def search(self) -> None:
        """Handle the search key."""
        self.notify("There is nothing to search here.", timeout=2)

    def refresh_data(self) -> None:
        """Update the screen with the latest data."""

    def refresh_due(self) -> None:
        """Refresh the screen if its CPU budget allows."""
        self._job.run_if_due(self._refresh_on_tick)

    def _refresh_on_tick(self) -> None:
        self.refresh_data()

    def on_scope_changed(self) -> None:
        """Show the time window, process or event that the user has selected."""
        self.refresh_data()


class PaneScreen(ProfileScreen):
    """A screen with one main pane, to which searches apply."""

    pane: Pane
    SEARCH: ClassVar[str] = "Search"

    @override
    def compose(self) -> ComposeResult:
        yield self.pane
        yield KeyBar()

    @override
    def refresh_data(self) -> None:
        self.pane.refresh_data()

    @override
    def search(self) -> None:
        self.app.push_screen(PromptScreen(self.SEARCH, self.pane.pattern, self.pane.set_filter))
