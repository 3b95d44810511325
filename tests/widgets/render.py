"""Reads the screen as plain text, through Textual's private compositor."""

from __future__ import annotations

from typing import Any

from rich.style import Style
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


def position_of(app: App[Any], text: str) -> tuple[int, int]:
    """Return the column and the line where a text first appears on the screen."""
    for y, line in enumerate(screen_lines(app)):
        if text in line:
            return line.index(text), y
    raise AssertionError(f"{text!r} is not on the screen:\n{screen_text(app)}")


def style_of(app: App[Any], text: str) -> Style:
    """Return the style of the cell where a text first appears on the screen."""
    return app.screen.get_style_at(*position_of(app, text))
