"""A pane's cached styles are recomputed when they may have changed."""

from __future__ import annotations

from textual.strip import Strip

from kvtop.widgets.toolkit.pane import LineWidget
from tests.widgets.app import WidgetApp


class FrameLine(LineWidget):
    """Draws one cell in the frame style, which depends on the focus."""

    DEFAULT_CSS = "FrameLine { border: none; &:focus { border: none; } }"

    def draw(self, width: int, height: int) -> list[Strip]:
        return [self.line([("x", self.style("frame"))])]


async def test_styles_follow_the_focus() -> None:
    other, pane = FrameLine(), FrameLine()
    async with WidgetApp(other, pane).run_test() as pilot:
        other.focus()
        await pilot.pause()
        unfocused_style, unfocused_line = pane.style("frame"), pane.render_line(0)

        pane.focus()
        await pilot.pause()
        assert pane.style("frame") != unfocused_style
        assert pane.render_line(0) != unfocused_line

        other.focus()
        await pilot.pause()
        assert pane.style("frame") == unfocused_style
        assert pane.render_line(0) == unfocused_line
