"""Reads the screen as plain text, through Textual's private compositor."""

from __future__ import annotations

from typing import Any

from textual.app import App
from textual.widget import Widget


def screen_lines(app: App[Any]) -> list[str]:
    """Return the screen's lines without trailing spaces."""
    strips = app.screen._compositor.render_strips()
    return ["".join(segment.text for segment in strip).rstrip() for strip in strips]


def screen_text(app: App[Any]) -> str:
    """Return the text of the whole screen."""
    return "\n".join(screen_lines(app))


def widget_text(widget: Widget) -> str:
    """Return the text of one widget, including its border."""
    region = widget.region
    lines = screen_lines(widget.app)[region.y : region.bottom]
    return "\n".join(line[region.x : region.right].rstrip() for line in lines)
