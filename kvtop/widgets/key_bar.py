"""The footer: clickable key hints, of which the least important are dropped if space is short."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, override

from msgspec import Struct
from textual import events
from textual.app import App
from textual.strip import Strip
from textual.widget import Widget

from kvtop.widgets.keys import Key
from kvtop.widgets.toolkit.line import Piece, width_of
from kvtop.widgets.toolkit.pane import LineWidget

_HINT_GAP = 2


class KeyHint(Struct, frozen=True):
    """A key's label, its description, and the actions that a click runs (one per key)."""

    key: str
    text: str
    runs: Sequence[Callable[[], Awaitable[object]]]
    rank: int = 0

    @property
    def width(self) -> int:
        """The hint's width in cells."""
        return width_of(self.key) + 1 + width_of(self.text)


def hint_of(key: Key, node: App[Any] | Widget) -> KeyHint:
    """Return the footer hint for a key. A click runs the key's actions on ``node``."""
    runs = [partial(node.run_action, action) for _, action in key.actions]
    return KeyHint(key.label, key.footer, runs, key.rank)


class KeyBar(LineWidget, can_focus=False):
    """The footer's row of key hints. Hints that do not fit are dropped, highest ``rank`` first."""

    DEFAULT_CSS = """
    KeyBar {
        border: none;
        dock: bottom;
        height: 1;
        padding: 0 1;
        background: $panel;
        &:ansi { border: none; background: ansi_default; }
    }
    """

    def __init__(self, hints: Sequence[KeyHint] = ()) -> None:
        super().__init__()
        self.hints = hints
        self.banner = ""

    def set_hints(self, hints: Sequence[KeyHint]) -> None:
        """Show these hints; redraw only if their texts differ from the last ones."""
        texts_before = [(hint.key, hint.text) for hint in self.hints]
        self.hints = hints
        if [(hint.key, hint.text) for hint in hints] != texts_before:
            self.redraw()

    def set_banner(self, text: str) -> None:
        """Show a notice at the right end, or none for ''. Hints make room for it."""
        if text != self.banner:
            self.banner = text
            self.redraw()

    def _fitting(self, width: int) -> list[KeyHint]:
        kept = list(self.hints)
        if self.banner:
            width -= width_of(self.banner) + _HINT_GAP
        while kept and sum(hint.width + _HINT_GAP for hint in kept) - _HINT_GAP > width:
            kept.remove(max(reversed(kept), key=lambda hint: hint.rank))
        return kept

    @override
    def draw(self, width: int, height: int) -> list[Strip]:
        pieces: list[Piece] = []
        key, plain = self.style("key"), self.style("")
        for hint in self._fitting(width):
            if pieces:
                pieces.append((" " * _HINT_GAP, plain))
            pieces += [(hint.key, key), (f" {hint.text}", plain)]
        if self.banner:
            used = sum(width_of(text) for text, _ in pieces) + width_of(self.banner)
            pieces += [(" " * (width - used), plain), (self.banner, self.style("loud"))]
        return [self.line(pieces)]

    async def on_click(self, event: events.Click) -> None:
        """Run the action of the clicked key. A hint such as "[ ]" has an action for each key."""
        offset = event.get_content_offset(self)
        if offset is None:
            return
        left = 0
        for hint in self._fitting(self.size.width):
            cell = offset.x - left
            if 0 <= cell < hint.width:
                event.stop()
                number = cell * len(hint.runs) // width_of(hint.key)
                await hint.runs[min(number, len(hint.runs) - 1)]()
                return
            left += hint.width + _HINT_GAP
