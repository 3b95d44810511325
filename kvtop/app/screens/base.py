"""The base of all screens: their keys, the line at the bottom, the time they show."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, ClassVar

from textual.app import ComposeResult
from textual.screen import Screen

from kvtop.state.run_state import RunState
from kvtop.widgets.dialogs import Closing, PromptScreen
from kvtop.widgets.key_bar import KeyBar, KeyHint, hint_of
from kvtop.widgets.keys import Key
from kvtop.widgets.toolkit.pane import Keyed, LineWidget, Pane
from kvtop.widgets.viewer import Viewer

SCREENS = {
    "flamegraph": "flamegraph",
    "waits": "flamegraph",
    "all_time": "flamegraph",
    "time": "timeline",
    "requests": "requests",
}
"""Name of a screen -> module in this package, whose ``show(viewer, name)`` opens it."""
Command = tuple[str, str, Callable[[], object]]  # key, text, and what it runs


class ProfileScreen(Closing, Keyed, Screen[None]):
    """A screen over the run; the application refreshes it and gives it the keys of all screens."""

    BLANK = True
    WORDS: ClassVar[Mapping[str, str]] = {}
    """Key -> its word on this screen, where it differs from the usual one; '' hides the key."""

    def __init__(self, viewer: Viewer) -> None:
        super().__init__()
        self.viewer = viewer
        self._banner = ""

    @property
    def state(self) -> RunState:
        return self.viewer.state

    # The line at the bottom, and what ? lists

    def on_mount(self) -> None:
        """Textual calls this after the ``on_mount`` of a subclass, which must not call it again."""
        self.show_hints()

    def on_descendant_focus(self) -> None:
        self.show_hints()

    def show_hints(self) -> None:
        for bar in self.query(KeyBar):
            bar.set_hints(self.hints())
            bar.set_banner(self._banner)

    def set_banner(self, text: str) -> None:
        self._banner = text
        for bar in self.query(KeyBar):
            bar.set_banner(text)

    @property
    def _nodes_with_keys(self) -> list[LineWidget | ProfileScreen]:
        """The focused widget and this screen: their keys work beside those of all screens."""
        focused = self.focused
        return [focused, self] if isinstance(focused, LineWidget) else [self]

    def footer_word(self, key: Key) -> str:
        """Return the word for a key of all screens in this screen's footer; '' hides the key."""
        return self.WORDS.get(key.label, key.footer)

    def _offers(self, node: object, key: Key) -> bool:
        if isinstance(node, LineWidget) and not node.offers(key.action):
            return False
        return self.viewer.offers(key.action)

    def hints(self) -> list[KeyHint]:
        """Return the footer: enter first, then this screen's keys, then those of all screens."""
        hints = [
            hint_of(key, node)
            for node in self._nodes_with_keys
            for key in node.KEYS
            if key.footer and self._offers(node, key)
        ]
        for key in self.viewer.KEYS:
            word = self.footer_word(key)
            if word and self.viewer.offers(key.action):
                position = 0 if key.key == "enter" else len(hints)
                hints.insert(position, hint_of(key, self.app)._replace(text=word))
        return hints

    def commands(self) -> Iterator[Command]:
        """Everything that can be done here; commands of the focused widget come first."""
        nodes: list[Any] = [*self._nodes_with_keys, self.app]
        for node in nodes:
            for key in node.KEYS:
                if key.text and self.WORDS.get(key.label) != "" and self._offers(node, key):
                    _, action = key.actions[-1]
                    yield key.label, key.text, partial(node.run_action, action)

    # What the keys of all screens do

    def look_closer(self) -> None:
        """Enter: look closer at what is under the cursor."""

    def back(self) -> None:
        self.dismiss()

    def search(self) -> None:
        self.notify("There is nothing to search here.", timeout=2)

    def refresh_data(self) -> None:
        """Show what is new; called on every tick while no other screen hides this one."""

    def on_scope_changed(self) -> None:
        """Called after another time, target or event was chosen."""
        self.refresh_data()


class PaneScreen(ProfileScreen):
    """A screen with one pane that is searched, perhaps beside others."""

    pane: Pane
    SEARCH: ClassVar[str] = "Search"

    def compose(self) -> ComposeResult:
        yield self.pane
        yield KeyBar()

    def refresh_data(self) -> None:
        self.pane.refresh_data()

    def search(self) -> None:
        self.app.push_screen(PromptScreen(self.SEARCH, self.pane.pattern, self.pane.set_filter))
