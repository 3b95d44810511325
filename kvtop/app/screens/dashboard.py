"""The first screen. It is made for 80x24; more room shows perf's own figures and the function."""

from __future__ import annotations

from typing import ClassVar

from textual import events
from textual.app import ComposeResult
from textual.containers import Horizontal, Vertical

from kvtop.app.screens.base import ProfileScreen
from kvtop.widgets.dialogs import PromptScreen
from kvtop.widgets.key_bar import KeyBar
from kvtop.widgets.keys import Key
from kvtop.widgets.overview.answer import Answer, Header
from kvtop.widgets.overview.bars import Account
from kvtop.widgets.overview.counters import Counters
from kvtop.widgets.overview.history import History
from kvtop.widgets.overview.members import Members
from kvtop.widgets.overview.preview import Preview
from kvtop.widgets.overview.symbols import Symbols
from kvtop.widgets.toolkit.pane import Pane
from kvtop.widgets.toolkit.table import LiveTable
from kvtop.widgets.viewer import RunViewer

_MIN_PERF_WIDTH, _MIN_PERF_HEIGHT = 100, 34
_MIN_PREVIEW_WIDTH = 160
_MIN_FULL_HEIGHT = 18
_ENOUGH_BARS = 8


class NodeMembers(Members):
    """A cluster that kvtop started: its nodes can be killed, paused and restarted."""

    KEYS: ClassVar[tuple[Key, ...]] = (
        *Members.KEYS,
        Key("x", "app.call('faults.disturb')", "kill, pause or restart this node (asks first)",
            "kill, pause …"),
    )  # fmt: skip


class OverviewScreen(ProfileScreen):
    WORDS: ClassVar[dict[str, str]] = {"enter": "lines", "esc": ""}
    DEFAULT_CSS = """
    OverviewScreen {
        & > #top { height: 1fr; & > Vertical { width: 1fr; } & > Preview { width: 1fr; } }
        & #perf { height: 1fr; & > Symbols { width: 3fr; } & > Counters { width: 2fr; } }
        & Members, & Account, & History { margin-top: 1; }
        & Account { height: 1fr; }
        &.low { & Answer, & Members, & Account { margin-top: 0; } }
    }
    """
    viewer: RunViewer

    def __init__(self, viewer: RunViewer) -> None:
        super().__init__(viewer)
        info = viewer.store.info
        self.header = Header(viewer)
        self.answer = Answer(viewer)
        self.members = (NodeMembers if info.has_cluster and not info.watched else Members)(viewer)
        self.account = Account(viewer, self.answer)
        self.history = History(viewer)
        self.preview = Preview(viewer)
        self.symbols = Symbols(viewer)
        self.counters = Counters(viewer)
        upper = self.header, self.answer, self.members, self.account, self.history
        self.panes: list[Pane] = [*upper, self.preview, self.symbols, self.counters]

    def compose(self) -> ComposeResult:
        yield self.header
        with Horizontal(id="top"):
            with Vertical():
                yield self.answer
                yield self.members
                yield self.account
                yield self.history
            yield self.preview
        with Horizontal(id="perf"):
            yield self.symbols
            yield self.counters
        yield KeyBar()

    def on_resize(self, event: events.Resize) -> None:
        self.refresh_data()

    def _arrange(self) -> None:
        """Hide panes for which the terminal is too small, and share its lines out."""
        (width, height), store = self.app.size, self.store
        is_low = height < _MIN_FULL_HEIGHT
        has_perf = width >= _MIN_PERF_WIDTH and height >= _MIN_PERF_HEIGHT
        has_members = store.info.has_cluster or len(store.targets) > 1
        self.set_class(is_low, "low")
        self.query_one("#perf").display = has_perf
        self.preview.display = width >= _MIN_PREVIEW_WIDTH
        self.members.display = has_members and not is_low
        self.history.display = not is_low
        members_height = 1 + min(len(self.members.items), 5)
        self.members.styles.height = members_height
        # The answer takes a quarter of the screen at most, unless that is less than 4 lines.
        answer_height = 2 if is_low else max(4, min(self.answer.lines_needed(), height // 4))
        self.answer.styles.height = answer_height
        # 4 are the header and the titles of the bars, with the blank lines between.
        upper_height = 4 + answer_height + _ENOUGH_BARS + (1 + members_height if has_members else 0)
        # 2 are the blank line above the history and the line of keys.
        history_height = max(3, min(9, height - upper_height - 2))
        has_output = self.viewer.session.ended and self.viewer.session.output
        if has_perf and not has_output:
            history_height = 4
        self.history.styles.height = history_height
        top_height = upper_height + history_height if has_perf else "1fr"
        self.query_one("#top").styles.height = top_height

    def refresh_data(self) -> None:
        if not self.query("#perf"):
            return  # The screen is not composed yet.
        self._arrange()
        entries = filter(None, (self.account.chosen, *self.account.shown))
        function = next((entry.function for entry in entries if entry.function is not None), None)
        self.preview.show(function, self.account.slices)
        for pane in self.panes:
            if pane.display:
                pane.refresh_data()

    def look_closer(self) -> None:
        if isinstance(self.focused, Pane):
            self.focused.look_closer()

    def back(self) -> None:
        """End the search, else the limit to one target, else the one to a chosen time."""
        searched = [pane for pane in self.panes if pane.pattern is not None]
        if searched:
            for pane in searched:
                pane.set_filter(None)
        elif self.viewer.label is not None:
            self.viewer.set_label(None)
        elif self.viewer.scope.range is not None:
            self.viewer.set_scope(self.viewer.scope.limited_to(None))

    def search(self) -> None:
        pane = self.focused if isinstance(self.focused, LiveTable) else self.account
        pane.focus()
        self.app.push_screen(PromptScreen("Search", pane.pattern, pane.set_filter))
