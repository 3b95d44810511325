"""A minimal application that hosts the widgets under test."""

from __future__ import annotations

from textual.app import App, ComposeResult
from textual.widget import Widget


class WidgetApp(App[object]):
    """Shows the given widgets, one above the other."""

    def __init__(self, *widgets: Widget) -> None:
        super().__init__()
        self._widgets = widgets

    def compose(self) -> ComposeResult:
        yield from self._widgets
